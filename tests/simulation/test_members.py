"""Membership changes under injected faults."""

import pytest

from discovery.cluster.raft.core import engine
from discovery.cluster.raft.core.syncobj import Core
from harness.scale import scaled
from harness.sim.membership import MemberSimulation, main, simulate
from harness.sim.mutants import first_caught
from harness.sim.runner import Plan

SEED_WITH_CONCURRENT_REMOVAL = 69


@pytest.mark.parametrize("seed", [*scaled([], range(1, 21)), SEED_WITH_CONCURRENT_REMOVAL])
def test_cluster_grows_to_five_replaces_a_wiped_node_and_shrinks_to_three(seed):
    assert main(["--seeds", str(seed), "--nodes", "3"]) == 0


@pytest.mark.parametrize("seed", range(1, scaled(3, 21)))
def test_cluster_grows_from_one_to_three(seed):
    assert main(["--seeds", str(seed), "--nodes", "1"]) == 0


@pytest.mark.long
def test_runs_exercise_every_kind_of_change():
    runs = [simulate(seed, Plan(chaos_s=14.0)) for seed in range(1, scaled(3, 6))]
    done = " ".join(" ".join(steps) for _, steps, _ in runs)
    assert all(word in done for word in ("n4 added", "n5 added", "wiped", "removed", "n9 removed"))
    assert sum(refused for _, _, refused in runs) > len(runs)
    assert sum(report.installs for report, _, _ in runs) > len(runs)


def test_seed_reproduces_the_run():
    plan = Plan(nodes=scaled(1, 3))
    assert simulate(3, plan) == simulate(3, plan)


def test_mutant_that_accepts_acks_from_removed_members_is_caught(monkeypatch):
    monkeypatch.setattr(engine, "_MEMBER_ONLY_MESSAGES", ())
    monkeypatch.setattr(Core, "is_member", lambda self, peer: peer in self.links)
    assert first_caught(MemberSimulation, range(1, 4), Plan(chaos_s=14.0)) is not None
