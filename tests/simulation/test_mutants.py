"""Every mutant is caught, by random faults where they suffice, and otherwise by a scripted scenario."""

from typing import Any

import pytest
from msgspec import structs

from discovery.base.command import Put, Register, Written, encode
from discovery.base.model import Instance
from discovery.cluster.lease.lessor import ExpiredLease
from discovery.cluster.raft.core import engine, install_snapshot
from discovery.cluster.raft.core.conf_change import ConfChanges
from discovery.cluster.raft.core.syncobj import Core
from discovery.cluster.raft.protocol import entries, messages
from discovery.cluster.raft.protocol.configuration import Add
from harness.fakes.raft_network import FakeNetwork
from harness.scale import scaled
from harness.sim import mutants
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
    SkipsChangeSets,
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
from harness.sim.scenario import Scenario

# The simulation, the seed at which the search starts, a part of the error, and the plan. The first seed catches the
# mutant at once, until a change to the product alters the run.
CAUGHT_BY_RANDOM_FAULTS = {
    "acknowledges before a quorum has the entry": (mutant_simulation(AcknowledgesBeforeQuorum), 1, "", {}),
    "never elects": (mutant_simulation(CountsNoVotes), 1, "without a leader", {}),
    "grants a pre-vote after winning one": (
        mutant_simulation(parts={"PreVoter": GrantsAfterWinning}),
        3,
        "without a leader",
        {"chaos_s": 15, "fault_every_s": (1.8, 2.2), "weights": (("long_outage", 1),), "busy_s": 0.03},
    ),
    "counts stalls toward TTLs": (mutant_simulation(registry=CountsStalls), 4, "s after its last renewal", {}),
    "scans for expired leases too rarely": (mutant_simulation(registry=ScansTooRarely), 1, "is alive", {}),
    "acknowledges a heartbeat during the eviction": (
        mutant_simulation(registry=AcknowledgesDuringEviction),
        1,
        "after an acknowledged heartbeat",
        {},
    ),
    "ignores idempotency keys": (
        mutant_simulation(registry=IgnoresIdempotencyKeys),
        1,
        "repeated with its idempotency key",
        {},
    ),
    "serves strong reads locally": (mutant_simulation(registry=ReadsLocally), 1, "read started", {}),
    "applies commands with its local time": (mutant_simulation(registry=AppliesLocalTime), 1, "", {}),
    "omits a revision from the feed": (mutant_simulation(registry=SkipsChangeSets), 1, "published revision", {}),
    "ignores failed syncs": (
        mutant_simulation(node=IgnoresFailedSyncs),
        1,
        "",
        {"weights": (("bad_sync", 6), ("power_all", 4), ("kill", 1)), "fault_every_s": (0.05, 0.4)},
    ),
    "acknowledges writes on a full disk": (
        mutant_simulation(node=AcknowledgesOnFullDisk),
        3,
        "",
        {"weights": (("full_disk", 3), ("power_all", 1), ("kill", 1)), "fault_every_s": (0.05, 0.8)},
    ),
    "lets a wiped node vote": (WipedVoter, 2, "", {"weights": (("kill", 1), ("power_all", 2))}),
    "acknowledges a membership change before it is committed": (
        mutant_simulation(
            node=MemberNode, kind=MemberSimulation, parts={"ConfChanges": AcknowledgesChangeBeforeCommit}
        ),
        1,
        "without the membership changes",
        {"chaos_s": 14.0, "weights": (("partition", 1),), "fault_every_s": (0.5, 2.5)},
    ),
    "scans for expired leases too rarely during membership changes": (
        mutant_simulation(registry=ScansTooRarely, node=MemberNode, kind=MemberSimulation),
        2,
        "is alive",
        {"chaos_s": 14.0},
    ),
}


MUTANTS = [
    value for value in vars(mutants).values() if isinstance(value, type) and value.__module__ == mutants.__name__
]


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.__name__)
def test_mutant_overrides_only_existing_methods(mutant):
    """After a rename in the product, a mutant's method would otherwise be silently unused."""
    methods = [name for name, value in vars(mutant).items() if callable(value) or isinstance(value, property)]
    assert methods
    assert [name for name in methods if not hasattr(mutant.__base__, name)] == []


@pytest.mark.long
@pytest.mark.parametrize("name", CAUGHT_BY_RANDOM_FAULTS)
def test_random_faults_catch_mutant(name):
    kind, first_seed, message, plan = CAUGHT_BY_RANDOM_FAULTS[name]
    caught = first_caught(kind, range(first_seed, first_seed + 40), Plan(**plan))
    assert caught is not None
    assert message in caught[1]


def test_unsynced_log_is_caught():
    assert first_caught(Simulation, range(2, 10), skip_syncs=True) is not None


def votes_twice(core_class: type[Core]) -> bool:
    network = FakeNetwork(3, core_class=core_class)
    network.inject("b", "a", messages.RequestVote(7, 1, 0))
    network["a"].restart(power=True)
    network.join("a")
    network.inject("c", "a", messages.RequestVote(7, 1, 0))
    return ("a", "c", messages.ResponseVote(7, granted=True)) in network.queue


def test_unstored_vote_is_caught():
    assert not votes_twice(Core)
    assert votes_twice(ForgetsVotes)


def commits_on_a_stale_ack(core_class: type[Core]) -> bool:
    network = FakeNetwork(3, core_class=core_class)
    network.elect("a")
    network.elect("b")
    network.elect("a")
    network.queue.clear()
    network.propose("a", b"x")
    network["a"].step()
    last = network["a"].status.last_index
    network.inject("b", "a", messages.NextIndex(network["a"].status.term - 2, last + 1, reset=False, success=True))
    network["a"].step()
    return b"x" in network["a"].results


def test_accepting_acks_of_an_old_term_is_caught():
    assert not commits_on_a_stale_ack(Core)
    assert commits_on_a_stale_ack(AcceptsStaleAcks)


def loses_a_write_found_in_the_page_cache(node: type[SimNode], seed: int) -> bool:
    """A follower is killed before its sync, restarts, acknowledges the entry, and then loses power."""
    scenario = Scenario(ttl_ms=30_000, kind=mutant_simulation(node=node), seed=seed)
    follower, absent = (node for node in scenario.nodes if node is not scenario.leader)
    scenario.run(2.0)
    absent.kill(power=False)
    results: list[Any] = []
    last_index = follower.engine.status().last_index
    scenario.leader.propose(encode(Put("key", b"x" * 4000)), results.append)
    while follower.engine.status().last_index == last_index:
        scenario.run(0.00005)
    follower.kill(power=False)
    follower.start()
    while not results:
        scenario.run(0.0001)
    assert isinstance(results[0], Written)
    scenario.leader.kill(power=False)
    follower.kill(power=True)
    follower.start()
    absent.start()
    scenario.run_until_leader_among([follower, absent])
    return not scenario.current_leader().has("key")


def test_trusting_the_page_cache_is_caught():
    caught = [seed for seed in range(scaled(6, 20)) if loses_a_write_found_in_the_page_cache(TrustsThePageCache, seed)]
    assert caught
    assert not any(loses_a_write_found_in_the_page_cache(SimNode, seed) for seed in scaled(caught, range(20)))


def rejoins_after_a_failed_campaign(core: type[Core]) -> bool:
    """A follower's vote requests are lost, so it comes back with a higher term than the leader's."""
    scenario = Scenario(kind=mutant_simulation(core))
    candidate = next(node for node in scenario.nodes if node is not scenario.leader)
    network, term = scenario.simulation.network, scenario.leader.engine.status().term
    for peer in candidate.peers:
        network.block(candidate.name, peer)
    while candidate.engine.status().term == term:
        candidate.on_message(scenario.leader.name, messages.Campaign(term))
        scenario.run(0.05)
    for peer in candidate.peers:
        network.cut(candidate.name, peer)
    network.heal()
    scenario.run(3.0)
    scenario.leader.propose(encode(Put("key", b"")), lambda result: None)
    scenario.run(3.0)
    return candidate.has("key")


def test_ignoring_higher_terms_is_caught():
    assert rejoins_after_a_failed_campaign(Core)
    assert not rejoins_after_a_failed_campaign(IgnoresHigherTerms)


def register_again_during_eviction() -> None:
    scenario = Scenario()
    lessor = scenario.leader.registry.lead.lessor
    expired = ExpiredLease(scenario.lease, lessor.version(scenario.lease), None)
    spec = Instance("default", "web", "i1", ("10.0.0.1",))
    sent = scenario.world.now
    scenario.leader.propose(
        encode(Register(spec, False, 1000, True, 0, scenario.lease, 78)),
        lambda result: scenario.simulation.invariants.heartbeat_acknowledged(result.lease.id, sent),
    )
    registry = scenario.leader.registry
    scenario.leader.call(lambda: registry.evictions._propose(registry.lead.term, [expired], 0.0), lambda result: None)
    scenario.run(0.2)


def test_unconditional_eviction_is_caught():
    register_again_during_eviction()
    with pytest.raises(Violation, match="after an acknowledged heartbeat"), mutated(EvictsUnconditionally):
        register_again_during_eviction()


def partition_leader_and_heartbeat_elsewhere() -> None:
    scenario = Scenario()
    others = [node for node in scenario.nodes if node is not scenario.leader]
    for other in others:
        scenario.simulation.network.block(scenario.leader.name, other.name)
        scenario.simulation.network.block(other.name, scenario.leader.name)
    for _ in range(10):
        scenario.run(0.2)
        scenario.heartbeat(others[0])
    scenario.simulation.network.heal()
    scenario.run(0.3)
    scenario.heartbeat(others[0])
    scenario.run(0.3)


def test_eviction_forwarded_by_a_deposed_leader_is_caught():
    partition_leader_and_heartbeat_elsewhere()
    with (
        pytest.raises(Violation, match="after an acknowledged heartbeat"),
        mutated(ForwardsEvictions, EvictsUnconditionally),
    ):
        partition_leader_and_heartbeat_elsewhere()


def applies_twice_after_an_old_snapshot() -> bool:
    network = FakeNetwork(3)
    network.elect("a")
    for command in (b"1", b"2", b"3"):
        network.propose("a", command)
        network.settle()
    network.run(0.2)
    writer = network["a"].snapshots.writer(3, 1)
    writer.append(b"\x92\x00\x91\xc4\x011")
    file = writer.commit_sync()
    network.inject("a", "b", messages.SnapshotChunk(1, 3, 1, 0, file.size, file.digest, file.read(0, 10_000)))
    network["b"].run_jobs()
    network["b"].step()
    indices = [meta.index for meta in network["b"].machine.metas]
    return len(indices) != len(set(indices))


def test_installing_an_outdated_snapshot_is_caught(monkeypatch):
    assert not applies_twice_after_an_old_snapshot()
    monkeypatch.setattr(
        install_snapshot.SnapshotInstaller, "on_chunk", lambda self, peer, message: self._write_chunk(message)
    )
    monkeypatch.setattr(install_snapshot.SnapshotInstaller, "on_job_done", lambda self, job, result: True)
    assert applies_twice_after_an_old_snapshot()


def pause_and_resume_leader() -> None:
    """Elect another leader during the pause. The old one then handles a queued heartbeat before it learns of that."""
    scenario = Scenario()
    others = [node for node in scenario.nodes if node is not scenario.leader]
    scenario.leader.pause()
    scenario.run_until_leader_among(others)
    scenario.run(0.7)
    scenario.heartbeat(scenario.leader)
    scenario.leader.resume()
    scenario.run(1.0)


def test_heartbeat_acknowledged_without_confirmation_is_caught():
    pause_and_resume_leader()
    with pytest.raises(Violation, match="after an acknowledged heartbeat"), mutated(AcknowledgesUnconfirmed):
        pause_and_resume_leader()


@small_limits()
def leader_dies_after_renewing_a_checkpointed_lease() -> None:
    scenario = Scenario(ttl_ms=6000)
    scenario.run(5.0)
    assert scenario.leader.registry.store.lease(scenario.lease).remaining_ms < 3000
    scenario.heartbeat(scenario.leader)
    scenario.run(0.2)
    scenario.leader.kill(power=False)
    scenario.run(8.0)


def test_uncleared_checkpoint_is_caught():
    leader_dies_after_renewing_a_checkpointed_lease()
    with pytest.raises(Violation, match="after an acknowledged heartbeat"), mutated(KeepsCheckpoints):
        leader_dies_after_renewing_a_checkpointed_lease()


def test_log_time_that_follows_the_wall_clock_is_caught(monkeypatch):
    monkeypatch.setattr(entries, "LogClock", UsesRawWallClock)
    caught = first_caught(Simulation, range(1, 10))
    assert caught is not None
    assert "log time decreased" in caught[1] or "log time ran ahead" in caught[1]


def test_log_time_that_gains_with_each_entry_is_caught(monkeypatch):
    monkeypatch.setattr(entries, "LogClock", GainsSecondPerEntry)
    jumps = Plan(weights=(("clock", 6), ("kill", 2), ("transfer", 2)), fault_every_s=(0.1, 0.6))
    caught = first_caught(Simulation, range(1, 4), jumps)
    assert caught is not None
    assert "log time ran ahead" in caught[1]


X = b"x" * 3000
"""Larger than a batch, so it is sent in a message of its own."""


def commits_by_count_alone(core_class: type[Core]) -> bool:
    """Replay Raft figure 8: a majority has X but no entry of the current term, so a later leader may remove it."""
    network = FakeNetwork(5, core_class=core_class)
    network.elect("a")
    for peer in ("c", "d", "e"):
        network.isolate(peer)
    network.propose("a", X)
    network["a"].step()
    index = network["a"].status.last_index
    network.deliver()
    network["b"].step()
    network["a"].restart()
    network.join("a", "b", "c")
    network["a"].engine._prevote.campaign()
    for _ in range(20):
        for name in ("a", "b", "c"):
            network[name].step()
        network.queue = [(source, target, _up_to(index, message)) for source, target, message in network.queue]
        network.deliver()
    assert network["a"].core.match[network["a"].core.nodes["c"]] == index
    return X in network["a"].machine.applied


def _up_to(index: int, message: messages.RaftMessage) -> messages.RaftMessage:
    """Return the message without the entries beyond ``index``."""
    if not isinstance(message, messages.AppendEntries):
        return message
    return structs.replace(message, entries=tuple(entry for entry in message.entries if entry[1] <= index))


def test_committing_an_earlier_term_by_count_is_caught():
    assert not commits_by_count_alone(Core)
    assert commits_by_count_alone(CommitsEarlierTerms)


def resends_acknowledged_entries(core_class: type[Core]) -> bool:
    network = FakeNetwork(3, core_class=core_class)
    network.elect("a")
    network.propose("a", b"x")
    network.settle()
    network["a"].engine.receive("b", messages.NextIndex(network["a"].status.term, 2, reset=True, success=False))
    output = network["a"].begin()
    return any(isinstance(message, messages.AppendEntries) and message.entries for _, message in output.early)


def test_obeying_a_stale_reset_is_caught():
    assert not resends_acknowledged_entries(Core)
    assert resends_acknowledged_entries(ObeysStaleResets)


def both_partitions_commit(changes: type[ConfChanges], monkeypatch: pytest.MonkeyPatch) -> bool:
    """A partitioned leader adds two nodes that give it a quorum, while the original voters elect another leader."""
    monkeypatch.setattr(engine, "ConfChanges", changes)
    network = FakeNetwork(5, voters=3)
    network.elect("a")
    for name in ("a", "d", "e"):
        network.isolate(name, "b", "c")
    for name in ("d", "e"):
        network.change("a", Add(name, "", ""))
        network.run(0.02)
    network.propose("a", b"by a")
    network.run(0.1)
    network.elect("b")
    network.propose("b", b"by b")
    network.run(0.1)
    assert b"by b" in network["c"].machine.applied
    return b"by a" in network["a"].machine.applied


def test_overlapping_membership_changes_are_caught(monkeypatch):
    assert not both_partitions_commit(ConfChanges, monkeypatch)
    assert both_partitions_commit(StartsChangeBeforeCommit, monkeypatch)
