"""A simulation in which an operator adds, removes and replaces nodes while faults are injected.

``python -m harness.sim.membership --seeds 1..100`` changes the cluster size 3 -> 4 -> 5 -> 3 and wipes one node in
between. ``--nodes 1`` grows a single node to three.

This module imitates what the daemon does outside the engine. An empty node adopts a configuration that a member has
*applied*, members exchange their applied configurations, and the identity file is updated with a delay.
"""

import argparse
import random
import sys
from collections.abc import Container, Sequence
from typing import Any, Final

import msgspec

from discovery.cluster.raft.protocol.configuration import (
    Add,
    Admit,
    Change,
    Configuration,
    Member,
    Remove,
    initial_configuration,
)
from discovery.cluster.raft.protocol.types import Output
from harness.sim.disk import SimDisk
from harness.sim.invariants import Violation
from harness.sim.membership_invariants import MemberInvariants
from harness.sim.network import Host
from harness.sim.node import SimNode
from harness.sim.runner import Plan, Report, Simulation
from harness.sim.store_invariants import FeedSubscriber

CHANGES_FROM_THREE: Final = (("add", "n4"), ("add", "n5"), ("replace", ""), ("remove", ""), ("remove", ""))
CHANGES_FROM_ONE: Final = (("add", "n2"), ("add", "n3"))
VOTERS_MIN: Final = 3
_OPERATOR_S: Final = (0.02, 0.4)
_GOSSIP_S: Final = 0.05


class MemberNode(SimNode):
    """A node that can be added later, lose its disk, and learn that it was removed."""

    seed: Configuration | None
    removal_index = 0
    empty = False

    def start(self) -> None:
        """Start the node unless it is empty."""
        if self.empty:
            return
        super().start()
        self.engine.removal_reported(self.removal_index)

    def join(self, members: Configuration) -> None:
        """Adopt the configuration of the cluster that added this node, and start."""
        self.seed, self.empty, self.removal_index = members, False, 0
        self.start()

    def wipe(self) -> None:
        """Lose the disk. The node comes back empty, with a new incarnation."""
        self.kill(power=True)
        self.disk = SimDisk(random.Random(self.world.random.random()))  # noqa: S311
        number = int(self.incarnation.rpartition("-")[2])
        self.incarnation = f"{self.name}-{number + 1}"
        self.subscriber = FeedSubscriber(self.name)
        self.empty = True

    def accepts(self, other: Host) -> bool:
        """Connect to any node that is not empty. The engine decides which of them are members."""
        return isinstance(other, MemberNode) and not (self.empty or other.empty)

    def on_connected(self, peer: str) -> None:
        """Report the new connection to the engine, with the peer's incarnation."""
        other = self.network.hosts[peer]
        assert isinstance(other, MemberNode)
        incarnation = other.incarnation
        self._event(lambda: self._joined(peer, incarnation))

    def _joined(self, peer: str, incarnation: str) -> None:
        self._epochs[peer] = self._epochs.get(peer, 0) + 1
        self.engine.connected(peer, incarnation)

    def _synced(self, output: Output, epochs: dict[str, int], full: str = "") -> None:
        super()._synced(output, epochs, full)
        applied = self.engine.members()[1]
        assert isinstance(self.invariants, MemberInvariants)
        self.invariants.members_applied(self, applied)
        if self.seed is None or (applied.index > self.seed.index and self.world.chance(0.3)):
            self.seed = applied  # the identity file is written asynchronously

    def receive_configuration(self, applied: Configuration) -> None:
        """Handle the applied configuration of a peer, which may show that this node was removed."""
        left_out = applied.member_role(self.name, self.incarnation) in ("removed", "unknown")
        known = max(self.removal_index, self.engine.members()[0].index, 0 if self.seed is None else self.seed.index)
        if left_out and applied.index > known:
            self.removal_index = applied.index
            self._event(lambda: self.engine.removal_reported(self.removal_index))


class Operator:
    """Performs a list of membership changes, retrying each until it is applied. Sometimes it requests two at once."""

    def __init__(self, simulation: MemberSimulation, steps: Sequence[tuple[str, str]]) -> None:
        self._simulation, self._world = simulation, simulation.world
        self._random = random.Random(f"operator {simulation.seed}")  # noqa: S311
        self._steps = list(steps)
        self.done: list[str] = []
        self.refused = 0

    @property
    def idle(self) -> bool:
        """Whether all changes are complete."""
        return not self._steps

    def tick(self) -> None:
        """Request the current change from the leader, if there is one."""
        self._world.after(self._random.uniform(*_OPERATOR_S), self.tick)
        leader = next((node for node in self._simulation.nodes if node.running and node.engine.status().ready), None)
        if leader is None or not self._steps:
            return
        kind, name = self._steps[0]
        if not name:
            self._steps[0] = kind, self._choose(leader)
            return
        {"add": self._add, "admit": self._admit, "remove": self._remove, "replace": self._replace}[kind](leader, name)
        if self._random.random() < 0.2:
            remove_another = kind == "remove" and len(leader.engine.members()[0].voters()) > VOTERS_MIN
            self._request_change(leader, Remove(self._choose(leader)) if remove_another else Add("n9", "", ""))

    def _choose(self, leader: SimNode) -> str:
        return self._random.choice(sorted(leader.engine.members()[0].voters()))

    def _add(self, leader: SimNode, name: str) -> None:
        node = self._simulation.host(name)
        if leader.engine.members()[1].member_role(name, node.incarnation) == "voter":
            self._finish_step(f"{name} added")
        elif name not in leader.engine.members()[0].members:
            if node.empty and self._random.random() < 0.7:
                leader.engine.empty_node_connected(name, node.incarnation)
            self._request_change(leader, Add(name, "", ""))
        elif node.empty:
            leader.engine.empty_node_connected(name, node.incarnation)
            leader.wake()

    def _admit(self, leader: SimNode, name: str) -> None:
        node = self._simulation.host(name)
        if node.empty and name in leader.engine.members()[0].members and "n9" not in self._leader_members():
            leader.engine.empty_node_connected(name, node.incarnation)
            self._request_change(leader, Admit(name, "", ""))
        elif node.empty and "n9" in self._leader_members():  # a learner that never catches up blocks the admission
            self._steps.insert(0, ("remove", "n9"))
        else:
            self._add(leader, name)

    def _remove(self, leader: SimNode, name: str) -> None:
        if name not in leader.engine.members()[1].members:
            self._finish_step(f"{name} removed")
        elif name != "n9" and not self._is_wiped(name) and len(leader.engine.members()[0].voters()) <= VOTERS_MIN:
            self._finish_step(f"{name} kept: a concurrent request removed another member")
        elif leader.name == name:
            leader.transfer(self._choose(leader))
        else:
            self._request_change(leader, Remove(name))

    def _is_wiped(self, name: str) -> bool:
        """Return whether the node lost its disk. It must then be removed even if another member was removed too."""
        return self._simulation.host(name).empty

    def _replace(self, leader: SimNode, name: str) -> None:
        """Wipe a member's disk, then remove the member and add it as a new one, in two entries or in one."""
        node = self._simulation.host(name)
        if leader.name == name or not self._healthy(leader):
            self._steps[0] = "replace", ""  # wiped and down nodes together must stay a minority
            return
        node.wipe()
        self._simulation.retire(node)
        self._finish_step(f"{name} wiped")
        self._steps[:0] = self._random.choice(([("remove", name), ("add", name)], [("admit", name)]))

    def _healthy(self, leader: SimNode) -> bool:
        voters = leader.engine.members()[0].voters()
        return all(node.running for node in self._simulation.nodes if node.name in voters)

    def _request_change(self, leader: SimNode, change: Change) -> None:
        invariants = self._simulation.invariants
        assert isinstance(invariants, MemberInvariants)

        def on_result(result: Any) -> None:
            self.refused += isinstance(result, Exception)
            if isinstance(result, Configuration):
                invariants.change_acknowledged(result)

        leader.engine.change(on_result, change)
        leader.wake()

    def _finish_step(self, description: str) -> None:
        self.done.append(description)
        del self._steps[0]
        # n9 does not exist and will never join, so remove it again.
        if "n9" in self._leader_members():
            self._steps.insert(0, ("remove", "n9"))

    def _leader_members(self) -> Container[str]:
        leaders = [node for node in self._simulation.nodes if node.running and node.engine.status().ready]
        return leaders[0].engine.members()[0].members if leaders else ()


class MemberSimulation(Simulation):
    """One run with membership changes."""

    node_class = MemberNode
    invariants_class = MemberInvariants

    def __init__(self, seed: int, plan: Plan, *, only: Container[int] | None = None) -> None:
        super().__init__(seed, plan, only=only)
        members = initial_configuration({node.name: Member("", node.incarnation) for node in self.nodes})
        for node in self.nodes:
            node.seed = members
        self._future_members: dict[str, MemberNode] = {}
        steps = CHANGES_FROM_ONE if plan.nodes == 1 else CHANGES_FROM_THREE
        for kind, name in steps:
            if kind == "add":
                self._future_members[name] = self._new_empty_node(name)
        self.operator = Operator(self, steps)
        self.removed_running: list[SimNode] = []

    def _new_empty_node(self, name: str) -> MemberNode:
        node = MemberNode(name, [other.name for other in self.nodes], self.world, self.network, self.invariants)
        node.empty = True
        return node

    def host(self, name: str) -> MemberNode:
        """Return the node with this name, whether or not it is a member."""
        node = self.network.hosts[name]
        assert isinstance(node, MemberNode)
        return node

    def retire(self, node: SimNode) -> None:
        """Stop choosing a node for requests and faults. If it is running, it keeps running."""
        if node in self.nodes:
            self.nodes.remove(node)
            if node.running:
                self.removed_running.append(node)

    def run(self) -> Report:
        """Run like :meth:`Simulation.run`, but continue until the operator has finished."""
        self.world.after(1.5, self.operator.tick)
        self.world.after(0.5, self._gossip)
        return super().run()

    def _gossip(self) -> None:
        """Send each member's applied configuration to its connected peers and to empty nodes."""
        self.world.after(_GOSSIP_S, self._gossip)
        hosts = [host for host in self.network.hosts.values() if isinstance(host, MemberNode)]
        for sender in hosts:
            if not sender.running or sender.empty:
                continue
            applied = sender.engine.members()[1]
            for other in hosts:
                if other.empty and not other.alive:
                    self._maybe_join(other, applied)
                elif other is not sender and other.running and self._linked(sender, other):
                    other.receive_configuration(applied)
        for node in list(self.nodes):
            if isinstance(node, MemberNode) and node.running and node.engine.status().member_role == "removed":
                self.retire(node)

    def _linked(self, a: SimNode, b: SimNode) -> bool:
        return self.network.connected_since(a.name, b.name) < float("inf")

    def _maybe_join(self, node: MemberNode, applied: Configuration) -> None:
        if applied.member_role(node.name, node.incarnation) in ("learner", "voter"):
            node.join(msgspec.structs.replace(applied))
            if node not in self.nodes:
                self.nodes.append(node)

    def _end_faults(self) -> None:
        super()._end_faults()
        for _ in range(60):
            if self.operator.idle:
                break
            self.world.run_until(self.world.now + 0.5)
        if not self.operator.idle:
            raise Violation(f"membership changes did not finish after the faults ended; done: {self.operator.done}")
        for node in self.removed_running:
            if node.alive and node.engine.status().role == "leader":
                raise Violation(f"{node.name} was removed but is the leader")

    def _final_check(self) -> Report:
        newest = max((node.engine.members()[1] for node in self.nodes if node.alive), key=lambda members: members.index)
        for node in list(self.nodes):
            if newest.member_role(node.name, node.incarnation) != "voter":
                self.retire(node)
        self.nodes.sort(key=lambda node: node.name)
        if {node.name for node in self.nodes} != newest.voters():
            raise Violation(f"members are {sorted(newest.voters())}, but {[n.name for n in self.nodes]} are running")
        return super()._final_check()


def simulate(seed: int, plan: Plan | None = None) -> tuple[Report, list[str], int]:
    """Run one seed. Return the report, the changes made and the number of refused requests. Raises Violation."""
    run = MemberSimulation(seed, plan or Plan())
    report = run.run()
    return report, run.operator.done, run.operator.refused


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the seeds. Return 1 if any of them fails."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", default="1..100", help="a seed, or a range A..B")
    parser.add_argument("--nodes", type=int, default=3, choices=(1, 3))
    parser.add_argument("--chaos-s", type=float, default=14.0, help="virtual seconds during which faults are injected")
    parser.add_argument("--verbose", action="store_true", help="print a report for each seed")
    options = parser.parse_args(arguments)
    first, _, last = options.seeds.partition("..")
    plan = Plan(nodes=options.nodes, chaos_s=options.chaos_s)
    failed = 0
    for seed in range(int(first), int(last or first) + 1):
        failed += not _run_seed(seed, plan, options.verbose)
    return 1 if failed else 0


def _run_seed(seed: int, plan: Plan, verbose: bool) -> bool:
    try:
        report, done, refused = simulate(seed, plan)
    except Exception as error:
        arguments = f"--seeds {seed} --nodes {plan.nodes} --chaos-s {plan.chaos_s}"
        print(f"seed {seed} FAILED: {type(error).__name__}: {error}\n", flush=True)
        print(f"  replay: python -m harness.sim.membership {arguments}", flush=True)
        return False
    if verbose:
        print(seed, done, refused, report, flush=True)
    return True


if __name__ == "__main__":
    sys.exit(main())
