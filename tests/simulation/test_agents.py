"""Nodes and edges reconcile their hosts with the registry under injected faults, and the simulator notices mutants."""

import gc
import os
import subprocess
import sys
import weakref

import pytest

from discovery.cluster.catalog import node_plan
from discovery.cluster.raft.core.engine import Engine
from discovery.cluster.store import Store
from discovery.host.agent import decisions
from discovery.host.agent.row import Row
from harness.fleet.model import Action, Kind
from harness.fleet.plan import EDGES, NODES, Fault, FaultKind, Interruption, LastOutage, Operation, Plan, Round, Setback
from harness.scale import scaled
from harness.sim.agents import AgentSimulation
from harness.sim.invariants import Violation

CHUNK = 10


def run_round(kind, fault, *, early=(), late=()):
    """Register one entry, and take its edge through one fault, with actions at its start and before its end."""
    plan = Plan()
    entry = plan.add(kind, EDGES[0], "web")
    plan.setup.append(Operation(Action.REGISTER, entry.id))

    def operations(actions):
        return [Operation(action, entry.id, NODES[0] if action is Action.REMOVE else "") for action in actions]

    plan.rounds.append(Round(faults=[Fault(fault, entry.host)], early=operations(early), late=operations(late)))
    return AgentSimulation(1, plan).run()


def run_command(*arguments, **environment):
    """Return the output of the simulator in a process of its own, which fixes its string hashes."""
    command = [sys.executable, "-m", "harness.sim.agents", *arguments]
    result = subprocess.run(command, env=os.environ | environment, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.mark.parametrize("seed", scaled(["5"], ["5", "12"]))
def test_hosts_agree_with_the_model_after_every_fault(seed):
    assert "to match this host" in run_command("--seeds", seed, "--rounds", "2", "--verbose")


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("first", range(1, 101, CHUNK))
def test_hosts_agree_with_the_model_in_many_seeds(first):
    assert "FAILED" not in run_command("--seeds", f"{first}..{first + CHUNK - 1}")


@pytest.mark.long
def test_seed_reproduces_the_run():
    assert run_round(Kind.REAPED, FaultKind.CUT) == run_round(Kind.REAPED, FaultKind.CUT)


@pytest.mark.long
def test_seed_reproduces_the_run_in_a_process_with_other_string_hashes():
    first, second = (run_command("--seeds", "5", "--verbose", PYTHONHASHSEED=n) for n in "12")
    assert first == second


@pytest.mark.parametrize("kind", scaled([Kind.LEASED], [Kind.PLAIN, Kind.TCP, Kind.TTL, Kind.HEARTBEAT, Kind.LEASED]))
@pytest.mark.parametrize("hold", [Action.DRAIN, Action.MAINTAIN])
def test_entry_that_an_operator_held_and_removed_returns_from_a_backup_with_maintenance_but_no_drain(
    kind, hold, monkeypatch
):
    """Its node is killed before the record's next regular save, and snapshots have replaced its log."""
    monkeypatch.setattr("discovery.host.agent.saver.SAVE_INTERVAL_S", 3600)
    monkeypatch.setattr(Engine, "_snapshot_threshold_reached", lambda self: True)
    plan = Plan()
    entry = plan.add(kind, NODES[2], "web")
    plan.setup.append(Operation(Action.REGISTER, entry.id))
    after_backup = [Operation(action, entry.id, NODES[0]) for action in (hold, Action.REMOVE)]
    plan.rounds.append(Round(quiet=after_backup, faults=[Fault(FaultKind.KILL, entry.host)], restore=True, brief_s=1))

    simulation = AgentSimulation(1, plan)
    simulation.run()  # compares every host with the model

    assert simulation.model.entries[entry.id].registered
    after_restore = "\n".join(simulation.journal).partition("RESTORE")[2]
    assert (f"{NODES[0]}: DNS +{entry.id}" in after_restore) is (hold is Action.DRAIN)


@pytest.mark.parametrize("host", scaled([EDGES[0]], [NODES[2], EDGES[0]]))
@pytest.mark.parametrize("setback", scaled([None, Setback.REBOOT], [None, *Setback]))
def test_writes_of_an_outage_outlast_a_setback_and_a_restore(host, setback):
    simulation = AgentSimulation(1, Plan(last_outage=LastOutage(host, setback=setback, restore=True)))

    simulation.run()  # compares every interface of every host with the running applications

    assert "to match this host" in "\n".join(simulation.journal).partition("RESTORE")[2]


# Tokens


def restore_backup_without(kind, host, *, revoke, interruption=None, remote=False, secured=True):
    """Register an entry after a backup, and restore that. Return the simulation, which has checked every host."""
    plan = Plan(secured=secured)
    plan.rounds.append(Round(brief_s=3))  # so that every agent has saved its record
    entry = plan.add(kind, host, "web", remote=remote)
    registration = Operation(Action.REGISTER, entry.id)
    revocations = [Operation(Action.REVOKE, entry.id, NODES[0])] if revoke else []
    if interruption is None:
        plan.rounds.append(Round(quiet=[registration, *revocations], restore=True, brief_s=1))
    else:
        plan.rounds.append(
            Round(interrupted=[(registration, interruption)], quiet=revocations, restore=True, brief_s=1)
        )
    simulation = AgentSimulation(1, plan)
    simulation.run()
    return simulation


def was_restored(simulation):
    [entry] = simulation.model
    return any(f"{entry.host}: restored " in line and entry.id in line for line in simulation.journal)


@pytest.mark.parametrize("host", [NODES[2], EDGES[0]])
@pytest.mark.parametrize("revoke", [False, True])
def test_agent_that_crashed_after_its_response_restores_the_entry_unless_its_token_is_revoked(host, revoke):
    simulation = restore_backup_without(Kind.PLAIN, host, revoke=revoke, interruption=Interruption.CRASH)

    assert was_restored(simulation) != revoke


def test_node_does_not_restore_a_revoked_entry_that_was_committed_after_its_error():
    simulation = restore_backup_without(Kind.PLAIN, NODES[2], revoke=True, interruption=Interruption.LATE_COMMIT)

    assert any("was committed after its error" in line for line in simulation.journal)
    assert not was_restored(simulation)


@pytest.mark.parametrize("revoke", scaled([True], [False, True]))
def test_node_does_not_restore_the_entry_of_a_remote_client(revoke):
    simulation = restore_backup_without(Kind.PROBED, NODES[2], revoke=revoke, remote=True)

    assert not was_restored(simulation)


def test_node_of_an_open_cluster_restores_the_entry_of_a_remote_client():
    simulation = restore_backup_without(Kind.PROBED, NODES[2], revoke=False, remote=True, secured=False)

    assert was_restored(simulation)


# Mutants. Each scenario passes with its safeguard.


def test_mutant_that_ignores_departures_is_caught(monkeypatch):
    run_round(Kind.HEARTBEAT, FaultKind.CUT, late=[Action.REMOVE])
    monkeypatch.setattr(Store, "departure", lambda self, spec, created: None)
    with pytest.raises(Violation, match=r"reappeared|must not be registered"):
        run_round(Kind.HEARTBEAT, FaultKind.CUT, late=[Action.REMOVE])


def test_mutant_that_trusts_the_checks_of_a_failed_agent_is_caught(monkeypatch):
    run_round(Kind.TCP, FaultKind.REBOOT)
    monkeypatch.setattr(node_plan, "distrust_checks", lambda *arguments, **options: None)
    with pytest.raises(Violation, match="reappeared"):
        run_round(Kind.TCP, FaultKind.REBOOT)


def test_mutant_that_revives_a_lease_without_a_heartbeat_is_caught(monkeypatch):
    run_round(Kind.HEARTBEAT, FaultKind.CUT, early=[Action.STOP])
    monkeypatch.setattr(Row, "is_alive", lambda self, now: True)
    with pytest.raises(Violation, match="reappeared"):
        run_round(Kind.HEARTBEAT, FaultKind.CUT, early=[Action.STOP])


def test_mutant_without_overrides_is_caught(monkeypatch):
    run_round(Kind.TCP, FaultKind.CUT)
    monkeypatch.setattr(decisions, "shown", lambda *arguments, **options: decisions.Shown())
    with pytest.raises(Violation, match="stopped resolving its live entry"):
        run_round(Kind.TCP, FaultKind.CUT)


def test_finished_simulation_is_freed():
    """Each takes over 10 MiB, and one process runs hundreds of seeds."""
    simulation = AgentSimulation(1, Plan())
    simulation.run()
    reference = weakref.ref(simulation)

    del simulation
    gc.collect()

    assert reference() is None
