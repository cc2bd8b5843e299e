"""Find the DNS servers of the cluster's edges. Many listen only on loopback, so the drill reaches only some."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Any, Final

from discovery.config.addresses import is_loopback, split_address
from discovery.drill.cluster import API_ERRORS, READ_TIMEOUT, ClusterError, TargetCluster, server_url
from discovery.drill.dns_client import dns_client
from discovery.drill.plan import Plan
from discovery.syntax.inputs import join_host_port

EDGES_MAX: Final = 10  # that the drill tries without being told their addresses
CONTAINER_DNS_PORT: Final = 53
ATTEMPTS: Final = 2


async def find_edges(target: TargetCluster, servers: Sequence[str], plan: Plan) -> None:
    """Set ``target.edges`` and ``target.unqueried_edges``. Raises :class:`ClusterError` if the plan is wrong."""
    agents: dict[str, Any] = {}
    with contextlib.suppress(*API_ERRORS):  # older releases have no agents
        listed = (await target.get(target.urls[0], "/api/v1/agents", READ_TIMEOUT))["agents"]
        agents = {agent["name"]: agent for agent in listed if agent["role"] == "edge" and agent["status"] == "alive"}
    if unknown := sorted(plan.edges.keys() - agents.keys()):
        raise ClusterError(f"the cluster has no live edge {', '.join(unknown)}, which the --config file names")
    candidates = {name: _usual_addresses(target, agents[name]["address"]) for name in list(agents)[:EDGES_MAX]}
    urls = [*servers, plan.edge.http] if plan.edge else servers
    for url in map(server_url, urls):
        with contextlib.suppress(*API_ERRORS):
            agent = await target.get(url, "/v1/agent/self")
            name = agent["Config"]["NodeName"]
            if name in agents and is_loopback(url.partition("//")[2]):
                candidates[name] = [address.partition("//")[2] for address in agent["DebugConfig"]["DNSAddrs"]]
    candidates |= {name: [address] for name, address in plan.edges.items()}
    found = await asyncio.gather(*(_first_responding(addresses, target.zone) for addresses in candidates.values()))
    target.edges = {name: address for name, address in zip(candidates, found, strict=True) if address}
    target.unqueried_edges = sorted(agents.keys() - target.edges.keys())
    if silent := sorted(plan.edges.keys() - target.edges.keys()):
        raise ClusterError(f"no DNS response from {', '.join(silent)}: check HOST:PORT under [edges] in --config")


def _usual_addresses(target: TargetCluster, host: str) -> list[str]:
    """Return where an edge may serve DNS. On a shared address, a response could come from another server."""
    if any(node.dns[0] == host for node in target.nodes.values()):
        return []
    ports = {CONTAINER_DNS_PORT, *(node.dns[1] for node in target.nodes.values())}
    addresses = [join_host_port(host, port) for port in sorted(ports, reverse=True)]
    return [address for address in addresses if not is_loopback(address)]


async def _first_responding(addresses: list[str], zone: str) -> tuple[str, int] | None:
    for address in filter(None, map(split_address, addresses * ATTEMPTS)):
        with contextlib.suppress(OSError):
            async with dns_client(*address) as client:
                reply = await client.query(f"dns-version.{zone}", "TXT")
            if reply.rcode == 0:
                return address
    return None
