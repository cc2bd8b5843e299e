"""Members that change while everything goes wrong: a run in which an operator adds, removes and replaces nodes.

``python -m harness.sim.membership --seeds 1..100`` runs 3 -> 4 -> 5 -> 3 with a wiped node in between;
``--nodes 1`` grows a cluster of one to three. What the daemon's facade does beside the engine is done here by hand: an
empty node adopts what a member has *applied*, members tell each other what they applied, identities are kept, late.
"""

from __future__ import annotations

import argparse
import random
import sys
from collections.abc import Container, Sequence
from typing import Any, Final

import msgspec

from discovery.raft.protocol.configuration import Add, Change, Configuration, Member, Remove, initial_configuration
from discovery.raft.protocol.types import Output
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
    """A node that may be added later, lose its disk, and be told that it was removed."""

    seed: Configuration | None
    removal_index = 0
    empty = False

    def start(self) -> None:
        """Start, if it belongs to a cluster."""
        if self.empty:
            return
        super().start()
        self.engine.removal_reported(self.removal_index)

    def join(self, members: Configuration) -> None:
        """Adopt the cluster that has added this node."""
        self.seed, self.empty, self.removal_index = members, False, 0
        self.start()

    def wipe(self) -> None:
        """Lose the disk; what comes back under this name is empty."""
        self.kill(power=True)
        self.disk = SimDisk(random.Random(self.world.random.random()))  # noqa: S311
        number = int(self.incarnation.rpartition("-")[2])
        self.incarnation = f"{self.name}-{number + 1}"
        self.subscriber = FeedSubscriber(self.name)
        self.empty = True

    def accepts(self, other: Host) -> bool:
        """All that are of this cluster talk; the engine knows who counts."""
        return isinstance(other, MemberNode) and not (self.empty or other.empty)

    def on_connected(self, peer: str) -> None:
        """A stream begins, with who has this data directory."""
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
            self.seed = applied  # the identity file is written beside everything else

    def receive_configuration(self, applied: Configuration) -> None:
        """Another node of the cluster says what it has applied."""
        left_out = applied.member_role(self.name, self.incarnation) in ("removed", "unknown")
        known = max(self.removal_index, self.engine.members()[0].index, 0 if self.seed is None else self.seed.index)
        if left_out and applied.index > known:
            self.removal_index = applied.index
            self._event(lambda: self.engine.removal_reported(self.removal_index))


class Operator:
    """Wants one thing after the other, and asks until it is so; sometimes hastily, for two things at once."""

    def __init__(self, simulation: MemberSimulation, wishes: Sequence[tuple[str, str]]) -> None:
        self._simulation, self._world = simulation, simulation.world
        self._random = random.Random(f"operator {simulation.seed}")  # noqa: S311
        self._steps = list(wishes)
        self.done: list[str] = []
        self.refused = 0

    @property
    def idle(self) -> bool:
        """Whether all is as it was wanted."""
        return not self._steps

    def tick(self) -> None:
        """Look, and ask."""
        self._world.after(self._random.uniform(*_OPERATOR_S), self.tick)
        leader = next((node for node in self._simulation.nodes if node.running and node.engine.status().ready), None)
        if leader is None or not self._steps:
            return
        kind, name = self._steps[0]
        if not name:
            self._steps[0] = kind, self._choose(leader)
            return
        {"add": self._add, "remove": self._remove, "replace": self._replace}[kind](leader, name)
        if self._random.random() < 0.2:
            haste = kind == "remove" and len(leader.engine.members()[0].voters()) > VOTERS_MIN
            self._request_change(leader, Remove(self._choose(leader)) if haste else Add("n9", "", ""))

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

    def _remove(self, leader: SimNode, name: str) -> None:
        if name not in leader.engine.members()[1].members:
            self._finish_step(f"{name} removed")
        elif name != "n9" and not self._is_wiped(name) and len(leader.engine.members()[0].voters()) <= VOTERS_MIN:
            self._finish_step(f"{name} stays: haste removed another")
        elif leader.name == name:
            leader.transfer(self._choose(leader))
        else:
            self._request_change(leader, Remove(name))

    def _is_wiped(self, name: str) -> bool:
        """Whether its disk was lost: then it goes also when haste has removed another meanwhile."""
        return self._simulation.host(name).empty

    def _replace(self, leader: SimNode, name: str) -> None:
        """A member's disk is lost; he is removed, and added as somebody new."""
        node = self._simulation.host(name)
        if leader.name == name or not self._healthy(leader):
            self._steps[0] = "replace", ""  # what is lost must be a minority, with what is down already
            return
        node.wipe()
        self._simulation.retire(node)
        self._finish_step(f"{name} wiped")
        self._steps[:0] = [("remove", name), ("add", name)]

    def _healthy(self, leader: SimNode) -> bool:
        voters = leader.engine.members()[0].voters()
        return all(node.running for node in self._simulation.nodes if node.name in voters)

    def _request_change(self, leader: SimNode, change: Change) -> None:
        watch = self._simulation.invariants
        assert isinstance(watch, MemberInvariants)

        def answered(result: Any) -> None:
            self.refused += isinstance(result, Exception)
            if isinstance(result, Configuration):
                watch.change_acknowledged(result)

        leader.engine.change(answered, change)
        leader.wake()

    def _finish_step(self, done: str) -> None:
        self.done.append(done)
        del self._steps[0]
        # Whoever waits for n9 waits in vain: it is taken out again.
        if "n9" in self._leader_members():
            self._steps.insert(0, ("remove", "n9"))

    def _leader_members(self) -> Container[str]:
        leaders = [node for node in self._simulation.nodes if node.running and node.engine.status().ready]
        return leaders[0].engine.members()[0].members if leaders else ()


class MemberSimulation(Simulation):
    """One run with changing members."""

    node_class = MemberNode
    invariants_class = MemberInvariants

    def __init__(self, seed: int, plan: Plan, *, only: Container[int] | None = None) -> None:
        super().__init__(seed, plan, only=only)
        members = initial_configuration({node.name: Member("", node.incarnation) for node in self.nodes})
        for node in self.nodes:
            node.seed = members
        self._future_members: dict[str, MemberNode] = {}
        wishes = CHANGES_FROM_ONE if plan.nodes == 1 else CHANGES_FROM_THREE
        for kind, name in wishes:
            if kind == "add":
                self._future_members[name] = self._new_empty_node(name)
        self.operator = Operator(self, wishes)
        self.removed_running: list[SimNode] = []

    def _new_empty_node(self, name: str) -> MemberNode:
        node = MemberNode(name, [other.name for other in self.nodes], self.world, self.network, self.invariants)
        node.empty = True
        return node

    def host(self, name: str) -> MemberNode:
        """The node of that name, in the cluster or not."""
        node = self.network.hosts[name]
        assert isinstance(node, MemberNode)
        return node

    def retire(self, node: SimNode) -> None:
        """No client and no fault looks for it any more; if it runs, it goes on."""
        if node in self.nodes:
            self.nodes.remove(node)
            if node.running:
                self.removed_running.append(node)

    def run(self) -> Report:
        """As :meth:`Simulation.run`, until the operator has what he wants."""
        self.world.after(1.5, self.operator.tick)
        self.world.after(0.5, self._gossip)
        return super().run()

    def _gossip(self) -> None:
        """What members applied becomes known to whom they are connected with, and to empty nodes."""
        self.world.after(_GOSSIP_S, self._gossip)
        everyone = [host for host in self.network.hosts.values() if isinstance(host, MemberNode)]
        for teller in everyone:
            if not teller.running or teller.empty:
                continue
            applied = teller.engine.members()[1]
            for other in everyone:
                if other.empty and not other.alive:
                    self._maybe_join(other, applied)
                elif other is not teller and other.running and self._linked(teller, other):
                    other.receive_configuration(applied)
        for node in list(self.nodes):
            if isinstance(node, MemberNode) and node.running and node.engine.status().member_role == "removed":
                self.retire(node)

    def _linked(self, one: SimNode, two: SimNode) -> bool:
        return self.network.connected_since(one.name, two.name) < float("inf")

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
            raise Violation(f"the members are not as wanted after all is calm: {self.operator.done}")
        for ghost in self.removed_running:
            if ghost.alive and ghost.engine.status().role == "leader":
                raise Violation(f"{ghost.name} was removed and leads")

    def _final_check(self) -> Report:
        newest = max((node.engine.members()[1] for node in self.nodes if node.alive), key=lambda members: members.index)
        for node in list(self.nodes):
            if newest.member_role(node.name, node.incarnation) != "voter":
                self.retire(node)
        self.nodes.sort(key=lambda node: node.name)
        if {node.name for node in self.nodes} != newest.voters():
            raise Violation(f"members are {sorted(newest.voters())}, but {[n.name for n in self.nodes]} run")
        return super()._final_check()


def simulate(seed: int, plan: Plan | None = None) -> tuple[Report, list[str], int]:
    """One run: report, what was done to the members, and how often a change was refused; raises Violation."""
    run = MemberSimulation(seed, plan or Plan())
    report = run.run()
    return report, run.operator.done, run.operator.refused


def main(arguments: Sequence[str] | None = None) -> int:
    """Run seeds; 1 when one of them breaks a guarantee."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", default="1..100", help="one seed, or A..B")
    parser.add_argument("--nodes", type=int, default=3, choices=(1, 3))
    parser.add_argument("--chaos-s", type=float, default=14.0, help="virtual seconds of chaos")
    parser.add_argument("--verbose", action="store_true", help="a line a seed")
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
        again = f"--seeds {seed} --nodes {plan.nodes} --chaos-s {plan.chaos_s}"
        print(f"seed {seed} FAILED: {type(error).__name__}: {error}\n", flush=True)
        print(f"  replay: python -m harness.sim.membership {again}", flush=True)
        return False
    if verbose:
        print(seed, done, refused, report, flush=True)
    return True


if __name__ == "__main__":
    sys.exit(main())
