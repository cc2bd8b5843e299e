"""The error for a command that needs a higher feature level names the cause and the remedy."""

import asyncio

import pytest

from discovery.base.errors import Conflict
from discovery.base.feature_levels import FLOOR, LEVEL
from discovery.base.system.tasks import BackgroundTasks
from discovery.cluster.lease.leadership import require_level
from discovery.cluster.raft.protocol.status import MemberStatus, RaftStatus

UNREACHABLE = (False, None)
CURRENT = (True, LEVEL)


@pytest.mark.parametrize(
    ("leader", "peers", "cause"),
    [
        (None, (UNREACHABLE, UNREACHABLE), "the cluster has not formed because n1 cannot reach n2, n3 (check the"),
        ("n1", (CURRENT, UNREACHABLE), "the level cannot rise because n1 cannot reach n3 (check the"),
        ("n1", ((True, FLOOR), CURRENT), "upgrade n2 to a version that supports it"),
        ("n1", (CURRENT, CURRENT), "the level rises once a leader has heard from every member, so retry"),
    ],
    ids=["not formed", "member unreachable", "member outdated", "about to rise"],
)
def test_feature_level_error_names_cause(leader, peers, cause):
    members = tuple(
        MemberStatus(f"n{number}", "", "", "follower", alive, None, None, level=level)
        for number, (alive, level) in enumerate((CURRENT, *peers), 1)
    )
    status = RaftStatus("n1", "follower", 1, leader, False, 1, 1, 1, members, 0.0, level=FLOOR)
    with pytest.raises(Conflict) as caught:
        require_level(status, LEVEL)
    detail = caught.value.detail
    assert detail.startswith(f"this request needs feature level {LEVEL}, but the cluster is at level {FLOOR}: {cause}")
    assert detail.endswith("; nothing was written")


def test_failed_background_task_is_fatal_but_a_canceled_one_is_not(node):
    async def fail():
        await asyncio.sleep(1)
        raise Conflict("bug")

    failures = []
    tasks = BackgroundTasks(lambda name, error: failures.append(name))
    node.loop.run(tasks.spawn, "canceled", fail())
    node.loop.run(tasks.cancel)
    node.loop.run(tasks.spawn, "failed", fail())
    node.wait(2)
    assert failures == ["failed"]
