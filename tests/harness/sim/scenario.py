"""The starting point for scripted simulations, which stage one situation instead of injecting random faults."""

from typing import Any

from discovery.base.command import Register, Written, encode
from discovery.base.model import Instance
from harness.sim.node import SimNode
from harness.sim.runner import Plan, Simulation


class Scenario:
    """A cluster with a leader, and one instance with a lease."""

    def __init__(
        self, ttl_ms: int = 1000, kind: type[Simulation] = Simulation, seed: int = 1, plan: Plan | None = None
    ) -> None:
        self.simulation = kind(seed, plan or Plan())
        self.world, self.nodes = self.simulation.world, self.simulation.nodes
        for node in self.nodes:
            node.start()
        self.run(1.0)
        self.run_until_leader_among(self.nodes)
        self.leader = self.current_leader()
        self.lease, self.ttl_ms = 77, ttl_ms
        self.simulation.invariants.ttl_s[self.lease] = ttl_ms / 1000
        self.register(self.leader)
        self.run(0.1)

    def run(self, seconds: float) -> None:
        self.world.run_until(self.world.now + seconds)

    def current_leader(self) -> SimNode:
        return max((node for node in self.nodes if node.engine.status().ready), key=lambda n: n.engine.status().term)

    def run_until_leader_among(self, nodes: list[SimNode]) -> None:
        while not any(node.engine.status().ready for node in nodes):
            self.run(0.01)

    def register(self, node: SimNode) -> None:
        sent = self.world.now

        def on_result(result: Any) -> None:
            assert isinstance(result, Written)
            self.simulation.invariants.heartbeat_acknowledged(self.lease, sent)

        spec = Instance("default", "web", "i1", ("10.0.0.1",))
        node.propose(encode(Register(spec, False, self.ttl_ms, True, 0, 0, self.lease)), on_result)

    def heartbeat(self, node: SimNode) -> None:
        sent, invariants = self.world.now, self.simulation.invariants

        def on_result(result: Any) -> None:
            if not isinstance(result, Exception):
                invariants.heartbeat_acknowledged(self.lease, sent)

        node.call(lambda: node.registry.renew_lease(self.lease), on_result)
