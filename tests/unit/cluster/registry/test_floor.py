"""Below the floor, a write waits briefly for the leader to raise the level, and is otherwise refused as retryable."""

import pytest

from discovery.base import feature_levels
from discovery.base.command import SINCE, Put
from discovery.base.errors import Conflict, NotApplied
from discovery.base.feature_levels import BASE, FLOOR
from discovery.cluster.raft.protocol.status import MemberStatus
from discovery.cluster.registry import readiness
from harness.sim.scripted import ScriptedNode

PUT = Put("key", b"value")
OLD_MEMBER = MemberStatus("n2", "", "", "follower", False, None, None, level=FLOOR - 1, version="0.11.0")


def node_at(level: int, *members: MemberStatus) -> ScriptedNode:
    node = ScriptedNode()
    node.level = level
    node.members = members
    return node


def test_first_write_of_a_new_cluster_waits_for_the_raise():
    node = node_at(BASE)
    write = node.spawn(node.registry.write(PUT))
    node.wait(0.2)
    assert node.proposals == []
    node.level = FLOOR
    node.finish(write)
    assert node.proposals == [PUT]


def test_write_is_refused_as_retryable_if_the_level_stays_below_the_floor():
    node = node_at(FLOOR - 1)
    with pytest.raises(NotApplied, match="has not raised the cluster"):
        node.finish(node.spawn(node.registry.write(PUT)), 2)
    assert node.proposals == []


def test_node_among_older_members_names_them_and_the_remedy():
    node = node_at(FLOOR - 1, OLD_MEMBER)
    with pytest.raises(NotApplied) as caught:
        node.finish(node.spawn(node.registry.write(PUT)))
    assert "n2: 0.11.0" in caught.value.detail
    assert feature_levels.REMEDY in caught.value.detail
    assert caught.value.detail in [problem.detail for problem in node.registry.readiness()]


def test_older_member_is_reported_but_blocks_nothing_once_the_level_is_raised():
    node = node_at(FLOOR, OLD_MEMBER)
    node.finish(node.spawn(node.registry.write(PUT)))
    assert node.registry.readiness() == []
    (condition,) = readiness.conditions(node.status())
    assert condition.what == "refuses n2, whose version 0.11.0 is older than 0.12.0"
    assert condition.remedy == feature_levels.REMEDY


def test_command_of_the_current_level_is_refused_at_the_floor(monkeypatch):
    monkeypatch.setitem(SINCE, Put, feature_levels.LEVEL)
    node = node_at(FLOOR)
    with pytest.raises(Conflict, match="needs feature level"):
        node.finish(node.spawn(node.registry.write(PUT)))
    assert node.proposals == []
