"""Encoders and decoders for the xDS v3 messages that the server uses. No I/O.

The field numbers are from envoy.service.discovery.v3 (requests and responses), envoy.config.endpoint.v3,
envoy.config.cluster.v3, envoy.config.core.v3, google.protobuf (Any, UInt32Value) and google.rpc.Status.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from discovery import limits
from discovery.api.handlers.envoy_groups import Chunks, Encoding, digest
from discovery.api.xds.protobuf import (
    Malformed,
    decode_string,
    embedded,
    enclose,
    enum,
    fields,
    integer,
    message,
    repeated,
    string,
)

CLUSTER: Final = "type.googleapis.com/envoy.config.cluster.v3.Cluster"
ENDPOINTS: Final = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"
LISTENER: Final = "type.googleapis.com/envoy.config.listener.v3.Listener"
ROUTES: Final = "type.googleapis.com/envoy.config.route.v3.RouteConfiguration"
EMPTY_TYPES: Final = (
    LISTENER,
    ROUTES,
    "type.googleapis.com/envoy.config.route.v3.ScopedRouteConfiguration",
    "type.googleapis.com/envoy.config.core.v3.TypedExtensionConfig",
    "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.Secret",
    "type.googleapis.com/envoy.service.runtime.v3.Runtime",
)
"""The other types that Envoy may request on an aggregated stream. The server has no resources of these."""

_NODE_FIELDS_MAX: Final = 8  # the ID comes first, followed by hundreds of extensions
_STATUS_FIELDS_MAX: Final = 64
_OTHER_FIELDS_MAX: Final = 64  # request fields other than resource names

_socket: Final = message(
    {"protocol": enum(1, {"TCP": 0, "UDP": 1}), "address": string(2), "port_value": integer(3)},
)
_address: Final = embedded(1, message({"socket_address": embedded(1, _socket)}))
_endpoint: Final = message(
    {"address": _address, "hostname": string(3), "additional_addresses": repeated(4, message({"address": _address}))}
)
_health: Final = enum(2, {"HEALTHY": 1, "UNHEALTHY": 2, "DRAINING": 3})
_weight: Final = embedded(4, integer(1))
_lb_endpoint: Final = embedded(
    2, message({"endpoint": embedded(1, _endpoint), "health_status": _health, "load_balancing_weight": _weight})
)
_group: Final = message({"locality": embedded(1, message({"sub_zone": string(3)})), "priority": integer(5)})
_name: Final = string(1)  # the cluster_name of a ClusterLoadAssignment, and the type_url of an Any

_version: Final = enum(6, {"V3": 2})
_service: Final = message({"envoy_grpc": embedded(1, message({"cluster_name": string(1)}))})
_api: Final = message(
    {
        "api_type": enum(1, {"GRPC": 2}),
        "transport_api_version": enum(8, {"V3": 2}),
        "grpc_services": repeated(4, _service),
    }
)
_source: Final = message(
    {"ads": embedded(3, message({})), "api_config_source": embedded(2, _api), "resource_api_version": _version}
)
_cluster: Final = message(
    {
        "name": string(1),
        "type": enum(2, {"EDS": 3}),
        "eds_cluster_config": embedded(3, message({"eds_config": embedded(1, _source)})),
        "common_lb_config": embedded(27, message({"healthy_panic_threshold": embedded(1, message({}))})),
    }
)


class EncodedResource(msgspec.Struct, frozen=True, gc=False):
    """A resource encoded as a field of a response, with a digest that is the same on every node."""

    data: bytes
    digest: int


def encode_cluster(cluster: dict[str, Any]) -> EncodedResource:
    """Encode a Cluster from its JSON form as a field of a response."""
    body = _cluster({name: value for name, value in cluster.items() if name != "@type"})
    return EncodedResource(b"".join(_any(CLUSTER, [body])), digest(body))


def _any(type_url: str, body: Chunks) -> Chunks:
    return enclose(2, [_name(type_url), *enclose(2, body)])


ENCODING: Final = Encoding(
    endpoint=_lb_endpoint,
    group=lambda group, endpoints: enclose(2, [_group(group), *endpoints]),
    assignment=lambda name, groups: _any(ENDPOINTS, [_name(name), *groups]),
)

_response: Final = message(
    {
        "version_info": string(1),
        "type_url": string(4),
        "nonce": string(5),
        "control_plane": embedded(6, message({"identifier": string(1)})),
    }
)


def envelope(type_url: str, version: str, nonce: str, node: str) -> bytes:
    """Encode a DiscoveryResponse without its resources. Fields may come in any order, so those can be appended."""
    return _response(
        {"version_info": version, "type_url": type_url, "nonce": nonce, "control_plane": {"identifier": node}}
    )


class Request(msgspec.Struct, gc=False):
    """The fields of a DiscoveryRequest that the server uses.

    Args:
        version: the version of the last response that the client accepted.
        node: the client's ID. Only the first request of a stream has it.
        error: why the client rejected the response ``nonce`` (a NACK), or ``None``.
    """

    version: str = ""
    node: str = ""
    names: tuple[str, ...] = ()
    type_url: str = ""
    nonce: str = ""
    error: str | None = None


def decode_request(data: bytes) -> Request:
    """Decode a DiscoveryRequest. Raises Malformed."""
    request, names = Request(), []
    for number, value in fields(data, limits.ENVOY_RESOURCES_MAX + _OTHER_FIELDS_MAX):
        if number == 3:
            names.append(decode_string(value))
        elif number == 1:
            request.version = decode_string(value)
        elif number == 2:
            request.node = _nested_string(value, 1, _NODE_FIELDS_MAX)
        elif number == 4:
            request.type_url = decode_string(value)
        elif number == 5:
            request.nonce = decode_string(value)
        elif number == 6:
            request.error = _nested_string(value, 2, _STATUS_FIELDS_MAX)
    if len(names) > limits.ENVOY_RESOURCES_MAX:
        raise Malformed(f"resource_names has more than {limits.ENVOY_RESOURCES_MAX} items")
    request.names = tuple(names)
    return request


def _nested_string(value: int | bytes, number: int, max_fields: int) -> str:
    """Return a string field of a nested message. Only the first ``max_fields`` fields are searched."""
    if isinstance(value, int):
        raise Malformed("wrong protobuf wire type: expected a nested message, got a number")
    for _, (field, inner) in zip(range(max_fields), fields(value, len(value)), strict=False):
        if field == number:
            return decode_string(inner)
    return ""
