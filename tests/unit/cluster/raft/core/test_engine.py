"""Normal operation of the engine: elections, replication, reads and leadership transfer."""

from itertools import pairwise

import msgspec
import pytest

from discovery.base.errors import NotApplied, OutcomeUnknown, Overloaded, TooLarge, Unavailable
from discovery.cluster.raft.protocol import messages
from harness.fakes.raft_network import SMALL, FakeNetwork


def led_by_a(count: int = 3, **options) -> FakeNetwork:
    net = FakeNetwork(count, **options)
    net.elect("a")
    assert net.leaders() == ["a"]
    return net


def test_new_cluster_elects_within_a_quarter_second():
    net = FakeNetwork(3)
    net.run(0.25)
    assert len(net.leaders()) == 1


def test_single_node_commits_only_after_its_own_sync():
    net = FakeNetwork(1)
    output = net["a"].begin()
    assert net["a"].status.role == "leader"
    assert net["a"].status.commit == 1, "its no-op is not on the disk yet"
    net["a"].finish(output)
    net.settle()
    assert net.leaders() == ["a"]
    net.propose("a", b"x")
    net.settle()
    assert net["a"].results == {b"x": 1}


def test_write_resolves_after_a_majority_has_synced_it():
    net = led_by_a()
    net.stopped.add("c")
    net.propose("a", b"x")
    net["a"].step()
    net.deliver()
    output = net["b"].begin()
    assert output.batch is not None
    net.deliver()
    net["a"].step()
    assert net["a"].results == {}
    net["b"].finish(output)
    net.settle()
    assert net["a"].results == {b"x": 1}


def test_concurrent_writes_share_one_entry():
    net = led_by_a()
    before = net["a"].status.last_index
    for number in range(64):
        net.propose("a", b"%d" % number)
    net.settle()
    assert net["a"].status.last_index == before + 1
    assert len(net["b"].machine.applied) == 64


def test_entries_are_capped_by_bytes():
    net = led_by_a(settings=msgspec.structs.replace(SMALL, batch_bytes=1 << 20, window_bytes=4 << 20))
    for number in range(5):
        net.propose("a", bytes([number]) * 400_000)
    net.settle()
    assert all(len(command) < 1 << 20 for command, _, _ in net["a"].wal[:])
    assert len(net["c"].machine.applied) == 5


@pytest.mark.parametrize("new", [False, True], ids=["established leader", "new leader"])
def test_restarted_node_is_not_caught_up_just_by_knowing_the_leader(new):
    """A new leader's commit index may be stale, so an entry of its term must be applied too."""
    net = led_by_a()
    net.isolate("c")
    net.propose("a", b"x")
    net.settle()
    net["c"].restart()
    net.join("c")
    leader_status = net["a"].status
    term, commit = (leader_status.term + 1, 1) if new else (leader_status.term, leader_status.commit)
    net.inject("a", "c", messages.AppendEntries(term, leader_status.last_index, leader_status.term, commit, 0, ()))
    net["c"].step()
    assert (net["c"].status.leader, net["c"].status.caught_up) == ("a", False)
    net.run(3.0)
    assert (len(net["c"].machine.applied), net["c"].status.caught_up, net["a"].status.caught_up) == (1, True, True)


def test_follower_forwards_a_write_and_resolves_it_when_applied_locally():
    net = led_by_a()
    net.propose("b", b"x")
    net.settle()
    assert net["b"].results == {b"x": 1}
    assert net["b"].machine.applied == [b"x"]


def test_write_without_a_quorum_is_not_applied_and_names_the_reachable_voters():
    net = FakeNetwork(3)
    net.isolate("a")
    net.propose("a", b"x", within=0.3)
    net.run(0.5)
    assert type(net["a"].results[b"x"]) is NotApplied
    assert net["a"].results[b"x"].detail == "no quorum: only 1 of 3 voting nodes is reachable; nothing was written"


def test_write_that_times_out_before_an_election_does_not_blame_the_quorum():
    net = FakeNetwork(3)
    net.stopped |= {"b", "c"}  # still connected
    net.propose("a", b"x", within=0.3)
    net.run(0.5)
    assert type(net["a"].results[b"x"]) is NotApplied
    assert net["a"].results[b"x"].detail == "timed out waiting for a leader; nothing was written"


def test_queued_write_goes_to_the_next_leader():
    net = FakeNetwork(3)
    net.propose("a", b"x", within=2)
    net.run(1)
    assert net["a"].results == {b"x": 1}


def test_write_on_an_isolated_leader_times_out_with_outcome_unknown():
    net = led_by_a()
    net.isolate("a")
    net.propose("a", b"x", within=0.4)
    net.run(0.5)
    assert isinstance(net["a"].results[b"x"], OutcomeUnknown)


def test_write_lost_with_its_leader_is_proposed_again():
    net = led_by_a()
    net.propose("b", b"x")
    net["b"].step()
    net.queue.clear()  # it never reached the leader, and b cannot know
    net.stopped.add("a")
    net.isolate("a")
    net.run(2.5)
    assert net["b"].results == {b"x": 1}
    assert net["c"].machine.applied == [b"x"]


def test_write_resent_after_a_reconnect_is_applied_once():
    net = led_by_a()
    net.propose("b", b"x")
    net["b"].step()
    net.deliver()
    net["a"].step()  # accepted, but b disconnects before it learns that
    net.isolate("b", "a")
    net.join("b", "a")
    net.run(0.5)
    assert net["b"].results == {b"x": 1}
    assert net["a"].machine.applied == [b"x"]


def test_refusal_of_one_of_two_copies_leaves_the_outcome_unknown():
    net = led_by_a()
    net.propose("b", b"x", within=0.3)
    net["b"].step()
    (wire_id,) = (message.items[0][0] for _, _, message in net.queue if isinstance(message, messages.Propose))
    net.queue.clear()
    net["b"].engine.disconnected("a", False)
    net["b"].engine.connected("a")
    net["b"].step()  # sends it again
    net.queue.clear()
    net["b"].engine.receive("a", messages.ProposeRefused(1, (wire_id,)))
    net.stopped |= {"a", "c"}
    net.run(0.4)
    assert isinstance(net["b"].results[b"x"], OutcomeUnknown)


def test_refusal_of_the_only_copy_means_not_applied():
    net = led_by_a()
    net.propose("b", b"x", within=0.3)
    net["b"].step()
    (wire_id,) = (message.items[0][0] for _, _, message in net.queue if isinstance(message, messages.Propose))
    net.queue.clear()
    net.stopped |= {"a", "c"}
    net["b"].engine.receive("a", messages.ProposeRefused(1, (wire_id,)))
    net.run(0.4)
    assert type(net["b"].results[b"x"]) is NotApplied


def test_write_that_an_installed_snapshot_may_contain_has_an_unknown_outcome():
    net = led_by_a(settings=msgspec.structs.replace(SMALL, snapshot_bytes=4096), retained_bytes=0)
    net.propose("b", b"x")
    net["b"].step()
    net.deliver()
    net["a"].step()
    net.isolate("b")
    for number in range(80):
        net.propose("a", bytes([number]) * 200)
        net.settle()
    net.join("b")
    net.run(0.5)
    assert net["b"].machine.applied == net["a"].machine.applied
    assert isinstance(net["b"].results[b"x"], OutcomeUnknown)


def test_excess_and_oversized_writes_are_rejected_at_once():
    net = FakeNetwork(3, settings=msgspec.structs.replace(SMALL, waiting_max=2))
    for number in range(3):
        net.propose("a", b"%d" % number)
    net.propose("a", bytes(2_000_000))
    net["a"].step()
    assert isinstance(net["a"].results[b"2"], Overloaded)
    assert isinstance(net["a"].results[bytes(2_000_000)], TooLarge)


def test_confirm_waits_for_a_round_that_starts_after_the_call():
    net = led_by_a()
    before = net["a"].engine._rounds.number
    net["a"].engine.confirm("first")
    net["a"].step()
    net["a"].engine.confirm("second")  # joins the next round, not the one in flight
    net["a"].step()
    rounds = {message.round for _, _, message in net.queue if isinstance(message, messages.AppendEntries)}
    assert rounds == {before + 1}
    net.settle()
    assert net["a"].results == {"first": 1, "second": 1}
    assert net["a"].engine._rounds.number == before + 2


def test_confirm_fails_on_a_follower_or_deposed_leader():
    net = led_by_a()
    net["b"].engine.confirm("at a follower")
    net.settle()
    assert isinstance(net["b"].results["at a follower"], NotApplied)
    net.isolate("a")
    net["a"].engine.confirm("alone")
    net.run(1.2)
    assert isinstance(net["a"].results["alone"], NotApplied)


def test_before_round_runs_once_per_round_on_a_follower():
    net = led_by_a()
    calls: list[int] = []
    net["b"].engine.before_round = lambda: calls.append(len(net.queue))
    net["a"].engine.confirm("x")
    net.settle()
    assert len(calls) == 1


@pytest.mark.parametrize("reader", ["a", "b"])
def test_strong_read_waits_for_all_acknowledged_writes(reader):
    net = led_by_a()
    net.stopped.add("b")
    net.propose("a", b"x")
    net.settle()
    assert net["a"].results == {b"x": 1}
    net.stopped.clear()
    net[reader].engine.read_index("read", net.now + 1)
    net.settle()
    assert net[reader].results["read"] >= 3
    assert net[reader].machine.applied == [b"x"]


def test_strong_read_without_a_quorum_times_out():
    net = led_by_a()
    net.isolate("b")
    net["b"].engine.read_index("read", net.now + 0.5)
    net.run(0.6)
    assert isinstance(net["b"].results["read"], Unavailable)


def test_strong_read_survives_a_leader_change():
    net = led_by_a()
    net["b"].engine.read_index("read", net.now + 4)
    net["b"].step()
    net.queue.clear()
    net.stopped.add("a")
    net.isolate("a")
    net.run(3)
    assert isinstance(net["b"].results["read"], int)


def test_closed_leader_connection_triggers_a_fast_election():
    net = led_by_a()
    net.stopped.add("a")
    net.isolate("a", closed_by_peer=True)
    net.run(0.25)
    assert len(net.leaders()) == 1


def test_disconnect_hint_does_not_depose_a_healthy_leader():
    net = led_by_a()
    net.isolate("b", "a", closed_by_peer=True)
    net.run(0.4)
    net.join("b", "a")
    net.run(0.4)
    assert net.leaders() == ["a"]
    assert net["a"].status.term == 1


def test_partitioned_node_does_not_raise_the_term():
    net = led_by_a()
    net.isolate("c", "a")
    net.run(5)
    assert {node.status.term for node in net.nodes.values()} == {1}
    assert net.leaders() == ["a"]


def test_leader_without_a_quorum_steps_down_within_the_fallback_timeout():
    net = led_by_a()
    net.isolate("a")
    net.run(1.15)
    assert net["a"].status.role == "follower"
    assert net["a"].status.leader is None


def test_leader_without_a_quorum_steps_down_despite_slow_syncs():
    """A slow sync is discounted only once per peer; otherwise a partitioned leader would keep leading."""
    net = led_by_a()
    net.isolate("a")
    start, leader = net.now, net["a"]
    while leader.engine.status().role == "leader":
        net.propose("a", b"%f" % net.now)
        output = leader.begin()
        net.now += 0.01 if output.batch is None else 1.0
        leader.finish(output)
        assert net.now < start + 5.0


@pytest.mark.parametrize("name", ["a", "b"])
def test_process_pause_causes_no_election(name):
    net = led_by_a()
    net.run(0.3)
    node = net[name]
    net.stopped.add(name)
    net.run(0.45)  # shorter than an election timeout, so the others do not notice
    net.stopped.clear()
    net.now += 3.0  # then the entire host is paused
    net.run(1.0)
    assert net.leaders() == ["a"]
    assert node.status.term == 1


def test_leadership_transfer_survives_an_append_in_the_same_pass():
    net = FakeNetwork(3)
    net.elect("a")
    status = net["a"].status
    net["b"].engine.receive("a", messages.Campaign(status.term))
    net.inject("a", "b", messages.AppendEntries(status.term, status.last_index, status.term, status.commit, 0))
    net.settle()
    assert net["b"].status.role == "leader"


def test_leadership_transfer_loses_no_write():
    net = led_by_a()
    net["a"].engine.transfer("b")
    net.propose("a", b"x")
    net.settle()
    assert net.leaders() == ["b"]
    assert net["a"].results == {b"x": 1}


def test_leadership_transfer_to_a_dead_node_is_abandoned():
    net = led_by_a()
    net.isolate("b")
    net["a"].engine.transfer("b")
    net.propose("a", b"x")
    net.run(1.2)
    assert net.leaders() == ["a"]
    assert net["a"].results == {b"x": 1}


def test_leadership_transfer_to_a_disconnected_node_delays_no_write():
    net = led_by_a()
    net.isolate("b")
    net["a"].engine.transfer("b")
    net.propose("a", b"x")
    net.run(0.05)
    assert net["a"].results == {b"x": 1}


def test_leadership_transfer_to_a_node_that_does_not_campaign_ends_after_three_heartbeats():
    """Repeating the request must not extend the pause in writes."""
    net = FakeNetwork(3)
    net.elect("a")
    net["b"].engine._disk_space.save.failed("no space for a snapshot", net.now)
    net["a"].engine.transfer("b")
    net.settle()
    net.propose("a", b"x")
    for _ in range(4):
        net["a"].engine.transfer("b")
        net.run(0.06)
    assert b"x" not in net["a"].results
    net.run(0.1)
    assert net["a"].results[b"x"] == 1
    assert net.leaders() == ["a"]


def test_leadership_transfer_to_an_unresponsive_node_ends_after_three_heartbeats():
    net = led_by_a()
    net.stopped.add("b")
    net.propose("a", b"x")
    net.run(0.05)  # b is now one entry behind and does not respond
    net["a"].engine.transfer("b")
    net.propose("a", b"y")
    net.run(0.5)
    assert net.leaders() == ["a"]
    assert net["a"].results == {b"x": 1, b"y": 2}


def test_mutual_pre_vote_grants_do_not_livelock():
    net = FakeNetwork(3)
    net.elect("a")
    net.stopped.add("a")
    net.isolate("a", closed_by_peer=True)
    b, c = net["b"], net["c"]
    for node in (b, c):
        node.step()
    b.core.election_deadline = net.now - 1
    b.step()  # requests pre-votes
    net.deliver()
    c.core.election_deadline = net.now - 1
    c.step()  # grants and sends its own request in one pass, so both reach b together
    net.settle(passes=20)
    assert net.leaders() != []


def test_read_index_reply_to_a_previous_process_is_ignored():
    """Its round may have started before the new read did."""
    net = led_by_a()
    net["b"].engine.read_index("old", net.now + 5)
    net["b"].step()
    (old,) = [message for _, _, message in net.queue if isinstance(message, messages.ReadIndex)]
    net.run(0.01)
    net["b"].restart()
    net.join("b")
    net.run(0.2)
    assert net["b"].status.leader == "a"
    net["b"].engine.read_index("new", net.now + 5)
    net["b"].step()
    net.inject("a", "b", messages.ReadIndexReply(net["a"].status.term, old.token, 1))
    assert "new" not in net["b"].results
    net.settle()
    assert net["b"].results["new"] == net["a"].status.commit


def write_until_snapshots(net: FakeNetwork, count: int) -> list[int]:
    """Write until the leader has taken ``count`` more snapshots, and return their indices."""
    indices = [net["a"].status.snapshot_index]
    while len(indices) <= count:
        net.propose("a", bytes(100) + net["a"].status.commit.to_bytes(4))
        net.settle()
        if net["a"].status.snapshot_index != indices[-1]:
            indices.append(net["a"].status.snapshot_index)
    return indices[1:]


def test_log_in_memory_starts_at_the_previous_snapshot():
    net = led_by_a(settings=msgspec.structs.replace(SMALL, snapshot_bytes=2_000))
    *_, previous, _latest = write_until_snapshots(net, 4)
    assert net["a"].log[0][0] == previous
    assert all(node.log[0][0] > 1 for node in net.nodes.values())


@pytest.mark.parametrize(("missed", "replays"), [(1, True), (2, False)])
def test_follower_needs_a_snapshot_only_after_missing_two(missed, replays):
    net = led_by_a(settings=msgspec.structs.replace(SMALL, snapshot_bytes=2_000))
    write_until_snapshots(net, 2)
    net.isolate("b")
    write_until_snapshots(net, missed)
    net.join("b")
    net.run(0.5)
    assert net["b"].machine.applied == net["a"].machine.applied
    assert (net["b"].machine.metas == net["a"].machine.metas) == replays


def test_snapshot_interval_grows_with_the_snapshot_size():
    """A snapshot is due once the log has grown by the size of the last one, so cost is proportional to writes."""
    net = FakeNetwork(1, settings=msgspec.structs.replace(SMALL, snapshot_bytes=2_000), retained_bytes=1_000)
    net.settle()
    snapshot_indices = []
    for number in range(300):
        net.propose("a", bytes(100) + bytes([number & 255, number >> 8]))
        net.settle()
        index = net["a"].status.snapshot_index
        if index not in snapshot_indices:
            snapshot_indices.append(index)
    gaps = [later - earlier for earlier, later in pairwise(snapshot_indices)]
    assert len(gaps) >= 3
    assert gaps[-1] > 3 * gaps[1], "the state only grows, so the interval must grow too"
    before = net["a"].status.snapshot_index
    net["a"].restart()
    net.settle()
    for number in range(gaps[-1] // 2):
        net.propose("a", bytes(100) + bytes([number]))
        net.settle()
    assert net["a"].status.snapshot_index == before, "the snapshot size is remembered across a restart"


def record_acks(net: FakeNetwork, name: str) -> list[messages.RaftMessage]:
    """Return a list that collects the acknowledgments that a node sends from now on."""
    acks: list[messages.RaftMessage] = []
    post = net.post

    def recording_post(source, outgoing):
        acks.extend(message for _, message in outgoing if source == name and isinstance(message, messages.NextIndex))
        post(source, outgoing)

    net.post = recording_post
    return acks


def test_follower_acknowledges_each_write_once_and_each_heartbeat():
    net = led_by_a()
    acks = record_acks(net, "b")
    net.propose("a", b"x")
    net.settle()
    assert net["b"].machine.applied == [b"x"], "it learned the commit index"
    assert len(acks) == 1
    net.run(1.0)
    assert len(acks) >= 0.9 / net.settings.append_period_s


def test_acknowledgment_lost_with_its_connection_is_resent_at_once():
    net = FakeNetwork(3)
    net.stopped.add("c")
    net["a"].engine._prevote.campaign()
    net["a"].step()
    while not any(isinstance(message, messages.NextIndex) for _, _, message in net.queue):
        net.deliver()
        net["b"].step()
        net["a"].step()
    net.isolate("a", "b")
    net.join("a", "b")
    net.settle()
    assert net.leaders() == ["a"]
