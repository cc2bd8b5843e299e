"""Forwarded and relayed heartbeats, and the hand-over of TTLs to the next leader, in virtual time."""

import msgspec
import pytest

from discovery.base import limits
from discovery.base.errors import InvalidInput, NotApplied, OutcomeUnknown, Overloaded
from discovery.cluster.lease import carryover, heartbeats, remaining
from discovery.cluster.raft.protocol.status import MemberStatus
from discovery.cluster.store import Store
from harness.commands import leased


def peers(node):
    return [request.peer for request in node.requests]


def status(id, contact_ms=0, alive=True):
    return MemberStatus(id, "", "", "follower", alive, contact_ms, None)


def lose_leader(follower, *members):
    follower.members = (status("n1"), *members)
    follower.elect(None)
    follower.wait(limits.HEARTBEAT_TIMEOUT_S)


# Forwarding


def test_each_request_in_a_batch_gets_its_own_results(follower, node):
    node.apply(leased("a", 10_000))
    node.apply(leased("b", 20_000))
    canceled = follower.beat("x")
    first = follower.beat("a", "x")
    second = follower.beat("b")
    follower.loop.run(canceled.cancel)
    follower.wait(0.02)
    assert peers(follower) == ["n2"]
    follower.deliver(node)
    assert first.result().ttls == [10_000, None]
    assert second.result().ttls == [20_000]
    assert node.rounds == 1


def test_batch_is_sent_once_and_before_the_response_to_a_round(follower):
    def respond_to_round():
        for hook in follower.round_hooks:
            hook()
        return peers(follower)

    follower.beat("a")
    assert follower.loop.run(respond_to_round) == ["n2"]
    assert follower.loop.run(respond_to_round) == ["n2"]


def test_batch_is_no_larger_than_the_largest_request(follower, monkeypatch):
    monkeypatch.setattr(limits, "HEARTBEATS_PER_REQUEST_MAX", 3)
    for ids in ("ab", "c", "de", "fg"):
        follower.beat(*ids)
    follower.wait(0.02)
    assert [len(msgspec.msgpack.decode(request.payload)) for request in follower.requests] == [3, 2, 2]


def test_limit_counts_exactly_the_heartbeats_that_wait(follower, monkeypatch):
    monkeypatch.setattr(limits, "HEARTBEATS_WAITING_MAX", 3)
    for _ in range(2):
        waiting = [follower.beat("a", "b"), follower.beat("c")]
        with pytest.raises(Overloaded):
            follower.finish(follower.beat("d"))
        follower.respond(NotApplied("no quorum"))
        with pytest.raises(Overloaded):  # both now wait for a retry
            follower.finish(follower.beat("d"), 0.1)
        assert [type(request.exception()) for request in waiting] == [NotApplied] * 2


@pytest.mark.parametrize("response", [b"\xc1", msgspec.msgpack.encode([1]), msgspec.msgpack.encode([1, 1, 1])])
def test_invalid_response_acknowledges_nothing(follower, response):
    canceled = follower.beat("a")
    request = follower.beat("b")
    follower.loop.run(canceled.cancel)
    follower.wait(0.02)
    follower.respond(response)
    with pytest.raises(NotApplied):
        follower.finish(request, 0.1)


@pytest.mark.parametrize("kind", [heartbeats.KIND, carryover.KIND, remaining.KIND])
def test_leader_rejects_an_invalid_message(node, kind):
    with pytest.raises(InvalidInput):
        node.finish(node.receive(kind, b"\xc1"))


@pytest.mark.parametrize("kind", [heartbeats.KIND, remaining.KIND])
def test_follower_does_not_answer_for_the_leader(follower, kind):
    with pytest.raises(NotApplied):
        follower.finish(follower.receive(kind, msgspec.msgpack.encode([])))


def test_batch_is_resent_after_a_lost_connection(follower, node):
    request = follower.beat("a")
    follower.wait(1.5)
    follower.respond(OutcomeUnknown("the connection was lost"))
    assert peers(follower) == []
    follower.wait(0.1)
    follower.deliver(node)
    assert request.result().ttls == [None]


def test_resending_does_not_extend_the_timeout(follower):
    request = follower.beat("a")
    follower.wait(1)
    follower.respond(OutcomeUnknown("the connection was lost"))
    with pytest.raises(NotApplied):
        follower.finish(request, limits.HEARTBEAT_TIMEOUT_S - 0.9)


def test_heartbeat_waits_for_the_end_of_an_election(follower):
    follower.apply(leased("a"))
    follower.elect(None)
    request = follower.beat("a")
    follower.wait(1.5)
    follower.elect()
    assert follower.finish(request, 0.1).renewed == 1


def test_heartbeat_that_the_old_leader_never_answers_goes_to_the_new_one(follower):
    follower.beat("a")
    follower.wait(0.01)
    follower.elect("n3")
    follower.wait(limits.HEARTBEAT_TIMEOUT_S + 0.1)
    assert peers(follower) == ["n2", "n3"]


def test_retries_end_with_the_latest_error(follower):
    lose_leader(follower)
    request = follower.beat("a")
    follower.wait(0.01)
    follower.round_error = NotApplied("no quorum")
    follower.elect()
    with pytest.raises(NotApplied, match="no quorum"):
        follower.finish(request, limits.HEARTBEAT_TIMEOUT_S + 0.1)


def test_leader_that_is_not_ready_sends_nothing_to_itself(follower):
    follower.loop.run(follower.registry.role, "leader", follower.term, "n1", False)
    with pytest.raises(NotApplied):
        follower.finish(follower.beat("a"), 0.1)
    assert follower.finish(follower.spawn(follower.registry.remaining([7]))) == {7: None}
    assert peers(follower) == []


@pytest.mark.parametrize("item", [("default", "web", "a", 0), ("", "", "", 7)])
def test_follower_shows_the_remaining_time_after_its_own_heartbeat(follower, node, item):
    def ask(work):
        task = follower.spawn(work)
        follower.wait(0.02)
        follower.deliver(node)
        return task.result()

    for each in (follower, node):
        each.apply(leased("a", 10_000, new_lease=7))
    node.wait(5)
    assert ask(follower.registry.remaining([7, 8])) == {7: 5_000, 8: None}
    assert ask(follower.registry.remaining([7], recent=True))[7] < 5_000
    ask(follower.registry.heartbeat([item]))
    assert ask(follower.registry.remaining([7], recent=True))[7] > 9_000


def test_first_read_of_remaining_times_hardly_waits_for_a_silent_leader(follower):
    read = follower.spawn(follower.registry.remaining([7], recent=True))
    assert follower.finish(read, 0.1) == {7: None}


# Relaying


@pytest.mark.parametrize(
    ("role", "expected"), [("voter", ["n5", "n6", "n5", "n6"]), ("learner", ["n3", "n4", "n5", "n6"])]
)
def test_reachable_peers_are_tried_in_turn(follower, role, expected):
    follower.member_role = role
    silent = (status("n2", alive=False), status("n3", contact_ms=None), status("n4", contact_ms=600))
    lose_leader(follower, *silent, status("n5", contact_ms=400), status("n6"))
    for _ in range(4):
        with pytest.raises(NotApplied):
            follower.finish(follower.beat("a"), 3)
    assert peers(follower) == expected
    assert all(request.kind == heartbeats.RELAY_KIND for request in follower.requests)


def test_node_that_is_cut_off_fails_at_once(follower):
    lose_leader(follower)
    with pytest.raises(NotApplied):
        follower.finish(follower.beat("a"), 0.1)


def test_relayed_batch_goes_only_to_the_leader(follower, node):
    node.apply(leased("a", 10_000))
    batch = msgspec.msgpack.encode([("default", "web", "a", 0)])
    follower.elect("n3")
    relayed = follower.receive(heartbeats.RELAY_KIND, batch)
    assert peers(follower) == ["n3"]
    follower.deliver(node)
    assert msgspec.msgpack.decode(relayed.result()) == [10_000]

    lose_leader(follower, status("n3"))
    with pytest.raises(NotApplied):
        follower.finish(follower.receive(heartbeats.RELAY_KIND, batch))


def test_stalled_leader_relays_until_the_others_have_a_leader(node):
    node.apply(leased("a", 10_000))
    node.members = (status("n2", contact_ms=5_000), status("n3", contact_ms=5_000))
    node.wait(5)
    node.stalled = True
    request = node.beat("a")
    for _ in range(5):
        node.wait(0.1)
        node.respond(NotApplied("knows no other leader"))
    node.wait(0.1)
    assert [request.kind for request in node.requests] == [heartbeats.RELAY_KIND]
    node.respond(msgspec.msgpack.encode([10_000]))
    assert node.finish(request).ttls == [10_000]


def test_leader_that_outlasts_a_stall_keeps_the_heartbeats_of_that_time(node):
    node.apply(leased("a", 10_000, new_lease=7))
    node.wait(5)
    node.stalled = True
    with pytest.raises(NotApplied):
        node.finish(node.beat("a"), limits.HEARTBEAT_TIMEOUT_S + 0.1)
    assert node.finish(node.spawn(node.registry.remaining([7])))[7] > 9_000

    request = node.beat("a")
    node.wait(1)
    node.stalled = False
    assert node.finish(request, 0.2).ttls == [10_000]


def test_relayed_batch_does_not_return_to_its_sender(follower):
    batch = msgspec.msgpack.encode([("default", "web", "a", 0)])
    with pytest.raises(NotApplied, match="no other leader"):
        follower.finish(follower.receive(heartbeats.RELAY_KIND, batch))
    assert peers(follower) == []


# Leadership transfers


def test_next_leader_continues_the_ttls_except_those_that_have_restarted(node, follower, monkeypatch):
    monkeypatch.setattr(carryover, "BATCH", 1)
    for each in (node, follower):
        each.apply(leased("a", 5_000, new_lease=7))
        each.apply(leased("b", 5_000, new_lease=8))
    node.wait(4.5)
    node.spawn(node.before_transfer())
    node.round_s = 0.1
    node.elect("n2")
    assert peers(node) == [], "it must first apply the new leader's entries"
    node.apply(leased("b", 5_000, holder=8))
    transfer = node.spawn(node.after_transfer())
    follower.loop.run(follower.registry.role, "leader", follower.term, "n1", True)
    node.wait(0.2)
    for _ in range(2):
        assert not transfer.done()
        assert peers(node) == ["n2"]
        node.deliver(follower)
    assert transfer.done()

    follower.wait(0.35)
    assert list(follower.store.instance_ids("default", "web")) == ["a", "b"]
    follower.wait(0.1)
    assert list(follower.store.instance_ids("default", "web")) == ["b"]


@pytest.mark.parametrize(
    ("setting", "value", "sent"),
    [
        ("round_error", None, ["n2"]),
        ("round_error", NotApplied("no quorum"), []),
        ("round_s", carryover.STEP_TIMEOUT_S + 0.1, []),
        ("term", 2, []),
    ],
)
def test_ttls_are_sent_only_after_a_confirmed_start_of_the_transfer(node, setting, value, sent):
    node.apply(leased("a"))
    setattr(node, setting, value)
    node.finish(node.spawn(node.before_transfer()), node.round_s + 0.1)
    node.round_error = None
    node.elect("n2")
    node.wait(2)
    assert peers(node) == sent


@pytest.mark.parametrize("fault", ["late", "no leader", "snapshot"])
def test_ttls_are_not_sent_after_a_disturbed_transfer(node, fault):
    node.apply(leased("a"))
    node.spawn(node.before_transfer())
    if fault == "late":
        node.wait(carryover.STEP_TIMEOUT_S + 0.1)
    if fault == "snapshot":
        node.registry.store = Store.load(node.store.snapshot().chunks())
    node.elect(None if fault == "no leader" else "n2")
    assert peers(node) == []


@pytest.mark.parametrize(
    ("leader", "terms_ago", "history"), [("n1", 0, "h"), ("n1", 2, "h"), ("n2", 1, "h"), ("n1", 1, "other")]
)
def test_only_the_direct_successor_accepts_ttls(follower, leader, terms_ago, history):
    follower.elect(leader)
    batch = {"term": follower.term - terms_ago, "history": history, "leases": []}
    with pytest.raises(NotApplied):
        follower.finish(follower.receive(carryover.KIND, msgspec.msgpack.encode(batch)))
