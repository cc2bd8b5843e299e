"""Invariants for runs with membership changes, in addition to those of :mod:`harness.sim.invariants`.

An acknowledged membership change is in every node's log from its index on, and is the same on all nodes. Leases expire
in time while the leader has a quorum of the current voters. A connected quorum has a leader.
"""

from itertools import combinations
from typing import Final

from discovery.cluster.raft.protocol.configuration import Configuration
from harness.sim.invariants import LIVENESS_S, Invariants, Violation, is_working_leader
from harness.sim.network import Network, World
from harness.sim.node import SimNode
from harness.sim.store_invariants import LeaseExpiry

_CHECK_INTERVAL_S: Final = 0.1
"""A change is observed at most this late, and the previous quorum applies until then."""


class MemberLeaseExpiry(LeaseExpiry):
    """The lease expiry check, where a leader must have had a quorum in each configuration while it was active."""

    def __init__(self) -> None:
        super().__init__(0)
        self._configurations: list[tuple[float, Configuration]] = []

    def check_periodically(self, nodes: list[SimNode], network: Network, now: float) -> None:
        """Record changes of the leader's active configuration, then check the leases."""
        for node in nodes:
            if self._leadership[0] == (node.name, node.process, node.engine.status().term if node.running else -1):
                active = node.engine.members()[0]
                if self._configurations[-1][1] != active:
                    self._configurations.append((now, active))
        super().check_periodically(nodes, network, now)

    def _on_new_leader(self, leader: SimNode, now: float) -> None:
        self._configurations = [(now, leader.engine.members()[0])]

    def _quorum_since(self, leader: SimNode, nodes: list[SimNode], network: Network) -> float:
        until = float("inf")
        for started, members in reversed(self._configurations):
            since = self._quorum_since_in(leader, members, network)
            if since > started - _CHECK_INTERVAL_S:
                return min(since, until)
            until = started
        return until

    def _quorum_since_in(self, leader: SimNode, members: Configuration, network: Network) -> float:
        """Return the time since which the leader and enough voters for a quorum have been healthy and connected."""
        times = [leader.healthy_since]
        for name in sorted(members.voters() - {leader.name}):
            node = network.hosts.get(name)
            if isinstance(node, SimNode) and node.incarnation == members.members[name].incarnation:
                times.append(max(node.healthy_since, network.connected_since(leader.name, name)))
        majority = len(members.voters()) // 2 + 1
        return max(sorted(times[1:])[: majority - 1] + times[:1]) if len(times) >= majority else float("inf")


class MemberInvariants(Invariants):
    """Invariants in which a group must have a leader only if it is a quorum in the configuration of each member."""

    def __init__(self, world: World, majority: int) -> None:
        super().__init__(world, majority)
        self.lease_expiry = MemberLeaseExpiry()
        self._changes: dict[int, Configuration] = {}
        self.acknowledged_changes: set[int] = set()

    def change_acknowledged(self, members: Configuration) -> None:
        """Record a membership change that was acknowledged to the operator."""
        if members.index:
            self._check_same(members, "the operator")
            self.acknowledged_changes.add(members.index)

    def members_applied(self, node: SimNode, members: Configuration) -> None:
        """Check the configuration that results from a node's applied log."""
        self._check_same(members, node.name)
        applied = node.engine.status().applied
        lost = [index for index in self.acknowledged_changes if members.index < index <= applied]
        if lost:
            raise Violation(f"{node.name} applied entry {applied} without the membership changes at {lost}")

    def _check_same(self, members: Configuration, observer: str) -> None:
        first = self._changes.setdefault(members.index, members) if members.index else members
        if first != members:
            raise Violation(f"configuration at index {members.index} is {first}, but {observer} has {members}")

    def check_periodically(self, nodes: list[SimNode], network: Network) -> None:
        """Check like the base class, but count quorums among the current voters."""
        now = self.world.now
        self.lease_expiry.check_periodically(nodes, network, now)
        running = [node for node in nodes if node.running]
        if any(map(is_working_leader, running)):
            self._leader_seen_at = now
        since = now - LIVENESS_S
        if self._leader_seen_at > since:
            return
        healthy = [node for node in running if node.healthy_since <= since]
        for size in range(1, len(healthy) + 1):
            for group in combinations(healthy, size):
                self._check_group(group, network, since)

    def _check_group(self, group: tuple[SimNode, ...], network: Network, since: float) -> None:
        if any(network.connected_since(a.name, b.name) > since for a, b in combinations(group, 2)):
            return
        names = {(node.name, node.incarnation) for node in group}
        for node in group:
            active = node.engine.members()[0]
            voters = {(peer, active.members[peer].incarnation) for peer in active.voters()}
            if 2 * len(voters & names) <= len(voters):
                return
        statuses = [node.engine.status() for node in group]
        raise Violation(
            f"{[n.name for n in group]} have been connected for {LIVENESS_S} s without a leader: {statuses}"
        )
