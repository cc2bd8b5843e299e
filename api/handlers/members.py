"""Who is in the cluster and who leads it, changed while it runs. Any node takes these and has the leader do them."""

from __future__ import annotations

import contextlib
from typing import Final
from urllib.parse import urlsplit

from aiohttp import web

from discovery.api.handlers import operator
from discovery.api.request.context import JSON, VISIBLE, Call
from discovery.api.schema import codec, requests
from discovery.api.schema.types import TEXT, Body, Field, Kind, described
from discovery.config.validation import HOST_NAME, PEER_RULE, WILDCARDS, listen_address, split_address
from discovery.errors import NotApplied

_VISIBLE: Final[dict[str, str]] = {VISIBLE: "true"}  # as of every write that touches no name
_URL_RULE: Final = "must be a URL such as http://10.0.0.1:8500"


async def add(call: Call) -> web.StreamResponse:
    """``POST /api/v1/cluster/members``: a node more, as a learner first; again: nothing changes."""
    fields = ADD.read(call.body)
    await call.registry.consensus().admin.add(fields["id"], fields["raft"], fields.get("http", ""))
    return await _cluster_response(call)


async def update(call: Call) -> web.StreamResponse:
    """``PUT /api/v1/cluster/members/{id}``: change a member's addresses."""
    node, fields = requests.label("id", call.parameters["id"]), UPDATE.read(call.body)
    await call.registry.consensus().admin.update(node, fields["raft"], fields.get("http", ""))
    return await _cluster_response(call)


async def remove(call: Call) -> web.StreamResponse:
    """``DELETE /api/v1/cluster/members/{id}``: one that leads hands over first."""
    await call.registry.consensus().admin.remove(requests.label("id", call.parameters["id"]))
    return call.app.respond(204, None, JSON, _VISIBLE)


async def transfer_leadership(call: Call) -> web.StreamResponse:
    """``POST /api/v1/cluster/leader``: hand leadership to a voter."""
    await call.registry.consensus().admin.transfer_leadership(TRANSFER.read(call.body)["to"])
    return await _cluster_response(call)


async def _cluster_response(call: Call) -> web.StreamResponse:
    """The cluster, with what was just done, if this node can know it in time."""
    with contextlib.suppress(NotApplied):
        await call.registry.barrier()
    response = await operator.cluster(call)
    response.headers.update(_VISIBLE)
    return response


def _raft(field: str, value: object) -> str:
    raft = codec.text(field, value)
    if not _can_be_dialed(raft):
        codec.reject(field, f"{PEER_RULE} that the other members can dial", raft)
    return raft


def _http(field: str, value: object) -> str:
    """Empty, or a URL without path, query and user; nodes say their own as soon as they are connected."""
    http = codec.text(field, value)
    if not http:
        return http
    try:
        url = urlsplit(http)
    except ValueError:
        codec.reject(field, _URL_RULE, http)
    place = url.netloc if split_address(url.netloc) else f"{url.netloc}:80"
    plain = url.scheme in ("http", "https") and not (url.path.rstrip("/") or url.query or url.fragment)
    if not plain or not _can_be_dialed(place):
        codec.reject(field, _URL_RULE, http)
    return http


def _can_be_dialed(address: str) -> bool:
    parts = split_address(address)
    if parts is None or parts[1] == 0 or parts[0] in WILDCARDS:
        return False
    return listen_address(address) is not None or HOST_NAME.fullmatch(parts[0]) is not None


_ADDRESSES: Final = {
    "raft": Field(described(Kind(_raft, TEXT.schema), "HOST:PORT that the other members can dial"), required=True),
    "http": Field(described(Kind(_http, TEXT.schema), "URL of its API; it says its own once it is connected")),
}
ADD: Final = Body({"id": Field(requests.LABEL, "stable, not its address", required=True), **_ADDRESSES})
UPDATE: Final = Body(_ADDRESSES)
TRANSFER: Final = Body({"to": Field(requests.LABEL, "id of a voter", required=True)})
