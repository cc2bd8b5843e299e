"""Planned leadership transfers carry the remaining TTLs over and never shorten an acknowledged heartbeat."""

from collections.abc import Callable
from typing import Any

import pytest

from discovery.base.command import Grant, Revoke, encode
from discovery.cluster.lease import carryover
from discovery.cluster.raft.protocol import messages
from harness.scale import scaled
from harness.sim import mutants
from harness.sim.invariants import Violation
from harness.sim.node import SimNode
from harness.sim.runner import Plan, Simulation

TRANSFERS = Plan(weights=(("transfer", 1),), fault_every_s=(0.6, 1.0))
TRANSFERS_AND_FAULTS = Plan(
    weights=(
        ("transfer", 12),
        ("kill", 1),
        ("cut", 2),
        ("one_way", 1),
        ("stall", 2),
        ("slow_network", 1),
        ("slow_disk", 1),
    ),
    fault_every_s=(0.005, 0.3),
)
LEASE, TTL_MS = 7, 3000
SEED_WITH_DEAD_LEASE = 7  # its transfers keep a dead lease alive unless they carry the remaining TTL over


def test_transfers_do_not_keep_dead_leases_alive():
    runs = [Simulation(seed, TRANSFERS) for seed in [*scaled([], range(1, 5)), SEED_WITH_DEAD_LEASE]]
    for run in runs:
        run.run()
    assert sum(run.invariants.lease_expiry.carried for run in runs) > 12 * len(runs)


@pytest.mark.long
def test_dropping_the_remaining_ttls_is_caught():
    caught = mutants.first_caught(
        mutants.mutant_simulation(registry=mutants.DropsRemainingTtls), range(SEED_WITH_DEAD_LEASE, 20), TRANSFERS
    )
    assert caught is not None
    assert "is alive" in caught[1]


@pytest.mark.parametrize("seed", range(1, scaled(4, 7)))
def test_interrupted_transfers_evict_nothing_early(seed):
    Simulation(seed, TRANSFERS_AND_FAULTS).run()


class Scenario:
    """Three nodes and a lease with one of its three seconds left."""

    def __init__(self) -> None:
        simulation = Simulation(1, Plan(busy_s=0.001))
        self.world, self.network, self.invariants = simulation.world, simulation.network, simulation.invariants
        self.nodes = simulation.nodes
        for node in self.nodes:
            node.start()
        self.run_until(lambda: all(node.registry.store.history for node in self.nodes))
        self.old, self.new, self.third = sorted(self.nodes, key=lambda node: not node.registry.lead.ready)
        self.results: list[Any] = []
        self.invariants.ttl_s[LEASE] = TTL_MS / 1000
        self.old.propose(encode(Grant(LEASE, TTL_MS)), lambda result: None)
        self.run(2.0)

    def run(self, seconds: float) -> None:
        self.world.run_until(self.world.now + seconds)

    def run_until(self, condition: Callable[[], object], step_s: float = 0.0001) -> None:
        deadline = self.world.now + 10
        while not condition():
            assert self.world.now < deadline
            self.run(step_s)

    def transfer(self, source: SimNode, target: SimNode) -> None:
        source.transfer(target.name)
        self.run_until(lambda: target.registry.lead.ready)

    def heartbeat(self, node: SimNode) -> None:
        sent = self.world.now

        def on_result(result: Any) -> None:
            self.results.append(result)
            if not isinstance(result, Exception):
                self.invariants.heartbeat_acknowledged(LEASE, sent)

        node.call(lambda: node.registry.renew_lease(LEASE), on_result)

    def expire(self) -> float:
        """Run until the lease is evicted, which the invariants check, and return how long that took."""
        started = self.world.now
        self.run_until(lambda: LEASE in self.invariants.evicted, step_s=0.005)
        return self.world.now - started


def test_a_lease_expires_on_time_after_a_transfer():
    scenario = Scenario()
    scenario.transfer(scenario.old, scenario.new)
    assert 1.0 <= scenario.expire() < 1.25


def test_every_batch_is_carried_over(monkeypatch):
    monkeypatch.setattr(carryover, "BATCH", 7)
    scenario, ids = Scenario(), range(100, 150)
    for id in ids:
        scenario.old.propose(encode(Grant(id, 10_000)), lambda result: None)
    scenario.run(2.0)
    scenario.transfer(scenario.old, scenario.new)
    scenario.run(0.5)
    lead = scenario.new.registry.lead
    assert all(7490 < left_ms < 7600 for left_ms in lead.lessor.remaining(ids, lead.now()).values())


def refused_heartbeats(node: str) -> int:
    """Send a single heartbeat at each moment of a transfer, in separate runs, and count the failures."""
    refused = 0
    for delay_ms in range(0, 45, 3):
        scenario = Scenario()
        scenario.old.transfer(scenario.new.name)
        scenario.run(delay_ms / 1000)
        scenario.heartbeat(getattr(scenario, node))
        scenario.expire()
        assert scenario.new.registry.lead.ready
        refused += isinstance(scenario.results[0], Exception)
    return refused


@pytest.mark.parametrize("node", ["old", "new", "third"])
def test_a_heartbeat_at_any_moment_of_a_transfer_gets_its_full_ttl(node):
    assert refused_heartbeats(node) == 0


def test_refusing_heartbeats_during_a_transfer_is_caught():
    with mutants.mutated(mutants.RefusesDuringTransfer):
        assert refused_heartbeats("third") > 0


def test_a_disconnected_follower_refuses_heartbeats_promptly():
    scenario = Scenario()
    scenario.network.block(scenario.third.name, scenario.old.name)
    scenario.network.cut(scenario.third.name, scenario.old.name)
    scenario.heartbeat(scenario.third)
    scenario.run(0.1)
    assert isinstance(scenario.results[0], Exception)


@pytest.mark.parametrize("then", ["nothing", "crash", "election"])
def test_a_heartbeat_after_a_failed_transfer_gets_its_full_ttl(then):
    scenario = Scenario()
    scenario.network.block(scenario.old.name, scenario.new.name)
    scenario.old.transfer(scenario.new.name)
    scenario.run(0.4)
    scenario.heartbeat(scenario.old)
    scenario.run_until(lambda: LEASE in scenario.invariants.last_heartbeat)
    if then == "crash":
        scenario.old.kill(power=False)
    elif then == "election":
        scenario.network.heal()  # the delayed request to campaign arrives
    assert scenario.expire() > 2.9


def renewed_before_the_ttls_arrive(scenario: Scenario) -> None:
    scenario.transfer(scenario.old, scenario.new)
    scenario.heartbeat(scenario.new)


def renewed_by_a_leader_in_between(scenario: Scenario) -> None:
    scenario.transfer(scenario.old, scenario.new)
    scenario.old.pause()
    scenario.heartbeat(scenario.new)
    scenario.run(0.1)
    scenario.transfer(scenario.new, scenario.third)
    scenario.old.resume()


def granted_again_behind_the_old_leader(scenario: Scenario) -> None:
    """The old leader steps down with the commands in its log, but not yet applied."""
    old, new = scenario.old, scenario.new
    old.transfer("unknown")  # the election is started below
    scenario.run(0.1)
    for node in (new, scenario.third):
        scenario.network.block(node.name, old.name)
    old.propose(encode(Revoke(LEASE)), lambda result: None)
    old.propose(encode(Grant(LEASE, TTL_MS)), lambda result: None)
    scenario.invariants.heartbeat_acknowledged(LEASE, scenario.world.now)
    while not new.registry.lead.ready:
        scenario.run(0.03)
        new.on_message(old.name, messages.Campaign(old.registry.lead.term))
    for node in (new, scenario.third):
        scenario.network.cut(node.name, old.name)
    old.on_message(new.name, messages.RequestVote(new.registry.lead.term, 1, 0))
    scenario.network.heal()


@pytest.mark.parametrize(
    ("race", "mutant"),
    [
        (renewed_before_the_ttls_arrive, mutants.ShortensRenewedLeases),
        (renewed_by_a_leader_in_between, mutants.AcceptsTtlsOfAnyTerm),
        (granted_again_behind_the_old_leader, mutants.CarriesRestartedLeases),
    ],
)
def test_outdated_ttls_are_ignored(race, mutant):
    def run() -> None:
        scenario = Scenario()
        race(scenario)
        scenario.expire()

    run()
    with (
        pytest.raises(Violation, match=r"s after its last renewal|after an acknowledged heartbeat"),
        mutants.mutated(mutant),
    ):
        run()
