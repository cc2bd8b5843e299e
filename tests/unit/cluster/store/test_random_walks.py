"""Long seeded random walks. Commands depend on the state, so that most of them hit existing records.

They complement the short logs of ``test_model.py``. A failure reports its seed.
"""

import random
from unittest import mock

import pytest
from msgspec.structs import replace

from discovery.base import command as c
from discovery.base import feature_levels, limits
from discovery.base.errors import CorruptData
from discovery.base.model import STATUSES, Check, Checks, Instance, Policy, Port, Service, Verdict
from discovery.cluster.feed import edge_frames
from discovery.cluster.store import Store, replica
from discovery.cluster.store.tables.agent_records import keys_of
from harness.scale import scaled

NAMES = [
    (namespace, service, name) for namespace in ("default", "prod") for service in ("web", "db") for name in "abcd"
]
KEYS = [f"{left}{right}" for left in ("k", "k/", "l/") for right in "123"]
ALIASES = ["a.example", "b.example", "*.example", "x.a.example", "*.y.b.example"]
POLICIES = [None, Policy(("host", "zone"), 2), Policy(use_priority=True, split=(("v1", 9_000), ("v2", 1_000)))]


class Walker:
    """A generator of commands based on a store's current contents."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.choices = [
            (self.register, 8),
            (self.join, 3),
            (self.deregister, 2),
            (self.set_status, 2),
            (self.set_service, 1),
            (self.delete_service, 1),
            (self.grant, 1),
            (self.revoke, 1),
            (self.evict, 2),
            (self.checkpoint, 1),
            (self.put, 4),
            (self.delete, 1),
            (self.txn, 2),
        ]

    def command(self, store):
        kinds, weights = zip(*self.choices, strict=True)
        return self.random.choices(kinds, weights)[0](store)

    def some(self, items, otherwise=0):
        items = sorted(items)
        return self.random.choice(items) if items and self.random.random() < 0.9 else otherwise

    def lease(self, store):
        return self.some([lease.id for lease in store.leases()], 999)

    def spec(self):
        draw = self.random.choice
        names = draw(NAMES)
        return Instance(
            *names,
            (draw(["10.0.0.1", "fd00::1"]),),
            draw([(), (Port("http", 80),)]),
            status=draw(["ready", "not_ready"]),
            host=draw(["", "e1"]),
            locality=draw(["", "eu", "eu/a"]),
        )

    def register(self, store, join=0):
        spec = self.spec()
        record = store.instance(spec.namespace, spec.service, spec.id)
        if record and self.random.random() < 0.3:
            spec = record.spec
        holder = record.lease if record and self.random.random() < 0.7 else 0
        condition = None
        if self.random.random() < 0.1:
            condition = record.mod_revision if record else 0
        ttl_ms = None if join or self.random.random() < 0.1 else self.random.choice([10_000, 60_000])
        ttl_given = self.random.random() < 0.9
        fresh = self.random.getrandbits(62) + 1
        return c.Register(spec, self.random.random() < 0.5, ttl_ms, ttl_given, join, holder, fresh, condition)

    def join(self, store):
        return self.register(store, self.lease(store))

    def deregister(self, store):
        names = self.random.choice(NAMES)
        record = store.instance(*names)
        return c.Deregister(*names, record.lease if record and self.random.random() < 0.5 else 0)

    def set_status(self, store):
        return c.SetStatus(*self.random.choice(NAMES), self.random.choice(["ready", "draining"]))

    def set_service(self, store):
        namespace, service, _ = self.random.choice(NAMES)
        if self.random.random() < 0.2:
            return c.SetService(Service(namespace, service, "external", external_name="example.org"))
        draw, aliases = self.random.choice, tuple(self.random.sample(ALIASES, self.random.randrange(3)))
        spec = Service(namespace, service, default_ttl_ms=draw([None, 5_000]), policy=draw(POLICIES), aliases=aliases)
        return c.SetService(spec, None, draw([(), (), aliases[:1]]))

    def delete_service(self, store):
        return c.DeleteService(*self.random.choice(NAMES)[:2])

    def grant(self, store):
        return c.Grant(self.random.getrandbits(62) + 1, self.random.choice([10_000, 60_000]))

    def revoke(self, store):
        return c.Revoke(self.lease(store))

    def pairs(self, store, last):
        leases = [lease for lease in store.leases() if self.random.random() < 0.3]
        leases.sort(key=lambda lease: lease.id)
        return tuple((lease.id, lease.version + (self.random.random() < 0.2), last) for lease in leases)

    def evict(self, store):
        return c.Evict(1 if self.random.random() < 0.8 else 2, self.pairs(store, None))

    def checkpoint(self, store):
        return c.Checkpoint(1, self.pairs(store, self.random.randrange(60_000)))

    def put(self, store):
        lease = self.lease(store) if self.random.random() < 0.5 else 0
        return c.Put(self.random.choice(KEYS), self.random.randbytes(2), lease)

    def delete(self, store):
        prefix = self.random.random() < 0.3
        return c.Delete(self.random.choice(["k", "k/", "l/", ""]) if prefix else self.random.choice(KEYS), prefix)

    def txn(self, store):
        key = self.random.choice(KEYS)
        record = store.key(key)
        compare = c.Compare(key, "revision", self.random.choice(["==", "<"]), record.mod_revision if record else 0)
        puts = [c.Put(name, b"t", self.lease(store)) for name in self.random.sample(KEYS, 2)]
        other = [c.Delete(self.random.choice(KEYS)), c.Get("k", prefix=True)]
        self.random.shuffle(other)
        return c.Txn((compare,), tuple(puts[:1] + other), tuple(other + puts))


class StatusWalker(Walker):
    """A generator in which operators and clients often set the status of the same instances."""

    def __init__(self, seed):
        super().__init__(seed)
        self.choices.append((self.set_any_status, 30))

    def set_any_status(self, store):
        names = self.some([names for names in NAMES if store.instance(*names)], NAMES[0])
        record = store.instance(*names)
        holder = record.lease if record and self.random.random() < 0.4 else 0
        return c.SetStatus(*names, self.random.choice(STATUSES), holder)


class HoldWalker(StatusWalker):
    """A generator that also starts and ends holds, and sometimes deletes their keys."""

    def __init__(self, seed):
        super().__init__(seed)
        self.choices += [(self.register, 10), (self.set_hold, 30), (self.set_host, 10), (self.delete_hold, 3)]
        self.choices.append((self.expect_return, 5))

    def set_hold(self, store):
        draw = self.random.choice
        names = self.some([names for names in NAMES if store.instance(*names)], draw(NAMES))
        kind = draw(["drain", "host_drain", "maintenance", "weight"])
        return c.SetHold(*names, kind, draw(["start", "expect", "end", "end"]), draw([0, 7]), None, draw([False, True]))

    def expect_return(self, store):
        return c.ExpectReturn(
            *self.some([names for names in NAMES if store.absence(*names)], self.random.choice(NAMES))
        )

    def set_host(self, store):
        draw = self.random.choice
        address = draw(["", "10.0.0.1", "fd00::1"])
        return c.SetHostMaintenance(draw(["e1", "e2"]), draw([False, True]), address, draw([False, True]))

    def delete_hold(self, store):
        prefixes = [key for key, _ in store.keys("consul/hold/")]
        return c.Delete(self.some([*prefixes, "consul/hold/"], "consul/"), True)


class AgentWalker(Walker):
    """A generator that also uses agents, local instances, host names, warnings, the brake and restores."""

    AGENTS = ("e1", "e2")

    def __init__(self, seed):
        super().__init__(seed)
        self.choices += [(self.agent, 4), (self.brake, 1), (self.report, 4), (self.unbrake, 1), (self.restore, 1)]
        self.choices += [(self.relocate, 2), (self.mark_host, 4), (self.mark_port, 4)]
        self.switch = None

    def command(self, store):
        command, self.switch = self.switch, None
        return command or super().command(store)

    def spec(self):
        draw, spec = self.random.choice, super().spec()
        node = draw(["", *self.AGENTS])
        checks = draw([None, Checks("e1", (Check("https", 443, path="/", body="b"),), loopback=draw([True, False]))])
        addresses = draw([spec.addresses, ("db.example",)])
        spec = replace(spec, inherits_host=draw([True, False]), inherits_locality=draw([True, False]))
        return replace(spec, addresses=addresses, checks=checks, node=node, local=bool(node) and draw([True, False]))

    def agent(self, store):
        node, check, alive, *_ = keys_of(self.random.choice(self.AGENTS))
        lease = self.random.getrandbits(62) + 1
        puts = (c.Put(node, b'{"role":"edge"}'), c.Put(check, b'{"kind":"serf"}'), c.Put(alive, b"", lease))
        return c.Batch(c.Guards(), (c.Grant(lease, 12_000),), puts)

    def brake(self, store):
        return c.SetService(Service(*self.random.choice(NAMES)[:2], min_healthy_ppm=600_000))

    def report(self, store):
        names = self.random.choice(NAMES)
        record, to = store.instance(*names), self.random.choice(["ready", "warning", "not_ready", "gone"])
        return c.ReportChecks((Verdict(*names, record.mod_revision if record else 1, to),))

    def relocate(self, store):
        names, host = self.random.choice(NAMES), self.random.choice(self.AGENTS)
        return c.Relocate((c.Relocation(*names, store.index_of_instance(*names), host, "us/b"),))

    def mark_host(self, store):
        return c.MarkHost(self.random.choice(self.AGENTS), self.random.random() < 0.6, store.revision)

    def mark_port(self, store):
        findings = ["port", "port", "queue", None, None]
        ports = [
            c.PortState.of(names, store.index_of_instance(*names), self.random.choice(findings)) for names in NAMES
        ]
        return c.MarkPorts(self.random.choice(self.AGENTS), tuple(ports))

    def unbrake(self, store):
        return c.Unbrake(1, (self.lease(store),))

    def restore(self, store):
        """Stage a backup of the current state. The next command switches to it."""
        snapshot = store.snapshot()
        self.switch = c.Switch(5, 1, f"h{store.revision}", store.revision, store.serial, force=True)
        return c.Stage(5, 0, b"".join(snapshot.content()), snapshot.level(), force=True)


def alias_index(store):
    """Return what the index knows about each alias, after comparing it with the settings."""
    owners = {alias: (r.spec.namespace, r.spec.name) for r in store.all_services() for alias in r.spec.aliases}
    index = {alias: (store.aliases.owner(alias), store.aliases.has_below(alias)) for alias in ALIASES}
    assert index == {name: (owners.get(name), any(alias.endswith(f".{name}") for alias in owners)) for name in ALIASES}
    return index


@pytest.mark.parametrize("seed", range(scaled(4, 10)))
def test_reloaded_node_with_agents_matches_replayed_one(new_log, seed):
    walker, original, reloaded = AgentWalker(seed), new_log(), new_log()
    for _ in range(300):
        command = walker.command(original.store)
        if walker.random.random() < 0.2:
            reloaded.store = Store.load(reloaded.store.snapshot().chunks())
        outcome = original.outcome(command)
        assert outcome == reloaded.outcome(command), (seed, command)
        assert not (isinstance(command, c.Stage | c.Switch) and isinstance(outcome.result, c.Failure)), seed
        assert alias_index(original.store) == alias_index(reloaded.store), (seed, command)
        for agent in walker.AGENTS:
            assert original.store.local_instances(agent) == reloaded.store.local_instances(agent), (seed, command)
            assert original.store.host_instances(agent) == reloaded.store.host_instances(agent), (seed, command)
        assert_indexes_match_instances(original.store)
        assert_indexes_match_instances(reloaded.store)
        assert original.store.suspects == reloaded.store.suspects, (seed, command)
    assert original.store.digest() == reloaded.store.digest()


def assert_indexes_match_instances(store):
    specs = {(spec.namespace, spec.service, spec.id): spec for spec in (each.spec for each in store.all_instances())}
    assert store.impaired == {names for names, spec in specs.items() if spec.is_impaired}
    for place in ("10.0.0.1", "fd00::1", *AgentWalker.AGENTS):
        expected = {names for names, spec in specs.items() if place in (*spec.addresses, spec.agent.lower())}
        assert store.names_at(place) == expected
    for namespace in store.namespaces():
        assert store.populated_services(namespace) == len({names[1] for names in specs if names[0] == namespace})


def apply_changes(state, outcome):
    for change in outcome.group.changes if outcome.group else ():
        topic = (change.resource, change.namespace, change.service, change.name)
        state.pop(topic, None)
        if change.kind == "put":
            state[topic] = change.record


@pytest.mark.parametrize("seed", range(scaled(6, 25)))
@pytest.mark.parametrize("level", [feature_levels.HOLDS - 1, feature_levels.LEVEL])
@pytest.mark.parametrize("walker_type", [Walker, StatusWalker, HoldWalker])
def test_replayed_and_reloaded_nodes_match_model(new_log, naive, seed, level, walker_type):
    """One node replays the whole log, and the other is occasionally reloaded from a snapshot."""
    walker, watcher = walker_type(seed), {}
    original, reloaded = new_log(level=level), new_log(level=level)
    model = naive.model_of(original)
    for _ in range(120):
        command = walker.command(original.store)
        if walker.random.random() < 0.1:
            reloaded.store = Store.load(reloaded.store.snapshot().chunks())
        outcome = original.outcome(command)
        assert outcome == reloaded.outcome(command), (seed, command)
        assert naive.summary(outcome.result) == model.apply(command), (seed, command, outcome.result)
        naive.assert_equal_state(original.store, model)
        apply_changes(watcher, outcome)
    assert original.store.digest() == reloaded.store.digest()
    assert watcher == naive.contents(original.store)


@pytest.mark.parametrize("seed", range(scaled(6, 25)))
def test_indexes_never_decrease_under_constant_compaction(new_log, naive, seed):
    """The change log and the events overflow constantly. A reloaded node must have the same indexes."""
    walker, original, reloaded = Walker(seed), new_log(), new_log()
    with mock.patch.multiple(limits, CHANGE_LOG_CHANGES_MAX=16, EVENTS_MAX=5):
        last = naive.indexes(original.store)
        for _ in range(200):
            command = walker.command(original.store)
            if walker.random.random() < 0.1:
                reloaded.store = Store.load(reloaded.store.snapshot().chunks())
            assert original.outcome(command) == reloaded.outcome(command)
            now = naive.indexes(original.store)
            assert now == naive.indexes(reloaded.store), (seed, command)
            assert all(now[topic] >= last[topic] for topic in now), (seed, command)
            last = now
        assert original.store.changes_since(original.store.floor) == original.change_sets[original.store.floor :]
        assert original.store.digest() == reloaded.store.digest()


def readable_state(store):
    """Return everything that readers can see, which excludes lease internals."""
    instances = {
        (record.spec.namespace, record.spec.service, record.spec.id): record for record in store.all_instances()
    }
    services = {(record.spec.namespace, record.spec.name): record for record in store.all_services()}
    return {
        "position": (store.history, store.revision, store.serial, store.floor),
        "instances": instances,
        "services": (services, {name: store.counts(*name[:2]) for name in instances}),
        "aliases": alias_index(store),
        "keys": store.keys(""),
        "changes": store.changes_since(store.floor),
        "braked": {name: store.braked(*name) for name in services},
        "ttls": {record.lease: store.brief_lease(record.lease).ttl_ms for record in instances.values() if record.lease},
        "names": [(name, store.services(name)) for name in store.namespaces()],
        "tokens": store.tokens(),
        "events": store.events(store.floor),
        "mark events": store.mark_events(store.floor),
    }


@pytest.mark.parametrize("seed", range(scaled(6, 25)))
def test_edge_replica_matches_node(new_log, naive, seed):
    """An edge that applies only changes has the same data and indexes, also after falling behind."""
    walker, node, edge = Walker(seed), new_log(), Store()
    with mock.patch.multiple(limits, CHANGE_LOG_CHANGES_MAX=16):
        for _ in range(200):
            node.outcome(walker.command(node.store))
            if walker.random.random() < 0.7:
                continue
            if edge.revision < node.store.floor or walker.random.random() < 0.05:
                edge = edge_frames.unpack(edge_frames.pack(node.store.snapshot()))
            missed = node.store.changes_since(edge.revision)
            middle = walker.random.randint(0, len(missed))
            for part in (missed[:middle], missed[middle:]):
                frame = edge_frames.decode(
                    edge_frames.change_sets_frame(node.store, part)[4:]
                )  # side data describes the current state, not the state at these revisions
                assert edge.follow(replica.change_sets(frame.rows), frame.side_data) == part
                reloaded = edge_frames.unpack(edge_frames.pack(edge.snapshot()))
                assert readable_state(reloaded) == readable_state(edge), "an edge's saved state must always be loadable"
            assert readable_state(edge) == readable_state(node.store), seed
            assert_indexes_match_instances(edge)
            assert naive.indexes(edge) == naive.indexes(node.store), seed


def test_edge_rejects_revision_gap(new_log):
    log = new_log()
    log.register("web-0")
    log.register("web-1")
    with pytest.raises(CorruptData, match="revision 2 does not follow revision 0"):
        Store().follow(log.change_sets[1:], replica.SideData())
