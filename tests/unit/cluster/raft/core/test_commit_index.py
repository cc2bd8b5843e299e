"""The commit index reaches the disk even when no further write follows."""

import pytest

from harness.fakes.raft_network import FakeNetwork


def after_one_write() -> FakeNetwork:
    net = FakeNetwork(3)
    net.elect("a")
    net.propose("a", b"last")
    net.settle()
    return net


@pytest.mark.parametrize("name", ["a", "b"])
def test_commit_index_survives_a_power_loss_one_second_after_the_write(name):
    net = after_one_write()
    net.run(1)
    net.isolate(name)
    net[name].restart(power=True)
    net[name].step()
    assert net[name].machine.applied == [b"last"]


def test_idle_cluster_writes_the_commit_index_only_once():
    net = after_one_write()
    net.run(1)
    written = [node.wal.bytes_written for node in net.nodes.values()]
    net.run(5)
    assert [node.wal.bytes_written for node in net.nodes.values()] == written


def test_steady_writes_need_no_extra_sync(count_calls):
    net = after_one_write()
    syncs = [count_calls(node.wal, "write") for node in net.nodes.values()]
    for number in range(20):
        net.propose("a", b"%d" % number)
        net.run(0.2)
    assert [len(calls) for calls in syncs] == [20, 20, 20]
