"""Handlers for membership changes and leadership transfer. Any node accepts them and forwards them to the leader."""

import contextlib
from typing import Final
from urllib.parse import urlsplit

from aiohttp import web

from discovery.api.handlers import operator
from discovery.api.request.context import ALREADY_VISIBLE, JSON, Call
from discovery.api.schema import codec, requests
from discovery.api.schema.types import FLAG, TEXT, Body, Field, Kind, described
from discovery.base.access import host_tokens
from discovery.base.config.addresses import HOST_NAME, PEER_RULE, WILDCARDS, listen_address, split_address
from discovery.base.errors import NotApplied, NotFound
from discovery.base.reserved_keys import core_keys
from discovery.cluster.catalog import host_holds
from discovery.cluster.registry import host_removal
from discovery.cluster.store.tables import agent_records

_URL_RULE: Final = "must be a URL such as http://10.0.0.1:8500"


async def add(call: Call) -> web.StreamResponse:
    """Add a member, at first as a learner. Repeating the request changes nothing."""
    fields = ADD.read(call.body)
    admin = call.registry.consensus().admin
    id = fields["id"]
    raft = fields["raft"]
    http = fields.get("http", "")
    if fields.get("if_empty"):
        call.app.refuse_during_rotation()
        await admin.admit(id, raft, http, actor=call.actor)
    else:
        await admin.add(id, raft, http, actor=call.actor)
    return await _cluster_response(call)


async def update(call: Call) -> web.StreamResponse:
    """Change the addresses of a member."""
    node, fields = requests.label("id", call.parameters["id"]), UPDATE.read(call.body)
    await call.registry.consensus().admin.update(node, fields["raft"], fields.get("http", ""), actor=call.actor)
    return await _cluster_response(call)


async def remove(call: Call) -> web.StreamResponse:
    """Remove a member, revoke its host's token and end its holds. A leader transfers its leadership first."""
    registry, id = call.registry, requests.label("id", call.parameters["id"])
    token = host_tokens.of_node(id)
    has_joined = host_removal.has_joined(call.store, token)
    try:
        await registry.consensus().admin.remove(id, actor=call.actor)
    except NotFound:
        if not has_joined or _is_edge(call, id):
            raise
    if has_joined and id != registry.node_id:  # the leader does none of this on a repeat
        await registry.barrier()
        await host_removal.revoke(registry, token, call.actor)
        await host_holds.end(registry, id, call.actor, by_operator=True)
    revoked = {host_removal.REVOKED: token} if has_joined else {}
    return call.responses.build(204, None, JSON, ALREADY_VISIBLE | revoked)


def _is_edge(call: Call, id: str) -> bool:
    """Return whether a former member's ID now belongs to an edge."""
    role = agent_records.role(call.store.key(core_keys.NODES + id))
    return role == "edge" or host_removal.is_granted(call.store, host_tokens.of_edge(id))


async def transfer_leadership(call: Call) -> web.StreamResponse:
    """Transfer leadership to a voter."""
    await call.registry.consensus().admin.transfer_leadership(TRANSFER.read(call.body)["to"])
    return await _cluster_response(call)


async def _cluster_response(call: Call) -> web.StreamResponse:
    """Return the cluster status, which includes the change if this node can catch up in time."""
    with contextlib.suppress(NotApplied):
        await call.registry.barrier()
    response = await operator.cluster(call)
    response.headers.update(ALREADY_VISIBLE)
    return response


def _raft(field: str, value: object) -> str:
    raft = codec.text(field, value)
    if not _can_be_dialed(raft):
        codec.reject(field, f"{PEER_RULE}, an address that the other members can connect to", raft)
    return raft


def _http(field: str, value: object) -> str:
    """Validate an empty string or a URL without path, query and user. A node announces its URL once connected."""
    http = codec.text(field, value)
    if not http:
        return http
    try:
        url = urlsplit(http)
    except ValueError:
        codec.reject(field, _URL_RULE, http)
    address = url.netloc if split_address(url.netloc) else f"{url.netloc}:80"
    is_origin = url.scheme in ("http", "https") and not (url.path.rstrip("/") or url.query or url.fragment)
    if not is_origin or not _can_be_dialed(address):
        codec.reject(field, _URL_RULE, http)
    return http


def _can_be_dialed(address: str) -> bool:
    parts = split_address(address)
    if parts is None or parts[1] == 0 or parts[0] in WILDCARDS:
        return False
    return listen_address(address) is not None or HOST_NAME.fullmatch(parts[0]) is not None


_ADDRESSES: Final = {
    "raft": Field(described(Kind(_raft, TEXT.schema), "The HOST:PORT that other members connect to"), required=True),
    "http": Field(described(Kind(_http, TEXT.schema), "The URL of its API; the node updates it once connected")),
}
ADD: Final = Body(
    {
        "id": Field(requests.LABEL, "A stable node ID, not an address", required=True),
        **_ADDRESSES,
        "if_empty": Field(
            FLAG, "Also replace a member that has lost its data, but refuse a node that an operator removed"
        ),
    }
)
UPDATE: Final = Body(_ADDRESSES)
TRANSFER: Final = Body({"to": Field(requests.LABEL, "The ID of a voter", required=True)})
