"""Endpoints for Envoy by REST: ``POST /v3/discovery:endpoints`` (xDS REST-JSON polling, EDS v3).

Source: Envoy, "xDS REST and gRPC protocol" and envoy.config.endpoint.v3. What is particular:

- a service that is asked for and has no instance is answered with ``endpoints: []``: left out, it keeps its old ones;
- the version is a digest of what is answered, so that a node, a restart or a failover answers the same version for the
  same endpoints, and 304 is told to who has it;
- the request carries all extensions of Envoy (77 KB), which nobody reads here.

What a service looks like stands in :mod:`.assignment`; Envoy follows it by push at :mod:`.xds`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Final

import msgspec
from aiohttp import web

from discovery import limits
from discovery.api.handlers.envoy_endpoints import TYPE, ResourceName, assignment, parse
from discovery.api.http import read_budget
from discovery.api.request.coalescing import ResponseReady
from discovery.api.request.context import JSON, Call
from discovery.api.request.pagination import in_slices
from discovery.api.schema import codec
from discovery.api.schema.types import Body
from discovery.core.acl import AccessTarget
from discovery.errors import TooLarge, Unavailable
from discovery.store import Store


class _Request(msgspec.Struct):
    """A DiscoveryRequest as far as it is read."""

    resource_names: list[str] = []
    version_info: str = ""
    type_url: str = ""


_decoder: Final = msgspec.json.Decoder(_Request)
_FIELDS: Final = msgspec.json.schema(_Request)["$defs"]["_Request"]["properties"]
REQUEST: Final = Body({}, extra_schema={"properties": _FIELDS, "additionalProperties": True})


async def endpoints(call: Call) -> web.StreamResponse:
    """``POST /v3/discovery:endpoints``."""
    request, sharing = _request(call.body), call.app.coalescer
    key = ("envoy", request.version_info, *request.resource_names, call.access)
    try:
        made = await sharing.admit(call.request, lambda: key)
    except ResponseReady as told:
        return told.response
    try:
        call.app.recheck_token(call)
        response = await _response(call, request)
        await sharing.publish(made, response, 0, call.request)
        return response
    finally:
        sharing.release(made)


async def _response(call: Call, request: _Request) -> web.Response:
    store = call.store
    if not store.history:
        raise Unavailable("this node knows no cluster yet: keep the endpoints you have, and ask again")
    resources = await _resources(store, await _parse_names(call, request.resource_names))
    version = digest(resources)
    if version == request.version_info:
        return call.app.respond(304, None, JSON)
    shown = {"version_info": version, "type_url": TYPE, "resources": resources}
    return call.app.respond(200, codec.encode(shown), JSON)


async def _parse_names(call: Call, names: list[str]) -> dict[ResourceName, str]:
    """What is asked for, with its name. Under two names at once a large service would be told as often."""
    found: dict[ResourceName, str] = {}
    async for at, name in in_slices(enumerate(dict.fromkeys(names))):
        field = f"resource_names[{at}]"
        one = parse(field, name, call.app.zone)
        call.require("read", AccessTarget(one.namespace, one.service))
        if one in found:
            codec.reject(field, "must not be another name of what the request names already", name)
        found[one] = name
    return found


async def _resources(store: Store, wanted: dict[ResourceName, str]) -> list[msgspec.Raw]:
    """The assignments, encoded one by one: who asks for much is refused before all of it is made."""
    found: list[msgspec.Raw] = []
    size = 0
    async for one, name in in_slices(wanted.items()):
        data = codec.encode(await assignment(store, name, one))
        size += len(data)
        if found and size > limits.ENVOY_ANSWER_BYTES_MAX:
            raise TooLarge(
                f"the answer would pass {limits.ENVOY_ANSWER_BYTES_MAX} bytes: ask for fewer services at once"
            )
        found.append(msgspec.Raw(data))
        await read_budget.checkpoint()
    return found


def _request(body: bytes) -> _Request:
    try:
        request = _decoder.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        codec.reject("body", f"must be a DiscoveryRequest in JSON: {error}")
    if request.type_url not in ("", TYPE):
        codec.reject("type_url", f"must be {TYPE}", request.type_url)
    if len(request.resource_names) > limits.ENVOY_RESOURCES_MAX:
        codec.reject("resource_names", f"must hold at most {limits.ENVOY_RESOURCES_MAX} items")
    return request


def digest(resources: Sequence[msgspec.Raw]) -> str:
    """The version of an answer: equal for equal resources."""
    return hashlib.blake2b(codec.encode(resources), digest_size=8).hexdigest()
