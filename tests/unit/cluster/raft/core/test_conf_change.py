"""Membership changes at run time: hazards 6, 15, 20 and 22, learners, removal, and wiped nodes."""

import contextlib

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.base import limits
from discovery.base.command import Note
from discovery.base.errors import Conflict, CorruptData, InvalidInput, NotApplied, NotFound, OutcomeUnknown
from discovery.cluster.raft.core import engine
from discovery.cluster.raft.core.conf_change import ConfChanges
from discovery.cluster.raft.core.syncobj import Core
from discovery.cluster.raft.protocol import messages
from discovery.cluster.raft.protocol.configuration import (
    Add,
    Configuration,
    ConfigurationHistory,
    FormerMember,
    Member,
    Remove,
    Update,
    decode_change,
    decode_entry,
    encode_entry,
    initial_configuration,
    is_single_change,
    prepend_configuration,
    split_snapshot,
)
from harness.fakes.raft_network import SMALL, FakeNetwork

D = Add("d", "10.0.0.4:8300", "http://d")


def led_by_a(count: int = 4, voters: int = 3, **options) -> FakeNetwork:
    net = FakeNetwork(count, voters=voters, **options)
    net.elect("a")
    assert net.leaders() == ["a"]
    return net


def voters(net: FakeNetwork, name: str) -> str:
    return "".join(sorted(net[name].engine.members()[0].voters()))


def add_voter(net: FakeNetwork, name: str = "d") -> FakeNetwork:
    net["a"].results.clear()
    net.change("a", msgspec.structs.replace(D, node=name))
    net.run(0.3)
    assert name in voters(net, "a")
    return net


# -- hazard 15: one change at a time, effective when appended, rebuilt from snapshot and log


def test_hazard_15_change_is_rejected_while_the_previous_one_is_uncommitted():
    net = led_by_a(5)
    net.isolate("a")
    net.settle()
    assert net.change("a", D) is None
    for change in (Add("e", "x:1", ""), Remove("b"), Remove("d")):
        assert isinstance(net.change("a", change), NotApplied)
    assert sorted(net["a"].engine.members()[0].members) == ["a", "b", "c", "d"]


def test_learner_does_not_count_for_leadership_confirmation():
    """A leader partitioned with a learner must not serve strong reads or heartbeats: the voters may elect another."""
    net = led_by_a(4)
    net.isolate("a", "b", "c")
    net.change("a", D)
    net.run(0.1)
    assert net["d"].status.last_index == net["a"].status.last_index
    net["a"].engine.confirm("round")
    net.run(0.2)
    assert "round" not in net["a"].results
    net.join("a", "b")
    net.run(0.05)
    assert net["a"].results["round"] == net["a"].status.term


def test_removal_is_rejected_while_a_remaining_voter_is_out_of_sync():
    """After the removal every write would wait for the unresponsive voter."""
    net = led_by_a(3)
    net.stopped.add("c")
    net.run(0.5)
    result = net.change("a", Remove("b"))
    assert isinstance(result, NotApplied)
    assert "in sync" in result.detail
    assert voters(net, "a") == "abc"
    net.stopped.clear()
    net.run(0.2)
    assert isinstance(net.change("a", Remove("b")), Configuration)


def isolated_leader_commits(net: FakeNetwork) -> bool:
    """Return whether an isolated leader can commit alone after removing the other members one by one."""
    net.isolate("a")
    net.run(0.01)
    for name in ("b", "c"):
        net["a"].engine.change(name, Remove(name))
        net["a"].step()
    net.propose("a", b"alone")
    net["a"].step()
    net["a"].step()
    net["a"].step()
    return net["a"].results.get(b"alone") == 1


def test_hazard_15_isolated_leader_commits_alone_without_the_guard(monkeypatch):
    assert not isolated_leader_commits(led_by_a())
    monkeypatch.setattr(ConfChanges, "_check_can_change", lambda self: None)
    monkeypatch.setattr(ConfChanges, "_check_removal", lambda *_: None)
    assert isolated_leader_commits(led_by_a())


def test_hazard_15_change_is_rejected_until_the_no_op_is_applied():
    net = led_by_a()
    net["b"].engine._prevote.campaign()
    net["b"].step()
    net.deliver()
    net["a"].step(), net["c"].step()
    net.deliver()
    net["b"].step()
    assert net["b"].status.role == "leader"
    assert not net["b"].status.ready
    net["b"].engine.change("early", D)
    net["b"].step()
    assert isinstance(net["b"].results["early"], NotApplied)


def test_hazard_15_configuration_is_active_from_append_until_truncation():
    net = led_by_a(5)
    net.isolate("a", "b", "c")
    net.change("a", D)
    assert "d" in net["a"].engine.members()[0].members
    assert "d" not in net["a"].engine.members()[1].members
    net.stopped.add("a")
    net.elect("b")
    net.propose("b", b"x")
    net.settle()
    net.stopped.discard("a")
    net.join("a", "b", "c")
    net.run(1.0)
    assert sorted(net["a"].engine.members()[0].members) == ["a", "b", "c"]  # the entry was truncated
    assert isinstance(net["a"].results[D], OutcomeUnknown)


@pytest.mark.parametrize("power", [False, True])
def test_hazard_15_configuration_is_rebuilt_from_the_log_at_startup(power):
    net = add_voter(led_by_a())
    net.isolate("a")
    net["a"].step()
    net["a"].engine.change("removal", Remove("b"))
    net["a"].finish(net["a"].begin())
    for name in ("a", "d"):
        before = net[name].engine.members()[0]
        net[name].restart(power=power)
        assert net[name].engine.members()[0] == before
        assert net[name].core.majority == len(before.voters()) // 2 + 1


def test_hazard_15_restarted_node_has_the_wrong_voters_without_the_rebuild(monkeypatch):
    net = add_voter(led_by_a())
    monkeypatch.setattr(ConfigurationHistory, "rebuild", lambda *_: None)
    net["a"].restart()
    assert voters(net, "a") == "abc"


def test_hazard_15_configuration_is_rebuilt_from_a_snapshot_after_compaction():
    net = add_voter(led_by_a(settings=msgspec.structs.replace(SMALL, snapshot_bytes=2000), retained_bytes=0))
    for number in range(60):
        net.propose("a", b"%d" % number * 40)
        net.run(0.01)
    assert net["a"].status.first_index > net["a"].engine.members()[0].index
    net["a"].restart()
    assert voters(net, "a") == "abcd"
    assert net["a"].engine.members()[0].members["d"].http == "http://d"


def test_lagging_follower_gets_the_configuration_from_the_snapshot():
    net = led_by_a(settings=msgspec.structs.replace(SMALL, snapshot_bytes=2000), retained_bytes=0)
    net.isolate("c")
    add_voter(net)
    for number in range(60):
        net.propose("a", b"%d" % number * 40)
        net.run(0.01)
    assert voters(net, "c") == "abc"
    net.join("c")
    net.run(3.0)
    assert net["c"].status.first_index > net["c"].engine.members()[0].index
    assert voters(net, "c") == "abcd"
    net["c"].restart()
    assert voters(net, "c") == "abcd"


# -- hazard 6: a stored commit index beyond the log


def test_hazard_06_stored_commit_index_beyond_the_log_commits_no_change():
    net = led_by_a()
    net["a"].wal.setRaftCommitIndex(10**6)
    net["a"].engine.change("add", D)
    net["a"].step()
    net["a"].restart()
    core = net["a"].core
    assert core.commit <= core.last_index
    assert net["a"].engine.members()[0].index <= core.last_index


# -- hazard 22: late messages from a removed member


class IgnoresIncarnations(Core):
    """A core that treats every connected peer as a member."""

    def is_member(self, peer: str) -> bool:
        return peer in self.links


def after_removal(core_class: type[Core]) -> FakeNetwork:
    net = led_by_a(3, 3, core_class=core_class)
    net.change("a", Remove("c"))
    net.settle()
    assert voters(net, "a") == "ab"
    return net


LATE_MESSAGES = (
    messages.NextIndex(1, 999, reset=False, success=True, round=10**6),
    messages.NextIndex(1, 2, reset=True, success=False),
    messages.SnapshotAck(1, 3, 0, done=True),
    messages.ResponseVote(1, granted=True),
    messages.PreVoteResponse(1, 1, granted=True),
)


@pytest.mark.parametrize("message", LATE_MESSAGES, ids=lambda message: type(message).__name__)
def test_hazard_22_late_acks_of_a_removed_member_are_dropped(message):
    net = after_removal(Core)
    net.inject("c", "a", message)
    assert "c" not in net["a"].core.nodes
    assert net.leaders() == ["a"]


def test_hazard_22_late_ack_crashes_the_leader_without_the_guard(monkeypatch):
    net = after_removal(Core)
    monkeypatch.setattr(engine, "_MEMBER_ONLY_MESSAGES", ())
    monkeypatch.setattr(Core, "is_member", lambda self, peer: True)
    with pytest.raises(KeyError):
        net.inject("c", "a", LATE_MESSAGES[0])


def test_hazard_22_removed_member_does_not_count_for_the_round_in_flight():
    net = led_by_a()
    net["a"].engine.confirm("round")
    net["a"].step()
    net.queue.clear()
    net.inject("c", "a", messages.NextIndex(net["a"].status.term, 2, reset=False, success=True, round=0))
    net["a"].engine.change("gone", Remove("c"))
    net["a"].step()
    net.queue.clear()
    net.inject("c", "a", messages.NextIndex(net["a"].status.term, 2, reset=False, success=True, round=10**6))
    assert "round" not in net["a"].results


def test_lagging_node_follows_a_leader_missing_from_its_configuration():
    net = led_by_a()
    net.isolate("c")
    add_voter(net)
    net.isolate("a")
    net.stopped.add("a")
    net.join("c", "b", "d")
    net["d"].engine._prevote.campaign()
    net["d"].step()
    net.run(0.5)
    assert net.leaders() == ["d"]  # with the vote of c, which did not know d
    assert voters(net, "c") == "abcd"


# -- learners


def test_learner_does_not_affect_the_quorum():
    net = led_by_a()
    net.isolate("d")
    net.stopped.add("d")
    assert sorted(net.change("a", D).members) == ["a", "b", "c", "d"]
    net.isolate("c")
    net.propose("a", b"two of three")
    net.run(0.2)
    assert net["a"].results[b"two of three"] == 1
    assert voters(net, "a") == "abc"


def test_learner_is_not_counted_for_commit():
    net = led_by_a()
    net["a"].engine._changes.tick = lambda: None
    net.change("a", D)
    net.isolate("b"), net.isolate("c")
    net.propose("a", b"x")
    net.run(0.3)
    assert net["d"].core.last_index == net["a"].core.last_index
    assert b"x" not in net["a"].results


def test_learner_is_promoted_only_after_catching_up():
    net = led_by_a()
    for number in range(20):
        net.propose("a", b"%d" % number * 100)
    net.settle()
    net.isolate("d")
    net.stopped.add("d")
    net.change("a", D)
    net.run(1.0)
    assert voters(net, "a") == "abc"
    net.stopped.discard("d")
    net.join("d")
    net.run(0.5)
    assert voters(net, "a") == voters(net, "d") == "abcd"
    assert net["d"].machine.applied == net["a"].machine.applied


def test_learner_does_not_campaign_even_on_request():
    net = led_by_a()
    net["a"].engine._changes.tick = lambda: None
    net.change("a", D)
    net.run(0.2)
    assert net["d"].status.member_role == "learner"
    net.inject("a", "d", messages.Campaign(net["d"].status.term))
    net.isolate("d")
    net.run(5.0)
    assert (net["d"].status.role, net["d"].status.term) == ("follower", 1)
    net["a"].engine.transfer("d")
    net.settle()
    assert not net["a"].engine._transfer.active


def test_absent_learner_is_bound_to_its_incarnation_when_it_connects():
    net = led_by_a()
    net.isolate("d")
    net.settle()
    net.change("a", D)
    assert net["a"].engine.members()[0].members["d"].incarnation == ""
    net["a"].engine.empty_node_connected("d", "d-0")
    net.settle()
    assert net["a"].engine.members()[1].members["d"] == Member("10.0.0.4:8300", "d-0", "http://d", "learner")


# -- removal


def test_leader_cannot_remove_itself():
    net = led_by_a()
    assert isinstance(net.change("a", Remove("a")), Conflict)
    assert voters(net, "a") == "abc"


def test_removal_without_a_reachable_quorum_is_rejected():
    net = led_by_a()
    net.isolate("c")
    net.stopped.add("c")
    net.settle()
    assert isinstance(net.change("a", Remove("b")), Conflict)
    assert isinstance(net.change("a", Remove("c")), Configuration)
    net.propose("a", b"on")
    net.run(0.2)
    assert net["a"].results[b"on"] == 1


def test_removed_node_stops_campaigning_once_notified():
    net = led_by_a()
    index = net.change("a", Remove("c")).index
    net["c"].engine.removal_reported(index)
    net.isolate("a"), net.isolate("b"), net.isolate("c")
    net.run(3.0)
    assert net["c"].status.member_role == "removed"
    assert net["c"].status.elections == 0


def test_removed_node_does_not_disrupt_the_leader_before_it_is_notified():
    net = led_by_a()
    net.change("a", Remove("c"))
    net.run(5.0)
    assert net.leaders() == ["a"]
    assert net["a"].status.term == 1


def test_removed_node_can_be_added_again_with_its_data():
    net = led_by_a()
    index = net.change("a", Remove("c")).index
    net["c"].engine.removal_reported(index)
    net.run(0.2)
    net.change("a", Add("c", "c:1", ""))
    net.run(3.0)
    assert net["c"].status.member_role == "voter"
    assert voters(net, "c") == "abc"


def test_add_prefers_the_replacement_over_a_hung_removed_member():
    """The hung member is still connected, and kept its replacement out until the removal."""
    net = led_by_a()
    net.stopped.add("c")
    net.run(0.3)
    net.change("a", Remove("c"))
    for _ in range(2):  # repeating the request changes nothing
        assert net.change("a", Add("c", "c:1", "")).members["c"].incarnation == ""
    net.run(0.3)
    net["a"].engine.disconnected("c", False)
    net["a"].engine.empty_node_connected("c", "another")
    net.settle()
    assert net["a"].engine.members()[1].members["c"] == Member("c:1", "another", role="learner")


def test_cluster_grows_from_one_to_three_and_shrinks_back():
    net = led_by_a(3, 1)
    for name in ("b", "c"):
        add_voter(net, name)
    net.propose("a", b"three")
    net.run(0.1)
    for name in ("b", "c"):
        net.change("a", Remove(name))
        net.run(0.1)
    net.propose("a", b"one")
    net.run(0.1)
    assert net["a"].machine.applied == [b"three", b"one"]
    assert net.leaders() == ["a"]


# -- a wiped node


def write_then_wipe_b(net: FakeNetwork) -> FakeNetwork:
    net.isolate("c")
    net.stopped.add("c")
    net.propose("a", b"kept")
    net.settle()
    assert net["a"].results[b"kept"] == 1
    net.isolate("a")
    net.stopped.add("a")
    net["b"].wipe()
    net.stopped.discard("c")
    net.join("b", "c")
    net.run(5.0)
    return net


def test_hazard_20_wiped_node_does_not_count_under_its_old_id():
    net = write_then_wipe_b(led_by_a(3, 3))
    assert net.leaders() == []
    net.stopped.discard("a")
    net.join("a")
    net.run(3.0)
    assert net["c"].machine.applied == [b"kept"]


def test_hazard_20_node_without_the_write_is_elected_without_incarnations():
    assert write_then_wipe_b(led_by_a(3, 3, core_class=IgnoresIncarnations)).leaders() == ["c"]


def test_wiped_node_counts_after_remove_and_add():
    net = led_by_a(3, 3)
    net.propose("a", b"kept")
    net.settle()
    net["c"].wipe()
    net.join("c")
    net.run(0.3)
    assert not net["a"].core.is_member("c")
    assert isinstance(net.change("a", Add("c", "", "")), Conflict)
    assert isinstance(net.change("a", Remove("c")), Configuration)
    net.change("a", Add("c", "c:1", ""))
    net.run(0.5)
    assert net["a"].engine.members()[1].members["c"] == Member("c:1", "c-1")
    assert net["c"].machine.applied == [b"kept"]


def test_match_index_is_reset_for_a_new_incarnation():
    net = add_voter(led_by_a())
    match = net["a"].core.match[net["a"].core.nodes["d"]]
    assert match > 1
    net["a"].core.wal.add(
        encode_entry(net["a"].engine.members()[0].remove_member("d")), net["a"].core.last_index + 1, 1
    )
    net["a"].core.configurations.on_append(net["a"].core.wal[-1][0], net["a"].core.last_index)
    with_new_incarnation = net["a"].engine.members()[0].add_learner(D, "d-1")
    net["a"].core.configurations.on_append(encode_entry(with_new_incarnation), net["a"].core.last_index)
    net["a"].core.members_changed()
    assert net["a"].core.match[net["a"].core.nodes["d"]] == 0


# -- leadership changes


def test_pending_change_fails_when_leadership_ends():
    net = led_by_a()
    net.isolate("a")
    net.settle()
    net["a"].engine.change("waiting", D)
    net.run(2.0)
    assert isinstance(net["a"].results["waiting"], OutcomeUnknown)


def test_leadership_transfer_needs_no_election_timeout():
    net = led_by_a()
    start = net.now
    net["a"].engine.transfer("c")
    net.settle()
    assert net.leaders() == ["c"]
    assert net.now - start < 0.05


def test_leadership_transfer_to_a_removed_member_is_abandoned():
    net = led_by_a()
    net.isolate("c", "b")
    net.stopped.add("c")
    net["a"].engine.transfer("c")
    net["a"].engine.change("gone", Remove("c"))
    net.run(0.2)
    net.propose("a", b"on")
    net.run(0.2)
    assert net["a"].results[b"on"] == 1


# -- Configuration and ConfigurationHistory


ids = st.sampled_from("abcdefghi")
members = st.dictionaries(
    ids,
    st.builds(
        Member, st.text(max_size=9), st.text(max_size=9), st.text(max_size=9), st.sampled_from(["voter", "learner"])
    ),
    min_size=1,
)
configurations = st.builds(
    Configuration, members, st.lists(st.builds(FormerMember, ids, ids, ids), max_size=9).map(tuple)
)


@given(configurations, st.integers(1, 2**60))
def test_configuration_round_trips_through_entry_and_snapshot(configuration, index):
    decoded = decode_entry(encode_entry(configuration), index)
    assert decoded == msgspec.structs.replace(configuration, index=index)
    members, state = split_snapshot(prepend_configuration(decoded, iter([b"\x01state", b"more"])))
    assert members == decoded
    assert list(state) == [b"\x01state", b"more"]


@given(st.binary(max_size=60))
def test_arbitrary_bytes_decode_or_raise_corrupt_data(data):
    assert decode_entry(b"\x00" + data, 1) is None
    for read in (lambda: decode_entry(b"\x02" + data, 1), lambda: split_snapshot(iter([b"\xc1members" + data]))):
        with contextlib.suppress(CorruptData):
            read()


def test_snapshot_omits_the_initial_configuration():
    configuration = initial_configuration({"a": Member("", "1")})
    assert list(prepend_configuration(configuration, iter([b"x"]))) == [b"x"]
    members, state = split_snapshot(iter([b"x"]))
    assert (members, list(state)) == (None, [b"x"])
    assert split_snapshot(iter([]))[0] is None


@given(configurations, st.lists(st.tuples(st.sampled_from(["add", "promote", "remove"]), ids), max_size=20))
def test_each_change_alters_at_most_one_voter(configuration, steps):
    for step, node in steps:
        try:
            if step == "add":
                after = configuration.add_learner(Add(node, "r", ""), "new")
            elif step == "remove":
                after = configuration.remove_member(node)
            elif node in configuration.members:
                after = configuration.promote(node)
            else:
                continue
        except Conflict, NotFound:
            continue
        assert is_single_change(configuration, after)
        assert len(after.members) <= max(len(configuration.members), limits.PEERS_MAX)
        configuration = after


@given(st.lists(st.sampled_from(["add", "other", "cut", "compact"]), max_size=30), st.data())
def test_configuration_history_equals_a_rebuild_from_snapshot_and_log(steps, data):
    seed = initial_configuration({"a": Member("", "1")})
    history, log, base, snapshot_index = ConfigurationHistory(seed), [(b"\x01", 1, 0)], None, 0
    for number, step in enumerate(steps):
        last = log[-1][1] if log else snapshot_index
        if step == "add":
            command = encode_entry(Configuration({"a": Member("", "1"), f"n{number}": Member("", "1")}))
            log.append((command, last + 1, 1))
            history.on_append(command, last + 1)
        elif step == "other":
            log.append((b"\x00", last + 1, 1))
        elif step == "cut" and last > snapshot_index + 1:
            index = data.draw(st.integers(snapshot_index + 2, last))
            log = [entry for entry in log if entry[1] < index]
            history.truncate(index)
        elif step == "compact":
            snapshot_index = data.draw(st.integers(snapshot_index, last))
            base = history.at(snapshot_index)
            history.compact(snapshot_index)
        rebuilt = ConfigurationHistory(seed)
        rebuilt.rebuild(base if base is not None and base.index else None, log, snapshot_index)
        assert rebuilt.active == history.active


def test_change_round_trips_through_msgpack():
    for change in (D, Remove("a")):
        assert decode_change(msgspec.msgpack.encode(change)) == change
    with pytest.raises(InvalidInput):
        decode_change(b"\x00")


def test_sole_voter_stops_leading_when_it_is_fenced_off():
    net = FakeNetwork(1)
    net.elect("a")
    net["a"].engine.removal_reported(2**63 - 1)
    net.run(3)
    assert net.leaders() == []


def test_learner_is_promoted_after_a_slow_round_and_a_quick_one():
    net = led_by_a()
    net.isolate("d")
    net.stopped.add("d")
    net.change("a", D)
    net.isolate("a", "b", "c")  # the entry that binds d commits only after d has stopped again
    net.stopped.discard("d")
    net.join("a", "d")
    net.run(0.1)
    net.stopped.add("d")
    net.propose("a", b"missed")
    net.join("a", "b", "c")
    net.run(0.8)
    assert voters(net, "a") == "abc"
    net.stopped.discard("d")
    net.run(0.5)
    assert voters(net, "a") == "abcd"


# -- audit records


def test_each_committed_change_applies_its_audit_record():
    net = led_by_a()
    for change in [msgspec.structs.replace(D, actor="10.0.0.9 ops")] * 2 + [Update("d", "d:1", ""), Remove("d", "::1")]:
        net.change("a", change)
        net.run(0.3)
    net.isolate("a")
    net.change("a", Update("b", "lost:1", ""))
    net.run(5)
    net.join("a")
    net.run(1)
    expected = [
        (Note("member", "added", "d", "learner at 10.0.0.4:8300"), "10.0.0.9 ops"),
        (Note("member", "promoted", "d", "learner -> voter"), "a"),
        (Note("member", "updated", "d", "raft 10.0.0.4:8300 -> d:1"), "a"),
        (Note("member", "removed", "d", "voter at d:1"), "::1"),
    ]
    for name in "abc":
        assert net[name].machine.notes == expected
