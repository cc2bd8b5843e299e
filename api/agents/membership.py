"""Handlers for ``/api/v1/agents``: list the agents, register and renew edges, and remove agents."""

import ipaddress
import re
from functools import partial
from typing import Final, cast

from aiohttp import hdrs, web

from discovery.api.agents.admission import admitted
from discovery.api.handlers.instance_search import can_read_agents
from discovery.api.handlers.operator import readable_conditions
from discovery.api.http.proxies import is_proxied
from discovery.api.request.context import (
    AGENT_HELD,
    AGENT_LOCK,
    AGENT_RENEWAL,
    AGENT_WAIT_MS,
    ALREADY_VISIBLE,
    JSON,
    Call,
)
from discovery.api.request.pagination import in_slices
from discovery.api.request.token_access import require_agent
from discovery.api.schema import codec, requests
from discovery.api.schema.responses.agents import Agents, AgentView
from discovery.api.schema.types import FLAG, TEXT, Body, Field, Kind, choice, integer_range, list_of, map_of
from discovery.base import limits
from discovery.base.access import trust
from discovery.base.conditions import Condition
from discovery.base.errors import Conflict, NotFound, TooManyRequests
from discovery.base.naming import environments
from discovery.base.reserved_keys import catalog_names
from discovery.base.reserved_keys.agents import (
    LOCALITY_RULE,
    TAKEN_NAME,
    AgentInfo,
    Registration,
    is_locality,
    liveness_key,
)
from discovery.base.reserved_keys.catalog_records import NodeRecord
from discovery.base.traffic import calls, nat, placement
from discovery.base.traffic.hosts import HostNetwork, SubnetRoute
from discovery.base.traffic.projects import CallerGroup, ContainerService, GroupAddress
from discovery.base.validation import address_rules, instance_rules
from discovery.cluster.catalog import agent_membership
from discovery.cluster.registry import host_removal
from discovery.cluster.registry.agent_contacts import Lag, NodeRegistry
from discovery.cluster.store import Store

TEXT_CHARS_MAX: Final = 512
_UUID: Final = "^([0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12})?$"


def _name(call: Call) -> str:
    return requests.label("name", call.parameters["name"])


async def list_all(call: Call) -> web.StreamResponse:
    """List the nodes and edges that have registered as agents, with their status and lag."""
    registry = call.registry
    readable = can_read_agents(call)
    lags = await registry.agents.lags() if readable and isinstance(registry, NodeRegistry) else {}
    revision = call.store.revision
    agents = agent_membership.all_agents(call.store) if readable else ()
    members = [node for member in registry.status().members if (node := agent_membership.find(call.store, member.id))]
    views = [_view(call, agent, lags.get(agent.name, Lag()), members) async for agent in in_slices(agents)]
    return call.read_response(Agents(views, [], call.app.agent.name, _seen_from(call)), revision, revision)


def _seen_from(call: Call) -> str:
    """Return the source address of a request from another host, unless a balancer or a proxy may have replaced it."""
    if is_proxied(call.request.headers):
        return ""
    local = call.request.get_extra_info("sockname")
    is_direct = isinstance(local, tuple) and call.request.headers.get(hdrs.HOST) == f"{local[0]}:{local[1]}"
    source = call.request.remote or ""
    return source if is_direct and not source.startswith("127.") else ""


def _view(call: Call, agent: NodeRecord, lag: Lag, members: list[NodeRecord]) -> AgentView:
    learned_at, is_alive = _learned_at(call.store, agent), agent_membership.is_alive(call.store, agent.name)
    return AgentView(
        name=agent.name,
        role=agent.role,
        id=agent.id or catalog_names.node_id(agent.name),
        address=agent.address,
        locality=placement.from_consul(agent.locality),
        meta=agent.meta,
        version=agent.version,
        url=agent.url,
        status="alive" if is_alive else "failed",
        lag_revisions=lag.revisions,
        last_contact_ms=lag.contact_ms,
        installed_revision=lag.installed_revision,
        contacted_nodes=sorted(lag.nodes),
        earlier_nodes=[member.name for member in members if member.create <= learned_at],
        ca=agent.ca,
        conditions=readable_conditions(call, lag.conditions) if is_alive else [],
        network=agent.network,
        in_maintenance=agent.name in call.store.held_hosts,
        suspect=agent.name in call.store.suspect_hosts,
        awaited=_is_awaited(call, agent, lag),
        ephemeral=agent.ephemeral,
    )


def _is_awaited(call: Call, agent: NodeRecord, lag: Lag) -> bool:
    knows_contacts = isinstance(call.registry, NodeRegistry)
    if agent.role != "edge" or not knows_contacts or lag.contact_ms is not None:
        return False
    liveness = call.store.key(liveness_key(agent.name))
    return liveness is not None and call.store.is_restored_lease(liveness.lease)


def _learned_at(store: Store, agent: NodeRecord) -> int:
    """Return the last revision at which an edge can have learned the members; 0 for a node."""
    if agent.role != "edge":
        return 0
    check = store.key(agent_membership.check_key(agent.name))  # it last changed when the edge failed
    return store.revision if check is None or agent_membership.is_alive(store, agent.name) else check.mod_revision


async def register(call: Call) -> web.StreamResponse:
    """Register an edge as an agent and renew its lease. Repeating the request writes nothing."""
    require_agent(call, _name(call))
    name, datacenter = _name(call), call.app.agent.datacenter
    lock = _line(AGENT_LOCK, call.request.headers.get(AGENT_LOCK, ""))
    renewal = _line(AGENT_RENEWAL, call.request.headers.get(AGENT_RENEWAL, ""))
    fields = {"name": name, "role": "edge", "datacenter": datacenter, **AGENT.read(call.body)}
    agent = AgentInfo(**fields, lock=lock, renewal=renewal)
    if agent.name != name:
        codec.reject("name", "must equal the name in the path", agent.name)
    codec.reject_all(instance_rules.meta(tuple(sorted(agent.meta.items()))))
    if agent.datacenter != datacenter:
        raise Conflict(
            f"agent {name} is in the datacenter {agent.datacenter}, but this cluster is {datacenter}: "
            f"start the agent with --datacenter {datacenter}"
        )
    is_gone, origin = partial(_is_gone, call, agent), f"{agent.address} (connecting from {call.request.remote})"
    claims = call.registry.agents.claims if isinstance(call.registry, NodeRegistry) else None
    try:
        async with admitted(call, "registration"):
            registration = await agent_membership.register(call.registry, agent, call.actor, is_gone)
    except Conflict as error:
        if claims and TAKEN_NAME in error.errors:
            claims.refused(name, origin)
        raise
    if claims:
        claims.accepted(name, origin)
    return call.json_response(Registration(registration), ALREADY_VISIBLE)


async def _is_gone(call: Call, agent: AgentInfo, holder: NodeRecord) -> bool:
    """Return whether the holder of an edge's name has stopped. Raises TooManyRequests until that is known."""
    held, alive = call.request.headers.get(AGENT_HELD), call.store.key(liveness_key(agent.name))
    if held == "true" and holder.modify <= call.store.base:
        return True  # a restore has brought back an earlier description of this edge
    if held == "false" and holder.id == agent.id:
        if alive is None:
            raise _undecided(agent, f"has failed at {holder.address}, but may return")
        return False
    if alive is None:
        return True
    remaining_ms = (await call.registry.remaining([alive.lease]))[alive.lease]
    claims = cast(NodeRegistry, call.registry).agents.claims
    claimant = (agent.name, agent.address, agent.boot, agent.lock)
    verdict = "wait" if remaining_ms is None else claims.judge(claimant, remaining_ms, call.registry.status().term)
    if verdict == "wait":
        raise _undecided(agent, f"may still be alive at {holder.address}: retry in a second")
    return verdict == "accept"


def _undecided(agent: AgentInfo, state_of_holder: str) -> TooManyRequests:
    return TooManyRequests(f"another agent named {agent.name} {state_of_holder}", (TAKEN_NAME,))


async def heartbeat(call: Call) -> web.StreamResponse:
    """Renew the lease of an edge and report its state. After 404, the edge must register again."""
    require_agent(call, _name(call))
    name, fields = _name(call), HEARTBEAT.read(call.body)
    contacts = cast(NodeRegistry, call.registry).agents  # edges forward all writes
    lease = agent_membership.lease_of(call.store, name, fields["registration"])
    if (waited_ms := call.request.headers.get(AGENT_WAIT_MS)) is not None:  # first, because the renewal has to wait
        contacts.report_wait(codec.decimal(AGENT_WAIT_MS, waited_ms) / 1000, name)
    if not await contacts.renew(lease):
        raise NotFound(f"the lease of agent {name} has expired: register it again")
    if "revision" in fields:
        raised = _with_nat(call, name, fields.get("conditions", ()))
        contacts.report(name, fields["revision"], raised, fields.get("installed_revision"))
    headers = ALREADY_VISIBLE | contacts.wall_clock.exchange(name, call.request.headers)
    headers[calls.HEADER] = contacts.calls.of_edge(name).version
    if digest := call.app.ca_digest():
        headers[trust.HEADER] = digest
    return call.responses.json(call.request, 204, None, headers)


def _with_nat(call: Call, name: str, raised: tuple[Condition, ...]) -> tuple[Condition, ...]:
    """Return an edge's conditions, and first that of NAT if it has that. The edge itself cannot see it."""
    if call.forwarded is not None or not any(each.what.startswith(nat.SILENT_TUNNEL) for each in raised):
        return raised
    edge = agent_membership.find(call.store, name)
    source = _seen_from(call)
    if edge is None or edge.network is None or not nat.is_translated(source, edge.address, edge.network):
        return raised
    peers = filter(None, (agent_membership.find(call.store, peer) for peer in edge.network.silent_peers))
    cause = nat.condition(call.app.agent.name, source, edge.address, {peer.name: peer.address for peer in peers})
    return (cause, *raised) if cause else raised


async def leave(call: Call) -> web.StreamResponse:
    """Remove an edge at its own request, with its local services. Its token and its holds last seven days."""
    require_agent(call, _name(call))
    lock = LEAVE.read(call.body)["lock"]
    async with admitted(call, "registration"):
        await agent_membership.leave(call.registry, _name(call), lock, call.actor)
    return call.responses.build(204, None, JSON, ALREADY_VISIBLE)


async def remove(call: Call) -> web.StreamResponse:
    """Remove an agent with its local services and holds, and revoke its token. 409 if alive, unless it has joined."""
    token = await agent_membership.remove(call.registry, _name(call), call.actor, even_if_alive=True)
    return call.responses.build(204, None, JSON, ALREADY_VISIBLE | ({host_removal.REVOKED: token} if token else {}))


def _address(field: str, value: object) -> str:
    address = address_rules.canonical_host(codec.text(field, value))
    if rule := address_rules.host_rule(address):
        codec.reject(field, rule, value)
    return address


def _id(field: str, value: object) -> str:
    id = codec.text(field, value)
    if not re.fullmatch(_UUID, id):
        codec.reject(field, "must be empty or a UUID in lower case", id)
    return id


def _locality(field: str, value: object) -> str:
    locality = codec.text(field, value)
    if locality and not is_locality(locality):
        codec.reject(field, LOCALITY_RULE, locality)
    return locality


def _line(field: str, value: object) -> str:
    text = codec.text(field, value)
    if len(text) > TEXT_CHARS_MAX or not text.isprintable():
        codec.reject(field, f"must be at most {TEXT_CHARS_MAX} printable characters", text)
    return text


def _subnet(field: str, value: object) -> str:
    try:
        return str(ipaddress.ip_network(codec.text(field, value).partition("%")[0]))
    except ValueError:
        codec.reject(field, "must be a subnet, such as 172.17.0.0/16", value)


def _ip(field: str, value: object) -> str:
    try:
        return str(ipaddress.ip_address(codec.text(field, value).partition("%")[0]))
    except ValueError:
        codec.reject(field, "must be an IP address", value)


def _environment(field: str, value: object) -> str:
    name = codec.text(field, value)
    if name and not environments.NAME.fullmatch(name):
        codec.reject(field, environments.NAME_RULE, name)
    return name


_LINE: Final = Kind(_line, {"type": "string", "maxLength": TEXT_CHARS_MAX})
_ROUTE: Final = Body(
    {
        "subnet": Field(Kind(_subnet, TEXT.schema), "Its destination", required=True),
        "next_hop": Field(Kind(_ip, TEXT.schema), "The gateway for the whole subnet"),
    }
)
_CONTAINER_SERVICE: Final = Body(
    {
        "namespace": Field(_LINE, "Its namespace, without the environment", required=True),
        "name": Field(_LINE, "Its name", required=True),
        "is_in_project": Field(FLAG, "Whether it is a service of a private Compose project"),
        "aliases": Field(list_of(_LINE, limits.CONTAINER_ALIASES_MAX), "Its further names in the project"),
        "hostnames": Field(list_of(_LINE, limits.CONTAINER_ALIASES_MAX), "The aliases that name an instance"),
        "networks": Field(list_of(_LINE, limits.CONTAINER_NETWORKS_MAX), "The networks of its containers"),
        "is_apart": Field(FLAG, "Whether it is a Compose service whose project is not this host's"),
        "is_replicated": Field(FLAG, "Whether a container is declared as a replica"),
        "is_standby": Field(FLAG, "Whether all its containers are declared as standbys"),
    }
)
_GROUP: Final = Body(
    {
        "project": Field(_LINE, "The callers' Compose project", required=True),
        "networks": Field(list_of(_LINE, limits.CONTAINER_NETWORKS_MAX), "The callers' networks"),
    }
)
_GROUP_ADDRESS: Final = Body(
    {
        "address": Field(Kind(_ip, TEXT.schema), "The source of the calls", required=True),
        "group": Field(_GROUP.kind_of(CallerGroup), "The callers", required=True),
    }
)
_NETWORK: Final = Body(
    {
        "addresses": Field(list_of(Kind(_ip, TEXT.schema), limits.HOST_ADDRESSES_MAX), "Except on container bridges"),
        "bridges": Field(list_of(Kind(_subnet, TEXT.schema), limits.HOST_BRIDGES_MAX), "Its container subnets"),
        "routes": Field(list_of(_ROUTE.kind_of(SubnetRoute), limits.HOST_ROUTES_MAX), "Its routes to other subnets"),
        "project_names": Field(list_of(_LINE, limits.HOST_PROJECT_NAMES_MAX), "Services that its projects hide"),
        "name_servers": Field(list_of(_LINE, limits.HOST_ADDRESSES_MAX), "Where it serves DNS, as IP:PORT"),
        "has_overlay": Field(FLAG, "Whether its callers reach cluster addresses"),
        "tracks_containers": Field(FLAG, "Whether it runs the container tracker"),
        "keeps_addresses": Field(FLAG, "Whether no address is withheld from its callers"),
        "has_service_addresses": Field(FLAG, "Whether its kernel balances the service addresses"),
        "silent_peers": Field(list_of(_LINE, limits.HOST_SILENT_PEERS_MAX), "Hosts that its tunnel does not reach"),
        "has_private_projects": Field(FLAG, "Whether it keeps Compose projects private"),
        "environment": Field(Kind(_environment, TEXT.schema), "Its environment"),
        "container_services": Field(
            list_of(_CONTAINER_SERVICE.kind_of(ContainerService), limits.HOST_CONTAINER_SERVICES_MAX),
            "The services of its containers, running or stopped",
        ),
        "group_addresses": Field(
            list_of(_GROUP_ADDRESS.kind_of(GroupAddress), limits.OVERLAY_CONTAINERS_MAX),
            "The source addresses of its projects' calls",
        ),
    }
)
AGENT: Final = Body(
    {
        "name": Field(requests.LABEL, "The name in the path"),
        "address": Field(Kind(_address, TEXT.schema), "The IP address or host name of its host", required=True),
        "role": Field(choice("edge"), "Nodes register themselves"),
        "id": Field(Kind(_id, {"type": "string", "pattern": _UUID}), "Tells two agents of one name apart"),
        "meta": Field(map_of(TEXT, limits.META_PAIRS_MAX), "Shown as Consul node metadata"),
        "url": Field(_LINE, "The URL of its API"),
        "version": Field(_LINE, "Its release"),
        "locality": Field(Kind(_locality, TEXT.schema), "REGION/ZONE, REGION or empty"),
        "record": Field(_LINE, "The ID of the record of its host's services"),
        "boot": Field(_LINE, "The ID of its host's current boot"),
        "ca": Field(_LINE, "The digest of the CAs in its host's CA file, or unwritable"),
        "datacenter": Field(_LINE, "Must be the cluster's datacenter"),
        "network": Field(_NETWORK.kind_of(HostNetwork), "The network of its host"),
        "ephemeral": Field(FLAG, "Whether to remove it two minutes after it has failed"),
    }
)
LEAVE: Final = Body({"lock": Field(_LINE, f"The header {AGENT_LOCK} of its registration", required=True)})
_CONDITION: Final = Body(
    {
        "name": Field(_LINE, "A stable name for programs", required=True),
        "what": Field(_LINE, "Completes a sentence whose subject is the host", required=True),
        "remedy": Field(_LINE, required=True),
        "kind": Field(choice("problem", "advice")),
    }
)
HEARTBEAT: Final = Body(
    {
        "registration": Field(TEXT, "From the response to the registration", required=True),
        "revision": Field(integer_range(0, codec.INTEGER_MAX), "The revision that the edge has reached"),
        "installed_revision": Field(integer_range(0, codec.INTEGER_MAX), "Its kernel has the rules up to this one"),
        "conditions": Field(
            list_of(_CONDITION.kind_of(Condition), limits.CONDITIONS_MAX), "What does not work on its host"
        ),
    }
)
