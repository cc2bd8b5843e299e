"""Finish the removal of a node: revoke its host's token, and delete its registration and its agent.

The leader does this before it confirms a removal. It also looks for the agents of former members whenever the term, the
members or the history change. That covers a leader that died halfway, a recovery and a restore.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from typing import Final

from discovery.access import host_tokens
from discovery.catalog import agent_membership
from discovery.catalog.planner import CatalogPlan
from discovery.catalog.writer import CatalogWriter
from discovery.command import Deregister
from discovery.errors import NotFound, RegistryError
from discovery.model import OWN_SERVICE
from discovery.registry import host_removal
from discovery.registry.service import Registry

logger: Final = logging.getLogger(__name__)

ACTOR: Final = "membership"
INTERVAL_S: Final = 0.5


class MemberReaper:
    """The part of a node that cleans up after removed members. Run :meth:`run` as a task."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._examined: object = None

    async def run(self) -> None:
        """Clean up whenever this node is the leader."""
        while True:
            await asyncio.sleep(INTERVAL_S)
            try:
                await self.step()
            except RegistryError as error:
                logger.debug("cannot clean up after a removed member, will retry: %s", error.detail)

    async def step(self) -> None:
        """Do what is due. Raises RegistryError, after which the next step tries again."""
        registry = self._registry
        if not registry.lead.ready:
            return
        members = {member.id for member in registry.status().members}
        state = (registry.lead.term, registry.store.history, members)
        if state != self._examined:
            nodes = {agent.name for agent in agent_membership.all_agents(registry.store) if agent.role == "node"}
            for id in sorted(nodes - members):
                await self.clean_up(id, ACTOR)
            self._examined = state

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
                catalog.remove_agent(id)

        await CatalogWriter(registry, actor).run(remove_agent)
