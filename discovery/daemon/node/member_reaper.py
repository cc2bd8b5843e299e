"""Finish the removal of a node: revoke its host's token, end its holds, and delete its registration and its agent.

The leader does this before it confirms a removal. It also looks for the agents of former members whenever the term, the
members or the history change. That covers a leader that died halfway, a recovery and a restore.
"""

import contextlib
from typing import Final

from discovery.base.access import host_tokens
from discovery.base.command import Deregister
from discovery.base.errors import NotFound
from discovery.base.model import OWN_SERVICE
from discovery.cluster.catalog import agent_membership, host_holds, node_plan
from discovery.cluster.catalog.planner import CatalogPlan
from discovery.cluster.catalog.writer import CatalogWriter
from discovery.cluster.registry import host_removal
from discovery.cluster.registry.leader_loop import LeaderLoop
from discovery.cluster.registry.service import Registry

ACTOR: Final = "membership"


class MemberReaper(LeaderLoop):
    """The leader's task that cleans up after removed members."""

    INTERVAL_S = 0.5

    def __init__(self, registry: Registry) -> None:
        super().__init__(registry.lead)
        self._registry = registry
        self._examined: tuple[str, set[str]] | None = None  # the history and the members that left nothing to do

    def reset(self) -> None:
        """Examine the agents again in the next term."""
        self._examined = None

    async def work(self) -> bool:
        """Clean up after each former member that still has an agent."""
        registry = self._registry
        members = {member.id for member in registry.status().members}
        state = (registry.store.history, members)
        if state != self._examined:
            nodes = {agent.name for agent in agent_membership.all_agents(registry.store) if agent.role == "node"}
            for id in sorted(nodes - members):
                await self.clean_up(id, ACTOR)
            self._examined = state
        return True

    async def after_removal(self, id: str, actor: str) -> None:
        """Finish a removal that somebody has asked for. Raises RegistryError.

        Only that ends holds. The members that a recovery or a rebuild has dropped are expected to join again.
        """
        await host_holds.end(self._registry, id, actor, by_operator=True)
        await self.clean_up(id, actor)

    async def clean_up(self, id: str, actor: str) -> None:
        """Delete what a former member has left. Its agent goes last, because it marks the work as due.

        An agent with local services stays until it is reaped, because its host may join again. Raises RegistryError.
        """
        registry = self._registry
        await host_removal.revoke(registry, host_tokens.of_node(id), actor)
        if not registry.is_member(id) and registry.store.instance(*OWN_SERVICE, id) is not None:
            with contextlib.suppress(NotFound):
                await registry.write(Deregister(*OWN_SERVICE, id, detail="removed from the cluster"), actor=actor)

        def remove_agent(catalog: CatalogPlan) -> None:
            agent = catalog.node(id)
            if agent and agent.role == "node" and not (registry.is_member(id) or registry.store.local_instances(id)):
                node_plan.remove_agent(catalog, id)

        await CatalogWriter(registry, actor).run(remove_agent)
