"""Handlers for ``/api/v1/join``. Only ``member`` adds a member, and every request can be repeated."""

import asyncio
import contextlib
import time
from collections.abc import Sequence
from typing import Final

import msgspec
from aiohttp import web

from discovery.api.handlers import members
from discovery.api.handlers.tokens import change as change_token
from discovery.api.join import access, admission
from discovery.api.request.context import UNCACHED_WRITE, Call
from discovery.api.request.router import Endpoint, Route
from discovery.api.request.token_access import TokenAccess
from discovery.api.schema import codec, requests
from discovery.api.schema.responses.join import Certificates, EdgeGrant, Grant, JoinedMember, MemberAddresses
from discovery.api.schema.types import FLAG, TEXT, Body, Field
from discovery.base.access import host_tokens, token_lifecycle, trust
from discovery.base.command import DropToken, PutToken
from discovery.base.config.addresses import split_address
from discovery.base.credentials import client_tls, tokens
from discovery.base.errors import Conflict, NotFound, Unavailable
from discovery.cluster.catalog import agent_membership, away_hosts
from discovery.cluster.raft.protocol.addresses import same_address
from discovery.cluster.raft.protocol.status import MemberStatus
from discovery.cluster.registry import audit

_REPLACE: Final = Field(FLAG, "Remove the host that has this ID, if it does not run")
NODE: Final = Body({**members.ADD.fields, "replace": _REPLACE})
EDGE: Final = Body(
    {
        "id": Field(requests.LABEL, "The ID of the edge", required=True),
        "token": Field(TEXT, "The token of an edge that has joined. It gets the join token's rules for containers"),
        "agent_id": Field(TEXT, "The UUID of an edge that has joined, but has no valid token"),
        "replace": _REPLACE,
    }
)
PROBE_TIMEOUT_S: Final = 3.0


class NodeGrant(Grant):
    """The settings and the credentials of a node that joins.

    Args:
        cert_lifetime: in seconds.
        secret: the cluster secret, or empty.
        links, former: the certificates that link earlier CAs to this one, and those CAs, as PEM.
    """

    ca_key: str
    cert_lifetime: float
    anonymous: str
    secret: str
    links: str
    former: str
    external_url: str


async def certificates(call: Call) -> web.StreamResponse:
    """Return the CA certificate, which a joining host compares with the fingerprint in its join token."""
    return call.json_response(access.require_authority(call).certificates())


async def join_node(call: Call) -> web.StreamResponse:
    """Give a new node the CA key, the cluster secret and the settings. Needs a join token for nodes."""
    authority = await access.authorize(call, "node")
    authority.refuse_during_rotation()
    id, raft, _ = _node_fields(call, NODE)
    await _make_way_for_node(call, id, raft, may_replace=NODE.read(call.body).get("replace", False))
    public, secret, key = authority.certificates(), authority.secret(), await asyncio.to_thread(authority.read_key)
    links = "".join(trust.certificates(public.chain)[1:])
    await audit.note(call.registry, call.actor, "cluster", "exported", "ca", f"the CA key, to the node {id} at {raft}")
    anonymous = access.app_of(call).anonymous
    settings = _settings(call, id, public.trusted)
    status = call.registry.status()
    external_url = next((member.external_url for member in status.members if member.id == status.node), "")
    grant = NodeGrant(*settings, key, authority.lifetime_s, anonymous, secret, links, public.former, external_url)
    return call.json_response(grant, UNCACHED_WRITE)


async def add_member(call: Call) -> web.StreamResponse:
    """Add a running node as a learner, and return its role. Needs a join token for nodes."""
    authority = await access.authorize(call, "node")
    id, raft, http = _node_fields(call, members.ADD)
    own = admission.check_node(id, raft, call.registry.status().members, may_be_member=True)
    if own is None:
        authority.refuse_during_rotation()
        if away_hosts.find(call.store, id) is None:  # otherwise the request for its credentials has settled that
            await _take_name(call, id, may_replace=False)
    if own is not None and own.role != "learner" and own.alive:
        return call.json_response(JoinedMember(id, "voter"), UNCACHED_WRITE)
    if own is None or not same_address(own.raft, raft):
        await _require_listener(call, raft)
    admin = call.registry.consensus().admin
    try:
        await admin.add(id, raft, http, actor=call.actor)
    except Conflict:
        await call.registry.barrier()
        if not _is_stale_learner(id, raft, call.registry.status().members):
            raise
        with contextlib.suppress(NotFound):
            await admin.remove(id, actor=call.actor)
        await admin.add(id, raft, http, actor=call.actor)
    if own is not None and own.role != "learner":
        raise Unavailable(f"{id} is a voter, but this node cannot reach it; check that it is running")
    return call.json_response(JoinedMember(id, "learner"), UNCACHED_WRITE)


async def join_edge(call: Call) -> web.StreamResponse:
    """Give a new edge the CA certificate, the cluster's settings and a token. Needs a join token for edges."""
    authority = await access.authorize(call, "edge")
    fields = EDGE.read(call.body)
    id, text = fields["id"], fields.get("token", "")
    if any(member.id == id for member in call.registry.status().members):
        raise Conflict(f"{id} is the ID of a node: choose another --id")
    ca, name = authority.certificates().trusted, host_tokens.of_edge(id)
    assert isinstance(call.access, TokenAccess)
    rules = (*host_tokens.EDGE_RULES, *host_tokens.container_rules(call.access.token.rules))
    await _make_room_for_token(call, name)
    if _is_secret_of(call, text, name):
        await change_token(call, name, lambda token, _: msgspec.structs.replace(token, rules=rules))
    else:
        await _take_name(call, id, may_replace=fields.get("replace", False), agent_id=fields.get("agent_id", ""))
        text, token = tokens.generate(name, rules)
        if call.store.token(name) is not None:
            await call.registry.write(DropToken(name), actor=call.actor)
        await call.registry.write(PutToken(token), actor=call.actor)
    return call.json_response(EdgeGrant(*_settings(call, id, ca), text, name), UNCACHED_WRITE)


async def _make_room_for_token(call: Call, name: str) -> None:
    """Check that an edge may get a token. Hosts that have left must not keep new ones out. Raises Conflict."""
    now_ms = time.time() * 1000
    needs_room = call.store.token(name) is None and admission.is_full(call.store.tokens(), now_ms)
    if needs_room and (host := away_hosts.longest_with_token(call.store)):
        await agent_membership.give_up(call.registry, host, call.actor)
    admission.check_token(name, call.store.tokens(), now_ms)


def _is_secret_of(call: Call, text: str, name: str) -> bool:
    secret = call.app.tokens.verify(text)
    if secret is None or token_lifecycle.is_expired(secret, time.time() * 1000):
        return False
    return token_lifecycle.name_of(secret.name) == name


def _node_fields(call: Call, body: Body) -> tuple[str, str, str]:
    fields = body.read(call.body)
    http = fields.get("http", "")
    if not http.startswith("https://"):
        codec.reject("http", "must be the https:// URL of the node", http)
    return fields["id"], fields["raft"], http


def _is_stale_learner(id: str, raft: str, current: Sequence[MemberStatus]) -> bool:
    """Return whether the ID belongs to a learner of an earlier attempt, with other addresses or another directory."""
    return any(
        member.id == id and member.role == "learner" and (not member.alive or same_address(member.raft, raft))
        for member in current
    )


async def _make_way_for_node(call: Call, id: str, raft: str, *, may_replace: bool) -> None:
    """Check a new node, and remove the host that it replaces. Time alone never removes a voter. Raises Conflict."""
    current = call.registry.status().members
    own = next((member for member in current if member.id == id), None)
    is_down = own is not None and not own.alive and not agent_membership.is_alive(call.store, id)
    is_replaced = may_replace and is_down
    remaining = [member for member in current if member is not own] if is_replaced else current
    admission.check_node(id, raft, remaining, may_be_member=False)
    if is_replaced:
        with contextlib.suppress(NotFound):
            await call.registry.consensus().admin.remove(id, actor=call.actor)
    await _take_name(call, id, may_replace=may_replace)


async def _take_name(call: Call, id: str, *, may_replace: bool, agent_id: str = "") -> None:
    """Remove the edge that has a name, unless the request comes from its own host. Raises Conflict."""
    holder = agent_membership.find(call.store, id)
    if holder is None and (away := away_hosts.find(call.store, id)):  # its holds end when the new agent registers
        is_claimed = may_replace or (bool(agent_id) and agent_id == away.id)
        admission.check_name_of_absent(id, away, time.time() * 1000, is_claimed=is_claimed)
    if holder is None or holder.role != "edge":
        return
    is_itself = bool(agent_id) and agent_id == holder.id
    admission.check_name(
        holder,
        is_alive=agent_membership.is_alive(call.store, id),
        failed_s=access.app_of(call).failed_s(id),
        is_claimed=is_itself or may_replace,
    )
    if not is_itself:
        with contextlib.suppress(NotFound):
            await agent_membership.remove(call.registry, id, call.actor, by_operator=False)


async def _require_listener(call: Call, raft: str) -> None:
    """Raise Conflict unless a Raft address accepts connections, so that a firewall leaves no learner behind."""
    address = split_address(raft)
    assert address is not None
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, *address)
    except OSError as error:
        raise Conflict(
            f"cannot reach the Raft port {raft} from {call.registry.node_id}: {client_tls.describe_error(error)}; "
            "check the address, and open the port in the firewall"
        ) from error
    transport.close()


def _settings(call: Call, id: str, ca: str) -> tuple[str, str, str, list[MemberAddresses], int, int | None]:
    """Return the fields of a :class:`Grant`."""
    others = [
        MemberAddresses(member.id, member.raft_mismatch or member.raft, member.http)
        for member in call.registry.status().members
        if member.id != id
    ]
    resolver = call.app.resolver
    return ca, call.app.zone, call.app.agent.datacenter, others, resolver.ttl_max, resolver.service_ttl


def _post(name: str, handler: object, body: Body, response: type) -> Route:
    endpoint = Endpoint(handler, body=body, responses={200: response}, permission="open")
    return Route.of(f"join_{name}", f"/api/v1/join/{name}", POST=endpoint)


ROUTES: Final = (
    Route.of(
        "join_ca",
        "/api/v1/join/ca",
        GET=Endpoint(certificates, responses={200: Certificates}, permission="open"),
    ),
    _post("node", join_node, NODE, NodeGrant),
    _post("member", add_member, members.ADD, JoinedMember),
    _post("edge", join_edge, EDGE, EdgeGrant),
)
