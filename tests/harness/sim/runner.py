"""Run a cluster in virtual time with seeded faults: ``python -m harness.sim.runner --seeds 1..200 --nodes 3``.

The same seed on the same commit reproduces a run exactly. Clients write, read and hold leases while nodes are killed,
paused, partitioned and lose power. Then the faults stop, the cluster settles, and the final state is checked. A failing
seed is rerun with fewer faults until none can be removed. The remaining faults are printed with the command that
replays them.
"""

import argparse
import logging
import sys
from collections.abc import Container, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

import msgspec

from discovery.base import limits
from discovery.cluster.lease import checkpoints, lessor
from harness.sim.clients import Clients
from harness.sim.faults import DEFAULT_WEIGHTS, FaultInjector, Weights, draw_faults
from harness.sim.invariants import Invariants, Violation
from harness.sim.network import NORMAL_LATENCY, Network, World
from harness.sim.node import SimNode
from harness.sim.shrink import failure_signature, shrink

_CHECK_INTERVAL_S = 0.1
_CATCH_UP_S = 20.0
"""Extra time to catch up. A snapshot that failed on a full disk is retried only after up to 16 s."""

_LIMITS = (
    (limits, "CHANGE_LOG_CHANGES_MAX", 200),
    (limits, "LEASE_CHECKPOINT_TTL_MS_MIN", 2_500),
    (lessor, "CHECKPOINT_STEP_S", 0.5),
    (checkpoints, "PERIOD_S", 0.2),
)
"""Reduced limits, so that subscribers fall behind the change log and the longest leases are checkpointed."""


class Plan(msgspec.Struct, frozen=True):
    """The parameters of a run.

    Args:
        nodes: the number of members.
        chaos_s, quiet_s: virtual seconds with faults, and then without.
        fault_every_s: the range of time between two faults.
        weights: the relative frequency of each kind of fault (0: never).
        busy_s: the maximum delay before a process handles an event. With 0, each node gets a random one.
    """

    nodes: int = 3
    chaos_s: float = 8.0
    quiet_s: float = 6.0
    fault_every_s: tuple[float, float] = (0.1, 1.2)
    weights: Weights = DEFAULT_WEIGHTS
    busy_s: float = 0.0


class Report(msgspec.Struct, frozen=True):
    """Counts of what happened in a run."""

    seed: int
    events: int
    acknowledged: int
    refused: int
    unknown: int
    repeats: int
    reads: int
    confirmations: int
    confirmations_during_sync: int
    leaders: int
    evictions: int
    checkpoints: int
    expiry_checks: int
    disk_fulls: int
    failures: int
    installs: int
    full_syncs: int
    last_index: int
    digest: str


class Simulation:
    """One run. ``only`` has the numbers of the faults to inject, or is ``None`` for all."""

    node_class: type[SimNode] = SimNode
    invariants_class: type[Invariants] = Invariants

    def __init__(self, seed: int, plan: Plan, *, only: Container[int] | None = None, skip_syncs: bool = False) -> None:
        self.seed, self.plan = seed, plan
        self.world = World(seed)
        self.network = Network(self.world)
        self.invariants = self.invariants_class(self.world, plan.nodes // 2 + 1)
        names = [f"n{number}" for number in range(1, plan.nodes + 1)]
        self.nodes = [
            self.node_class(
                name,
                [other for other in names if other != name],
                self.world,
                self.network,
                self.invariants,
                skip_syncs=skip_syncs,
            )
            for name in names
        ]
        members = {node.name: node.incarnation for node in self.nodes}
        for node in self.nodes:
            node.members = dict(members)
            node.baseline_busy_s = node.busy_s = plan.busy_s or node.baseline_busy_s
        self.clients = Clients(self.world, self.nodes, self.invariants)
        faults = draw_faults(seed, plan.fault_every_s, plan.chaos_s, plan.weights, plan.nodes)
        self.injector = FaultInjector(self, faults, only)

    def run(self) -> Report:
        """Inject the faults, let the cluster settle, and check the final state.

        Raises:
            Violation: an invariant does not hold.
        """
        with small_limits(), no_warnings():
            return self._run()

    def _run(self) -> Report:
        world, plan = self.world, self.plan
        for node in self.nodes:
            world.after(world.between(0, 0.3), node.start)
        world.after(_CHECK_INTERVAL_S, self._check)
        self.clients.start(until=world.now + plan.chaos_s)
        self.injector.schedule()
        world.run_until(world.now + plan.chaos_s)
        self._end_faults()
        world.run_until(world.now + plan.quiet_s)
        end = world.now + _CATCH_UP_S
        while world.now < end and not self._caught_up():
            world.run_until(world.now + 1.0)
        self.clients.quiet = True
        world.run_until(world.now + 1.0)
        return self._final_check()

    def kill(self, node: SimNode, *, power: bool) -> None:
        """Kill a node's process. Mutants override this."""
        node.kill(power=power)

    # Checks

    def _check(self) -> None:
        self.invariants.check_periodically(self.nodes, self.network)
        self.world.after(_CHECK_INTERVAL_S, self._check)

    def _end_faults(self) -> None:
        self.network.heal()
        self.network.latency = NORMAL_LATENCY
        for node in self.nodes:
            node.slow_disk, node.busy_s = False, node.baseline_busy_s
            node.hung_disk = node.disk.full = node.disk.failing = False
            if node.alive:
                node.resume()
                node.update_health()
            else:
                node.start()

    def _caught_up(self) -> bool:
        """Return whether all nodes have applied nearly the same index and none has a full disk."""
        statuses = [node.engine.status() for node in self.nodes]
        applied = [status.applied for status in statuses]
        return max(applied) - min(applied) < 10 and not any(status.full for status in statuses)

    def _final_check(self) -> Report:
        invariants, statuses = self.invariants, [node.engine.status() for node in self.nodes]
        if len({status.applied for status in statuses}) != 1:
            raise Violation(
                f"not all nodes caught up: {[(s.node, s.applied, s.commit, s.last_index) for s in statuses]}"
            )
        stores = [node.registry.store for node in self.nodes]
        digests = {store.digest() for store in stores}
        if len(digests) != 1:
            raise Violation("nodes have different states at the same index")
        if {node.subscriber.revision for node in self.nodes} != {stores[0].revision}:
            raise Violation(f"feed subscribers are at revisions {[node.subscriber.revision for node in self.nodes]}")
        missing = [name for name in invariants.acknowledged if not self.nodes[0].has(name)]
        if missing:
            raise Violation(f"{len(missing)} acknowledged writes are lost: {sorted(missing)[:5]}")
        self.clients.check_end(stores[0])
        return Report(
            seed=self.seed,
            events=self.world.events,
            acknowledged=len(invariants.acknowledged),
            refused=len(invariants.refused),
            unknown=invariants.unknown,
            repeats=invariants.exactly_once.repeats,
            reads=invariants.reads,
            confirmations=invariants.confirmations,
            confirmations_during_sync=invariants.confirmations_during_sync,
            leaders=len(invariants.leaders),
            evictions=len(invariants.evicted),
            checkpoints=invariants.checkpoints,
            expiry_checks=invariants.lease_expiry.checks,
            disk_fulls=sum(node.disk_full_count for node in self.nodes),
            failures=sum(node.failures for node in self.nodes),
            installs=invariants.installs,
            full_syncs=sum(node.subscriber.full_syncs for node in self.nodes),
            last_index=max(status.last_index for status in statuses),
            digest=digests.pop(),
        )


@contextmanager
def small_limits() -> Iterator[None]:
    """Reduce some limits so that a run of a few seconds reaches them."""
    with ExitStack() as stack:
        for module, name, value in _LIMITS:
            stack.enter_context(patch.object(module, name, value))
        yield


@contextmanager
def no_warnings() -> Iterator[None]:
    """Silence the warnings that the daemon logs about injected faults."""
    logging.disable(logging.WARNING)
    try:
        yield
    finally:
        logging.disable(logging.NOTSET)


def simulate(seed: int, plan: Plan | None = None, only: Container[int] | None = None) -> Report:
    """Run one seed without mutants. Raises :class:`Violation`."""
    return Simulation(seed, plan or Plan(), only=only).run()


def minimal_faults(kind: type[Simulation], seed: int, plan: Plan, error: Exception) -> list[int]:
    """Return the numbers of a minimal set of faults with which the seed fails in the same way."""

    def fails(numbers: tuple[int, ...]) -> bool:
        try:
            kind(seed, plan, only=numbers).run()
        except Exception as other:
            return failure_signature(other) == failure_signature(error)
        return False

    return shrink([fault.number for fault in kind(seed, plan).injector.faults], fails)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the seeds. Return 1 if any of them fails."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", default="1..100", help="a seed, or a range A..B")
    parser.add_argument("--nodes", type=int, default=3, choices=(1, 3, 5))
    parser.add_argument("--chaos-s", type=float, default=8.0, help="virtual seconds during which faults are injected")
    parser.add_argument("--faults", type=_numbers, help="numbers of the faults to inject, such as 2,5,7 (default: all)")
    parser.add_argument("--verbose", action="store_true", help="print a report for each seed")
    options = parser.parse_args(arguments)
    first, _, last = options.seeds.partition("..")
    plan = Plan(nodes=options.nodes, chaos_s=options.chaos_s)
    seeds = range(int(first), int(last or first) + 1)
    failed = [seed for seed in seeds if not _run_seed(seed, plan, options.faults, options.verbose)]
    if failed:
        print(f"{len(failed)} of {len(seeds)} seeds failed: {failed}", flush=True)
    return 1 if failed else 0


def _numbers(text: str) -> list[int]:
    return [int(part) for part in text.split(",") if part.strip()]


def _run_seed(seed: int, plan: Plan, only: list[int] | None, verbose: bool) -> bool:
    try:
        report = simulate(seed, plan, only)
    except Exception as error:
        print(f"seed {seed} FAILED: {type(error).__name__}: {error}", flush=True)
        _explain(seed, plan, only if only is not None else minimal_faults(Simulation, seed, plan, error))
        return False
    if verbose:
        print(report, flush=True)
    return True


def _explain(seed: int, plan: Plan, numbers: list[int]) -> None:
    """Print the faults that suffice for the failure, and the command that replays them."""
    run = Simulation(seed, plan, only=numbers)
    try:
        run.run()
    except Exception as error:
        print(f"  with only these faults: {type(error).__name__}: {error}")
    for line in run.injector.log:
        print(f"    {line}")
    arguments = (
        f"--seeds {seed} --nodes {plan.nodes} --chaos-s {plan.chaos_s} --faults {','.join(map(str, numbers)) or ','}"
    )
    print(f"  replay: python -m harness.sim.runner {arguments}", flush=True)


if __name__ == "__main__":
    sys.exit(main())
