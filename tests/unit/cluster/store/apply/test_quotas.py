"""Quotas in the state machine: limits, token shares, accounting and restores."""

import random
from itertools import count

import msgspec
import pytest

from discovery.base import feature_levels, limits
from discovery.base.command import (
    Batch,
    Delete,
    DeleteService,
    Deregister,
    DropToken,
    Evict,
    Failure,
    Grant,
    Guarded,
    Guards,
    Idempotency,
    Meta,
    Put,
    PutToken,
    Register,
    Revoke,
    SetService,
    SetStatus,
    Stage,
    Switch,
    Txn,
    encode,
)
from discovery.base.model import Check, Checks, Instance, InstanceRecord, KeyRecord, Port, Service, ServiceRecord, Token
from discovery.cluster.store import Store
from discovery.cluster.store.apply import batch, fixed_limits, kv
from discovery.cluster.store.snapshot.writer import CONTENT, NODE_ONLY
from discovery.cluster.store.tables.audit import KINDS, AuditRecord
from discovery.cluster.store.tables.departures import Departure
from discovery.cluster.store.tables.drains import Drain
from discovery.cluster.store.tables.lineage import Origin
from harness.commands import registration
from harness.scale import scaled

LEASE_IDS = count(1)
LEGACY = feature_levels.QUOTAS - 1


class Machine:
    """A store with the tokens ``a`` and ``b``."""

    def __init__(self, level=feature_levels.LEVEL, tokens="ab"):
        self.store, self.level, self.time_ms = Store(), level, 1_700_000_000_000
        for name in tokens:
            self.apply(PutToken(Token(name, bytes(32), ("register",))))

    def apply(self, command, token="", key=None, actor=None):
        data = encode(command, key and Idempotency(key, b""), actor or f"10.0.0.1 {token}".strip())
        return self.store.apply(data, Meta(1, 1, self.time_ms, self.level)).result

    def accepts(self, *arguments, **options):
        result = self.apply(*arguments, **options)
        assert not isinstance(result, Failure) or result.code == "overloaded", result
        return not isinstance(result, Failure)

    def fill(self, make, token="", keyed=False, actor=None):
        """Write until a write is refused, and return how many were accepted."""
        for number in range(1_000):
            name = f"{token[:1] or 'x'}{number:03}"
            if not self.accepts(make(name), token, name if keyed else None, actor):
                return number
        pytest.fail("no write was refused")

    def reload(self):
        self.store = Store.load(self.store.snapshot().chunks())

    def usage(self):
        return {usage.resource: usage for usage in self.store.usage(self.time_ms, self.level)}

    def restore(self, source):
        frames = list(source.store.snapshot().content())
        for position, frame in enumerate(frames):
            if isinstance(result := self.apply(Stage(1, position, frame)), Failure):
                return result
        return self.apply(Switch(1, len(frames), "restored", source.store.revision, 0))


def padded(id, service="web", size=0, ttl_ms=None, namespace="default", **fields):
    meta = (("m", "x" * size),)
    return registration(id, namespace=namespace, service=service, meta=meta, ttl_ms=ttl_ms, **fields)


def put(name):
    return Put(name, b"")


# A limit, a value that allows 16 records, and a write that adds one.
RESOURCES = [
    ("INSTANCES_MAX", 16, padded),
    ("SERVICES_MAX", 16, lambda name: padded("0", name)),
    ("SERVICES_MAX", 16, lambda name: SetService(Service("default", name))),
    ("CATALOG_BYTES_MAX", 17_000, lambda name: padded(name, size=1_000)),
    ("CATALOG_BYTES_MAX", 16 * 17, lambda name: SetService(Service("default", name))),
    ("LEASES_MAX", 16, lambda name: Grant(next(LEASE_IDS), 1_000)),
    ("LEASES_MAX", 16, lambda name: padded(name, ttl_ms=1_000)),
    ("KEYS_MAX", 16, put),
    ("KEYS_MAX", 16, lambda name: Batch(Guards(), puts=(put(name),))),
    ("INSTANCES_MAX", 16, lambda name: Batch(Guards(), instances=(padded(name),))),
    ("KEYS_BYTES_MAX", 1_600, lambda name: Txn((), (Put(name, bytes(96)),), ())),
    ("CONSUL_RECORDS_MAX", 16, lambda name: put(f"consul/session/{name}")),
    ("CONSUL_RECORDS_BYTES_MAX", 1_600, lambda name: Put(f"consul/session/{name}", bytes(81))),
]


@pytest.mark.parametrize(("limit", "value", "make"), RESOURCES)
def test_token_gets_half_of_what_others_leave(monkeypatch, limit, value, make):
    monkeypatch.setattr(limits, limit, value)
    machine = Machine()
    assert machine.fill(make, "a") == 8
    before = machine.store.digest()
    machine.reload()
    assert "quota exceeded: token a" in machine.apply(make("more"), "a").detail
    assert machine.store.digest() == before
    assert machine.fill(make, "b") == 4
    assert machine.fill(make, "operator@n1") == 4


@pytest.mark.parametrize(("limit", "value", "make"), RESOURCES)
def test_cluster_without_tokens_has_the_whole_limit(monkeypatch, limit, value, make):
    monkeypatch.setattr(limits, limit, value)
    assert Machine(tokens="").fill(make) == 16


@pytest.mark.parametrize(("limit", "value", "make"), RESOURCES)
def test_state_above_a_limit_opens_and_restores(monkeypatch, limit, value, make):
    source, target = Machine(), Machine()
    assert all(source.accepts(make(f"x{number:03}")) for number in range(40))
    monkeypatch.setattr(limits, limit, value)
    source.reload()
    assert not isinstance(target.restore(source), Failure)
    assert target.usage() == source.usage()
    assert not target.accepts(make("more"))


def test_backup_too_large_for_level_6_restores_at_level_7(monkeypatch):
    monkeypatch.setattr(fixed_limits, "RESTORE_BYTES_MAX", 1_000)
    monkeypatch.setattr(limits, "CATALOG_BYTES_MAX", 250)
    source, target = Machine(LEGACY), Machine()
    assert source.accepts(padded("0", size=1_000), "a")
    assert Machine(LEGACY).restore(source).code == "too_large"
    assert target.restore(source).changed
    assert target.accepts(padded("0", size=500), "a")


def test_level_6_has_no_shares_and_keeps_its_limits(monkeypatch):
    monkeypatch.setattr(limits, "KEYS_MAX", 16)
    monkeypatch.setattr(limits, "IDEMPOTENCY_KEYS_MAX", 16)
    monkeypatch.setattr(limits, "CATALOG_BYTES_MAX", 0)
    machine = Machine(LEGACY)
    assert machine.fill(put, "a", keyed=True) == 16
    assert machine.accepts(padded("0"), "a")
    assert not machine.accepts(put("consul/session/1"))
    assert not machine.accepts(DropToken("a"), key="new")
    assert b"owners" not in b"".join(machine.store.snapshot().chunks())
    monkeypatch.setattr(limits, "KEYS_MAX", 15)
    assert "more than 15 keys" in Machine(LEGACY).restore(machine).detail


@pytest.mark.parametrize("level", [LEGACY, feature_levels.QUOTAS])
def test_writes_without_growth_pass_above_every_limit(monkeypatch, level):
    machine = Machine(level)
    for command in (padded("0", size=100, ttl_ms=1_000), Put("key", bytes(100))):
        machine.apply(command, "a")
    machine.level = feature_levels.QUOTAS
    for limit, *_ in RESOURCES:
        monkeypatch.setattr(limits, limit, 0)
    assert not machine.accepts(padded("0", size=101), "a")
    for command in (
        padded("0", size=100, ttl_ms=1_000, status="maintenance", weight=60_000),
        padded("0", size=50),
        SetStatus("default", "web", "0", "not_ready"),
        Deregister("default", "web", "0"),
        Put("key", bytes(50)),
        Txn((), (Delete("key"), Put("new", bytes(50))), ()),
        Delete("new"),
    ):
        assert machine.accepts(command, "b"), command
    node = padded("n1", "discovery", namespace="system", ttl_ms=1_000)
    assert not machine.accepts(node, "a")
    assert machine.accepts(node, actor="n1")


def test_key_deleted_twice_frees_its_capacity_once(monkeypatch):
    monkeypatch.setattr(limits, "KEYS_MAX", 1)
    machine = Machine()
    machine.apply(put("old"))
    assert not machine.accepts(Txn((), (Delete("old"), Delete("o", prefix=True), put("a"), put("b")), ()))


def test_record_is_charged_to_the_token_that_last_enlarged_it():
    machine = Machine()
    for writer, size, owner in (("", 5, ""), ("a", 5, ""), ("a", 9, "a"), ("b", 4, "a"), ("", 7, "a"), ("b", 8, "b")):
        machine.apply(Put("k", bytes(size)), writer)
        usage = machine.usage()["key_bytes"]
        assert (usage.token, usage.token_used) == (owner, size + 1 if owner else 0)


def test_edges_and_backups_get_no_owners():
    """Version 0.1.0 refuses a section that it does not know."""
    machine = Machine()
    machine.apply(put("k"), "a")
    snapshot = machine.store.snapshot()
    assert b"owners" in b"".join(snapshot.chunks())
    assert b"owners" not in b"".join([*snapshot.chunks(without=NODE_ONLY), *snapshot.content()])


@pytest.mark.parametrize(("limit", "value"), [("IDEMPOTENCY_KEYS_MAX", 16), ("IDEMPOTENCY_BYTES_MAX", 17_000)])
def test_token_cannot_fill_the_idempotency_table(monkeypatch, limit, value):
    monkeypatch.setattr(limits, limit, value)
    machine = Machine()
    assert machine.fill(lambda _: padded("0", size=1_000), "a", keyed=True) == 8
    machine.reload()
    assert not machine.accepts(put("k"), "a", "new")
    for token in ("b", ""):
        assert machine.accepts(SetStatus("default", "web", "0", "ready"), token, f"new-{token}")
    machine.time_ms += limits.IDEMPOTENCY_AGE_MS
    assert machine.accepts(put("k"), "a", "new")


@pytest.mark.parametrize(("tokens", "accepted"), [("", 16), ("a", 8)])
def test_tsig_key_has_a_share_only_in_a_cluster_with_tokens(monkeypatch, tokens, accepted):
    monkeypatch.setattr(limits, "IDEMPOTENCY_KEYS_MAX", 16)
    assert Machine(tokens=tokens).fill(put, keyed=True, actor="dns:dhcp") == accepted


@pytest.mark.parametrize("token", ["a", ""])
@pytest.mark.parametrize("reserve_full", [False, True])
@pytest.mark.parametrize(
    "command",
    [
        DropToken("b"),
        Revoke(2**40),
        Deregister("default", "web", "0"),
        Guarded(Deregister("default", "web", "0"), 1, ()),
        SetStatus("default", "web", "0", "not_ready"),
        padded("0", status="not_ready"),
    ],
)
def test_essential_command_passes_a_full_idempotency_table(monkeypatch, command, reserve_full, token):
    monkeypatch.setattr(limits, "IDEMPOTENCY_KEYS_MAX", 16)
    machine = Machine()
    machine.apply(padded("0"))
    machine.apply(Grant(2**40, 1_000))
    machine.fill(put, token, keyed=True)
    for number in range(50 if reserve_full else 0):
        assert machine.accepts(Revoke(1), token, f"revoke-{number}")
    result = machine.apply(command, token, "essential")
    assert result.changed or result.deleted
    assert reserve_full or machine.apply(command, token, "essential") == result
    assert machine.usage()["idempotency_keys"].used <= (10 if token else 20)


def test_usage_ignores_expired_results_and_revoked_tokens():
    machine = Machine()
    for token, key in (("a", "1"), ("a", "2"), ("b", "3")):
        machine.time_ms += 1
        machine.apply(put(key), token, key)
    machine.time_ms += limits.IDEMPOTENCY_AGE_MS - 1
    usage = machine.usage()["idempotency_keys"]
    assert (usage.used, usage.token, usage.token_used) == (1, "b", 1)
    machine.time_ms += 1
    machine.apply(DropToken("a"))
    assert machine.usage()["idempotency_bytes"].used == 0
    assert machine.usage()["keys"].token == "b"


def random_command(rng, store):
    service, id, size = rng.choice("stuvw"), rng.choice("0123"), rng.randrange(100)
    key = rng.choice(("k/", "consul/kv/", "consul/check/")) + id
    lease = rng.choice([0, *store.lease_terms()])
    return rng.choice(
        (
            padded(id, service, size, rng.choice((None, 1_000))),
            msgspec.structs.replace(padded(id, service, size), join=lease),
            Deregister("default", service, id),
            SetStatus("default", service, id, "maintenance"),
            SetService(Service("default", service, "virtual", ("10.0.0.1", "10.0.0.2")[: 1 + size % 2])),
            DeleteService("default", service),
            Grant(next(LEASE_IDS), 1_000),
            Revoke(lease),
            Evict(1, ((lease, 1, None),)),
            Put(key, bytes(size), lease),
            Txn((), (Delete("consul/", prefix=True), Put(f"k/{id}", bytes(size))), ()),
        )
    )


@pytest.mark.parametrize("seed", range(scaled(3, 10)))
def test_accounting_is_the_same_across_restarts_and_the_rise_to_level_7(monkeypatch, seed):
    for limit in {"IDEMPOTENCY_KEYS_MAX", *(row[0] for row in RESOURCES)}:
        monkeypatch.setattr(limits, limit, 600 if "BYTES" in limit else 8)
    rng, running, restarted = random.Random(seed), Machine(LEGACY), Machine(LEGACY)
    for step in range(300):
        running.level = restarted.level = LEGACY if step < 50 else feature_levels.QUOTAS
        running.time_ms = restarted.time_ms = running.time_ms + 40_000
        request = random_command(rng, running.store), rng.choice(("a", "b", "")), rng.choice((None, str(step)))
        before = running.usage()
        assert running.apply(*request) == restarted.apply(*request)
        if step % 5 == 0:
            restarted.reload()
        assert running.usage() == restarted.usage()
        for name, usage in running.usage().items():
            assert step < 50 or name == "idempotency_keys" or usage.used <= max(usage.limit, before[name].used)
    assert running.store.digest() == restarted.store.digest()


def catalog_bytes(command):
    machine = Machine()
    assert machine.accepts(command)
    return machine.usage()["catalog_bytes"].used


def test_counted_sizes_are_fixed_for_level_7():
    """A field added to Port or Check would change them, and versions would disagree on which writes fit."""
    ports, checks = (Port("http", 80),), Checks("n1", (Check("tcp", 80),))
    assert catalog_bytes(padded("0", ports=ports, checks=checks, tags=("é",))) == 80
    assert catalog_bytes(SetService(Service("default", "web", "virtual", ("10.0.0.1",), ports))) == 36


def test_largest_state_within_the_limits_fits_a_restore():
    """Bound each section of a backup by its counted bytes plus the largest uncounted part of each row."""

    def size(row):
        return len(msgspec.msgpack.encode(row))

    big, label = 2**63, "x" * limits.LABEL_CHARS_MAX
    registration, settings = padded("0"), Service("default", "web")
    instance = msgspec.structs.replace(
        registration.instance, weight=big, priority=big, dns_ttl=big, status="maintenance"
    )
    service = Service("default", "web", "headless", (), (), None, big, big, True, big, big)
    instance_row = size(InstanceRecord(instance, big, big, big, big)) - catalog_bytes(registration)
    service_row = size((label, label, big, ServiceRecord(service, big, big, big))) - catalog_bytes(SetService(settings))
    # Keys count in characters, of up to four bytes each.
    key, value = "\U0001f600" * (limits.KEY_BYTES_MAX // 4), bytes(limits.VALUE_BYTES_MAX)
    largest_row = size((key, KeyRecord(value, big, big, big, big)))
    key_row = largest_row - len(key) - len(value)
    rules = ("\U0001f600" * limits.TOKEN_RULE_CHARS_MAX,) * limits.TOKEN_RULES_MAX
    id = "x" * limits.INSTANCE_ID_CHARS_MAX
    drain = Drain((label, label, id), "maintenance", "maintenance", big, label)
    history = "x" * limits.HISTORY_CHARS_MAX
    reserve = 1 + limits.CONSUL_RESERVE_PERCENT / 100
    sections = {
        "namespaces": limits.SERVICES_MAX * size((label, big)),
        "services": limits.SERVICES_MAX * service_row,
        "leases": reserve * limits.LEASES_MAX * size((big, big, big, big, True)),
        "instances": limits.INSTANCES_MAX * instance_row + limits.CATALOG_BYTES_MAX,
        "keys": (limits.KEYS_MAX + reserve * limits.CONSUL_RECORDS_MAX) * key_row
        + limits.KEYS_BYTES_MAX
        + reserve * limits.CONSUL_RECORDS_BYTES_MAX,
        "tokens": limits.TOKENS_MAX * size(Token(label, bytes(32), rules, big, big)),
        "drains": (limits.INSTANCES_MAX + limits.DRAINS_RETAINED_MAX) * size(drain),
        "departures": 2 * limits.DEPARTURES_MAX * size(Departure((label, label, id, id), "deregistered", True, big)),
        "audit": (limits.AUDIT_KEY_RECORDS_MAX + (len(KINDS) - 1) * limits.AUDIT_RECORDS_MAX)
        * (limits.AUDIT_RECORD_BYTES + size(AuditRecord(big, big, "", "setting"))),
        "revocations": limits.REVOCATIONS_MAX * size((label, big)),
        "origins": limits.ORIGINS_MAX * size(Origin(history, big, history, history)),
    }
    assert set(sections) == set(CONTENT)
    framing = 1.01  # less than 32 bytes per 64 KiB
    assert sum(sections.values()) * framing < 4 * 2**30 <= limits.RESTORE_BYTES_MAX


@pytest.mark.parametrize("operator", ["", "b"])
def test_token_cannot_displace_the_retained_drains_of_others(monkeypatch, operator):
    monkeypatch.setattr(limits, "DRAINS_RETAINED_MAX", 4)
    machine = Machine()
    leases = {}

    def resume(id):
        result = machine.apply(msgspec.structs.replace(padded(id, ttl_ms=5_000), holder=leases.get(id, 0)), "a")
        leases[id] = result.lease.id
        return result

    for id, token in [("drained", operator), *((f"a{number}", "a") for number in range(8))]:
        lease = resume(id).lease.id
        machine.apply(SetStatus("default", "web", id, "draining"), token)
        machine.apply(Revoke(lease), "a")
        machine.apply(Revoke(resume(id).lease.id), "a")
        machine.reload()
    statuses = [resume(id).instance.spec.status for id in ("drained", "a4", "a5")]
    assert statuses == ["draining", "ready", "draining"]


def test_consul_reserve_is_bounded_for_each_token_and_in_total(monkeypatch):
    monkeypatch.setattr(limits, "CONSUL_RECORDS_MAX", 80)
    machine = Machine()

    def fill(token, reserve):
        return machine.fill(
            lambda name: Batch(Guards(), puts=(put(f"consul/{reserve}/{name}"),), use_reserve=reserve), token
        )

    assert [fill("a", False), fill("b", False), fill("a", True), fill("", True)] == [40, 20, 10, 30]


@pytest.mark.parametrize(
    "limit", ["KEYS_MAX", "KEYS_BYTES_MAX", "CONSUL_RECORDS_MAX", "CONSUL_RECORDS_BYTES_MAX", "INSTANCES_MAX"]
)
def test_shortcut_far_below_the_limits_accepts_the_same_writes(monkeypatch, limit):
    monkeypatch.setattr(limits, "COMMAND_BYTES_MAX", 600)
    monkeypatch.setattr(limits, limit, 3_000 if "BYTES" in limit else 21)
    prefix = "consul/node/" if "CONSUL" in limit else ""

    def accepted():
        rng, machine, results = random.Random(1), Machine(), []
        for number in range(60):
            puts = tuple(Put(f"{prefix}{number}-{part}", bytes(60)) for part in range(rng.randint(1, 3)))
            specs = (Instance("default", "web", f"{number}-{part}", ("10.0.0.1",)) for part in range(rng.randint(1, 2)))
            instances = tuple(Register(spec, True, None, True, 0, 0, 0) for spec in specs)
            command = rng.choice((Txn((), puts, ()), Batch(Guards(), (), puts, (), instances)))
            results.append(machine.accepts(command, "a"))
        return results

    with_shortcut = accepted()
    for module in (batch, kv):
        monkeypatch.setattr(module, "fits_any_keys", lambda *_: False)
    assert accepted() == with_shortcut
    assert set(with_shortcut) == {True, False}
