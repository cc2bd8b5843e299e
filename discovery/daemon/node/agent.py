"""A node as an agent: the transport that :mod:`discovery.host.agent.loop` uses to reach the node's own registry."""

from typing import Final

from discovery.base.errors import Conflict, NotApplied
from discovery.base.reserved_keys.agents import AgentInfo
from discovery.cluster.catalog import agent_membership
from discovery.cluster.registry.readiness import Problem
from discovery.cluster.registry.service import Registry
from discovery.daemon.node.client_files import ClientFiles
from discovery.host.agent.loop import AgentLoop
from discovery.host.agent.reconciler import Reconciler

REQUEST_TIMEOUT_S: Final = 1.0
_DATACENTER: Final = "datacenter"  # an RPC kind, which must not change
REGISTERING: Final = Problem("agent", "this node is registering as an agent", frozenset({"writes"}))


class NodeAgent:
    """The agent of a node. The node is not ready for writes until :meth:`finish_startup` returns.

    Args:
        files: the host's client files, whose state is part of the registration.
        reconciler: as in :class:`AgentLoop`.

    Attributes:
        loop: registers the node as soon as the cluster has a state. Run it as a task.
    """

    def __init__(
        self,
        registry: Registry,
        agent: AgentInfo,
        files: ClientFiles | None = None,
        reconciler: Reconciler | None = None,
    ) -> None:
        self._files = files or ClientFiles(None)
        self._registry = registry
        self._agent = agent
        self.loop = AgentLoop(self._describe, self, reconciler)
        registry.startup_problem = REGISTERING
        registry.consensus().on_request(_DATACENTER, lambda peer, payload: agent.datacenter.encode())
        registry.waiting.on_replaced.append(self.loop.wake)  # register at once after a bootstrap or a restore

    async def finish_startup(self) -> None:
        """Wait briefly for the registration. Call this once the node is otherwise ready."""
        await self.loop.wait_decided()
        self._registry.startup_problem = None

    def update(self, agent: AgentInfo) -> None:
        """Register a new description at once."""
        self._agent = agent
        self.loop.wake()

    def _describe(self) -> AgentInfo | None:
        if not self._registry.store.history:
            return None
        return self._files.describe(self._agent).at_level(self._registry.level)

    # Transport

    async def register(self, agent: AgentInfo) -> str:
        """Register the node and return its registration."""
        await self._require_leaders_datacenter()
        return await agent_membership.register(self._registry, agent, agent.name)

    async def _require_leaders_datacenter(self) -> None:
        leader, own = self._registry.lead.leader, self._agent.datacenter
        if leader is None:
            raise NotApplied("no leader is known")
        response = await self._registry.consensus().request(leader, _DATACENTER, b"", REQUEST_TIMEOUT_S)
        if (theirs := response.decode(errors="replace")) != own:
            raise Conflict(
                f"this node is in the datacenter {own}, but the leader {leader} is in {theirs}: "
                "give all nodes and edges the same --datacenter"
            )

    async def renew(self, name: str, registration: str) -> None:
        """Renew the node's lease. Raises NotFound if it must register again."""
        await self._registry.renew_lease(agent_membership.lease_of(self._registry.store, name, registration))
