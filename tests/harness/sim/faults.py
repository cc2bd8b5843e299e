"""Fault injection. The faults of a run are generated from its seed before it starts.

Each fault chooses its target, severity and duration from its own seed, and undoes its own effect. One fault can
therefore be omitted without changing the others, which :mod:`harness.sim.shrink` relies on.
"""

import random
from collections.abc import Callable, Container, Sequence
from typing import Final

import msgspec

from harness.sim.network import NORMAL_LATENCY, LatencyProfile
lazy from harness.sim.node import SimNode
lazy from harness.sim.runner import Simulation

Weights = tuple[tuple[str, int], ...]

_SINGLE_NODE_KINDS: Final = (
    "kill",
    "power",
    "pause",
    "stall",
    "slow_disk",
    "hung_disk",
    "full_disk",
    "bad_sync",
    "busy",
    "clock",
)
"""Faults that apply to a single-node cluster."""

_SLOW_NETWORKS: Final = (
    LatencyProfile(usual=(0.001, 0.015), tail=(0.02, 0.2), tail_probability=0.1),
    LatencyProfile(usual=(0.01, 0.05), tail=(0.05, 0.1), tail_probability=0.2),
    LatencyProfile(usual=(0.0001, 0.001), tail=(0.1, 0.4), tail_probability=0.02),
)

DEFAULT_WEIGHTS: Final[Weights] = (
    ("kill", 5),
    ("power", 4),
    ("power_all", 2),
    ("long_outage", 2),
    ("partition", 4),
    ("one_way", 4),
    ("cut", 3),
    ("repeated_cuts", 2),
    ("slow_network", 2),
    ("pause", 4),
    ("stall", 2),
    ("pause_all", 1),
    ("busy", 2),
    ("slow_disk", 2),
    ("hung_disk", 1),
    ("full_disk", 2),
    ("bad_sync", 2),
    ("clock", 3),
    ("transfer", 2),
    ("heal", 2),
)


class Fault(msgspec.Struct, frozen=True):
    """One fault. ``at`` is its time in virtual seconds since the start of the run."""

    number: int
    at: float
    kind: str
    seed: int


def draw_faults(seed: int, every_s: tuple[float, float], length_s: float, weights: Weights, nodes: int) -> list[Fault]:
    """Generate the faults of a run."""
    rng = random.Random(f"faults {seed}")  # noqa: S311 - a simulation must be repeatable
    kinds = [(kind, weight) for kind, weight in weights if nodes > 1 or kind in _SINGLE_NODE_KINDS]
    faults: list[Fault] = []
    pace = rng.choice((1, 1, 1, 4))  # space some runs out, for bugs that need several undisturbed seconds
    at = pace * rng.uniform(*every_s)
    while kinds and at < length_s:
        kind = rng.choices([kind for kind, _ in kinds], [weight for _, weight in kinds])[0]
        faults.append(Fault(len(faults) + 1, at, kind, rng.getrandbits(32)))
        at += pace * rng.uniform(*every_s)
    return faults


class FaultInjector:
    """Applies a list of faults to a simulation. ``log`` has a readable description of each fault applied."""

    def __init__(self, simulation: Simulation, faults: Sequence[Fault], only: Container[int] | None = None) -> None:
        """Select the faults whose numbers are in ``only``, or all if it is ``None``."""
        self._simulation, self._world, self._network = simulation, simulation.world, simulation.network
        self._nodes = simulation.nodes
        self.faults = [fault for fault in faults if only is None or fault.number in only]
        self.log: list[str] = []
        self._random = random.Random(0)  # noqa: S311
        self._fault = Fault(0, 0.0, "", 0)

    def schedule(self) -> None:
        """Schedule the faults, relative to the current time."""
        for fault in self.faults:
            self._world.after(fault.at, lambda fault=fault: self._inject(fault))  # type: ignore[misc]

    def _inject(self, fault: Fault) -> None:
        self._fault, self._random = fault, random.Random(fault.seed)  # noqa: S311
        description = _KINDS[fault.kind](self)
        self.log.append(f"{fault.number}: {fault.at:.3f} s {fault.kind} {description}".rstrip())

    # Targets and durations

    def _pick_node(self, leader_bias: float = 0.4) -> SimNode:
        """Pick a random node, preferring a leader with probability ``leader_bias``."""
        leaders = [node for node in self._nodes if node.alive and node.engine.status().role == "leader"]
        if leaders and self._random.random() < leader_bias:
            return self._random.choice(leaders)
        return self._random.choice(self._nodes)

    def _pick_pair(self) -> tuple[str, str]:
        first, second = self._random.sample([node.name for node in self._nodes], 2)
        return first, second

    def _end_later(self, low: float, high: float, end: Callable[[], None]) -> str:
        seconds = self._random.uniform(low, high)
        self._world.after(seconds, end)
        return f"for {seconds:.3f} s"

    # Process faults

    def _kill(self) -> str:
        return self._take_down(self._pick_node(), 0.02, 2.0, power=False)

    def _power(self) -> str:
        return self._take_down(self._pick_node(), 0.02, 2.0, power=True)

    def _long_outage(self) -> str:
        """Take a node down for longer than an election may take."""
        return self._take_down(self._pick_node(0.8), 5.3, 7.5, power=self._random.random() < 0.5)

    def _power_all(self) -> str:
        return ", ".join(self._take_down(node, 0.02, 1.0, power=True) for node in self._nodes)

    def _take_down(self, node: SimNode, low: float, high: float, *, power: bool) -> str:
        if not node.alive:
            return f"{node.name} (is down)"
        self._simulation.kill(node, power=power)
        return f"{node.name} " + self._end_later(low, high, lambda: None if node.alive else node.start())

    def _pause(self) -> str:
        return self._freeze(self._pick_node(), 0.05, 4.0)

    def _stall(self) -> str:
        """Pause a node for about as long as the timeouts tolerate."""
        return self._freeze(self._pick_node(), 0.1, 0.6)

    def _pause_all(self) -> str:
        return ", ".join(self._freeze(node, 0.1, 1.5) for node in self._nodes)

    def _freeze(self, node: SimNode, low: float, high: float) -> str:
        if node.running:
            node.pause()
        return f"{node.name} " + self._end_later(low, high, node.resume)

    def _busy(self) -> str:
        node, delay_s = self._pick_node(), self._random.choice((0.003, 0.01, 0.04))
        node.busy_s = delay_s
        node.update_health()

        def end() -> None:
            node.busy_s = node.baseline_busy_s
            node.update_health()

        return f"{node.name} up to {delay_s} s late " + self._end_later(0.5, 3.0, end)

    # Machine faults

    def _slow_disk(self) -> str:
        node = self._pick_node()
        node.slow_disk = True
        node.update_health()

        def end() -> None:
            node.slow_disk = False
            node.update_health()

        return f"{node.name} " + self._end_later(0.5, 2.0, end)

    def _hung_disk(self) -> str:
        """Keep syncs from returning, often for longer than a cluster may be without a leader."""
        node = self._pick_node(0.8)
        node.hung_disk = True
        node.update_health()

        def end() -> None:
            node.hung_disk = False
            node.update_health()

        return f"{node.name} " + self._end_later(0.3, 7.5, end)

    def _full_disk(self) -> str:
        node = self._pick_node()
        node.disk.full = True
        node.update_health()

        def end() -> None:
            node.disk.full = False
            node.update_health()

        return f"{node.name} " + self._end_later(0.1, 3.0, end)

    def _bad_sync(self) -> str:
        """Make the node's next sync fail."""
        node = self._pick_node()
        node.disk.failing = True
        return node.name

    def _clock(self) -> str:
        """Make the wall clock jump, and sometimes jump back later."""
        node = self._pick_node()
        jump = int(self._random.choice((-1, 1)) * 10 ** self._random.uniform(2, 7))
        node.skew_ms += jump
        if self._random.random() < 0.5:
            return f"{node.name} {jump} ms"

        def back() -> None:
            node.skew_ms -= jump

        return f"{node.name} {jump} ms " + self._end_later(0.1, 3.0, back)

    # Network faults

    def _partition(self) -> str:
        cut_off = self._random.sample(self._nodes, self._random.randint(1, len(self._nodes) // 2))
        for node in cut_off:
            for other in self._nodes:
                if other not in cut_off:
                    self._block(node.name, other.name)
                    self._block(other.name, node.name)
        return f"{sorted(node.name for node in cut_off)} " + self._unblock_later()

    def _one_way(self) -> str:
        node = self._pick_node()
        outwards = self._random.random() < 0.5
        others = [other for other in self._nodes if other is not node and self._random.random() < 0.7]
        for other in others:
            self._block(*((node.name, other.name) if outwards else (other.name, node.name)))
        arrow = "to" if outwards else "from"
        return f"{node.name} {arrow} {[other.name for other in others]} " + self._unblock_later()

    def _block(self, source: str, target: str) -> None:
        self._network.block(source, target, self._fault.number)
        if self._random.random() < 0.3:
            self._network.cut(source, target)

    def _unblock_later(self) -> str:
        number = self._fault.number
        return self._end_later(0.2, self._random.choice((3.0, 3.0, 7.0)), lambda: self._network.unblock(number))

    def _cut(self) -> str:
        first, second = self._pick_pair()
        self._network.cut(first, second)
        return f"{first}-{second}"

    def _repeated_cuts(self) -> str:
        """Break random connections in quick succession."""
        count, gap = self._random.randint(5, 25), self._random.uniform(0.02, 0.15)
        pairs = [self._pick_pair() for _ in range(count)]
        for number, (first, second) in enumerate(pairs):
            self._world.after(number * gap, lambda first=first, second=second: self._network.cut(first, second))  # type: ignore[misc]
        return f"{count} cuts in {count * gap:.3f} s"

    def _slow_network(self) -> str:
        profile = self._network.latency = self._random.choice(_SLOW_NETWORKS)

        def end() -> None:
            if self._network.latency is profile:
                self._network.latency = NORMAL_LATENCY

        return f"{profile} " + self._end_later(0.5, 3.0, end)

    def _heal(self) -> str:
        self._network.heal()
        return ""

    # Raft operations

    def _transfer(self) -> str:
        """Request a leadership transfer."""
        transfers = []
        for node in self._nodes:
            if node.running and node.engine.status().ready:
                peer = self._random.choice(node.peers)
                node.transfer(peer)
                transfers.append(f"{node.name} to {peer}")
        return ", ".join(transfers)


_KINDS: Final[dict[str, Callable[[FaultInjector], str]]] = {
    "kill": FaultInjector._kill,
    "power": FaultInjector._power,
    "power_all": FaultInjector._power_all,
    "long_outage": FaultInjector._long_outage,
    "partition": FaultInjector._partition,
    "one_way": FaultInjector._one_way,
    "cut": FaultInjector._cut,
    "repeated_cuts": FaultInjector._repeated_cuts,
    "slow_network": FaultInjector._slow_network,
    "pause": FaultInjector._pause,
    "stall": FaultInjector._stall,
    "pause_all": FaultInjector._pause_all,
    "busy": FaultInjector._busy,
    "slow_disk": FaultInjector._slow_disk,
    "hung_disk": FaultInjector._hung_disk,
    "full_disk": FaultInjector._full_disk,
    "bad_sync": FaultInjector._bad_sync,
    "clock": FaultInjector._clock,
    "transfer": FaultInjector._transfer,
    "heal": FaultInjector._heal,
}
