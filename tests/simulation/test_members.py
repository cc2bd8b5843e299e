"""Membership changes under injected faults."""

from __future__ import annotations

import pytest

from discovery.raft.core import engine
from discovery.raft.core.syncobj import Core
from harness.sim.membership import main, simulate
from harness.sim.runner import Plan

CHUNK = 10


@pytest.mark.parametrize("first", range(1, 21, CHUNK))
def test_cluster_grows_to_five_replaces_a_wiped_node_and_shrinks_to_three(first):
    assert main(["--seeds", f"{first}..{first + CHUNK - 1}", "--nodes", "3"]) == 0


@pytest.mark.parametrize("first", range(1, 21, CHUNK))
def test_cluster_grows_from_one_to_three(first):
    assert main(["--seeds", f"{first}..{first + CHUNK - 1}", "--nodes", "1"]) == 0


def test_wiped_node_is_replaced_despite_a_concurrent_removal():
    assert main(["--seeds", "69", "--nodes", "3"]) == 0


def test_runs_exercise_every_kind_of_change():
    runs = [simulate(seed, Plan(chaos_s=14.0)) for seed in range(1, 6)]
    done = " ".join(" ".join(steps) for _, steps, _ in runs)
    assert all(word in done for word in ("n4 added", "n5 added", "wiped", "removed", "n9 removed"))
    assert sum(refused for _, _, refused in runs) > 5
    assert sum(report.installs for report, _, _ in runs) > 5


def test_seed_reproduces_the_run():
    assert simulate(3) == simulate(3)


def count_failures(seeds: range) -> int:
    """Return the number of runs that violate an invariant or crash."""
    failed = 0
    for seed in seeds:
        try:
            simulate(seed, Plan(chaos_s=14.0))
        except Exception:
            failed += 1
    return failed


def test_mutant_that_accepts_acks_from_removed_members_is_caught(monkeypatch):
    monkeypatch.setattr(engine, "_MEMBER_ONLY_MESSAGES", ())
    monkeypatch.setattr(Core, "is_member", lambda self, peer: peer in self.links)
    assert count_failures(range(1, 4)) > 0
