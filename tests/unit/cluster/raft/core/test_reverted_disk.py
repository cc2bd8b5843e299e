"""A node that starts from an older copy of its data directory (hazard 26)."""

import copy

import pytest

from discovery.base.errors import CorruptData
from discovery.cluster.raft.core.reverted_disk import RevertedDiskGuard
from discovery.cluster.raft.protocol.messages import Reminder, RequestVote
from harness.fakes.raft_network import FakeNetwork


def led_by_a(**options):
    net = FakeNetwork(3, voters=3, **options)
    net.elect("a")
    net.run(0.5)
    net.waits_for_reminders = True
    return net


def write(net, command):
    net.propose("a", command)
    net.run(0.2)
    assert net["a"].results[command]


def revert(net, name, disk):
    net[name].disk = disk
    net[name].restart()


def cluster_where_b_forgot_a_write_that_c_lacks():
    """Return a cluster whose nodes are all disconnected. Only a still has the acknowledged write."""
    net = led_by_a()
    old_disk = copy.deepcopy(net["b"].disk)
    net.isolate("c")
    write(net, b"acknowledged")
    revert(net, "b", old_disk)
    return net


def test_reverted_follower_catches_up_without_a_change_of_leader():
    net = led_by_a()
    old_disk = copy.deepcopy(net["c"].disk)
    write(net, b"x")
    revert(net, "c", old_disk)
    net.join("c")
    net.run(1)
    assert net.leaders() == ["a"]
    assert net["c"].machine.applied == [b"x"]
    assert net["c"].status.caught_up


def test_hazard_26_reverted_node_elects_no_leader_that_lacks_a_write():
    net = cluster_where_b_forgot_a_write_that_c_lacks()
    net.run(0.1)
    net.join("b", "c")
    net.run(0.5)  # a is slower to connect
    net.join("b", "a")
    net["a"].step()
    net.deliver()
    net["b"].step()
    net.isolate("a")
    net.run(10)
    assert net.leaders() == []
    assert net["b"].status.reverted_by == "a"
    assert not net["b"].status.caught_up

    net.join("a")
    net.run(5)
    assert net.leaders() == ["a"]
    assert [node.machine.applied for node in net.nodes.values()] == [[b"acknowledged"]] * 3


def test_hazard_26_write_is_lost_without_the_guard(monkeypatch):
    monkeypatch.setattr(RevertedDiskGuard, "may_vote", True)
    net = cluster_where_b_forgot_a_write_that_c_lacks()
    net.join("b", "c")
    net.run(2)
    assert set(net.leaders()) & {"b", "c"}
    net.join("a")
    with pytest.raises(CorruptData, match="which is committed here"):
        net.run(1)


def test_reverted_leader_is_detected_by_its_followers():
    net = led_by_a()
    old_disk = copy.deepcopy(net["a"].disk)
    write(net, b"x")
    revert(net, "a", old_disk)
    net.isolate("c")
    net.join("a", "b")
    net.run(10)
    assert net.leaders() == []
    assert net["a"].status.reverted_by == "b"
    assert net["a"].status.stale_s > 10


def test_reverted_node_is_stale_at_once_and_ignores_a_vote_request():
    net = led_by_a()
    net.stopped.add("a")
    net.inject("a", "b", Reminder(net["b"].status.term, 99))
    net.inject("c", "b", RequestVote(9, 99, 8))
    assert net["b"].status.stale_s >= 2
    assert net["b"].wal.voted_for is None


def test_repaired_node_votes_again():
    net = led_by_a()
    old_disk = copy.deepcopy(net["c"].disk)
    write(net, b"x")
    revert(net, "c", old_disk)
    net.join("c")
    net.run(1)
    assert net["c"].status.reverted_by == "a"
    net.isolate("a")
    net.run(5)
    assert net.leaders() in (["b"], ["c"])


@pytest.mark.parametrize("name", "ab")
def test_power_loss_is_no_revert(name):
    net = led_by_a()
    write(net, b"x")
    net[name].restart(power=True)
    net.join(name)
    net.run(3)
    assert net[name].status.reverted_by == ""


def test_majority_elects_soon_after_a_start_without_the_third_node():
    net = led_by_a()
    for name in "abc":
        net[name].restart()
    net.join("a", "b")
    net.run(1.5)
    assert len(net.leaders()) == 1
