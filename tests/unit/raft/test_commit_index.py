"""The commit index reaches the disk even when no further write follows."""

from __future__ import annotations

import pytest

from harness.fakes.raft_network import FakeNetwork


def after_one_write() -> FakeNetwork:
    rig = FakeNetwork(3)
    rig.elect("a")
    rig.propose("a", b"last")
    rig.settle()
    return rig


@pytest.mark.parametrize("name", ["a", "b"])
def test_commit_index_survives_a_power_loss_one_second_after_the_write(name):
    rig = after_one_write()
    rig.run(1)
    rig.isolate(name)
    rig[name].restart(power=True)
    rig[name].step()
    assert rig[name].machine.applied == [b"last"]


def test_idle_cluster_writes_the_commit_index_only_once():
    rig = after_one_write()
    rig.run(1)
    written = [node.wal.bytes_written for node in rig.nodes.values()]
    rig.run(5)
    assert [node.wal.bytes_written for node in rig.nodes.values()] == written


def test_steady_writes_need_no_extra_sync(count_calls):
    rig = after_one_write()
    syncs = [count_calls(node.wal, "write") for node in rig.nodes.values()]
    for number in range(20):
        rig.propose("a", b"%d" % number)
        rig.run(0.2)
    assert [len(calls) for calls in syncs] == [20, 20, 20]
