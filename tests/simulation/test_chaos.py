"""Seeded simulations of the real engine, log, snapshots, store and lease clocks. A failure prints its seed."""

import os
import re
import subprocess
import sys

import pytest

from harness.scale import scaled
from harness.sim.faults import DEFAULT_WEIGHTS, FaultInjector
from harness.sim.runner import Plan, Report, Simulation, main, simulate

# The quick run with three nodes starts at seed 9, because `test_runs_exercise_every_checked_behavior` has the others.
SEEDS = {1: range(1, scaled(3, 21)), 3: scaled(range(9, 11), range(1, 41)), 5: range(1, scaled(2, 21))}


@pytest.mark.parametrize(("nodes", "seed"), [(nodes, seed) for nodes in SEEDS for seed in SEEDS[nodes]])
def test_invariants_hold(nodes, seed):
    assert main(["--seeds", str(seed), "--nodes", str(nodes)]) == 0


@pytest.mark.parametrize("seed", range(1, scaled(2, 7)))
def test_log_time_stays_bounded_during_clock_jumps_and_elections(seed):
    weights = (("clock", 6), ("transfer", 2), ("kill", 2), ("power", 1), ("partition", 2), ("pause", 1))
    run = Simulation(seed, Plan(nodes=3, weights=weights, fault_every_s=(0.1, 0.6)))
    run.run()
    assert run.invariants.log_time.checks > 50


@pytest.mark.long
def test_runs_exercise_every_checked_behavior():
    reports = [simulate(seed) for seed in range(1, 9)]
    # A subscriber falls behind the change log only if one node is down for long while the others keep committing.
    reports += [simulate(seed, Plan(weights=(("long_outage", 1),)), only=[1]) for seed in scaled([1], [1, 2])]
    reports.append(simulate(1, Plan(weights=(("full_disk", 1),))))
    sums = {name: sum(getattr(report, name) for report in reports) for name in Report.__struct_fields__[1:-1]}
    minimums = {
        "acknowledged": 1000,
        "refused": 5,
        "unknown": 1,
        "repeats": 50,
        "reads": 100,
        "confirmations": 200,
        "confirmations_during_sync": 20,
        "leaders": 16,
        "evictions": 8,
        "checkpoints": 8,
        "expiry_checks": 1000,
        "disk_fulls": 5,
        "failures": 1,
        "installs": 5,
        "full_syncs": 1,
    }
    assert {name: count for name, count in minimums.items() if sums[name] < count} == {}


def test_every_fault_kind_is_injected():
    run = Simulation(1, Plan(chaos_s=30, fault_every_s=(0.05, 0.2)))
    run.run()
    assert {line.split()[3] for line in run.injector.log} == {kind for kind, _ in DEFAULT_WEIGHTS}


def test_seed_reproduces_the_run_in_another_process():
    code = "from harness.sim.runner import simulate, Plan; print(simulate(7, Plan(nodes=3, chaos_s=3.0, quiet_s=3.0)))"
    runs = {
        subprocess.run(
            [sys.executable, "-c", code],
            env={**os.environ, "PYTHONHASHSEED": seed},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for seed in ("1", "2")
    }
    assert len(runs) == 1
    assert str(simulate(7, Plan(nodes=3, chaos_s=3.0, quiet_s=3.0))) in runs.pop()


def test_omitting_faults_leaves_the_others_unchanged():
    full_run, partial_run = Simulation(5, Plan()), Simulation(5, Plan(), only=[2, 4])
    assert partial_run.injector.faults == [fault for fault in full_run.injector.faults if fault.number in (2, 4)]


CHAOS_S = 8.0


def kinds_of(seed: int) -> list[str]:
    return [fault.kind for fault in Simulation(seed, Plan(nodes=1, chaos_s=CHAOS_S)).injector.faults]


@pytest.mark.long
def test_failing_seed_prints_minimal_faults_and_replay_command(capsys, monkeypatch):
    def broken(self, fault):
        original(self, fault)
        if sum(" kill " in line for line in self.log) == 2:
            raise AssertionError("a second kill")

    original = FaultInjector._inject
    monkeypatch.setattr(FaultInjector, "_inject", broken)
    seed = next(seed for seed in range(1, 200) if kinds_of(seed).count("kill") >= 3)
    assert main(["--seeds", str(seed), "--nodes", "1", "--chaos-s", str(CHAOS_S)]) == 1
    output = capsys.readouterr().out
    numbers = re.search(rf"replay: .* --seeds {seed} --nodes 1 --chaos-s {CHAOS_S} --faults ([\d,]+)", output).group(1)
    assert len(numbers.split(",")) == 2
    assert output.count(" kill ") == 2
    assert main(["--seeds", str(seed), "--nodes", "1", "--chaos-s", str(CHAOS_S), "--faults", numbers]) == 1
    assert "a second kill" in capsys.readouterr().out
