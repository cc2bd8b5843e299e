"""A node's staleness is the time since it was last known to hold everything committed."""

import pytest

from discovery.base.errors import Unavailable
from discovery.cluster.raft.protocol.messages import ReadIndex, ReadIndexReply
from harness.fakes.raft_network import FakeNetwork

STEP_S = 0.05
FRESH_S = 0.35


def led_by_a(count=3):
    net = FakeNetwork(count)
    net.elect("a")
    net.run(0.5)
    return net


def run_with_late_messages(net, target, seconds):
    """Write at the leader, and deliver the messages to ``target`` ever later, as a growing queue on its link does."""
    queue, post, delay_s = [], net.post, 0.0

    def delay(source, messages):
        queue.extend((net.now + delay_s, source, message) for message in messages if message[0] == target)
        post(source, [message for message in messages if message[0] != target])

    net.post = delay
    for _ in range(round(seconds / STEP_S)):
        net.propose("a", b"%f" % net.now)
        while queue and queue[0][0] <= net.now:
            _, source, message = queue.pop(0)
            post(source, [message])
        net.run(STEP_S)
        delay_s += STEP_S / 2
    net.post = post
    return lambda: [post(source, [message]) for _, source, message in queue]


@pytest.mark.parametrize("count", [3, 5])
def test_healthy_nodes_stay_fresh(count):
    net = led_by_a(count)
    for number in range(100):
        net.propose("a", b"%d" % number)
        net.run(STEP_S)
        assert max(node.status.stale_s for node in net.nodes.values()) < FRESH_S


def test_single_node_is_never_stale():
    net = led_by_a(1)
    net.now += 60
    assert net["a"].status.stale_s == 0


@pytest.mark.parametrize("count", [3, 5])
def test_follower_behind_a_slow_link_is_stale_although_it_hears_from_the_leader(count):
    net = led_by_a(count)
    deliver_the_rest = run_with_late_messages(net, "c", seconds=12)
    status = net["c"].status
    newest_write_at = float(net["c"].machine.applied[-1])
    assert status.leader == "a"
    assert status.lagging
    assert status.stale_s >= net.now - newest_write_at - STEP_S
    assert status.stale_s < net.now - newest_write_at + FRESH_S
    assert net["b"].status.stale_s < FRESH_S

    deliver_the_rest()
    net.run(0.5)
    assert not net["c"].status.lagging
    assert net["c"].status.stale_s < FRESH_S


def test_read_at_a_lagging_follower_fails_with_the_reason():
    net = led_by_a()
    run_with_late_messages(net, "c", seconds=12)
    net["c"].engine.read_index("read", net.now)
    net["c"].step()
    assert isinstance(net["c"].results["read"], Unavailable)
    assert "s behind the leader" in net["c"].results["read"].detail


def test_cut_off_follower_is_stale_but_not_lagging():
    net = led_by_a()
    net.isolate("c")
    net.run(3)
    assert net["c"].status.stale_s == pytest.approx(3, abs=FRESH_S)
    assert not net["c"].status.lagging


def test_cut_off_leader_is_stale_from_its_last_answered_heartbeat():
    net = led_by_a()
    net.isolate("a")
    net.run(3)
    assert net["a"].status.stale_s == pytest.approx(3, abs=FRESH_S)


def test_paused_leader_does_not_take_old_responses_for_new_ones():
    net = led_by_a()
    net.now = net["a"].engine.next_deadline()
    net["a"].step()
    net.stopped.add("a")
    net.run(0.3)
    waiting = [item for item in net.queue if item[1] == "a"]
    net.run(5)
    net.queue, net.stopped = waiting, set()
    net.deliver()
    net["a"].step()
    assert net["a"].status.stale_s > 5


def test_answer_to_a_previous_process_is_ignored():
    net = led_by_a()
    net.stopped.add("a")
    net.now += 0.2
    net["a"].step()
    net.deliver()
    net["c"].step()
    [question] = [message for source, _, message in net.queue if source == "c" and isinstance(message, ReadIndex)]
    net["c"].restart()
    net.join("c")
    net.now += 5
    net.inject("a", "c", ReadIndexReply(question.term, question.token, 1))
    assert not net["c"].status.caught_up
