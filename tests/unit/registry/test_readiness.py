"""Readiness problems and staleness."""

from __future__ import annotations

import asyncio

import msgspec
import pytest

from discovery.lease.leadership import BackgroundTasks
from discovery.raft.protocol.types import DiskStatus, MemberStatus, RaftStatus
from discovery.registry.readiness import CACHE_S, Freshness, problems


def member(id: str, contact_ms: int | None) -> MemberStatus:
    return MemberStatus(id, "", "", "follower", contact_ms is not None, contact_ms, None)


def status(
    leader="n1", *, ready=False, commit=5, applied=5, contacts=(10, 30), leaderless_s=0.0, full="", stalled=""
) -> RaftStatus:
    others = tuple(member(f"n{number}", contact) for number, contact in enumerate(contacts, 2))
    members = (member("n1", 0), *others)
    return RaftStatus(
        "n1", "follower", 3, leader, ready, commit, applied, 9, members, leaderless_s, DiskStatus(full, stalled=stalled)
    )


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
        (status("n2", applied=4), True, [], ["applied"], {"dns", "reads", "writes"}),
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
        "not applied",
        "worker behind",
    ],
)
def test_problems_report_name_and_affected_areas(raft_status, bootstrapped, behind, names, areas):
    reasons = problems(raft_status, bootstrapped, behind)
    assert [problem.name for problem in reasons] == names
    assert set().union(*(problem.areas for problem in reasons)) == areas


@pytest.mark.parametrize(
    ("raft_status", "stale_ms", "leaderless_ms"),
    [
        (status("n2", contacts=(40, 7)), 40, 0),
        (status("n1", ready=True, contacts=(40, 7)), 7, 0),
        (status("n1", ready=True, contacts=(40, 7, 90, None)), 40, 0),
        (status("n1", ready=True, contacts=()), 0, 0),
        (status(None, leaderless_s=3.0), 3_000, 3_000),
    ],
    ids=["follower: its leader", "leader of 3: one other", "leader of 5: two others", "alone", "no leader"],
)
def test_staleness_is_time_since_last_leader_or_quorum_contact(raft_status, stale_ms, leaderless_ms):
    fresh = Freshness(lambda: raft_status, lambda: 100.0)
    assert (fresh.staleness_ms(), fresh.leaderless_ms()) == (stale_ms, leaderless_ms)


def test_staleness_advances_between_refreshes():
    now, refreshes = [100.0], []
    fresh = Freshness(lambda: refreshes.append(now[0]) or status("n2", contacts=(40, 7)), lambda: now[0])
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
    [problem] = problems(msgspec.structs.replace(status(leader), caught_up=False), True, [])
    assert (problem.name, "dns" not in problem.areas) == (name, dns)
