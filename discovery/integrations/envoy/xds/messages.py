"""Encode and decode xDS v3 messages with the generated classes of :mod:`.protos`. No I/O.

Serialized messages of one type can be concatenated, which merges their fields. A large message is therefore assembled
from parts that were serialized once, and is never held as a tree of objects.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import cache, lru_cache
from typing import Any, Final

import msgspec
from google.protobuf.message import DecodeError
from google.protobuf.wrappers_pb2 import UInt64Value

from discovery.base import limits
from discovery.integrations.envoy.bootstrap import IDENTITY_KEY, ROUTES_KEY, TOKEN_KEY
from discovery.integrations.envoy.endpoints.groups import Chunks, Encoding, digest
from discovery.integrations.envoy.xds.grpc import Code, GrpcError
from discovery.integrations.envoy.xds.protos import (
    ClusterLoadAssignment,
    DiscoveryRequest,
    DiscoveryResponse,
    LbEndpoint,
    LocalityLbEndpoints,
    Packed,
)

Message = Any
"""An instance of a generated class. Those have no type annotations."""

_TYPE_PREFIX: Final = "type.googleapis.com/"
CLUSTER: Final = f"{_TYPE_PREFIX}envoy.config.cluster.v3.Cluster"
ENDPOINTS: Final = f"{_TYPE_PREFIX}envoy.config.endpoint.v3.ClusterLoadAssignment"
LISTENER: Final = f"{_TYPE_PREFIX}envoy.config.listener.v3.Listener"
ROUTES: Final = f"{_TYPE_PREFIX}envoy.config.route.v3.RouteConfiguration"
EMPTY_TYPES: Final = (
    f"{_TYPE_PREFIX}envoy.config.route.v3.ScopedRouteConfiguration",
    f"{_TYPE_PREFIX}envoy.config.core.v3.TypedExtensionConfig",
    f"{_TYPE_PREFIX}envoy.extensions.transport_sockets.tls.v3.Secret",
    f"{_TYPE_PREFIX}envoy.service.runtime.v3.Runtime",
)
"""The other types that Envoy may request on an aggregated stream. The server has no resources of these."""

NAMES_MAX: Final = 2 * limits.ENVOY_RESOURCES_MAX  # per request; a service with a gRPC route has two clusters

_LENGTH_DELIMITED: Final = 2  # the wire type
_HEADERS_CACHED: Final = 1_024


class EncodedResource(msgspec.Struct, frozen=True, gc=False):
    """A part of a response, with a digest that is the same on every node."""

    data: bytes
    digest: int


def serialize(message: Message) -> bytes:
    """Serialize a message, with the same result on every node."""
    data: bytes = message.SerializeToString(deterministic=True)
    return data


def pack(message: Message) -> Message:
    """Return a message as a ``google.protobuf.Any``."""
    return Packed(type_url=_TYPE_PREFIX + message.DESCRIPTOR.full_name, value=serialize(message))


def encode_resource(message: Message) -> EncodedResource:
    """Encode a resource as a field of a response."""
    packed = pack(message)
    return EncodedResource(serialize(DiscoveryResponse(resources=[packed])), digest(packed.value))


def _varint(value: int) -> bytes:
    return serialize(UInt64Value(value=value))[1:] or b"\0"


def _field_header(number: int) -> Callable[[int], bytes]:
    """Return a function that gives the bytes that precede a message of some size in this field.

    The library can embed only a message that it has parsed, which would block the event loop for a large one.
    """
    tag = _varint(number << 3 | _LENGTH_DELIMITED)
    return lru_cache(_HEADERS_CACHED)(lambda size: tag + _varint(size))


_endpoint_header: Final = _field_header(LocalityLbEndpoints.LB_ENDPOINTS_FIELD_NUMBER)
_group_header: Final = _field_header(ClusterLoadAssignment.ENDPOINTS_FIELD_NUMBER)
_value_header: Final = _field_header(Packed.VALUE_FIELD_NUMBER)
_resource_header: Final = _field_header(DiscoveryResponse.RESOURCES_FIELD_NUMBER)


def _embed(header: Callable[[int], bytes], chunks: Chunks) -> Chunks:
    return [header(sum(map(len, chunks))), *chunks]


@cache
def _type_field(type_url: str) -> bytes:
    return serialize(Packed(type_url=type_url))


def assemble_resource(type_url: str, body: Chunks) -> Chunks:
    """Encode a resource from its serialized fields as a field of a response. The chunks are not copied."""
    return _embed(_resource_header, [_type_field(type_url), *_embed(_value_header, body)])


def _from_json(kind: Message, fields: Mapping[str, Any]) -> bytes:
    """Serialize the JSON form of an endpoint or a group. This is much faster than ``json_format.ParseDict``."""
    if "load_balancing_weight" in fields:
        fields = {**fields, "load_balancing_weight": {"value": fields["load_balancing_weight"]}}
    return serialize(kind(**fields))


def fragment(fields: Mapping[str, Any]) -> bytes:
    """Serialize some fields of an LbEndpoint from their JSON form."""
    return _from_json(LbEndpoint, fields)


def join(fragments: Iterable[bytes], fields: Mapping[str, Any]) -> bytes:
    """Encode each fragment, with these further fields, as an endpoint of a group."""
    rest = fragment(fields)
    return b"".join([_endpoint_header(len(first) + len(rest)) + first + rest for first in fragments])


def _endpoint(fields: Mapping[str, Any]) -> bytes:
    data = fragment(fields)
    return _endpoint_header(len(data)) + data


def _group(fields: Mapping[str, Any], endpoints: Chunks) -> Chunks:
    return _embed(_group_header, [_from_json(LocalityLbEndpoints, fields), *endpoints])


def _assignment(name: str, groups: Chunks) -> Chunks:
    return assemble_resource(ENDPOINTS, [serialize(ClusterLoadAssignment(cluster_name=name)), *groups])


ENCODING: Final = Encoding(endpoint=_endpoint, group=_group, assignment=_assignment, fragment=fragment, join=join)


def envelope(type_url: str, version: str, nonce: str, node: str) -> bytes:
    """Encode a DiscoveryResponse without its resources, which can be appended."""
    return serialize(
        DiscoveryResponse(version_info=version, type_url=type_url, nonce=nonce, control_plane={"identifier": node})
    )


class Request(msgspec.Struct, gc=False):
    """The fields of a DiscoveryRequest that the server uses.

    Args:
        version: the version of the last response that the client accepted.
        node: the client's ID. A client may send its ID and metadata only in the first request of a stream.
        error: why the client rejected the response ``nonce`` (a NACK), or ``None``.
        token, uses_routes, has_identity: see :data:`TOKEN_KEY`, :data:`ROUTES_KEY` and :data:`IDENTITY_KEY`.
        user_agent: the name of the client's xDS library.
    """

    version: str = ""
    node: str = ""
    names: tuple[str, ...] = ()
    type_url: str = ""
    nonce: str = ""
    error: str | None = None
    token: str = ""
    uses_routes: bool = False
    user_agent: str = ""
    has_identity: bool = False


def decode_request(data: bytes) -> Request:
    """Decode a DiscoveryRequest. Raises GrpcError."""
    try:
        request = DiscoveryRequest.FromString(data)
    except (DecodeError, UnicodeDecodeError) as error:
        raise GrpcError(Code.INVALID_ARGUMENT, f"invalid DiscoveryRequest: {error}") from None
    if len(request.resource_names) > NAMES_MAX:
        raise GrpcError(
            Code.INVALID_ARGUMENT, f"invalid DiscoveryRequest: resource_names has more than {NAMES_MAX} items"
        )
    metadata = request.node.metadata.fields
    return Request(
        version=request.version_info,
        node=request.node.id,
        names=tuple(request.resource_names),
        type_url=request.type_url,
        nonce=request.response_nonce,
        error=request.error_detail.message if request.HasField("error_detail") else None,
        token=metadata[TOKEN_KEY].string_value if TOKEN_KEY in metadata else "",
        uses_routes=ROUTES_KEY in metadata and metadata[ROUTES_KEY].bool_value,
        user_agent=request.node.user_agent_name,
        has_identity=IDENTITY_KEY in metadata and metadata[IDENTITY_KEY].bool_value,
    )
