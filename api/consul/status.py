"""Who answers: the agent, its members, leader and peers, and what there is one of (datacenters, coordinates, ACLs).

The agent that Consul's clients talk to is the cluster as a whole, a node named :data:`discovery.api.consul.protocol.names.NODE`:
what is registered, passed or locked at one of our nodes is known at each, and outlives it.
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
"""Consul's, whose API is meant: clients ask it before they use what is newer."""
SERF_PORT: Final = 8301
_SERF_VERSIONS: Final = {
    name: number
    for kind, numbers in (("Protocol", (1, 5, 2)), ("Delegate", (2, 5, 4)))
    for name, number in zip((f"{kind}Min", f"{kind}Max", f"{kind}Cur"), numbers, strict=True)
}
_ALIVE, _FAILED = 1, 4  # serf's numbers for the state of a member


def _leader_address(ask: ConsulRequest) -> str:
    status = ask.call.registry.status()
    return next((member.raft for member in status.members if member.id == status.leader), "")


async def leader(ask: ConsulRequest) -> web.Response:
    """``GET /v1/status/leader``: HOST:PORT of Raft, empty when there is none."""
    ask.check_datacenter()
    return ask.respond_json(_leader_address(ask))


async def peers(ask: ConsulRequest) -> web.Response:
    """``GET /v1/status/peers``."""
    ask.check_datacenter()
    members = ask.call.registry.status().members
    return ask.respond_json([member.raft for member in members if member.role != "learner"])


def _server_member(member: MemberStatus) -> dict[str, Any]:
    host, port = split_address(member.raft) or ("", 0)
    state = _ALIVE if member.alive else _FAILED
    tags = {"role": "consul", "dc": DATACENTER, "id": node_id(member.id), "port": str(port), "build": VERSION}
    return _member_json(member.id, host, port, tags, state)


def _agent_member(ask: ConsulRequest) -> dict[str, Any]:
    tags = {"role": "node", "dc": DATACENTER, "id": node_id(names.NODE), "build": VERSION}
    return _member_json(names.NODE, local_address(ask), SERF_PORT, tags, _ALIVE)


def _member_json(name: str, address: str, port: int, tags: Mapping[str, str], state: int) -> dict[str, Any]:
    return {"Name": name, "Addr": address, "Port": port, "Tags": tags, "Status": state, **_SERF_VERSIONS}


async def members(ask: ConsulRequest) -> web.Response:
    """``GET /v1/agent/members``: our nodes as servers, and the one agent; ``?wan`` names them with the datacenter."""
    found = [_server_member(member) for member in ask.call.registry.status().members]
    if ask.flag("wan"):
        return ask.respond_json([{**one, "Name": f"{one['Name']}.{DATACENTER}"} for one in found])
    return ask.respond_json([*found, _agent_member(ask)])


async def agent_self(ask: ConsulRequest) -> web.Response:
    """``GET /v1/agent/self``."""
    registry = ask.call.registry
    config = {
        "Datacenter": DATACENTER,
        "PrimaryDatacenter": DATACENTER,
        "NodeName": names.NODE,
        "NodeID": node_id(names.NODE),
        "Server": True,
        "Revision": discovery.__version__,
        "Version": VERSION,
    }
    status = registry.status()
    known = {
        "leader": str(status.leader == registry.node_id).lower(),
        "leader_addr": _leader_address(ask),
        "server": "true",
    }
    return ask.respond_json(
        {
            "Config": config,
            "DebugConfig": {"Datacenter": DATACENTER, "NodeName": names.NODE},
            "Coord": {"Vec": [0.0] * 8, "Error": 1.5, "Adjustment": 0.0, "Height": 1e-05},
            "Member": _agent_member(ask),
            "Meta": {},
            "Stats": {"consul": known, "agent": {"check_monitors": "0"}, "runtime": {}},
            "xDS": {"SupportedProxies": {}},
        }
    )


async def datacenters(ask: ConsulRequest) -> web.Response:
    """``GET /v1/catalog/datacenters``."""
    return ask.respond_json([DATACENTER])


async def coordinate_nodes(ask: ConsulRequest) -> web.Response:
    """``GET /v1/coordinate/nodes``: nobody has one."""
    await ask.wait(topics.CATALOG)
    return ask.respond([], topics.CATALOG)


async def coordinate_datacenters(ask: ConsulRequest) -> web.Response:
    """``GET /v1/coordinate/datacenters``."""
    return ask.respond_json([{"Datacenter": DATACENTER, "AreaID": "wan", "Coordinates": []}])


async def acl(ask: ConsulRequest) -> web.Response:
    """``/v1/acl/…``: there are none; clients know this answer."""
    reject("ACL support disabled", 401)
