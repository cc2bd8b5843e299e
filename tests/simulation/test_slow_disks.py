"""Confirmation rounds during slow and hanging syncs: heartbeats do not wait, and mutants are caught."""

import re

import pytest

from discovery.base.command import Put, encode
from discovery.cluster.raft.core.engine import Engine
from discovery.cluster.raft.protocol.messages import Campaign
from harness.scale import scaled
from harness.sim.invariants import Violation
from harness.sim.mutants import (
    AcknowledgesEntriesInEcho,
    ConfirmsAloneDuringSync,
    CountsEchoesOfAnyTerm,
    LeadsWithHungDisk,
    first_caught,
    mutant_simulation,
)
from harness.sim.node import SimNode
from harness.sim.runner import Plan, Simulation
from harness.sim.scenario import Scenario

WEIGHTS = (("slow_disk", 8), ("hung_disk", 1), ("partition", 2), ("one_way", 2), ("power", 2), ("transfer", 2))


class FrequentRounds(Simulation):
    """A simulation in which every leader also requests a round ten times a second, so that few syncs miss one."""

    def _check(self) -> None:
        super()._check()
        for node in self.nodes:
            if node.running and node.engine.status().ready:
                node.call(node.raft.confirm, lambda result: None)


def plan(nodes: int) -> Plan:
    return Plan(nodes=nodes, fault_every_s=(0.1, 0.6), weights=WEIGHTS)


@pytest.mark.parametrize(("nodes", "seeds"), [(1, [1, 2]), (3, scaled([1, 2], [1, 2, 3])), (5, [1])])
def test_invariants_hold_with_slow_syncs(nodes, seeds):
    assert sum(FrequentRounds(seed, plan(nodes)).run().confirmations_during_sync for seed in seeds) > 10


def start_hanging_sync(scenario: Scenario, nodes: list[SimNode]) -> None:
    """Write a key, and keep its sync from returning on these nodes."""
    for node in nodes:
        node.hung_disk = True
    scenario.leader.propose(encode(Put("key", b"")), lambda result: None)
    while any(node.sync_started_at is None for node in nodes):
        scenario.run(0.001)


def send_heartbeat(scenario: Scenario, node: SimNode) -> list[object]:
    """Send a heartbeat and return the list that receives its result."""
    results: list[object] = []
    node.call(lambda: node.registry.heartbeat([("default", "web", "i1", scenario.lease)]), results.append)
    return results


@pytest.mark.parametrize("nodes", [1, 3, 5])
def test_heartbeats_are_acknowledged_while_every_node_syncs(nodes):
    scenario = Scenario(plan=Plan(nodes=nodes, busy_s=0.0005))
    start_hanging_sync(scenario, scenario.nodes)
    for node in scenario.nodes:
        results = send_heartbeat(scenario, node)
        scenario.run(0.05)
        assert [result.renewed for result in results] == [1]
    assert not any(node.has("key") for node in scenario.nodes)


def test_heartbeat_waits_for_an_eviction_that_is_being_synced():
    scenario = Scenario()
    leader = scenario.leader
    scenario.run(0.8)
    while scenario.lease not in leader.registry.lead.lessor.evicting:
        scenario.run(0.0001)
    leader.hung_disk = True
    results = send_heartbeat(scenario, leader)
    scenario.run(0.3)
    assert results == []
    leader.hung_disk = False
    scenario.run(0.2)
    assert [(result.renewed, len(result.missing)) for result in results] == [(0, 1)]


def is_replaced_when_its_disk_hangs(engine_type: type[Engine]) -> bool:
    scenario = Scenario(ttl_ms=30_000, kind=mutant_simulation(engine_type=engine_type))
    start_hanging_sync(scenario, [scenario.leader])
    for _ in range(20):
        send_heartbeat(scenario, scenario.leader)
        # A stalled leader asks for no round for its own heartbeats, but still does for those of its followers.
        scenario.leader.engine.confirm(lambda _: None)
        scenario.leader.wake()
        scenario.run(0.1)
    return scenario.current_leader() is not scenario.leader


def test_leader_whose_disk_hangs_is_replaced_despite_heartbeats():
    assert is_replaced_when_its_disk_hangs(Engine)
    assert not is_replaced_when_its_disk_hangs(LeadsWithHungDisk)


def heartbeat_at_a_deposed_leader_that_syncs(engine_type: type[Engine]) -> None:
    """The target of a transfer wins while the old leader syncs. The rejections of its round arrive during that sync."""
    scenario = Scenario(kind=mutant_simulation(engine_type=engine_type))
    leader, others = scenario.leader, [node for node in scenario.nodes if node is not scenario.leader]
    start_hanging_sync(scenario, [leader])
    scenario.run(0.05)
    others[0].on_message(leader.name, Campaign(leader.engine.status().term))
    scenario.run_until_leader_among(others)
    results = send_heartbeat(scenario, leader)
    scenario.run(0.1)
    assert leader.engine.status().ready
    assert results == []


@pytest.mark.parametrize("mutant", [CountsEchoesOfAnyTerm, ConfirmsAloneDuringSync])
def test_confirmation_by_a_deposed_leader_is_caught(mutant):
    heartbeat_at_a_deposed_leader_that_syncs(Engine)
    with pytest.raises(Violation, match="confirmed term"):
        heartbeat_at_a_deposed_leader_that_syncs(mutant)


@pytest.mark.parametrize(
    ("mutant", "weights", "first_seed", "message"),
    [
        (AcknowledgesEntriesInEcho, WEIGHTS, 1, "during a sync"),
        (
            ConfirmsAloneDuringSync,
            (("slow_disk", 3), ("partition", 1), ("one_way", 1)),
            4,
            "confirmed term|a read",
        ),
    ],
)
def test_random_faults_catch_mutant(mutant, weights, first_seed, message):
    kind = mutant_simulation(kind=FrequentRounds, engine_type=mutant)
    caught = first_caught(kind, range(first_seed, 41), Plan(fault_every_s=(0.1, 0.6), weights=weights))
    assert caught is not None
    assert re.search(message, caught[1])
