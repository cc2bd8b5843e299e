"""The messages and passes that a commit or a read saves, and the cases in which it must not save them."""

import pytest

from discovery.base.errors import Unavailable
from discovery.cluster.raft.protocol.configuration import Add
from discovery.cluster.raft.protocol.messages import AppendEntries, NextIndex, ReadIndex, ReadIndexReply
from harness.fakes.raft_network import SMALL, FakeNetwork

STREAM = 40
"""More commits than a leader announces one by one."""


def led_by_a(count: int = 3, **options) -> FakeNetwork:
    net = FakeNetwork(count, **options)
    net.elect("a")
    return net


def write_stream(net: FakeNetwork, name: str = "a", count: int = STREAM) -> None:
    """Write one command after another, without letting time pass."""
    for number in range(count):
        net.propose(name, b"%d" % number)
        net.settle()
        assert b"%d" % number in net[name].results


def applied_counts(net: FakeNetwork) -> list[int]:
    return [len(node.machine.applied) for node in net.nodes.values()]


def test_short_burst_reaches_the_followers_without_delay():
    net = led_by_a()
    write_stream(net, count=10)
    assert applied_counts(net) == [10, 10, 10]


def test_followers_apply_a_stream_in_batches_and_within_one_period():
    net = led_by_a()
    write_stream(net)
    assert net["b"].log == net["a"].log
    assert len(net["b"].machine.applied) < STREAM
    net.run(SMALL.announce_period_s + 1e-6)
    assert applied_counts(net) == [STREAM] * 3


def test_large_entry_is_announced_just_before_the_leader_applies_it(monkeypatch):
    net = led_by_a()
    post, applied_at_announcement = net.post, []
    index = net["a"].status.commit + 1

    def record(source, messages):
        if any(isinstance(message, AppendEntries) and message.commit >= index for _, message in messages):
            applied_at_announcement.append(len(net["a"].machine.applied))
        post(source, messages)

    monkeypatch.setattr(net, "post", record)
    net.propose("a", bytes(20_000))
    while not applied_at_announcement:
        net.deliver()
        for node in net.nodes.values():
            node.step()
    assert applied_at_announcement[0] == 0
    assert len(net["a"].machine.applied) == 1, "the same pass applies it, or a read at the leader could miss it"
    net.settle()
    assert applied_counts(net) == [1, 1, 1]


def test_forwarded_writes_are_announced_without_delay():
    net = led_by_a()
    write_stream(net, "b")
    assert applied_counts(net) == [STREAM] * 3


@pytest.mark.parametrize("count", [3, 5])
def test_strong_read_during_a_stream_does_not_wait_for_the_announcement(count):
    net = led_by_a(count)
    write_stream(net)
    net["b"].engine.read_index("read", net.now + 1)
    net.settle()
    assert net["b"].results["read"] == net["a"].status.commit


def test_starting_node_is_told_the_current_commit_index():
    net = led_by_a()
    write_stream(net)
    net["b"].restart()
    net.join("b")
    net["a"].step()
    first = next(message for _, target, message in net.queue if target == "b" and isinstance(message, AppendEntries))
    assert first.commit == net["a"].status.commit


def test_acknowledgment_after_the_majority_is_recorded_without_a_pass():
    net = led_by_a()
    net.stopped.add("c")
    write_stream(net, count=1)
    leader, status = net["a"].engine, net["a"].status
    assert not leader.receive("c", NextIndex(status.term, status.last_index + 1, reset=False, success=True))
    assert [peer.match for peer in net["a"].status.peers] == [status.last_index] * 2
    assert leader.next_deadline() > net.now


def test_follower_of_three_gets_its_read_index_without_a_round():
    net = led_by_a()
    net["b"].engine.read_index("read", net.now + 1)
    net["b"].step()
    net.deliver()
    status = net["a"].status
    ((peer, reply),) = net["a"].step().early
    assert (peer, type(reply), reply.index) == ("b", ReadIndexReply, status.commit)


def test_follower_of_five_gets_no_read_index_from_a_deposed_leader():
    net = led_by_a(5)
    for name in ("a", "b"):
        net.isolate(name, "c", "d", "e")
    net.elect("c")
    write_stream(net, "c", 1)
    net["b"].engine.read_index("read", net.now + 0.2)
    net.run(0.3)
    assert isinstance(net["b"].results["read"], Unavailable)


def test_learner_gets_no_read_index_without_a_round():
    net = led_by_a(4, voters=3)
    net.stopped.add("d")
    net.change("a", Add("d", "", ""))
    assert net["a"].engine.members()[0].members["d"].role == "learner"
    net.queue.clear()
    net.inject("d", "a", ReadIndex(net["a"].status.term, 7))
    assert {type(message) for _, _, message in net.queue} == {AppendEntries}


def test_new_leader_gives_no_read_index_before_its_no_op_is_committed():
    net = led_by_a()
    net["b"].engine._prevote.campaign()
    net["b"].step()
    while net["b"].status.role != "leader":
        net.deliver()
        net["c"].step()
        net["b"].step()
    net.queue.clear()
    net.inject("c", "b", ReadIndex(net["b"].status.term, 7))
    assert not any(isinstance(message, ReadIndexReply) for _, _, message in net.queue)
