"""Handlers that describe the cluster: agent, members, leader, peers, datacenters, coordinates and ACLs.

Consul clients see the whole cluster as one agent, the virtual node :data:`names.CLUSTER_NODE`. A service, check result
or lock written through one member is visible on every member, and survives the loss of that member.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from aiohttp import web

import discovery
from discovery.api.consul.protocol import names
from discovery.api.consul.protocol.names import node_id
from discovery.api.consul.protocol.request import DATACENTER, ConsulRequest, local_address, reject
from discovery.config.validation import split_address
from discovery.raft.protocol.types import MemberStatus
from discovery.registry import topics

VERSION: Final = "1.20.0"
"""The Consul version whose API is implemented. Clients check it before they use newer features."""
SERF_PORT: Final = 8301
_SERF_VERSIONS: Final = {
    name: number
    for kind, numbers in (("Protocol", (1, 5, 2)), ("Delegate", (2, 5, 4)))
    for name, number in zip((f"{kind}Min", f"{kind}Max", f"{kind}Cur"), numbers, strict=True)
}
_ALIVE, _FAILED = 1, 4  # Serf member status codes


def _leader_address(request: ConsulRequest) -> str:
    status = request.call.registry.status()
    return next((member.raft for member in status.members if member.id == status.leader), "")


async def leader(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/status/leader``: the leader's Raft address, or an empty string if there is no leader."""
    request.check_datacenter()
    return request.respond_json(_leader_address(request))


async def peers(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/status/peers``: the Raft addresses of all members except learners."""
    request.check_datacenter()
    members = request.call.registry.status().members
    return request.respond_json([member.raft for member in members if member.role != "learner"])


def _server_member(member: MemberStatus) -> dict[str, Any]:
    host, port = split_address(member.raft) or ("", 0)
    state = _ALIVE if member.alive else _FAILED
    tags = {"role": "consul", "dc": DATACENTER, "id": node_id(member.id), "port": str(port), "build": VERSION}
    return _member_json(member.id, host, port, tags, state)


def _agent_member(request: ConsulRequest) -> dict[str, Any]:
    tags = {"role": "node", "dc": DATACENTER, "id": node_id(names.CLUSTER_NODE), "build": VERSION}
    return _member_json(names.CLUSTER_NODE, local_address(request), SERF_PORT, tags, _ALIVE)


def _member_json(name: str, address: str, port: int, tags: Mapping[str, str], state: int) -> dict[str, Any]:
    return {"Name": name, "Addr": address, "Port": port, "Tags": tags, "Status": state, **_SERF_VERSIONS}


async def members(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/agent/members``: the cluster members as servers, plus the agent.

    With ``?wan``, list only the servers, with the datacenter appended to their names.
    """
    servers = [_server_member(member) for member in request.call.registry.status().members]
    if request.flag("wan"):
        return request.respond_json([{**server, "Name": f"{server['Name']}.{DATACENTER}"} for server in servers])
    return request.respond_json([*servers, _agent_member(request)])


async def agent_self(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/agent/self``."""
    registry = request.call.registry
    config = {
        "Datacenter": DATACENTER,
        "PrimaryDatacenter": DATACENTER,
        "NodeName": names.CLUSTER_NODE,
        "NodeID": node_id(names.CLUSTER_NODE),
        "Server": True,
        "Revision": discovery.__version__,
        "Version": VERSION,
    }
    status = registry.status()
    stats = {
        "leader": str(status.leader == registry.node_id).lower(),
        "leader_addr": _leader_address(request),
        "server": "true",
    }
    return request.respond_json(
        {
            "Config": config,
            "DebugConfig": {"Datacenter": DATACENTER, "NodeName": names.CLUSTER_NODE},
            "Coord": {"Vec": [0.0] * 8, "Error": 1.5, "Adjustment": 0.0, "Height": 1e-05},
            "Member": _agent_member(request),
            "Meta": {},
            "Stats": {"consul": stats, "agent": {"check_monitors": "0"}, "runtime": {}},
            "xDS": {"SupportedProxies": {}},
        }
    )


async def datacenters(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/catalog/datacenters``."""
    return request.respond_json([DATACENTER])


async def coordinate_nodes(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/coordinate/nodes``. The list is empty because nodes have no network coordinates."""
    await request.wait(topics.CATALOG)
    return request.respond([], topics.CATALOG)


async def coordinate_datacenters(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/coordinate/datacenters``."""
    return request.respond_json([{"Datacenter": DATACENTER, "AreaID": "wan", "Coordinates": []}])


async def acl(request: ConsulRequest) -> web.Response:
    """Reject ``/v1/acl/…`` with the response that clients expect from a Consul without ACLs."""
    reject("ACL support disabled", 401)
