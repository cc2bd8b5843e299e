"""Find the DNS servers of the cluster's edges. Many listen only on loopback, so the drill reaches only some."""

import asyncio
import contextlib
from typing import Final

from discovery.api.schema.responses.agents import Agents, AgentView
from discovery.base.system import dns_probe
from discovery.base.traffic.name_servers import NameServer
from discovery.cli.drill.cluster import API_ERRORS, READ_TIMEOUT, ClusterError, TargetCluster, planned_address
from discovery.cli.drill.plan import FaultPlan

EDGES_MAX: Final = 10  # besides those in the plan; more would overload the drill
TIMEOUT_S: Final = 2.0


async def find_edges(target: TargetCluster, plan: FaultPlan) -> None:
    """Set ``target.edges`` and ``target.unqueried_edges``. Raises :class:`ClusterError` if the plan is wrong."""
    agents: list[AgentView] = []
    with contextlib.suppress(*API_ERRORS):  # the token may lack the permission
        listed = (await target.get(target.urls[0], "/api/v1/agents", Agents, READ_TIMEOUT)).agents
        agents = [agent for agent in listed if agent.role == "edge" and agent.status == "alive"]
    configured = [NameServer(name, *planned_address(f"edges.{name}", text)) for name, text in plan.edges.items()]
    published = sorted(dns_probe.name_servers(agents), key=lambda server: not server.is_local)
    failures = await asyncio.to_thread(dns_probe.failures, configured + published, TIMEOUT_S)

    edges: dict[str, tuple[str, int]] = {}
    for server in published:
        if server not in failures and len(edges) < EDGES_MAX:
            edges.setdefault(server.host, (server.ip, server.port))
    for server in configured:
        if server in failures:
            raise ClusterError(f"cannot query {server.address}: {failures[server]}; correct edges.{server.host}")
        edges[server.host] = server.ip, server.port
    target.edges = edges
    target.unqueried_edges = [agent.name for agent in agents if agent.name not in edges]
