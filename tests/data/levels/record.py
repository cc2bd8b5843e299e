"""Record the frozen logs of a feature level: ``python tests/data/levels/record.py LEVEL``."""

import random
import sys
from pathlib import Path
from unittest.mock import patch

from msgspec.structs import replace

from discovery.base import command as c
from discovery.base import feature_levels, limits
from discovery.base.access import host_tokens, token_lifecycle
from discovery.base.model import (
    REPLICATED,
    STATUSES,
    Check,
    Checks,
    Instance,
    Mirror,
    MirroredCheck,
    Policy,
    Port,
    Service,
    Token,
    Verdict,
)
from discovery.base.reserved_keys import core_keys, openings, own_keys
from discovery.base.reserved_keys.agents import SETTINGS_KEY
from discovery.base.service_settings import changed
from discovery.cluster.store import Store
from discovery.cluster.store.tables.agent_records import keys_of
from harness.checkers import level_log

STEPS = 1_200
SMALL_LIMITS = {
    "CHANGE_LOG_CHANGES_MAX": 64,
    "DELETIONS_PER_COMMAND_MAX": 3,
    "EVENTS_MAX": 32,
    "IDEMPOTENCY_BYTES_MAX": 1_500,
    "IDEMPOTENCY_KEYS_MAX": 16,
    "INSTANCES_MAX": 10,
    "KEYS_BYTES_MAX": 600,
    "KEYS_MAX": 10,
    "LEASES_MAX": 10,
    "LEASE_ATTACHMENTS_MAX": 3,
    "SERVICES_MAX": 3,
    "TXN_RESULT_BYTES_MAX": 400,
}
SMALL_QUOTAS = {
    "CATALOG_BYTES_MAX": 2_000,
    "CONSUL_RECORDS_BYTES_MAX": 500,
    "CONSUL_RECORDS_MAX": 6,
    "DRAINS_RETAINED_MAX": 2,
    "DRAIN_RETENTION_MS": 300_000,
}
SMALL_AGENT_LIMITS = {
    "AGENT_INSTANCES_MAX": 2,
    "CONSUL_RECORDS_BYTES_MAX": 1_500,
    "CONSUL_RECORDS_MAX": 16,
}
SMALL_AUDIT_LIMITS = {"AUDIT_KEY_RECORDS_MAX": 32, "AUDIT_RECORDS_MAX": 16}
SMALL_POLICY_LIMITS = {"ALIASES_MAX": 2, "RELOCATIONS_PER_COMMAND_MAX": 2}
ALIASES = ("db.example", "*.example", "x.db.example", "my_db.example", "a.*.example")
POLICIES = (
    None,
    Policy(("host", "region"), 2),
    Policy(use_priority=True, use_weight=True),
    Policy(split=(("v1", 9_000), ("v2", 1_000), ("v3", 0))),
    Policy(("zone", "host")),
    Policy(prefer_min=2),
    Policy(split=(("v1", 9_000),)),
)
MIRRORS = (
    Mirror("cluster/east"),
    Mirror("consul/old", "Host 1", "10.0.0.1", (("rack", "7"),), "web:80", "Web"),
    Mirror("consul/old", "Host 1", checks=(MirroredCheck("serfHealth", "Serf", "critical", True),)),
    Mirror("invalid"),
)
FAILOVERS = (("east",), ("west", "*"), ("east", "east"), ("Not a site",))
MIRRORED_SERVICES = [("default@east", "web")] * 4 + [("default@west", "web"), ("default@", "web")]
AGENTS = ("e1", "e2", "e3")
NEW_CHECKS = (
    Check("https", 443, path="/", method="POST", headers=(("X-Key", "k"),), body="{}", warning_statuses=(429,)),
    Check("grpc", 80, tls=True, tls_server_name="db.example", tls_skip_verify=True, target="db.example"),
    Check("alias", 0, alias=("default", "db", "")),
    Check("tcp", 80, method="invalid"),
)
SERVICES = [("default", "web")] * 4 + [("default", "db"), ("shop", "pay"), ("system", "defaults")]
RELAXED_SERVICES = [("default", "proj_db")] * 3 + [("my_shop", "pay_"), ("default", "_tcp"), ("n" * 63, "s" * 63)]


class Recorder:
    """Applies random commands that refer to the current state, and records their outcomes."""

    def __init__(self, level, seed):
        self.level, self.random = level, random.Random(seed)
        self.store, self.entries, self.time_ms = Store(), [], 1_700_000_000_000
        self.last_lease = {}

    def pick(self, *values):
        return self.random.choice(values)

    def apply(self, data):
        self.time_ms += self.pick(0, 10, 1_000, 15_000)
        wall_ms = self.pick(0, 0, self.time_ms + 86_400_000) if self.level >= feature_levels.AUDIT else 0
        meta = c.Meta(len(self.entries) + 1, 1, self.time_ms, self.level, wall_ms)
        self.entries.append(level_log.Entry(data, meta, level_log.fingerprint(self.store.apply(data, meta))))
        for record in self.store.all_instances():
            self.last_lease[record.spec.namespace, record.spec.service, record.spec.id] = record.lease

    def name(self):
        return (*self.service(), f"i{self.random.randrange(6)}")

    def service(self):
        if self.at_sites_level(0.2):
            return self.pick(*MIRRORED_SERVICES)
        return self.pick(*RELAXED_SERVICES) if self.at_names_level(0.25) else self.pick(*SERVICES)

    def at_names_level(self, probability):
        """Like :meth:`at_agents_level`, for the level of relaxed names."""
        return self.level >= feature_levels.NAMES and self.random.random() < probability

    def relaxed_ports(self):
        return (
            Port(self.pick(None, "http-legacy-discovery", "my_port", "80-8080", "p" * 62, "p" * 63, "80", "_p"), 80),
        )

    def relaxed_command(self):
        pick = self.pick
        external_name = pick("my_db.corp.example", "_a_.example", "__a.example")
        rule = pick("register:my_shop/proj_*", "read:*/proj_db", "read:a b")
        return pick(
            c.SetService(Service("default", "ext_db", type="external", external_name=external_name)),
            c.SetService(
                Service(*self.service(), type="virtual", virtual_ips=("10.9.0.1",), ports=self.relaxed_ports())
            ),
            c.DeleteService(*pick(("default", "ext_db"), self.service())),
            c.PutToken(Token(pick("a", "b", "a_b"), bytes(32), (rule,))),
        )

    def at_policies_level(self, probability):
        """Like :meth:`at_agents_level`, for the level of policies."""
        return self.level >= feature_levels.POLICIES and self.random.random() < probability

    def position(self):
        """Return a host and a locality."""
        return self.pick("", *AGENTS * 4, "Not a host"), self.pick(*["", "eu", "eu/a", "eu/b"] * 3, "eu/a/1")

    def policy_command(self):
        pick = self.pick
        aliases = tuple(self.random.sample(ALIASES, pick(0, 1, 1, 2)))
        spec = Service(*pick(*SERVICES), policy=pick(*POLICIES[:4], *POLICIES), aliases=aliases)
        external = replace(spec, name="ext", type="external", external_name="example.org")
        names = [self.name() for _ in range(pick(1, 2, 3))]
        moves = (
            c.Relocation(*name, self.store.index_of_instance(*name) - pick(0, 0, 1), *self.position()) for name in names
        )
        if self.level >= feature_levels.ADDRESSES:
            moves = [replace(move, address=pick("", "10.0.0.9", "10.0.0.9", "10.0.0.256")) for move in moves]
        rule = pick("operate:alias:*.example", "operate:alias:db.example", "read:alias:db.example")
        return pick(
            *[c.SetService(spec, None, pick((), (), aliases[:1]))] * 4,
            *[c.Relocate(tuple(moves))] * 3,
            c.SetService(external),
            c.DeleteService(spec.namespace, "ext"),
            c.PutToken(Token(pick("a", "b"), bytes(32), (rule,))),
        )

    def at_sites_level(self, probability):
        """Like :meth:`at_agents_level`, for the level of sites."""
        return self.level >= feature_levels.SITES and self.random.random() < probability

    def site_command(self):
        pick, name = self.pick, self.name()
        record = self.store.instance(*name)
        plain = Instance(*name, ("10.0.0.1",), status=pick("ready", "ready", "not_ready"), mirror=pick(None, *MIRRORS))
        holder = pick(0, self.last_lease.get(name, 0))
        stale = f"sync/cluster/{pick('east', 'west')}/stale"
        return pick(
            *[c.Register(plain, pick(True, False), 3_000, True, 0, holder, len(self.entries) + 1)] * 6,
            *[c.SetStatus(*name, pick(*STATUSES), pick(0, record.lease if record else 0))] * 3,
            c.SetService(Service(*self.service(), policy=Policy(failover=pick(*FAILOVERS)))),
            c.PutToken(Token(pick("a", "b"), bytes(32), (pick("register:*@east", "read:default@*/web", "read:a@"),))),
            pick(c.Put(stale, b"{}"), c.Delete(stale)),
        )

    def at_agents_level(self, probability):
        """Return true with a probability from the level of agents on. It draws no random number below that level."""
        return self.level >= feature_levels.AGENTS and self.random.random() < probability

    def key(self):
        if self.at_agents_level(0.1):
            return self.pick("consul/kv/" + "k" * 600, "a/" + "k" * 600, SETTINGS_KEY, *keys_of(self.pick(*AGENTS)))
        return self.pick("a/{}", "a/{}", "b/{}", "consul/alive/default/{}", "consul/alive/web/i{}/ttl").format(
            self.random.randrange(6)
        )

    def lease(self):
        return self.pick(999_999, *sorted(self.store.lease_terms()))

    def leases(self, last_field):
        terms = sorted(self.store.lease_terms().items())
        return tuple((id, held.version + self.pick(0, 0, 0, 1), last_field) for id, held in terms if self.pick(0, 1))

    def register(self):
        name = self.name()
        spec = Instance(
            *name,
            (self.pick("10.0.0.1", "10.0.0.1", "10.0.0.1", "fd00::1", "invalid"),),
            (Port("http", 80),),
            meta=self.pick((), (), (("note", "x" * 300),)),
            status=self.pick(*["ready"] * 8, *STATUSES),
            networks=self.pick(*[()] * 7, ("blue",)),
            checks=self.pick(*[None] * 4, Checks("n1", (Check("tcp", 80),))),
        )
        if self.at_agents_level(0.6):
            spec = self.extend(spec)
        if self.at_names_level(0.3):
            alias = Checks("n1", (Check("alias", 0, alias=(*self.pick(*RELAXED_SERVICES), "")),))
            hostname, checks = self.pick(None, "db_1", "db_1", "_db"), self.pick(spec.checks, spec.checks, alias)
            spec = replace(spec, ports=self.relaxed_ports(), hostname=hostname, checks=checks)
        if self.at_policies_level(0.7):
            host, locality = self.position()
            inherits = {"inherits_host": self.pick(True, True, False), "inherits_locality": self.pick(True, False)}
            spec = replace(spec, host=host, locality=locality, **inherits)
        if self.level >= feature_levels.ADDRESSES:
            spec = replace(spec, follows_host=self.pick(False, True))
        if self.at_sites_level(0.1):
            spec = replace(spec, mirror=self.pick(*MIRRORS))
        old = self.store.instance(*name)
        join = self.pick(0, 0, 0, 0, self.lease())
        ttl_ms = None if join else self.pick(None, 3_000, 3_000, 120_000)
        holder = self.pick(0, old.lease if old else self.last_lease.get(name, 0))
        status_given, ttl_given = self.pick(True, False), self.pick(True, True, False)
        return c.Register(spec, status_given, ttl_ms, ttl_given, join, holder, len(self.entries) + 1)

    def extend(self, spec):
        pick = self.pick
        checks = Checks(pick(*AGENTS), (pick(Check("tcp", 80), *NEW_CHECKS),), pick(False, True), pick(False, True))
        return replace(
            spec,
            addresses=pick(*[spec.addresses] * 4, ("db.example",), ("10.0.0.256",), ("10.0.0.1", "db.example")),
            tags=pick((), (), ("", "t" * 300)),
            checks=pick(spec.checks, spec.checks, checks),
            node=pick("", *AGENTS * 3),
            inherits_address=pick(False, True),
            warning=pick(False, False, True),
            local=pick(False, True, True),
        )

    def agent(self, name):
        node, check, alive, index, _ = keys_of(name)
        lease = 100_000 + len(self.entries)
        puts = (c.Put(node, b'{"role":"edge"}'), c.Put(check, b'{"kind":"serf"}'), c.Put(index, b""))
        grant = c.Grant(lease, self.pick(12_000, 12_000, limits.CONSUL_CHECK_TTL_MS_MAX))
        return c.Batch(c.Guards(), (grant,), (*puts, c.Put(alive, b"", lease)), use_reserve=True)

    def put(self):
        return c.Put(self.key(), b"v" * self.pick(0, 20, 150), self.pick(0, self.lease()))

    def verdict(self):
        name = self.name()
        revision = self.store.index_of_instance(*name)
        status = "warning" if self.at_agents_level(0.3) else self.pick("ready", "not_ready", "gone")
        return Verdict(*name, revision, status, "probe", self.pick(False, False, True))

    def batch(self):
        key, lease = self.key(), len(self.entries) + 1
        found = self.store.key(key)
        guards = c.Guards(keys=((key, self.pick(0, found.mod_revision if found else 0)),))
        permanent = c.Register(self.register().instance, True, None, True, 0, 0, 0)
        change = self.pick(permanent, permanent, c.SetStatus(*self.name(), "not_ready"), c.Deregister(*self.name()))
        return c.Batch(
            guards,
            (c.Grant(lease, 3_000),),
            (c.Put(key, b"", lease),),
            (self.key(),),
            (change,),
            use_reserve=self.pick(False, True),
        )

    def mesh_command(self):
        callers = self.pick((), (), ("default/db",), ("default/db", "shop/*"), ("*",))
        return c.SetService(Service(*self.pick(*SERVICES), allow_from=callers), clears_callers=self.pick(False, True))

    def limit_command(self):
        settings = changed(Service(*self.pick(*SERVICES)), max_addresses=self.pick(0, 0, 1, 2, -1))
        return c.SetService(settings, clears_max_addresses=self.pick(False, True))

    def address_command(self):
        settings = Service(*self.pick(*SERVICES), service_address=self.pick(None, None, True, False))
        if self.random.random() < 0.3:
            settings = replace(settings, type="virtual", virtual_ips=("10.0.0.9",))
        return c.SetService(settings, clears_service_address=self.pick(False, True))

    def active_host_command(self):
        steps = (">".join(AGENTS[:2]), f"*>{AGENTS[0]}:{AGENTS[1]}", "|".join(AGENTS), ">")
        without_host = steps if self.level >= feature_levels.HANDOVERS else ()
        settings = Service(*self.pick(*SERVICES), active_host=self.pick(None, REPLICATED, *AGENTS, *without_host))
        return c.SetService(settings, clears_active_host=self.pick(False, True))

    def hold_command(self):
        pick = self.pick
        specs = [record.spec for record in self.store.all_instances()]
        if self.random.random() < 0.2:
            hosts = sorted({"nowhere", *self.store.held_hosts, *(spec.agent for spec in specs)})
            return c.SetHostMaintenance(pick(*hosts), pick(True, False, False))
        name = pick(self.name(), *sorted((spec.namespace, spec.service, spec.id) for spec in specs))
        kind = pick("drain", "host_drain", "maintenance", "weight")
        action = pick("start", "expect", "keep", "end", "end")
        hold = c.SetHold(*name, kind, action, pick(0, 7), is_unready=pick(False, True), host=pick("", *AGENTS))
        if self.level < feature_levels.SAME_PROCESS:
            return hold
        absent = [name for name in sorted(self.last_lease) if self.store.absence(*name)]
        return pick(hold, hold, replace(hold, node=pick(*AGENTS)), c.ExpectReturn(*pick(name, *absent)))

    def mark_command(self):
        pick, host = self.pick, self.pick(*AGENTS)
        ports = []
        for record in self.store.host_instances(host):
            spec = record.spec
            port = c.PortState(spec.namespace, spec.service, spec.id, record.mod_revision, pick(True, False))
            if self.level >= feature_levels.DOUBTS:
                port = replace(port, doubt=pick(None, None, "queue", "probe"))
            ports.append(port)
        return pick(
            *[c.MarkHost(host, pick(True, True, False), self.store.revision - pick(0, 0, 20))] * 4,
            *[c.MarkPorts(pick(host, *AGENTS), tuple(ports))] * 4,
            c.Put(SETTINGS_KEY, pick(b"{}", b"{}", b'{"suspects":false}')),
        )

    def own_keys_command(self):
        entry = self.pick(*own_keys.TABLE)
        key = entry.prefix + self.pick("", "x")
        prefix = self.pick("", "s", entry.folder, entry.prefix[:-1], entry.prefix)
        return self.pick(*[c.Put(key, b"1")] * 4, c.Delete(prefix, True), c.Txn((), (c.Get(prefix, True),), ()))

    def holder_command(self):
        """Return a request of one of a few processes, most of which want the same ID."""
        pick = self.pick
        name = pick(self.name(), *[(*SERVICES[0], "shared")] * 4)
        address = pick("10.0.0.1", "10.0.0.2", "10.0.0.3")
        sender = c.Sender(pick(address, address, ""), pick(0, 0, 1, 2), pick(False, False, True), pick(False, True))
        registration = self.register()
        spec = Instance(*name, (address,), status=pick("ready", "ready", "not_ready"))
        return pick(
            *[replace(registration, instance=spec, sender=sender)] * 4,
            c.Batch(c.Guards(), instances=(c.Register(spec, True, None, True, 0, 0, 0, sender=sender),)),
            c.Deregister(*name, sender=sender),
            c.SetStatus(*name, pick(*STATUSES), sender=sender),
            c.NoteRival(*name, sender, pick(0, self.lease()), pick((), (address,)), has_left=pick(False, True)),
        )

    def command(self):
        if self.level >= feature_levels.HOLDERS and self.random.random() < 0.2:
            return self.holder_command()
        if self.level >= feature_levels.ACTIVE_HOSTS and self.random.random() < 0.04:
            return self.active_host_command()
        if self.level >= feature_levels.SERVICE_ADDRESSES and self.random.random() < 0.04:
            return self.address_command()
        if self.level >= feature_levels.OWN_KEYS and self.random.random() < 0.15:
            return self.own_keys_command()
        if self.level >= feature_levels.MAX_ADDRESSES and self.random.random() < 0.02:
            return self.limit_command()
        if self.level >= feature_levels.MARKS and self.random.random() < 0.1:
            return self.mark_command()
        if self.level >= feature_levels.HOLDS and self.random.random() < 0.08:
            return self.hold_command()
        if self.level >= feature_levels.LOSSES and self.random.random() < 0.02:
            return c.Dismiss(*self.service())
        if self.level >= feature_levels.CONTAINERS and self.random.random() < 0.02:
            rule = self.pick("register:containers:*", "register:containers:shop", "register:containers:")
            return c.PutToken(Token(self.pick("a", "joined-edge-a"), bytes(32), (*host_tokens.EDGE_RULES, rule)))
        if self.level >= feature_levels.MESH and self.random.random() < 0.04:
            return self.mesh_command()
        if self.at_sites_level(0.25):
            return self.site_command()
        if self.at_policies_level(0.15):
            return self.policy_command()
        if self.at_names_level(0.08):
            return self.relaxed_command()
        if self.at_agents_level(0.1):
            everything = self.pick(c.Delete("", True, None, 2), c.Txn((), (c.Get("", True),), ()))
            return self.pick(everything, *[self.agent(self.pick(*AGENTS))] * 4)
        if self.level >= feature_levels.ATOMIC and self.random.random() < 0.15:
            return self.batch()
        pick, term = self.pick, self.pick(1, 1, 1, 1, 2)
        settings = Service(
            *pick(*SERVICES),
            default_ttl_ms=pick(None, 5_000),
            min_healthy_ppm=pick(None, 0, 500_000, 900_000),
            brake_timeout_ms=pick(None, 60_000),
        )
        compare = c.Compare(self.key(), pick("version", "revision", "lease"), pick("==", "!=", "<", ">"), pick(0, 1))
        return pick(
            *[self.register()] * 8,
            *[self.put()] * 4,
            *[c.Evict(term, self.leases(self.time_ms), pick((), (self.lease(),)))] * 2,
            c.Deregister(*self.name(), pick(0, 0, self.lease()), planned=pick(None, True, False)),
            c.Guarded(self.register(), self.store.revision - pick(0, 5), ((*pick(*SERVICES), ""),)),
            c.SetStatus(*self.name(), pick(*STATUSES)),
            c.ReportChecks((self.verdict(), self.verdict())),
            c.SetService(settings),
            c.DeleteService(*pick(*SERVICES)),
            c.Grant(len(self.entries) + 1, pick(3_000, 120_000)),
            c.Revoke(self.lease()),
            c.Unbrake(term, tuple(sorted(self.store.braked_leases()))[:2]),
            c.Checkpoint(term, self.leases(2_000)),
            pick(c.Delete(self.key()), c.Delete(pick("a/", "consul/"), True, None, pick(0, 2))),
            c.Txn((compare,), pick((self.put(), c.Delete(self.key())), ()), (c.Get("a/", True),)),
            pick(c.PutToken(Token(pick("a", "b"), bytes(32), ("read",))), c.DropToken(pick("a", "b"))),
        )

    def run(self, steps):
        keyed = []
        for step in range(steps):
            request = self.pick(None, None, None, c.Idempotency(f"key-{step}", b"body"))
            data = c.encode(self.command(), request, self.pick("", "127.0.0.1 a", "127.0.0.1 b"))
            self.apply(data)
            if request is not None:
                keyed.append(data)
                self.apply(self.pick(*keyed[-30:]))

    def restore(self, source, history, *options):
        self.apply(c.encode(c.Stage(7, 0, b"".join(source.snapshot().content()), 0, *options)))
        self.apply(c.encode(c.Switch(7, 1, history, source.revision, source.serial, *options)))

    def restore_after_logout(self):
        token = Token("jwt-ci-0123456789ab-01234567", bytes(32), ("read",), expires_ms=self.time_ms + 3_600_000)
        self.apply(c.encode(c.Put(core_keys.ISSUERS + "ci", b"{}")))
        self.apply(c.encode(c.PutToken(token), None, "::1 jwt:ci"))
        saved = Store.load(self.store.snapshot().chunks())
        self.apply(c.encode(c.DropToken(token.name), None, "::1 jwt:ci"))
        self.restore(saved, "logout", True)

    def undo_wrong_restore(self):
        """Restore the backup of a copy that has revoked two tokens and added one. Then undo that, twice."""
        for name in ("admin", "revoked-in-copy"):
            self.apply(c.encode(c.PutToken(Token(name, bytes(32), ("operate",)))))
        before, wrong = (Store.load(self.store.snapshot().chunks()) for _ in range(2))
        for command in (
            c.DropToken("admin"),
            c.DropToken("revoked-in-copy"),
            c.PutToken(Token("x", bytes(32), ("read",))),
            self.agent("of-copy"),
            c.Register(Instance("default", "stray", "a", ("10.0.0.1",), host="of-copy"), True, None, True, 0, 0, 0),
        ):
            wrong.apply(c.encode(command), c.Meta(0, 0, self.time_ms))
        for source, history in ((wrong, "wrong"), (before, "undone"), (before, "undone-again")):
            self.time_ms += 1_000
            self.apply(c.encode(c.Stage(7, 0, b"".join(source.snapshot().content()), 0, True)))
            origin = (before.history, True) if source is before else ("copy", False)
            switch = c.Switch(7, 1, history, source.revision, source.serial, True, *origin)
            self.apply(c.encode(switch, None, "::1 admin"))


def record(level, overrides):
    with patch.dict(vars(limits), overrides):
        source = Recorder(level, seed=0)
        source.run(100)
        log = Recorder(level, seed=level)
        token = Token("a", bytes(32), ("operate",))
        log.apply(c.encode(c.SetService(Service("default", "unused"))))
        log.apply(c.encode(c.DeleteService("default", "unused")))
        for command in (c.StartHistory("first"), c.PutToken(token), c.Stage(6, 0, b""), c.Unstage(6)):
            log.apply(c.encode(command))
        if level >= feature_levels.CONVERGENCE:
            stored = log.store.token("a")
            rotated = c.ReplaceToken(stored, token_lifecycle.rotate(stored, bytes(range(32)), None, log.time_ms))
            for _ in range(2):
                log.apply(c.encode(rotated))
        if level >= feature_levels.AGENTS:
            log.apply(c.encode(c.Put(SETTINGS_KEY, b"{}")))
            log.apply(c.encode(log.agent("n1")))
            log.apply(c.encode(log.agent("e1")))
        if level >= feature_levels.AUDIT:
            log.apply(c.encode(c.Note("member", "added", "n2", "learner at 10.0.0.2:8300"), None, "::1 a via e1"))
            log.apply(c.encode(c.Notes((("::1 a", c.Note("identity", "issued", "default/web")),)), None, "n1"))
        log.restore(source.store, "restored")
        if level >= feature_levels.PRIVATE_PROJECTS:
            key = f"{openings.PREFIX}web.shop/proxy"
            for command in (c.Put(key, b""), c.Put(key, b""), c.Delete(key)):
                log.apply(c.encode(command))
        log.run(STEPS)
        log.restore(source.store, "refused")
        if level >= feature_levels.RECOVERY:
            log.restore(source.store, "forced", True)
            log.run(STEPS // 4)
        if level >= feature_levels.LOGOUTS:
            log.restore_after_logout()
        if level >= feature_levels.UNDO:
            log.undo_wrong_restore()
        # Expire the idempotency table, so that the digest does not depend on the wording of stored errors.
        log.time_ms += limits.IDEMPOTENCY_AGE_MS
        log.apply(c.encode(c.Revoke(999_999), c.Idempotency("last", b"body")))
        return level_log.LevelLog(overrides, log.entries, log.store.digest())


if __name__ == "__main__":
    level = int(sys.argv[1])
    path = Path(__file__).with_name(f"{level}.msgpack.xz")
    if path.exists():
        sys.exit(f"level {level} is already recorded. If no release has it, delete {path} first; see the README there.")
    small = SMALL_LIMITS | (SMALL_QUOTAS if level >= feature_levels.QUOTAS else {})
    small |= SMALL_AGENT_LIMITS if level >= feature_levels.AGENTS else {}
    small |= SMALL_POLICY_LIMITS if level >= feature_levels.POLICIES else {}
    small |= SMALL_AUDIT_LIMITS if level >= feature_levels.AUDIT else {}
    level_log.write(path, [record(level, {}), record(level, small)])
