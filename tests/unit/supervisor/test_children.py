"""The children that a supervisor takes over from the previous version."""

import selectors
import socket
from unittest.mock import Mock, call

import pytest

from discovery.base.config.schema import Config
from discovery.supervisor import upgrade
from discovery.supervisor.children import Children

NODE, TRACKER = 5_000_001, 5_000_002


@pytest.fixture
def kill(monkeypatch):
    monkeypatch.setattr("os.kill", mock := Mock())
    return mock


@pytest.fixture
def resumed(kill):
    """The children of a version without a tracker, and the rollout that replaces those of one that has it."""
    own, other = socket.socketpair()
    with selectors.DefaultSelector() as selector, other:
        children = Children(Mock(config=Config(), helpers=dict), selector, Mock())
        handover = upgrade.Handover((), (), (), (-1, ""), (own.detach(), b""), NODE, (), helpers={"agent": TRACKER})
        yield children, children.resume(handover)
        children.control.sock.close()


def test_helper_that_the_new_version_lacks_stops_for_good_just_before_the_node(resumed, kill):
    children, rollout = resumed
    rollout.step(True, [])
    assert kill.mock_calls == []

    children.successors[children.node].is_loaded = True
    rollout.step(True, [])
    assert kill.mock_calls == [call(TRACKER, upgrade.STOP_SIGNAL)]

    assert children.find(TRACKER).on_exit(0, 0.0, restart=True) is None
    rollout.step(True, [])
    assert kill.mock_calls[1:] == [call(NODE, upgrade.STOP_SIGNAL)]
    assert all(helper.due is None for helper in children.helpers)


def test_failed_upgrade_leaves_the_old_node_its_tracker(resumed, kill):
    children, rollout = resumed
    children.successors[children.node].failure = "cannot import a module"

    with pytest.raises(upgrade.LoadError):
        rollout.step(True, [])

    assert kill.mock_calls == []
