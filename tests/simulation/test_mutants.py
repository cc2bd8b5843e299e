"""Each broken node is caught: by chaos where chaos finds it, else by the shortest story that must go wrong."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec import structs

from discovery.command import Put, Register, Written, encode
from discovery.lease.lessor import ExpiredLease
from discovery.model import Instance
from discovery.raft.core import install_snapshot, member
from discovery.raft.core.conf_change import ConfChanges
from discovery.raft.core.syncobj import Core
from discovery.raft.protocol import entries, messages
from discovery.raft.protocol.configuration import Add
from harness.fakes.raft_network import FakeNetwork
from harness.sim.invariants import Violation
from harness.sim.membership import MemberNode, MemberSimulation
from harness.sim.mutants import (
    AcceptsStaleAcks,
    AcknowledgesBeforeQuorum,
    AcknowledgesChangeBeforeCommit,
    AcknowledgesDuringEviction,
    AcknowledgesOnFullDisk,
    AcknowledgesUnconfirmed,
    AppliesLocalTime,
    CommitsEarlierTerms,
    CountsNoVotes,
    CountsStalls,
    EvictsUnconditionally,
    ForgetsVotes,
    ForwardsEvictions,
    GainsSecondPerEntry,
    GrantsAfterWinning,
    IgnoresFailedSyncs,
    IgnoresHigherTerms,
    IgnoresIdempotencyKeys,
    KeepsCheckpoints,
    ObeysStaleResets,
    ReadsLocally,
    ScansTooRarely,
    SkipsGroups,
    StartsChangeBeforeCommit,
    TrustsThePageCache,
    UsesRawWallClock,
    WipedVoter,
    first_caught,
    mutant_simulation,
    mutated,
)
from harness.sim.node import SimNode
from harness.sim.runner import Plan, Simulation, small_limits

CAUGHT_BY_CHAOS = {
    "acknowledges before a quorum has it": (mutant_simulation(AcknowledgesBeforeQuorum), 5, "", {}),
    "never elects": (mutant_simulation(CountsNoVotes), 1, "nobody leads", {}),
    "grants a pre-vote after winning one": (
        mutant_simulation(parts={"PreVoting": GrantsAfterWinning}),
        20,
        "nobody leads",
        {"chaos_s": 15, "fault_every_s": (1.8, 2.2), "weights": (("absence", 1),), "busy_s": 0.03},
    ),
    "evicts for a time in which it stood still": (mutant_simulation(registry=CountsStalls), 40, "listened in vain", {}),
    "looks for dead leases too seldom": (mutant_simulation(registry=ScansTooRarely), 5, "is alive", {}),
    "acknowledges a heartbeat during the eviction": (
        mutant_simulation(registry=AcknowledgesDuringEviction),
        30,
        "after an acknowledged heartbeat",
        {},
    ),
    "forgets Idempotency-Keys": (mutant_simulation(registry=IgnoresIdempotencyKeys), 10, "repeated with its key", {}),
    "reads what it has and calls it strong": (mutant_simulation(registry=ReadsLocally), 10, "read begun", {}),
    "lets its own clock into the state": (mutant_simulation(registry=AppliesLocalTime), 3, "", {}),
    "leaves a revision out of the feed": (mutant_simulation(registry=SkipsGroups), 3, "published revision", {}),
    "goes on after a sync that failed": (
        mutant_simulation(node=IgnoresFailedSyncs),
        40,
        "",
        {"weights": (("bad_sync", 6), ("power_all", 4), ("kill", 1)), "fault_every_s": (0.05, 0.4)},
    ),
    "promises what found no room": (
        mutant_simulation(node=AcknowledgesOnFullDisk),
        40,
        "",
        {"weights": (("full_disk", 3), ("power_all", 1), ("kill", 1)), "fault_every_s": (0.05, 0.8)},
    ),
    "lets anybody vote under a known name": (WipedVoter, 40, "", {"weights": (("kill", 1), ("power_all", 2))}),
    "answers for a change of members before it is committed": (
        mutant_simulation(node=MemberNode, kind=MemberSimulation, parts={"Changes": AcknowledgesChangeBeforeCommit}),
        10,
        "without the changes of members",
        {"chaos_s": 14.0, "weights": (("partition", 1),), "fault_every_s": (0.5, 2.5)},
    ),
    "looks for dead leases too seldom while members change": (
        mutant_simulation(registry=ScansTooRarely, node=MemberNode, kind=MemberSimulation),
        5,
        "is alive",
        {"chaos_s": 14.0},
    ),
}


@pytest.mark.parametrize("name", CAUGHT_BY_CHAOS)
def test_chaos_catches_a_node_that(name):
    kind, seeds, how, plan = CAUGHT_BY_CHAOS[name]
    caught = first_caught(kind, range(1, seeds + 1), Plan(**plan))
    assert caught is not None
    assert how in caught[1]


def test_a_log_that_is_not_synced_is_caught():
    assert first_caught(Simulation, range(1, 10), skip_syncs=True) is not None


def votes_twice(core_class: type[Core]) -> bool:
    rig = FakeNetwork(3, core_class=core_class)
    rig.inject("b", "a", messages.RequestVote(7, 1, 0))
    rig["a"].restart(power=True)
    rig.join("a")
    rig.inject("c", "a", messages.RequestVote(7, 1, 0))
    return ("a", "c", messages.ResponseVote(7, granted=True)) in rig.queue


def test_a_vote_that_is_not_stored_is_caught():
    assert not votes_twice(Core)
    assert votes_twice(ForgetsVotes)


def acknowledges_what_only_the_leader_has(core_class: type[Core]) -> bool:
    rig = FakeNetwork(3, core_class=core_class)
    rig.elect("a")
    rig.elect("b")
    rig.elect("a")
    rig.queue.clear()
    rig.propose("a", b"x")
    rig["a"].step()
    last = rig["a"].status.last_index
    rig.inject("b", "a", messages.NextIndex(rig["a"].status.term - 2, last + 1, reset=False, success=True))
    rig["a"].step()
    return b"x" in rig["a"].results


def test_acknowledgements_without_a_term_are_caught():
    assert not acknowledges_what_only_the_leader_has(Core)
    assert acknowledges_what_only_the_leader_has(AcceptsStaleAcks)


class Story:
    """Three nodes, a leader, an instance with a lease."""

    def __init__(self, ttl_ms: int = 1000, kind: type[Simulation] = Simulation, seed: int = 1) -> None:
        self.simulation = kind(seed, Plan())
        self.world, self.nodes = self.simulation.world, self.simulation.nodes
        for node in self.nodes:
            node.start()
        self.run(1.0)
        self.run_until_led_by(self.nodes)
        self.leader = self.leading()
        self.lease, self.ttl_ms = 77, ttl_ms
        self.simulation.invariants.ttl_s[self.lease] = ttl_ms / 1000
        self.put(self.leader)
        self.run(0.1)

    def run(self, seconds: float) -> None:
        self.world.run_until(self.world.now + seconds)

    def leading(self) -> SimNode:
        return max((node for node in self.nodes if node.engine.status().ready), key=lambda n: n.engine.status().term)

    def run_until_led_by(self, nodes: list[SimNode]) -> None:
        while not any(node.engine.status().ready for node in nodes):
            self.run(0.01)

    def put(self, node: SimNode) -> None:
        sent = self.world.now

        def answered(result: Any) -> None:
            assert isinstance(result, Written)
            self.simulation.invariants.heartbeat_acknowledged(self.lease, sent)

        spec = Instance("default", "web", "i1", ("10.0.0.1",))
        node.propose(encode(Register(spec, False, self.ttl_ms, True, 0, 0, self.lease)), answered)

    def beat(self, node: SimNode) -> None:
        sent, watch = self.world.now, self.simulation.invariants

        def answered(result: Any) -> None:
            if not isinstance(result, Exception):
                watch.heartbeat_acknowledged(self.lease, sent)

        node.call(lambda: node.registry.renew_lease(self.lease), answered)


def loses_a_write_found_in_the_page_cache(node: type[SimNode], seed: int) -> bool:
    """A follower is killed before its sync, restarts, acknowledges the entry, and then loses power."""
    story = Story(ttl_ms=30_000, kind=mutant_simulation(node=node), seed=seed)
    follower, absent = (node for node in story.nodes if node is not story.leader)
    story.run(2.0)
    absent.kill(power=False)
    answers: list[Any] = []
    last_index = follower.engine.status().last_index
    story.leader.propose(encode(Put("key", b"x" * 4000)), answers.append)
    while follower.engine.status().last_index == last_index:
        story.run(0.00005)
    follower.kill(power=False)
    follower.start()
    while not answers:
        story.run(0.0001)
    assert isinstance(answers[0], Written)
    story.leader.kill(power=False)
    follower.kill(power=True)
    follower.start()
    absent.start()
    story.run_until_led_by([follower, absent])
    return not story.leading().has("key")


def test_a_node_that_takes_the_page_cache_for_durable_is_caught():
    assert not any(loses_a_write_found_in_the_page_cache(SimNode, seed) for seed in range(20))
    assert any(loses_a_write_found_in_the_page_cache(TrustsThePageCache, seed) for seed in range(20))


def rejoins_after_a_failed_campaign(core: type[Core]) -> bool:
    """A follower's vote requests are lost, so it comes back with a higher term than the leader's."""
    story = Story(kind=mutant_simulation(core))
    candidate = next(node for node in story.nodes if node is not story.leader)
    network, term = story.simulation.network, story.leader.engine.status().term
    for peer in candidate.peers:
        network.block(candidate.name, peer)
    while candidate.engine.status().term == term:
        candidate.on_message(story.leader.name, messages.Campaign(term))
        story.run(0.05)
    for peer in candidate.peers:
        network.cut(candidate.name, peer)
    network.heal()
    story.run(3.0)
    story.leader.propose(encode(Put("key", b"")), lambda result: None)
    story.run(3.0)
    return candidate.has("key")


def test_a_node_that_adopts_no_higher_term_is_caught():
    assert rejoins_after_a_failed_campaign(Core)
    assert not rejoins_after_a_failed_campaign(IgnoresHigherTerms)


def registers_again_while_its_eviction_is_decided() -> None:
    story = Story()
    lessor = story.leader.registry.lead.lessor
    due = ExpiredLease(story.lease, lessor.version(story.lease), None)
    spec = Instance("default", "web", "i1", ("10.0.0.1",))
    sent = story.world.now
    story.leader.propose(
        encode(Register(spec, False, 1000, True, 0, story.lease, 78)),
        lambda result: story.simulation.invariants.heartbeat_acknowledged(result.lease.id, sent),
    )
    registry = story.leader.registry
    story.leader.call(lambda: registry.evictions._propose(registry.lead.term, [due], 0.0), lambda result: None)
    story.run(0.2)


def test_an_eviction_without_conditions_is_caught():
    registers_again_while_its_eviction_is_decided()
    with pytest.raises(Violation, match="after an acknowledged heartbeat"), mutated(EvictsUnconditionally):
        registers_again_while_its_eviction_is_decided()


def leader_is_cut_off_while_the_living_beat_elsewhere() -> None:
    story = Story()
    others = [node for node in story.nodes if node is not story.leader]
    for other in others:
        story.simulation.network.block(story.leader.name, other.name)
        story.simulation.network.block(other.name, story.leader.name)
    for _ in range(10):
        story.run(0.2)
        story.beat(others[0])
    story.simulation.network.heal()
    story.run(0.3)
    story.beat(others[0])
    story.run(0.3)


def test_an_eviction_forwarded_by_a_deposed_leader_is_caught():
    leader_is_cut_off_while_the_living_beat_elsewhere()
    with (
        pytest.raises(Violation, match="after an acknowledged heartbeat"),
        mutated(ForwardsEvictions, EvictsUnconditionally),
    ):
        leader_is_cut_off_while_the_living_beat_elsewhere()


def applies_twice_after_an_old_snapshot() -> bool:
    rig = FakeNetwork(3)
    rig.elect("a")
    for command in (b"1", b"2", b"3"):
        rig.propose("a", command)
        rig.settle()
    rig.run(0.2)
    writer = rig["a"].snapshots.writer(3, 1)
    writer.append(b"\x92\x00\x91\xc4\x011")
    file = writer.commit_sync()
    rig.inject("a", "b", messages.SnapshotChunk(1, 3, 1, 0, file.size, file.digest, file.read(0, 10_000)))
    rig["b"].run_jobs()
    rig["b"].step()
    indices = [meta.index for meta in rig["b"].machine.metas]
    return len(indices) != len(set(indices))


def test_a_snapshot_that_travels_back_is_caught(monkeypatch):
    assert not applies_twice_after_an_old_snapshot()
    monkeypatch.setattr(install_snapshot.SnapshotInstaller, "on_chunk", lambda self, peer, message: self._take(message))
    monkeypatch.setattr(install_snapshot.SnapshotInstaller, "on_job_done", lambda self, job, result: True)
    assert applies_twice_after_an_old_snapshot()


def leader_is_stopped_and_goes_on() -> None:
    """While it stands still another is elected; then it finds a heartbeat in its queue before it hears of that."""
    story = Story()
    others = [node for node in story.nodes if node is not story.leader]
    story.leader.pause()
    story.run_until_led_by(others)
    story.run(0.7)
    story.beat(story.leader)
    story.leader.resume()
    story.run(1.0)


def test_a_heartbeat_acknowledged_without_confirmation_is_caught():
    leader_is_stopped_and_goes_on()
    with pytest.raises(Violation, match="after an acknowledged heartbeat"), mutated(AcknowledgesUnconfirmed):
        leader_is_stopped_and_goes_on()


@small_limits()
def leader_dies_after_renewing_a_checkpointed_lease() -> None:
    story = Story(ttl_ms=6000)
    story.run(5.0)
    assert story.leader.registry.store.lease(story.lease).remaining_ms < 3000
    story.beat(story.leader)
    story.run(0.2)
    story.leader.kill(power=False)
    story.run(8.0)


def test_a_checkpoint_that_is_not_cleared_is_caught():
    leader_dies_after_renewing_a_checkpointed_lease()
    with pytest.raises(Violation, match="after an acknowledged heartbeat"), mutated(KeepsCheckpoints):
        leader_dies_after_renewing_a_checkpointed_lease()


def test_log_time_that_follows_the_wall_clock_is_caught(monkeypatch):
    monkeypatch.setattr(entries, "LogClock", UsesRawWallClock)
    caught = first_caught(Simulation, range(1, 10))
    assert caught is not None
    assert "log time fell" in caught[1] or "log time ran ahead" in caught[1]


def test_log_time_that_gains_with_each_entry_is_caught(monkeypatch):
    monkeypatch.setattr(entries, "LogClock", GainsSecondPerEntry)
    jumps = Plan(weights=(("clock", 6), ("kill", 2), ("transfer", 2)), fault_every_s=(0.1, 0.6))
    caught = first_caught(Simulation, range(1, 4), jumps)
    assert caught is not None
    assert "log time ran ahead" in caught[1]


X = b"x" * 3000
"""Longer than a batch: it travels alone."""


def commits_by_count_alone(core_class: type[Core]) -> bool:
    """Raft figure 8: a majority has X, but nothing of the present term; a later leader may still remove it."""
    rig = FakeNetwork(5, core_class=core_class)
    rig.elect("a")
    for peer in ("c", "d", "e"):
        rig.isolate(peer)
    rig.propose("a", X)
    rig["a"].step()
    index = rig["a"].status.last_index
    rig.deliver()
    rig["b"].step()
    rig["a"].restart()
    rig.join("a", "b", "c")
    rig["a"].engine._prevote.campaign()
    for _ in range(20):
        for name in ("a", "b", "c"):
            rig[name].step()
        rig.queue = [(source, target, _up_to(index, message)) for source, target, message in rig.queue]
        rig.deliver()
    assert rig["a"].core.match[rig["a"].core.nodes["c"]] == index
    return X in rig["a"].machine.applied


def _up_to(index: int, message: messages.RaftMessage) -> messages.RaftMessage:
    """The message without the entries beyond ``index``."""
    if not isinstance(message, messages.AppendEntries):
        return message
    return structs.replace(message, entries=tuple(entry for entry in message.entries if entry[1] <= index))


def test_a_commit_by_count_of_an_earlier_term_is_caught():
    assert not commits_by_count_alone(Core)
    assert commits_by_count_alone(CommitsEarlierTerms)


def sends_again_what_was_acknowledged(core_class: type[Core]) -> bool:
    rig = FakeNetwork(3, core_class=core_class)
    rig.elect("a")
    rig.propose("a", b"x")
    rig.settle()
    rig["a"].engine.receive("b", messages.NextIndex(rig["a"].status.term, 2, reset=True, success=False))
    output = rig["a"].begin()
    return any(isinstance(message, messages.AppendEntries) and message.entries for _, message in output.early)


def test_a_stale_reset_is_caught():
    assert not sends_again_what_was_acknowledged(Core)
    assert sends_again_what_was_acknowledged(ObeysStaleResets)


def both_sides_decide(changes: type[ConfChanges], monkeypatch: pytest.MonkeyPatch) -> bool:
    """Cut off from its voters, a leader adds two nodes, which carry it, and the voters elect another."""
    monkeypatch.setattr(member, "ConfChanges", changes)
    rig = FakeNetwork(5, voters=3)
    rig.elect("a")
    for name in ("a", "d", "e"):
        rig.isolate(name, "b", "c")
    for name in ("d", "e"):
        rig.change("a", Add(name, "", ""))
        rig.run(0.02)
    rig.propose("a", b"by a")
    rig.run(0.1)
    rig.elect("b")
    rig.propose("b", b"by b")
    rig.run(0.1)
    assert b"by b" in rig["c"].machine.applied
    return b"by a" in rig["a"].machine.applied


def test_a_change_of_members_begun_before_the_last_one_is_committed_is_caught(monkeypatch):
    assert not both_sides_decide(ConfChanges, monkeypatch)
    assert both_sides_decide(StartsChangeBeforeCommit, monkeypatch)
