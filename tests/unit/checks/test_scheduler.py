"""The scheduler in virtual time: several nodes share one store, while targets and nodes fail and recover."""

from __future__ import annotations

from collections import Counter, defaultdict, deque

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery import limits
from discovery.checks.scheduler import Health, Scheduler
from discovery.model import Check, Checks, Instance, InstanceRecord

CHECK = Check("tcp", 80, interval_ms=10_000, failures=3, successes=2)
STEP_S = 0.25


def record(id="a", home="n1", *checks, status="ready", revision=1, lease=7):
    spec = Instance("default", "web", id, ("10.0.0.1",), status=status, checks=Checks(home, checks or (CHECK,)))
    return InstanceRecord(spec, lease, 1, revision, 1)


class World:
    """Several schedulers that share one set of instances, with a record of probes, renewals and status changes."""

    def __init__(self, nodes, records, ttl_ms=15_000):
        self.now, self.schedulers, self.down, self.ttl_ms = (
            0.0,
            {node: Scheduler(node) for node in nodes},
            set(),
            ttl_ms,
        )
        self.records = {}
        self.probes, self.renewed, self.history = defaultdict(list), {}, []
        for instance in records:
            self.put(instance)
        self.set_live_nodes(nodes)

    def put(self, instance):
        self.records[instance.spec.id] = instance
        self.renewed.setdefault(instance.spec.id, self.now)
        for scheduler in self.schedulers.values():
            scheduler.put(instance, self.ttl_ms, self.now)

    def set_live_nodes(self, nodes):
        for scheduler in self.schedulers.values():
            if scheduler.set_live_nodes(nodes):
                scheduler.reassign(list(scheduler.instances.values()), self.now)

    def step(self, dead=()):
        """Advance time by one step. Probes of the instances in ``dead`` fail."""
        self.now += STEP_S
        for node, scheduler in self.schedulers.items():
            for probe in scheduler.due(self.now, 1000):
                id = probe.instance.record.spec.id
                self.probes[id].append((self.now, node))
                scheduler.record_result(probe, "refused" if id in dead else "", self.now)
            for *_, id, _lease in scheduler.renewals(self.now, 1000):
                self.renewed[id] = self.now
            verdicts = scheduler.take_verdicts(self.now, 1000, lambda *_: 300.0)
            for verdict in verdicts:
                self.apply(verdict)
            scheduler.verdicts_written(verdicts, done=True)

    def apply(self, verdict):
        old = self.records[verdict.id]
        assert old.mod_revision == verdict.revision
        self.history.append((self.now, verdict.id, verdict.to))
        if verdict.to == "gone":
            del self.records[verdict.id]
            for scheduler in self.schedulers.values():
                scheduler.drop(("default", "web", verdict.id))
        else:
            spec = msgspec.structs.replace(old.spec, status=verdict.to)
            self.put(InstanceRecord(spec, old.lease, 1, old.mod_revision + 1, 1))

    def run(self, seconds, dead=()):
        for _ in range(int(seconds / STEP_S)):
            self.step(dead)


HOMES = st.lists(st.sampled_from(["n1", "n2", "n3", "gone"]), min_size=1, max_size=12)
ALIVE = st.lists(st.sampled_from(["n1", "n2", "n3"]), unique=True)


@settings(max_examples=60)
@given(HOMES, st.lists(ALIVE, min_size=1, max_size=4))
def test_exactly_one_live_node_runs_each_check(homes, changes):
    world = World(["n1", "n2", "n3"], [record(f"i{number}", home) for number, home in enumerate(homes)])
    for alive in changes:
        world.set_live_nodes(alive)
        world.probes.clear()
        start = world.now
        world.run(40)
        for number, home in enumerate(homes):
            probes = world.probes[f"i{number}"]
            assert len({node for _, node in probes}) == (1 if alive else 0)
            assert {node for _, node in probes} <= {home} or home not in alive
            assert not alive or 4 <= len(probes) <= 5
            if probes:
                # a node that keeps an instance also keeps its schedule
                assert probes[0][0] - start <= 3 + 2 * STEP_S or len(changes) > 1
    assert world.history == []


@settings(max_examples=60)
@given(st.integers(1, 4), st.integers(1, 4), st.lists(st.booleans(), max_size=40))
def test_health_changes_after_threshold_of_consecutive_results(successes, failures, results):
    check = msgspec.structs.replace(CHECK, successes=successes, failures=failures)
    health, seen, passing = Health(True), [], True
    for passed in results:
        health = health.after(check, passed)
        seen.append(passed)
        if passing and seen[-failures:] == [False] * failures:
            passing = False
        elif not passing and seen[-successes:] == [True] * successes:
            passing = True
        assert health.passing == passing


def test_instance_is_not_ready_after_three_failures_and_ready_after_two_passes():
    world = World(["n1"], [record()])
    world.run(20)
    world.run(40, dead="a")
    world.run(40)
    (down, _, first), (up, _, second) = world.history
    assert (first, second) == ("not_ready", "ready")
    assert 20 < down - 20 <= 30 + 2 * STEP_S
    assert 10 < up - 60 <= 20 + 2 * STEP_S


def test_lease_is_renewed_until_check_fails():
    world = World(["n1"], [record("a"), record("b")], ttl_ms=3_000)
    for _ in range(200):
        world.step()
        assert all(world.now - when < 1.5 for when in world.renewed.values())
    world.run(60, dead="b")
    assert world.now - world.renewed["a"] < 1.5
    assert 25 < world.now - world.renewed["b"] < 45


def test_takeover_renews_immediately_and_starts_from_stored_status():
    world = World(["n1", "n2"], [record("a"), record("b", status="not_ready", revision=2)])
    world.run(5)
    world.set_live_nodes(["n2"])
    world.step()
    assert set(world.renewed.values()) == {world.now}
    assert world.schedulers["n2"].assigned.keys() == world.schedulers["n1"].instances.keys()
    assert world.schedulers["n1"].assigned == {}


def test_not_ready_instance_becomes_ready_and_is_not_deregistered_early():
    deregistering = msgspec.structs.replace(CHECK, on_failure="deregister")
    world = World(["n1"], [record("a", "n1", deregistering, status="not_ready")])
    world.run(15, dead="a")
    assert world.history == []
    assert world.now - world.renewed["a"] < 6
    world.run(25)
    assert [to for _, _, to in world.history] == ["ready"]


def test_on_failure_deregister_removes_instance_unless_in_maintenance():
    deregistering = msgspec.structs.replace(CHECK, on_failure="deregister")
    records = [
        record("a", "n1", deregistering),
        record("b", "n1", deregistering, status="maintenance"),
        record("c", status="draining"),
    ]
    world = World(["n1"], records)
    world.run(60, dead="abc")
    assert [(id, to) for _, id, to in world.history] == [("a", "gone")]


def test_all_checks_of_an_instance_must_pass():
    world = World(["n1"], [record("a", "n1", CHECK, msgspec.structs.replace(CHECK, port=81))])
    scheduler = world.schedulers["n1"]
    for _ in range(400):
        world.now += STEP_S
        for probe in scheduler.due(world.now, 10):
            scheduler.record_result(probe, "refused" if probe.check.port == 81 else "", world.now)
    assert [verdict.to for verdict in scheduler.take_verdicts(world.now, 10, lambda *_: 300.0)] == ["not_ready"]


def test_health_survives_instance_update_but_not_check_update():
    world = World(["n1"], [record()])
    scheduler = world.schedulers["n1"]
    world.run(25, dead="a")
    counted = scheduler.assigned["default", "web", "a"].health[0].failures
    assert counted >= 2
    old = world.records["a"]
    world.put(InstanceRecord(msgspec.structs.replace(old.spec, tags=("v2",)), 7, 1, 5, 2))
    assert scheduler.assigned["default", "web", "a"].health[0].failures == counted
    world.put(record("a", "n1", msgspec.structs.replace(CHECK, port=81), revision=6))
    assert scheduler.assigned["default", "web", "a"].health[0].failures == 0


def test_result_after_reassignment_is_ignored():
    world = World(["n1", "n2"], [record("a", "n1", msgspec.structs.replace(CHECK, failures=1))])
    scheduler = world.schedulers["n1"]
    (probe,) = scheduler.due(100.0, 10)
    world.set_live_nodes(["n2"])
    scheduler.record_result(probe, "refused", 101.0)
    assert not scheduler.has_verdicts
    assert scheduler.due(1000.0, 10) == []


def test_verdict_is_requeued_after_failed_write_or_concurrent_change():
    scheduler = Scheduler("n1")
    scheduler.set_live_nodes(["n1"])
    scheduler.put(record("a", "n1", msgspec.structs.replace(CHECK, failures=1)), 0, 0.0)
    (probe,) = scheduler.due(100.0, 10)
    scheduler.record_result(probe, "refused", 100.0)
    verdicts = scheduler.take_verdicts(100.0, 10, lambda *_: 300.0)
    assert not scheduler.has_verdicts
    scheduler.verdicts_written(verdicts, done=False)
    assert scheduler.take_verdicts(100.0, 10, lambda *_: 300.0) == verdicts
    scheduler.verdicts_written(verdicts, done=True)  # held back by the brake, so not repeated immediately
    assert not scheduler.has_verdicts
    scheduler.put(record("a", "n1", msgspec.structs.replace(CHECK, failures=1), revision=9), 0, 101.0)
    scheduler.verdicts_written(verdicts, done=True)  # the instance changed meanwhile
    assert [verdict.revision for verdict in scheduler.take_verdicts(101.0, 10, lambda *_: 0.5)] == [9]


def test_removed_instances_do_not_accumulate_in_queue():
    scheduler = Scheduler("n1")
    scheduler.set_live_nodes(["n1"])
    slow = msgspec.structs.replace(CHECK, interval_ms=limits.CHECK_INTERVAL_MS_MAX)
    for number in range(5000):
        scheduler.put(record(f"i{number}", "n1", slow), 0, 0.0)
        scheduler.drop(("default", "web", f"i{number}"))
    assert len(scheduler._queue) < 2000
    assert Counter(scheduler.instances) == Counter()


def record_in(namespace, service, id):
    spec = Instance(namespace, service, id, ("10.0.0.1",), checks=Checks("n1", (CHECK,)))
    return InstanceRecord(spec, 7, 1, 1, 1)


@pytest.mark.parametrize(
    ("namespace", "services"), [("default", 1), ("default", 8), ("elsewhere", 1), ("elsewhere", 1_000)]
)
def test_hanging_probes_do_not_delay_other_services(namespace, services):
    """Otherwise a dead instance would never be probed, and its lease would be renewed forever."""
    scheduler, now, hanging, probes, peak = Scheduler("n1"), 0.0, deque(), Counter(), 0
    scheduler.set_live_nodes(["n1"])
    for number in range(2_000):
        scheduler.put(record_in(namespace, f"hangs-{number % services}", f"i{number}"), 0, now)
    scheduler.put(record_in("default", "works", "a"), 0, now)
    while now < 600:
        now += STEP_S
        while hanging and hanging[0][0] <= now:
            scheduler.record_result(hanging.popleft()[1], "timed out", now)
        for probe in scheduler.due(now, limits.CHECKS_OPEN_MAX - len(hanging)):
            spec = probe.instance.record.spec
            probes[spec.service if spec.id == "a" else spec.id] += 1
            if spec.id == "a":
                scheduler.record_result(probe, "", now)
            else:
                hanging.append((now + 60, probe))
        peak = max(peak, len(hanging))
    assert 59 <= probes["works"] <= 61, "one probe every 10 s"
    assert limits.CHECKS_OPEN_MAX / 2 <= peak < limits.CHECKS_OPEN_MAX
    assert sum(probes.values()) > 9 * peak, "waiting probes start as soon as slots are free"
    assert 60 < scheduler.late_s(now) < 600


def test_removed_instances_do_not_accumulate_in_limiter():
    scheduler = Scheduler("n1")
    scheduler.set_live_nodes(["n1"])
    for number in range(5_000):
        scheduler.put(record_in("default", "web", f"i{number}"), 0, 0.0)
        scheduler.due(100.0, 10)
        scheduler.drop(("default", "web", f"i{number}"))
    assert len(scheduler._queue) + scheduler._limiter.waiting < 1_100


@pytest.mark.parametrize(("namespace", "services"), [("default", 1), ("elsewhere", 300)])
def test_excess_of_fast_probes_does_not_delay_other_services(namespace, services):
    """A node starts a limited number of probes per second, and one service must not use all of them."""
    scheduler, now, probes = Scheduler("n1"), 0.0, Counter()
    scheduler.set_live_nodes(["n1"])
    for number in range(1_200):
        scheduler.put(record_in(namespace, f"many-{number % services}", f"i{number}"), 0, now)
    for number in range(5):
        scheduler.put(record_in("default", "works", f"a{number}"), 0, now)
    while now < 200:
        now += 0.4
        for probe in scheduler.due(now, 16):  # 40 per second, while 120 are due
            probes[probe.instance.record.spec.id] += 1
            scheduler.record_result(probe, "", now)
    assert all(18 <= probes[f"a{number}"] <= 21 for number in range(5)), "one probe every 10 s"
    others = [probes[f"i{number}"] for number in range(1_200)]
    assert sum(others) > 0.95 * 40 * 200 - 5 * 21, "no capacity is wasted"
    assert min(others) >= 3, "no instance starves; the mean is 7"
