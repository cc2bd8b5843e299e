"""Random operations and faults on a fleet of hosts, checked against a model and the guarantees.

``docs/internals/testing.md`` describes the test and its environment variables.
"""

import os
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from harness.fleet import views
from harness.fleet.model import NOTICE_S, TTL_S, Action, Kind
from harness.fleet.plan import Fault, FaultKind, Operation, Plan, generate
from harness.fleet.rollout_plan import generate_rollouts
from harness.fleet.rollouts import roll_out
from harness.fleet.runner import running_fleet
from harness.waiting import eventually

CUT_S = float(os.environ.get("FLEET_CUT_S", "600"))
ROUNDS = int(os.environ.get("FLEET_ROUNDS", "3"))
RETURN_S_MAX = 5.0
KINDS = [FaultKind(name) for name in os.environ.get("FLEET_FAULTS", ",".join(FaultKind)).split(",")]


def long_seeds() -> list[int]:
    """Parse ``FLEET_SEEDS``, such as ``1..30`` or ``4,17``."""
    ranges = [part.split("..") for part in os.environ.get("FLEET_SEEDS", "1..30").split(",")]
    return [seed for bounds in ranges for seed in range(int(bounds[0]), int(bounds[-1]) + 1)]


def run_seed(folder: Path, seed: int, plan: Plan) -> None:
    with running_fleet(folder, plan, f"seed {seed} (repeat it with FLEET_SEEDS={seed})") as fleet:
        for step in plan.rounds:
            fleet.play(step)
        for rollout in generate_rollouts(seed):
            roll_out(fleet, rollout)
        fleet.finish()
        assert fleet.watcher.answers
        assert fleet.ledger.claims


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", long_seeds())
def test_hosts_agree_with_the_model_for_many_seeds(tmp_path: Path, seed: int) -> None:
    run_seed(tmp_path, seed, generate(seed, rounds=ROUNDS, kinds=KINDS))


@pytest.mark.long
@pytest.mark.timeout(CUT_S + 600)
def test_live_services_resolve_everywhere_soon_after_a_long_cut(
    tmp_path: Path, print_result: Callable[[str], None]
) -> None:
    plan, faults = Plan(), [Fault(FaultKind.CUT, "n1"), Fault(FaultKind.CUT, "n4")]
    kinds = Kind.REAPED, Kind.TCP, Kind.PLAIN, Kind.LEASED, Kind.HEARTBEAT
    live, dying = ([plan.add(kind, fault.host, kind) for fault in faults for kind in kinds] for _ in range(2))
    plan.setup = [Operation(Action.REGISTER, entry.id) for entry in plan.entries]
    with running_fleet(tmp_path, plan, f"a cut of {CUT_S:g} s") as fleet:
        began = time.monotonic()
        fleet.inject(faults)
        fleet.await_failure(faults, began)
        fleet.perform(Operation(Action.DEREGISTER if e.kind is Kind.PLAIN else Action.STOP, e.id) for e in dying)
        fleet.await_own_views([fault.host for fault in faults])
        time.sleep(max(began + CUT_S - time.monotonic(), TTL_S + 3 * NOTICE_S))
        fleet.await_own_views([fault.host for fault in faults])
        returned = time.monotonic()
        fleet.heal(faults, began)

        def resolved() -> bool:
            zones = (zone for host in fleet.site for zone in views.resolve_all(host, fleet.services).values())
            return all(addresses >= {entry.address for entry in live} for addresses in zones)

        eventually(resolved, 60, "all live services at all hosts")
        return_s = time.monotonic() - returned
        print_result(
            f"after a cut of {returned - began:.0f} s, {len(live)} live services of a node and an edge resolved at all "
            f"hosts {return_s:.2f} s after the link's return"
        )
        fleet.converge()
        fleet.finish()
        assert return_s <= RETURN_S_MAX
