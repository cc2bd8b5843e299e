"""Endpoints for Envoy over REST: ``POST /v3/discovery:endpoints`` (xDS REST-JSON polling, EDS v3).

Source: Envoy, "xDS REST and gRPC protocol" and envoy.config.endpoint.v3.

- A requested service without instances gets ``endpoints: []``. If it were left out, Envoy would keep its old endpoints.
- The version is a digest of the response, so the same endpoints have the same version on every node and after a restart
  or failover. A client that has this version gets 304.
- The request lists all of Envoy's extensions (77 KB), which are ignored.

:mod:`.endpoints` encodes the resources. :mod:`.xds` pushes the same resources over gRPC.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec
from aiohttp import web

from discovery.api.http import read_budget
from discovery.api.request import suspects
from discovery.api.request.coalescing import ResponseReady
from discovery.api.request.context import JSON, Call
from discovery.api.request.pagination import in_slices
from discovery.api.schema import codec
from discovery.api.schema.types import Body
from discovery.base import limits
from discovery.base.access.acl import AccessTarget
from discovery.base.errors import TooLarge, Unavailable
from discovery.base.traffic.selection import Position
from discovery.cluster.store import Store
from discovery.integrations.envoy.endpoints.assignment import EncodedAssignment, cache_of
from discovery.integrations.envoy.endpoints.groups import Chunks, Encoding, digest
from discovery.integrations.envoy.endpoints.resources import TYPE, ResourceName, parse


class Endpoints(msgspec.Struct, gc=False):
    """An Envoy DiscoveryResponse."""

    version_info: str
    type_url: str
    resources: list[dict[str, Any]]


class _Request(msgspec.Struct):
    """The fields of a DiscoveryRequest that are used."""

    resource_names: list[str] = []
    version_info: str = ""
    type_url: str = ""


_decoder: Final = msgspec.json.Decoder(_Request)
_FIELDS: Final = msgspec.json.schema(_Request)["$defs"]["_Request"]["properties"]
REQUEST: Final = Body({}, extra_schema={"properties": _FIELDS, "additionalProperties": True})


async def endpoints(call: Call) -> web.StreamResponse:
    """Get the endpoints of services for Envoy (EDS v3 over REST)."""
    request = _request(call.body)
    coalescer = call.app.coalescer
    key = ("envoy", request.version_info, *request.resource_names, call.viewpoint, call.edition, call.access)
    try:
        flight = await coalescer.admit(call.request, lambda: key)
    except ResponseReady as ready:
        return ready.response
    try:
        call.app.recheck_token(call)
        response = await _response(call, request)
        await coalescer.publish(flight, response, 0, call.request)
        return response
    finally:
        coalescer.release(flight)


async def _response(call: Call, request: _Request) -> web.Response:
    store = call.store
    if not store.history:  # empty until the node has the cluster's state
        raise Unavailable("this node has no cluster state yet; keep the current endpoints and retry")
    names = await _parse_names(call, request.resource_names)
    resources = await _resources(store, names, call.app.agent.position, suspects.are_ignored(call))
    version = f"{digest(codec.encode([resource.digest for resource in resources])):016x}"
    if version == request.version_info:
        return call.responses.build(304, None, JSON)
    chunks = [chunk for resource in resources for chunk in resource.chunks]
    document = _item({"version_info": version, "type_url": TYPE}, "resources", chunks)
    return call.responses.build(200, b"".join(_without_comma(document)), JSON)


async def _parse_names(call: Call, names: list[str]) -> dict[ResourceName, str]:
    """Parse and authorize resource names.

    Two spellings of one resource are rejected, because each would repeat a large service in the response.
    """
    resources: dict[ResourceName, str] = {}
    viewpoint = call.viewpoint
    async for position, name in in_slices(enumerate(dict.fromkeys(names))):
        field = f"resource_names[{position}]"
        resource = msgspec.structs.replace(parse(field, name, call.app.zone), viewpoint=viewpoint)
        call.require("read", AccessTarget(resource.namespace, resource.service))
        if resource in resources:
            codec.reject(field, "must not be an alias of another requested resource", name)
        resources[resource] = name
    return resources


async def _resources(
    store: Store, names: dict[ResourceName, str], position: Position, ignores_marks: bool
) -> list[EncodedAssignment]:
    """Encode the assignments one at a time, so that an oversized request fails before all of them are built."""
    encoded: list[EncodedAssignment] = []
    cache = cache_of(store)
    size = 0
    async for resource, name in in_slices(names.items()):
        encoded.append(await cache.encode(store, name, resource, ENCODING, position, ignores_marks=ignores_marks))
        size += encoded[-1].size
        if len(encoded) > 1 and size > limits.ENVOY_ANSWER_BYTES_MAX:
            raise TooLarge(f"the response would exceed {limits.ENVOY_ANSWER_BYTES_MAX} bytes; request fewer services")
        await read_budget.checkpoint()
    return encoded


def _item(fields: Mapping[str, Any], array: str, items: Chunks) -> Chunks:
    """Encode an object with ``fields`` and an array of encoded items. Every item starts with a comma."""
    return [b',%b,"%b":[' % (codec.encode(fields)[:-1], array.encode()), *_without_comma(items), b"]}"]


def _without_comma(items: Chunks) -> Chunks:
    return [items[0][1:], *items[1:]] if items else []


def _join(fragments: Sequence[bytes], fields: Mapping[str, Any]) -> bytes:
    """Complete objects that lack their closing brace."""
    end = b"," + codec.encode(fields)[1:]
    return end.join([*fragments, b""])


ENCODING: Final = Encoding(
    endpoint=lambda endpoint: b"," + codec.encode(endpoint),
    group=lambda group, endpoints: _item(group, "lb_endpoints", endpoints),
    assignment=lambda name, groups: _item({"@type": TYPE, "cluster_name": name}, "endpoints", groups),
    fragment=lambda fields: b"," + codec.encode(fields)[:-1],
    join=_join,
)


def _request(body: bytes) -> _Request:
    try:
        request = _decoder.decode(body.decode("utf-8-sig"))
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        codec.reject("body", f"must be a DiscoveryRequest in JSON: {error}")
    if request.type_url not in ("", TYPE):
        codec.reject("type_url", f"must be {TYPE}", request.type_url)
    if len(request.resource_names) > limits.ENVOY_RESOURCES_MAX:
        codec.reject("resource_names", f"must hold at most {limits.ENVOY_RESOURCES_MAX} items")
    return request
