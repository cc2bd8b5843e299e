"""Readiness problems and staleness."""

import asyncio

import pytest

from discovery.base.system.tasks import BackgroundTasks
from discovery.cluster.raft.protocol.types import DiskStatus, RaftStatus
from discovery.cluster.registry.readiness import CACHE_S, Freshness, conditions, problems


def status(leader="n1", *, ready=False, applied=5, full="", stalled="", **fields) -> RaftStatus:
    disk = DiskStatus(full, stalled=stalled)
    return RaftStatus("n1", "follower", 3, leader, ready, 5, applied, 9, (), 0.0, disk, **fields)


@pytest.mark.parametrize(
    ("raft_status", "bootstrapped", "behind", "names", "areas"),
    [
        (status(ready=True), True, [], [], set()),
        (status("n2"), True, [], [], set()),
        (status(None), True, [], ["leader"], {"reads", "writes"}),
        (status("n1", ready=False), True, [], ["leader"], {"writes"}),
        (status("n2"), False, [], ["history"], {"dns", "reads", "writes"}),
        (status("n2", full="the disk is full"), True, [], ["disk"], {"writes"}),
        (status(None, stalled="the disk is not responding"), True, [], ["disk"], {"reads", "writes"}),
        (status("n2", applied=4, caught_up=False), True, [], ["applied"], {"dns", "reads", "writes"}),
        (status("n2", applied=4, stale_s=0.5), True, [], [], set()),
        (status("n2", stale_s=2.0), True, [], ["lag"], {"reads", "writes"}),
        (status("n2"), True, ["DNS worker 0 is not connected"], ["dns_workers"], {"dns"}),
    ],
    ids=[
        "leads",
        "follows",
        "no leader",
        "elected but not ready",
        "not bootstrapped",
        "disk full",
        "disk hangs",
        "replaying its log",
        "applying a burst",
        "lagging",
        "worker behind",
    ],
)
def test_problems_report_name_and_affected_areas(raft_status, bootstrapped, behind, names, areas):
    reasons = problems(raft_status, bootstrapped, behind)
    assert [problem.name for problem in reasons] == names
    assert set().union(*(problem.areas for problem in reasons)) == areas


def test_lagging_node_counts_as_one_without_a_leader():
    assert Freshness(lambda: status("n2", stale_s=1.9), lambda: 100.0).has_leader()
    assert not Freshness(lambda: status("n2", stale_s=2.0), lambda: 100.0).has_leader()


def test_node_that_has_caught_up_says_so_at_once():
    statuses = [status("n2", stale_s=0.1), status("n2", stale_s=5.0)]
    fresh = Freshness(statuses.pop, lambda: 100.0)
    assert fresh.staleness_ms() == 5_000
    assert fresh.staleness_ms() == 100


@pytest.mark.parametrize(
    ("raft_status", "names"),
    [
        (status("n2"), []),
        (status(None, stale_s=9.0), []),
        (status("n2", stale_s=9.0, lagging=True), ["lag"]),
        (status(None, reverted_by="n2", caught_up=False), ["reverted"]),
        (status("n2", reverted_by="n2"), []),
    ],
    ids=["current", "cut off", "lagging", "reverted", "repaired"],
)
def test_conditions_name_lag_and_a_reverted_disk(raft_status, names):
    assert [condition.name for condition in conditions(raft_status)] == names


def test_staleness_advances_between_refreshes():
    now, refreshes = [100.0], []
    fresh = Freshness(lambda: refreshes.append(now[0]) or status("n2", stale_s=0.04), lambda: now[0])
    assert fresh.staleness_ms() == 40
    now[0] += CACHE_S / 2
    assert fresh.staleness_ms() == 40 + round(CACHE_S * 500)
    assert len(refreshes) == 1
    fresh.invalidate()
    assert fresh.staleness_ms() == 40
    assert len(refreshes) == 2


async def test_background_task_failure_is_fatal_but_cancellation_is_not():
    failures = []
    tasks = BackgroundTasks(lambda name, error: failures.append((name, str(error))))

    async def fail():
        raise ValueError("a bug")

    tasks.spawn("evictions", fail())
    tasks.spawn("sleeper", asyncio.sleep(60))
    await asyncio.sleep(0.01)
    tasks.cancel()
    await asyncio.sleep(0.01)
    assert failures == [("evictions", "a bug")]


@pytest.mark.parametrize(("leader", "name", "dns"), [("n2", "applied", False), (None, "leader", True)])
def test_node_that_is_catching_up_is_ready_for_dns_only_without_leader(leader, name, dns):
    [problem] = problems(status(leader, caught_up=False), True, [])
    assert (problem.name, "dns" not in problem.areas) == (name, dns)
