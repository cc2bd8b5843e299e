"""The scheduler in virtual time: several nodes share one store, while targets and nodes fail and recover."""

from collections import Counter, defaultdict, deque

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.base import limits
from discovery.base.model import Check, Checks, Instance, InstanceRecord
from discovery.cluster.catalog.checks.results import ConsulCheck, Outcome
from discovery.host.checks.scheduler import Scheduler
from discovery.host.checks.subjects import OUTPUT_INTERVAL_S, Health
from harness.scale import scaled

CHECK = Check("tcp", 80, interval_ms=10_000, failures=3, successes=2)
STEP_S = 0.25
PASS, FAIL, WARN = Outcome("passing", "ok"), Outcome("critical", "refused"), Outcome("warning", "busy")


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

    def set_live_nodes(self, nodes, edges=()):
        for scheduler in self.schedulers.values():
            if scheduler.set_live_agents(nodes, edges):
                scheduler.reassign(list(scheduler.subjects.values()), self.now)

    def step(self, dead=()):
        """Advance time by one step. Probes of the instances in ``dead`` fail."""
        self.now += STEP_S
        for node, scheduler in self.schedulers.items():
            for probe in scheduler.due(self.now, 1000):
                id = probe.subject.record.spec.id
                self.probes[id].append((self.now, node))
                scheduler.record_result(probe, FAIL if id in dead else PASS, self.now)
            for *_, id, _lease in scheduler.renewals(self.now, 1000):
                self.renewed[id] = self.now
            report = scheduler.take_report(self.now, 1000, lambda *_: 300.0)
            for verdict in report.verdicts:
                self.apply(verdict)
            scheduler.report_submitted(report, self.now, done=True)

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
            assert len({node for _, node in probes}) == (1 if alive or home in world.schedulers else 0)
            assert {node for _, node in probes} <= {home} or (alive and home not in alive)
            assert not probes or 4 <= len(probes) <= 5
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
        health = health.after(check, "passing" if passed else "critical")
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
    assert world.schedulers["n2"].assigned.keys() == world.schedulers["n1"].subjects.keys()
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
            scheduler.record_result(probe, FAIL if probe.check.port == 81 else PASS, world.now)
    assert [verdict.to for verdict in scheduler.take_report(world.now, 10, lambda *_: 300.0).verdicts] == ["not_ready"]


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
    scheduler.record_result(probe, FAIL, 101.0)
    assert not scheduler.has_results
    assert scheduler.due(1000.0, 10) == []


def test_verdict_is_requeued_after_failed_write_or_concurrent_change():
    scheduler = Scheduler("n1")
    scheduler.set_live_agents(["n1"])
    scheduler.put(record("a", "n1", msgspec.structs.replace(CHECK, failures=1)), 0, 0.0)
    (probe,) = scheduler.due(100.0, 10)
    scheduler.record_result(probe, FAIL, 100.0)
    report = scheduler.take_report(100.0, 10, lambda *_: 300.0)
    assert not scheduler.has_results
    scheduler.report_submitted(report, 101.0, done=False)
    assert scheduler.take_report(100.0, 10, lambda *_: 300.0) == report
    scheduler.report_submitted(report, 101.0, done=True)  # held back by the brake, so not repeated immediately
    assert not scheduler.has_results
    scheduler.put(record("a", "n1", msgspec.structs.replace(CHECK, failures=1), revision=9), 0, 101.0)
    scheduler.report_submitted(report, 101.0, done=True)  # the instance changed meanwhile
    assert [verdict.revision for verdict in scheduler.take_report(101.0, 10, lambda *_: 0.5).verdicts] == [9]


def test_removed_instances_do_not_accumulate_in_queue():
    scheduler = Scheduler("n1")
    scheduler.set_live_agents(["n1"])
    slow = msgspec.structs.replace(CHECK, interval_ms=limits.CHECK_INTERVAL_MS_MAX)
    for number in range(5000):
        scheduler.put(record(f"i{number}", "n1", slow), 0, 0.0)
        scheduler.drop(("default", "web", f"i{number}"))
    assert len(scheduler._queue) < 2000
    assert Counter(scheduler.subjects) == Counter()


def record_in(namespace, service, id):
    spec = Instance(namespace, service, id, ("10.0.0.1",), checks=Checks("n1", (CHECK,)))
    return InstanceRecord(spec, 7, 1, 1, 1)


@pytest.mark.parametrize(
    ("namespace", "services"), [("default", 1), ("default", 8), ("elsewhere", 1), ("elsewhere", 1_000)]
)
def test_hanging_probes_do_not_delay_other_services(namespace, services):
    """Otherwise a dead instance would never be probed, and its lease would be renewed forever."""
    scheduler, now, hanging, probes, peak = Scheduler("n1"), 0.0, deque(), Counter(), 0
    scheduler.set_live_agents(["n1"])
    for number in range(2_000):
        scheduler.put(record_in(namespace, f"hangs-{number % services}", f"i{number}"), 0, now)
    scheduler.put(record_in("default", "works", "a"), 0, now)
    while now < 600:
        now += STEP_S
        while hanging and hanging[0][0] <= now:
            scheduler.record_result(hanging.popleft()[1], FAIL, now)
        for probe in scheduler.due(now, limits.CHECKS_OPEN_MAX - len(hanging)):
            spec = probe.subject.record.spec
            probes[spec.service if spec.id == "a" else spec.id] += 1
            if spec.id == "a":
                scheduler.record_result(probe, PASS, now)
            else:
                hanging.append((now + 60, probe))
        peak = max(peak, len(hanging))
    assert 59 <= probes["works"] <= 61, "one probe every 10 s"
    assert limits.CHECKS_OPEN_MAX / 2 <= peak < limits.CHECKS_OPEN_MAX
    assert sum(probes.values()) > 9 * peak, "waiting probes start as soon as permits are free"
    assert 60 < scheduler.late_s(now) < 600


def test_removed_instances_do_not_accumulate_in_limiter():
    scheduler = Scheduler("n1")
    scheduler.set_live_agents(["n1"])
    for number in range(5_000):
        scheduler.put(record_in("default", "web", f"i{number}"), 0, 0.0)
        scheduler.due(100.0, 10)
        scheduler.drop(("default", "web", f"i{number}"))
    assert len(scheduler._queue) + scheduler._limiter.waiting < 1_100


@pytest.mark.parametrize(("namespace", "services"), [("default", 1), ("elsewhere", 300)])
def test_excess_of_fast_probes_does_not_delay_other_services(namespace, services):
    """A node starts a limited number of probes per second, and one service must not use all of them."""
    scheduler, now, probes = Scheduler("n1"), 0.0, Counter()
    scheduler.set_live_agents(["n1"])
    for number in range(1_200):
        scheduler.put(record_in(namespace, f"many-{number % services}", f"i{number}"), 0, now)
    for number in range(5):
        scheduler.put(record_in("default", "works", f"a{number}"), 0, now)
    while now < 200:
        now += 0.4
        for probe in scheduler.due(now, 16):  # 40 per second, while 120 are due
            probes[probe.subject.record.spec.id] += 1
            scheduler.record_result(probe, PASS, now)
    assert all(18 <= probes[f"a{number}"] <= 21 for number in range(5)), "one probe every 10 s"
    others = [probes[f"i{number}"] for number in range(1_200)]
    assert sum(others) > 0.95 * 40 * 200 - 5 * 21, "no capacity is wasted"
    assert min(others) >= 3, "no instance starves; the mean is 7"


def test_warning_keeps_instance_ready_and_is_written_once():
    scheduler = Scheduler("n1")
    scheduler.set_live_agents(["n1"])
    instance = record("a", "n1", msgspec.structs.replace(CHECK, successes=1))
    scheduler.put(instance, 0, 0.0)
    changes = []
    for number, outcome in enumerate([WARN, WARN, FAIL, PASS, PASS], 1):
        (probe,) = scheduler.due(100.0 * number, 10)
        scheduler.record_result(probe, outcome, 100.0 * number)
        for verdict in scheduler.take_report(100.0 * number, 10, lambda *_: 300.0).verdicts:
            changes.append((number, verdict.to))
            spec = msgspec.structs.replace(instance.spec, warning=verdict.to == "warning")
            scheduler.put(InstanceRecord(spec, 7, 1, number + 1, 1), 0, 100.0 * number)
    assert changes == [(1, "warning"), (4, "ready")]


def test_node_renews_lease_of_live_edge_without_probing_and_takes_over_when_it_dies():
    world = World(["n1", "n2"], [], ttl_ms=3_000)
    world.set_live_nodes(["n1", "n2"], ["e1"])
    world.put(record("a", "e1"))
    world.put(record("b", "e1", status="not_ready"))
    world.run(30)
    assert not world.probes
    assert world.now - world.renewed["a"] < 1.5
    assert world.renewed["b"] == 0, "only the edge knows whether its checks fail"
    world.set_live_nodes(["n1", "n2"])
    world.run(30)
    assert [len({node for _, node in world.probes[id]}) for id in "ab"] == [1, 1]
    world.set_live_nodes(["n1", "n2"], ["e1"])
    assert not any(scheduler.assigned for scheduler in world.schedulers.values())


class ConsulWorld:
    """One scheduler with one Consul check, and a store that records its results."""

    def __init__(self, successes=1, failures=1, **fields):
        check = Check("tcp", 80, target="10.0.0.1", interval_ms=1_000, successes=successes, failures=failures)
        self.stored = ConsulCheck("consul/check/web/a/c", "web", check, "n1", **fields)
        self.now, self.writes = 0.0, []
        self.restart()

    def restart(self):
        self.scheduler = Scheduler("n1")
        self.scheduler.set_live_agents(["n1"])
        self.scheduler.put_consul(self.stored, self.now)

    def probe(self, outcome, *, done=True, braked=False):
        """Run the next probe, submit its result, and return the stored status."""
        self.now = self.scheduler.due_s()
        (probe,) = self.scheduler.due(self.now, 10)
        self.scheduler.record_result(probe, outcome, self.now)
        self.report = self.scheduler.take_report(self.now, 10, lambda *_: 10.0)
        for result in self.report.consul if done and not braked else ():
            assert result.revision == self.stored.revision
            if (result.status, result.output) != (self.stored.status, self.stored.output):
                self.writes.append((self.now, result.status, result.output))
                revision = self.stored.revision + (result.status != self.stored.status)
                self.stored = msgspec.structs.replace(
                    self.stored, status=result.status, output=result.output, revision=revision
                )
                self.scheduler.put_consul(self.stored, self.now)
        self.scheduler.report_submitted(self.report, self.now, done=done)
        return self.stored.status


@settings(max_examples=scaled(80, 200), derandomize=True)
@given(st.integers(1, 4), st.integers(1, 4), st.integers(0, 4), st.lists(st.sampled_from([PASS, FAIL, WARN])))
def test_consul_status_follows_consul_thresholds(successes, failures, before_warning, outcomes):
    """The model is Consul's StatusHandler, except that a failure never improves a critical check to a warning."""
    before_warning = min(before_warning, failures)
    world = ConsulWorld(successes, failures, failures_before_warning=before_warning)
    status, passes, fails = "critical", successes, failures
    for outcome in outcomes:
        passes, fails = (0, fails + 1) if outcome is FAIL else (passes + 1, 0)
        if passes >= successes:
            status = outcome.status
        elif fails >= failures:
            status = "critical"
        elif 0 < before_warning <= fails and status != "critical":
            status = "warning"
        assert world.probe(outcome) == status


def test_new_consul_check_is_probed_soon_and_steady_check_submits_nothing():
    world = ConsulWorld()
    assert world.probe(PASS) == "passing"
    assert world.now <= 0.5
    for _ in range(200):
        world.probe(PASS)
        assert not world.report.consul


def test_consul_output_changes_are_rate_limited_but_status_changes_are_not():
    world = ConsulWorld()
    for number in range(150):
        world.probe(Outcome("critical", f"error {number}"))
    times = [when for when, _, _ in world.writes]
    assert len(times) == 3
    assert times[1] - times[0] >= OUTPUT_INTERVAL_S
    assert world.probe(PASS) == "passing"


def test_restart_does_not_skip_consul_thresholds():
    world = ConsulWorld(failures=3)
    world.probe(PASS)
    world.restart()
    assert [world.probe(FAIL) for _ in range(3)] == ["passing", "passing", "critical"]


def test_consul_result_is_retried_after_failed_submission():
    world = ConsulWorld()
    assert world.probe(PASS, done=False) == "critical"
    assert world.scheduler.take_report(world.now, 10, lambda *_: 10.0) == world.report


def test_braked_consul_result_is_repeated_until_overdue():
    world = ConsulWorld()
    world.probe(PASS)
    overdue = []
    for _ in range(12):
        world.probe(FAIL, braked=True)
        overdue += [result.overdue for result in world.report.consul]
    assert overdue == sorted(overdue)
    assert (len(overdue), overdue[8], overdue[-1]) == (12, False, True)


@pytest.mark.parametrize(
    ("fails_with_agent", "alive", "runners"), [(True, [], ["n1"]), (True, ["n2"], ["n1"]), (False, ["n2"], ["n2"])]
)
def test_only_consul_check_that_does_not_fail_with_its_agent_is_taken_over(fails_with_agent, alive, runners):
    check = ConsulWorld(fails_with_agent=fails_with_agent).stored
    schedulers = {node: Scheduler(node) for node in ("n1", "n2")}
    for scheduler in schedulers.values():
        scheduler.set_live_agents(alive)
        scheduler.put_consul(check, 0.0)
    assert [node for node, scheduler in schedulers.items() if scheduler.assigned] == runners


def scheduler_of(*checks):
    scheduler = Scheduler("n1")
    scheduler.set_live_agents(["n1"])
    for check in checks:
        scheduler.put_consul(check, 0)
    return scheduler


def test_recovery_is_reported_when_a_lagging_copy_shows_the_failure():
    check = ConsulCheck("k", "web", Check("tcp", 80, failures=1), "n1", status="passing", output="ok", revision=1)
    scheduler = scheduler_of(check)
    scheduler.record_result(scheduler.due(100, 10)[0], FAIL, 100)
    report = scheduler.take_report(100, 10, lambda *_: 0)
    scheduler.report_submitted(report, 100, done=True)
    scheduler.record_result(scheduler.due(120, 10)[0], PASS, 120)
    scheduler.put_consul(msgspec.structs.replace(check, status="critical", output="refused", revision=2), 121)
    assert [(item.status, item.revision) for item in scheduler.take_report(121, 10, lambda *_: 0).consul] == [
        ("passing", 2)
    ]


def test_long_outputs_are_split_into_reports_that_fit_into_a_request():
    scheduler = scheduler_of(*(ConsulCheck(f"k{n}", f"s{n}", CHECK, "n1", script_id="c") for n in range(100)))
    for probe in scheduler.due(100, 1000):
        scheduler.record_result(probe, Outcome("passing", "\n" * 4096), 100)
    reports = []
    while scheduler.has_results:
        reports.append(scheduler.take_report(100, 100, lambda *_: 0))
    assert sum(len(report.consul) for report in reports) == 100
    assert max(len(msgspec.json.encode(report)) for report in reports) <= limits.HTTP_BODY_BYTES_MAX


def test_new_instance_is_probed_at_once_and_its_failure_is_reported_once():
    world = World(["n1"], [])
    world.records["a"] = new = record(status="not_ready")
    world.schedulers["n1"].put(new, 0, world.now, is_change=True)
    assert world.schedulers["n1"].due_s() == world.now

    world.run(60, dead={"a"})

    times = [when for when, _ in world.probes["a"]]
    assert times[:5] == [0.25, 0.5, 1.0, 2.0, 4.0]
    assert times[5] - times[4] >= CHECK.interval_ms / 2000
    assert world.history == [(4.0, "a", "not_ready")]
