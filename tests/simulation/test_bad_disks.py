"""Simulations with full disks, failed syncs, kills and power loss. The invariants hold and mutants are caught."""

import pytest

from discovery.cluster.raft.core.engine import Engine
from harness.scale import scaled
from harness.sim.disk import SimDisk
from harness.sim.mutants import first_caught
from harness.sim.runner import Plan, Simulation, simulate

WEIGHTS = (("full_disk", 6), ("bad_sync", 5), ("kill", 3), ("power", 4), ("power_all", 2), ("partition", 2), ("cut", 2))


def plan(nodes: int) -> Plan:
    return Plan(nodes=nodes, chaos_s=8.0, quiet_s=16.0, fault_every_s=(0.1, 0.6), weights=WEIGHTS)


@pytest.mark.parametrize(("nodes", "count"), [(1, scaled(4, 12)), (3, scaled(4, 20)), (5, scaled(1, 8))])
def test_invariants_hold_with_full_disks_and_failed_syncs(nodes, count):
    seeds = range(1, count + 1)
    disk_fulls = failures = acknowledged = 0
    for seed in seeds:
        try:
            report = simulate(seed, plan(nodes))
        except Exception as error:
            pytest.fail(f"simulate({seed}, plan({nodes})): {error}")
        disk_fulls, failures = disk_fulls + report.disk_fulls, failures + report.failures
        acknowledged += report.acknowledged
    assert min(disk_fulls, failures) > len(seeds) / 2
    assert acknowledged > 10 * len(seeds)


def test_mutant_that_trusts_the_page_cache_is_caught(monkeypatch):
    monkeypatch.setattr(SimDisk, "rewrite", lambda *arguments: None)
    assert first_caught(Simulation, range(2, 200), plan(3)) is not None


def test_mutant_that_ignores_a_full_disk_is_caught(monkeypatch):
    monkeypatch.setattr(Engine, "sync_failed", lambda self, cause: self.synced())
    assert first_caught(Simulation, range(2, 200), plan(3)) is not None
