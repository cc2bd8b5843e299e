"""The rota in virtual time: several nodes over one state, servers that work or do not, nodes that come and go."""

from __future__ import annotations

from collections import Counter, defaultdict, deque

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery import limits
from discovery.checks.health import Health
from discovery.checks.scheduler import Scheduler
from discovery.model import Check, Checks, Instance, InstanceRecord

CHECK = Check("tcp", 80, interval_ms=10_000, failures=3, successes=2)
STEP_S = 0.25


def record(id="a", home="n1", *checks, status="ready", revision=1, lease=7):
    spec = Instance("default", "web", id, ("10.0.0.1",), status=status, checks=Checks(home, checks or (CHECK,)))
    return InstanceRecord(spec, lease, 1, revision, 1)


class World:
    """Nodes with their rotas, one state, and what everybody would see of it."""

    def __init__(self, nodes, records, ttl_ms=15_000):
        self.now, self.rotas, self.down, self.ttl_ms = 0.0, {node: Scheduler(node) for node in nodes}, set(), ttl_ms
        self.records = {}
        self.tries, self.renewed, self.history = defaultdict(list), {}, []
        for one in records:
            self.put(one)
        self.live(nodes)

    def put(self, one):
        self.records[one.spec.id] = one
        self.renewed.setdefault(one.spec.id, self.now)
        for rota in self.rotas.values():
            rota.put(one, self.ttl_ms, self.now)

    def live(self, nodes):
        for rota in self.rotas.values():
            if rota.set_live_nodes(nodes):
                rota.reassign(list(rota.instances.values()), self.now)

    def step(self, dead=()):
        """A moment; instances in ``dead`` do not answer."""
        self.now += STEP_S
        for node, rota in self.rotas.items():
            for probe in rota.due(self.now, 1000):
                id = probe.instance.record.spec.id
                self.tries[id].append((self.now, node))
                rota.record_result(probe, "refused" if id in dead else "", self.now)
            for *_, id, _lease in rota.renewals(self.now, 1000):
                self.renewed[id] = self.now
            verdicts = rota.take_verdicts(self.now, 1000, lambda *_: 300.0)
            for verdict in verdicts:
                self.apply(verdict)
            rota.verdicts_written(verdicts, done=True)

    def apply(self, verdict):
        old = self.records[verdict.id]
        assert old.mod_revision == verdict.revision
        self.history.append((self.now, verdict.id, verdict.to))
        if verdict.to == "gone":
            del self.records[verdict.id]
            for rota in self.rotas.values():
                rota.drop(("default", "web", verdict.id))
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
def test_whoever_lives_one_node_runs_each_check_and_none_when_nobody_is_known(homes, changes):
    world = World(["n1", "n2", "n3"], [record(f"i{number}", home) for number, home in enumerate(homes)])
    for alive in changes:
        world.live(alive)
        world.tries.clear()
        began = world.now
        world.run(40)
        for number, home in enumerate(homes):
            tries = world.tries[f"i{number}"]
            assert len({node for _, node in tries}) == (1 if alive else 0)
            assert {node for _, node in tries} <= {home} or home not in alive
            assert not alive or 4 <= len(tries) <= 5
            if tries:
                assert tries[0][0] - began <= 3 + 2 * STEP_S or len(changes) > 1  # one that ran on keeps its moments
    assert world.history == []


@settings(max_examples=60)
@given(st.integers(1, 4), st.integers(1, 4), st.lists(st.booleans(), max_size=40))
def test_a_check_changes_its_word_after_as_many_results_in_a_row_as_it_asks_for(successes, failures, results):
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


def test_an_instance_leaves_after_three_failures_and_comes_back_after_two_passes():
    world = World(["n1"], [record()])
    world.run(20)
    world.run(40, dead="a")
    world.run(40)
    (down, _, first), (up, _, second) = world.history
    assert (first, second) == ("not_ready", "ready")
    assert 20 < down - 20 <= 30 + 2 * STEP_S
    assert 10 < up - 60 <= 20 + 2 * STEP_S


def test_leases_are_renewed_well_within_their_time_until_a_check_has_failed():
    world = World(["n1"], [record("a"), record("b")], ttl_ms=3_000)
    for _ in range(200):
        world.step()
        assert all(world.now - when < 1.5 for when in world.renewed.values())
    world.run(60, dead="b")
    assert world.now - world.renewed["a"] < 1.5
    assert 25 < world.now - world.renewed["b"] < 45


def test_a_node_that_takes_over_renews_at_once_and_goes_on_from_what_the_state_says():
    world = World(["n1", "n2"], [record("a"), record("b", status="not_ready", revision=2)])
    world.run(5)
    world.live(["n2"])
    world.step()
    assert set(world.renewed.values()) == {world.now}
    assert world.rotas["n2"].assigned.keys() == world.rotas["n1"].instances.keys()
    assert world.rotas["n1"].assigned == {}


def test_one_that_begins_out_of_the_answers_comes_into_them_with_its_first_passes_and_is_not_given_up_before():
    gone = msgspec.structs.replace(CHECK, on_failure="deregister")
    world = World(["n1"], [record("a", "n1", gone, status="not_ready")])
    world.run(15, dead="a")
    assert world.history == []
    assert world.now - world.renewed["a"] < 6
    world.run(25)
    assert [to for _, _, to in world.history] == ["ready"]


def test_settings_say_whether_it_goes_and_maintenance_keeps_it():
    gone = msgspec.structs.replace(CHECK, on_failure="deregister")
    both = [record("a", "n1", gone), record("b", "n1", gone, status="maintenance"), record("c", status="draining")]
    world = World(["n1"], both)
    world.run(60, dead="abc")
    assert [(id, to) for _, id, to in world.history] == [("a", "gone")]


def test_all_checks_of_an_instance_must_pass():
    world = World(["n1"], [record("a", "n1", CHECK, msgspec.structs.replace(CHECK, port=81))])
    rota = world.rotas["n1"]
    for _ in range(400):
        world.now += STEP_S
        for probe in rota.due(world.now, 10):
            rota.record_result(probe, "refused" if probe.check.port == 81 else "", world.now)
    assert [verdict.to for verdict in rota.take_verdicts(world.now, 10, lambda *_: 300.0)] == ["not_ready"]


def test_what_was_found_out_counts_on_when_the_instance_changes_otherwise_and_not_when_the_check_does():
    world = World(["n1"], [record()])
    rota = world.rotas["n1"]
    world.run(25, dead="a")
    counted = rota.assigned["default", "web", "a"].health[0].failures
    assert counted >= 2
    old = world.records["a"]
    world.put(InstanceRecord(msgspec.structs.replace(old.spec, tags=("v2",)), 7, 1, 5, 2))
    assert rota.assigned["default", "web", "a"].health[0].failures == counted
    world.put(record("a", "n1", msgspec.structs.replace(CHECK, port=81), revision=6))
    assert rota.assigned["default", "web", "a"].health[0].failures == 0


def test_a_result_that_comes_after_another_node_took_over_says_nothing():
    world = World(["n1", "n2"], [record("a", "n1", msgspec.structs.replace(CHECK, failures=1))])
    rota = world.rotas["n1"]
    (probe,) = rota.due(100.0, 10)
    world.live(["n2"])
    rota.record_result(probe, "refused", 101.0)
    assert not rota.has_verdicts
    assert rota.due(1000.0, 10) == []


def test_what_could_not_be_written_is_said_again_until_the_state_says_it():
    rota = Scheduler("n1")
    rota.set_live_nodes(["n1"])
    rota.put(record("a", "n1", msgspec.structs.replace(CHECK, failures=1)), 0, 0.0)
    (probe,) = rota.due(100.0, 10)
    rota.record_result(probe, "refused", 100.0)
    verdicts = rota.take_verdicts(100.0, 10, lambda *_: 300.0)
    assert not rota.has_verdicts
    rota.verdicts_written(verdicts, done=False)
    assert rota.take_verdicts(100.0, 10, lambda *_: 300.0) == verdicts
    rota.verdicts_written(verdicts, done=True)  # held back by a brake: not at once again
    assert not rota.has_verdicts
    rota.put(record("a", "n1", msgspec.structs.replace(CHECK, failures=1), revision=9), 0, 101.0)
    rota.verdicts_written(verdicts, done=True)  # it was changed meanwhile
    assert [verdict.revision for verdict in rota.take_verdicts(101.0, 10, lambda *_: 0.5)] == [9]


def test_many_that_come_and_go_leave_nothing_behind():
    rota = Scheduler("n1")
    rota.set_live_nodes(["n1"])
    slow = msgspec.structs.replace(CHECK, interval_ms=limits.CHECK_INTERVAL_MS_MAX)
    for number in range(5000):
        rota.put(record(f"i{number}", "n1", slow), 0, 0.0)
        rota.drop(("default", "web", f"i{number}"))
    assert len(rota._queue) < 2000
    assert Counter(rota.instances) == Counter()


def of(namespace, service, id):
    spec = Instance(namespace, service, id, ("10.0.0.1",), checks=Checks("n1", (CHECK,)))
    return InstanceRecord(spec, 7, 1, 1, 1)


@pytest.mark.parametrize(
    ("namespace", "services"), [("default", 1), ("default", 8), ("elsewhere", 1), ("elsewhere", 1_000)]
)
def test_thousands_that_hang_do_not_hold_up_the_checks_of_others(namespace, services):
    """Nobody ended a dead instance whose checks were never tried: its lease was renewed all the same."""
    rota, now, hanging, tried, most = Scheduler("n1"), 0.0, deque(), Counter(), 0
    rota.set_live_nodes(["n1"])
    for number in range(2_000):
        rota.put(of(namespace, f"hangs-{number % services}", f"i{number}"), 0, now)
    rota.put(of("default", "works", "a"), 0, now)
    while now < 600:
        now += STEP_S
        while hanging and hanging[0][0] <= now:
            rota.record_result(hanging.popleft()[1], "no answer", now)
        for probe in rota.due(now, limits.CHECKS_OPEN_MAX - len(hanging)):
            spec = probe.instance.record.spec
            tried[spec.service if spec.id == "a" else spec.id] += 1
            if spec.id == "a":
                rota.record_result(probe, "", now)
            else:
                hanging.append((now + 60, probe))
        most = max(most, len(hanging))
    assert 59 <= tried["works"] <= 61, "each 10 s"
    assert limits.CHECKS_OPEN_MAX / 2 <= most < limits.CHECKS_OPEN_MAX
    assert sum(tried.values()) > 9 * most, "who waits goes on as soon as others end"
    assert 60 < rota.late_s(now) < 600


def test_who_waited_is_forgotten_when_he_goes():
    rota = Scheduler("n1")
    rota.set_live_nodes(["n1"])
    for number in range(5_000):
        rota.put(of("default", "web", f"i{number}"), 0, 0.0)
        rota.due(100.0, 10)
        rota.drop(("default", "web", f"i{number}"))
    assert len(rota._queue) + rota._limiter.waiting < 1_100


@pytest.mark.parametrize(("namespace", "services"), [("default", 1), ("elsewhere", 300)])
def test_thousands_of_quick_checks_do_not_hold_up_those_of_others(namespace, services):
    """A node begins so many a second; who had more than that due had all of them."""
    rota, now, tried = Scheduler("n1"), 0.0, Counter()
    rota.set_live_nodes(["n1"])
    for number in range(1_200):
        rota.put(of(namespace, f"many-{number % services}", f"i{number}"), 0, now)
    for number in range(5):
        rota.put(of("default", "works", f"a{number}"), 0, now)
    while now < 200:
        now += 0.4
        for probe in rota.due(now, 16):  # 40 a second of 120
            tried[probe.instance.record.spec.id] += 1
            rota.record_result(probe, "", now)
    assert all(18 <= tried[f"a{number}"] <= 21 for number in range(5)), "each 10 s"
    others = [tried[f"i{number}"] for number in range(1_200)]
    assert sum(others) > 0.95 * 40 * 200 - 5 * 21, "nothing is given away"
    assert min(others) >= 3, "nobody is forgotten, of 7 in the mean"
