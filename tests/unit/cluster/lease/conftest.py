"""Nodes in virtual time, and the in-process cluster fixtures that the feed, lease and registry tests share."""

import pytest

from discovery.base import limits
from harness.sim.scripted import ScriptedNode
from tests.unit.cluster.registry.fixtures import *  # noqa: F403


@pytest.fixture
def node():
    """A leader in virtual time."""
    scripted = ScriptedNode()
    yield scripted
    scripted.loop.unwind()


@pytest.fixture
def follower():
    """A follower of ``n2`` in virtual time. The election is so long ago that heartbeats are not retried."""
    scripted = ScriptedNode()
    scripted.elect("n2")
    scripted.wait(limits.HEARTBEAT_TIMEOUT_S)
    yield scripted
    scripted.loop.unwind()
