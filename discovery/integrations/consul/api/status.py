"""Handlers that describe the cluster: agent, members, leader, peers, datacenters, coordinates and ACLs.

Nodes are Consul servers, and edges are Consul clients.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from aiohttp import web

import discovery
from discovery.api.consul_wire.request import ConsulRequest
from discovery.api.request.pagination import in_slices
from discovery.base.access.acl import FULL
from discovery.base.config.addresses import is_loopback, split_address
from discovery.base.reserved_keys import catalog_names
from discovery.base.reserved_keys.catalog_names import node_id
from discovery.base.reserved_keys.catalog_records import NodeRecord
from discovery.cluster.catalog import agent_membership
from discovery.cluster.catalog.fields import reject
from discovery.cluster.raft.protocol.types import MemberStatus
from discovery.cluster.registry import topics
from discovery.integrations.consul.protocol.filter import parse
from discovery.integrations.consul.protocol.filter_fields import MEMBER

VERSION: Final = "1.20.0"
"""The Consul version whose API is implemented. Clients check it before they use newer features."""
_BUILD: Final = f"{VERSION}:{discovery.__version__}"  # Nomad needs the colon to find the version
SERF_PORT: Final = 8301
_SERF_VERSIONS: Final = {
    name: number
    for kind, numbers in (("Protocol", (1, 5, 2)), ("Delegate", (2, 5, 4)))
    for name, number in zip((f"{kind}Min", f"{kind}Max", f"{kind}Cur"), numbers, strict=True)
}
_PROTOCOL_TAGS: Final = {"vsn": "2", "vsn_min": "2", "vsn_max": "3"}
_ALIVE, _FAILED = 1, 4  # Serf member status codes
_DISABLED_PORT: Final = -1
_NO_MESH: Final = {"ConnectEnabled": False, "GRPCPort": _DISABLED_PORT, "GRPCTLSPort": _DISABLED_PORT}
"""Keeps Nomad from placing mesh jobs on this host. Our xDS port does not serve Consul's sidecars."""


def _leader_address(request: ConsulRequest) -> str:
    status = request.call.registry.status()
    return next((member.raft for member in status.members if member.id == status.leader), "")


async def leader(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/status/leader``: the leader's Raft address, or an empty string if there is no leader."""
    return request.respond_json(_leader_address(request))


async def peers(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/status/peers``: the Raft addresses of all members except learners."""
    members = request.call.registry.status().members
    return request.respond_json([member.raft for member in members if member.role != "learner"])


def _server_member(request: ConsulRequest, member: MemberStatus) -> dict[str, Any]:
    """Describe a cluster member. Its lease decides, so that a restart does not show as a failure."""
    store = request.call.store
    host, port = split_address(member.raft) or ("", 0)
    agent = agent_membership.find(store, member.id)
    alive = member.alive if agent is None else agent_membership.is_alive(store, member.id)
    tags = {"role": "consul", "id": node_id(member.id), "port": str(port)}
    return _member_json(request, member.id, host, port, tags, alive=alive)


def _client_member(request: ConsulRequest, node: NodeRecord, *, alive: bool) -> dict[str, Any]:
    tags = {"role": "node", "id": node.id or node_id(node.name)}
    return _member_json(request, node.name, node.address, SERF_PORT, tags, alive=alive)


def _member_json(
    request: ConsulRequest, name: str, address: str, port: int, tags: Mapping[str, str], *, alive: bool
) -> dict[str, Any]:
    all_tags = {**tags, "dc": request.datacenter, "build": _BUILD, "segment": "", **_PROTOCOL_TAGS}
    state = _ALIVE if alive else _FAILED
    return {"Name": name, "Addr": address, "Port": port, "Tags": all_tags, "Status": state, **_SERF_VERSIONS}


def _own_node(request: ConsulRequest) -> NodeRecord:
    """Return the node that owns the IDs which this agent's clients register."""
    agent = request.call.app.agent
    return NodeRecord(agent.name, agent.address, agent.id or node_id(agent.name), meta=agent.meta, role=agent.role)


async def members(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/agent/members``: the cluster members as servers, and the other agents as clients.

    With ``?wan``, list only the servers, with the datacenter appended to their names.
    """
    call = request.call
    await request.admit()
    servers = {member.id: _server_member(request, member) for member in call.registry.status().members}
    predicate = parse(request.param("filter"), MEMBER)
    if request.flag("wan"):
        wan = ({**item, "Name": f"{name}.{request.datacenter}"} for name, item in servers.items())
        return request.respond_json(list(filter(predicate, wan)))
    agents = (
        agent_membership.all_agents(call.store) if call.access.allows_any_in("read", catalog_names.NAMESPACE) else ()
    )
    clients = [
        _client_member(request, agent, alive=agent_membership.is_alive(call.store, agent.name))
        async for agent in in_slices(agents)
        if agent.role == "edge" and agent.name not in servers
    ]
    return request.respond_json([item async for item in in_slices([*servers.values(), *clients]) if predicate(item)])


async def agent_self(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/agent/self``."""
    node, datacenter = _own_node(request), request.datacenter
    is_server = node.role != "edge"
    config = {
        "Datacenter": datacenter,
        "PrimaryDatacenter": datacenter,
        "NodeName": node.name,
        "NodeID": node.id,
        "Server": is_server,
        "Revision": discovery.__version__,
        "Version": VERSION,
    }
    debug = {"Datacenter": datacenter, "NodeName": node.name, "NodeID": node.id, "ServerMode": is_server}
    debug |= dict.fromkeys(("AdvertiseAddrLAN", "AdvertiseAddrWAN"), node.address)
    debug |= _NO_MESH | _dns_config(request.call.app.dns_addresses)
    own = (
        member for member in request.call.registry.status().members if node.role == "node" and member.id == node.name
    )
    member = next(own, None)
    return request.respond_json(
        {
            "Config": config,
            "DebugConfig": debug,
            "Coord": {"Vec": [0.0] * 8, "Error": 1.5, "Adjustment": 0.0, "Height": 1e-05},
            "Member": _client_member(request, node, alive=True) if member is None else _server_member(request, member),
            "Meta": node.meta,
            "Stats": _stats(request, node),
            "xDS": {"SupportedProxies": {}},
        }
    )


def _dns_config(addresses: Sequence[str]) -> dict[str, Any]:
    """Describe the DNS listeners. Nomad combines ``DNSPort`` with the first address that is not on loopback."""
    ordered = sorted(addresses, key=is_loopback)
    first = split_address(ordered[0]) if ordered else None
    return {
        "DNSPort": first[1] if first else _DISABLED_PORT,
        "DNSAddrs": [f"{scheme}://{address}" for scheme in ("tcp", "udp") for address in ordered],
    }


def _stats(request: ConsulRequest, node: NodeRecord) -> dict[str, dict[str, str]]:
    """Return the sections that ``consul info`` prints."""
    registry = request.call.registry
    status = registry.status()
    consul = {
        "leader": str(status.leader == registry.node_id).lower(),
        "leader_addr": _leader_address(request),
        "server": str(node.role != "edge").lower(),
        "known_servers": str(len(status.members)),
        "known_datacenters": str(1 + len(request.sites())),
        "acl": "disabled",
    }
    stats = {
        "consul": consul,
        "agent": {"check_monitors": "0", "definition_errors": str(request.call.app.definition_errors())},
        "build": {"version": VERSION, "revision": discovery.__version__, "prerelease": ""},
        "runtime": {},
    }
    if request.call.app.agent.role == "node":
        stats["raft"] = {
            "state": "Leader" if status.leader == registry.node_id else "Follower",
            "term": str(status.term),
            "commit_index": str(status.commit),
            "applied_index": str(status.applied),
            "num_peers": str(max(0, sum(member.role != "learner" for member in status.members) - 1)),
        }
    return stats


async def datacenters(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/catalog/datacenters``: this datacenter, followed by the mirrored sites."""
    return request.respond_json([request.datacenter, *request.sites()])


async def coordinate_nodes(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/coordinate/nodes``. The list is empty because nodes have no network coordinates."""
    await request.wait(topics.CATALOG)
    return request.respond([], topics.CATALOG)


async def coordinate_node(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/coordinate/node/{name}``, as Consul does for a node without coordinates."""
    await request.wait(topics.CATALOG)
    return request.respond([], topics.CATALOG, status=404)


async def coordinate_datacenters(request: ConsulRequest) -> web.Response:
    """Handle ``GET /v1/coordinate/datacenters``."""
    return request.respond_json([{"Datacenter": request.datacenter, "AreaID": "wan", "Coordinates": []}])


async def acl(request: ConsulRequest) -> web.Response:
    """Reject ``/v1/acl/…`` with the status by which clients recognize a Consul without ACLs."""
    if request.call.access is FULL:  # no token was checked
        reject("ACL support disabled", 401)
    reject("This part of Consul's ACL API is not implemented: see docs/security.md for what replaces it", 401)
