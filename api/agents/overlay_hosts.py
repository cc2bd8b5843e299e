"""Read from the state which members have the overlay, which bridges overlap its range, and what is opened."""

from collections.abc import Callable, Iterator
from typing import NamedTuple

from discovery.base.access import host_tokens
from discovery.base.naming.environments import namespace_in
from discovery.base.reserved_keys import openings, overlay_blocks, project_keys
from discovery.base.reserved_keys.catalog_records import NodeRecord
from discovery.base.reserved_keys.overlay_blocks import Overlap, OverlayHost, OverlayHosts, Table
from discovery.base.traffic.hosts import HostNetwork
from discovery.base.traffic.projects import GroupAddress, Opening
from discovery.cluster.catalog import agent_membership
from discovery.cluster.registry import host_removal
from discovery.cluster.registry.agent_directory import AgentDirectory
from discovery.cluster.store import Store


class OverlayReader(NamedTuple):
    """The overlay in one state. ``is_member`` says whether a node is in the cluster."""

    store: Store
    agents: AgentDirectory
    is_member: Callable[[str], bool]

    def table(self) -> tuple[Table, int]:
        """Return the table of blocks and the revision of its key."""
        stored = self.store.key(overlay_blocks.KEY)
        if stored is None:
            return Table(), 0
        return overlay_blocks.read(stored.value), stored.mod_revision

    def hosts(self, table: Table) -> Iterator[OverlayHost]:
        """Yield the members that hold a block."""
        for block, holder in table.holders.items():
            agent = agent_membership.find(self.store, holder.name)
            if holder.vacated_s or agent is None or agent.record != holder.record or self._was_removed(agent):
                continue
            network = agent.network or HostNetwork()
            yield OverlayHost(
                agent.name,
                agent.address,
                block,
                agent_membership.is_alive(self.store, agent.name),
                network.has_private_projects,
                network.environment,
                tuple(self._groups_of(agent.name, network)),
            )

    def _groups_of(self, host: str, network: HostNetwork) -> Iterator[GroupAddress]:
        """Yield a host's groups, except those of a project that it has lost, which it may not know yet."""
        for each in network.group_addresses:
            project = project_keys.find(self.store.key, namespace_in(network.environment, each.group.project))
            if project is None or project.includes(host):
                yield each

    def _was_removed(self, agent: NodeRecord) -> bool:
        """Return whether an agent is no member. A node's record outlasts its removal, and a restore revives any."""
        if agent_membership.is_alive(self.store, agent.name):
            return False
        if agent.role == "node":
            return not self.is_member(agent.name)
        return host_removal.is_revoked(self.store, host_tokens.of_edge(agent.name))

    def overlaps(self, cidr: str) -> Iterator[Overlap]:
        """Yield the members' bridges in a range. Those of a failed member count, because it may return."""
        for name, subnet in self.agents.bridges_overlapping(cidr):
            agent = agent_membership.find(self.store, name)
            if agent is not None and not self._was_removed(agent):
                yield Overlap(name, subnet)

    def openings(self) -> tuple[Opening, ...]:
        """Return the openings."""
        return tuple(filter(None, (openings.of_key(key) for key, _ in self.store.keys(openings.PREFIX))))

    def view(self, proposed: str | None = None) -> OverlayHosts:
        """Return all of it. The overlaps are those of the ``proposed`` range, or else of the one in use."""
        table, _ = self.table()
        hosts = tuple(sorted(self.hosts(table), key=lambda host: host.name))
        in_use = table.range if hosts else ""
        cidr = proposed or in_use
        overlaps = tuple(self.overlaps(cidr)) if overlay_blocks.is_range(cidr) else ()
        return OverlayHosts(in_use, hosts, self.store.history, self.store.revision, overlaps, self.openings())
