"""The message classes of Envoy's API, which protobuf generates from the descriptors in ``envoy.binpb``.

The descriptors come from the package ``xds-protos``, and ``make protos`` extracts them. That package is not a
dependency, because it overwrites modules of OpenTelemetry in the environments of programs that use the client library.
They describe the Envoy project's API and the files that it imports, which are licensed under Apache-2.0.
"""

from importlib import resources
from typing import Any, Final

from google.protobuf import (
    any_pb2,
    descriptor_pb2,
    descriptor_pool,
    duration_pb2,
    empty_pb2,
    json_format,
    message_factory,
    struct_pb2,
    timestamp_pb2,
    wrappers_pb2,
)


def _load() -> Any:
    """Return a private pool, so that no other copy of these messages in the process can conflict with them."""
    pool = descriptor_pool.DescriptorPool()
    for module in (any_pb2, descriptor_pb2, duration_pb2, empty_pb2, struct_pb2, timestamp_pb2, wrappers_pb2):
        pool.AddSerializedFile(module.DESCRIPTOR.serialized_pb)
    data = (resources.files(__package__) / "envoy.binpb").read_bytes()
    for file in descriptor_pb2.FileDescriptorSet.FromString(data).file:
        pool.Add(file)
    return pool


_pool: Final = _load()


def _message(name: str) -> Any:
    return message_factory.GetMessageClass(_pool.FindMessageTypeByName(name))


def from_json(kind: Any, **fields: Any) -> Any:
    """Return a message of this class, given its fields in their JSON form."""
    return json_format.ParseDict(fields, kind(), descriptor_pool=_pool)


Packed: Final = _message("google.protobuf.Any")
Cluster: Final = _message("envoy.config.cluster.v3.Cluster")
ClusterLoadAssignment: Final = _message("envoy.config.endpoint.v3.ClusterLoadAssignment")
DiscoveryRequest: Final = _message("envoy.service.discovery.v3.DiscoveryRequest")
DiscoveryResponse: Final = _message("envoy.service.discovery.v3.DiscoveryResponse")
HttpConnectionManager: Final = _message(
    "envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager"
)
LbEndpoint: Final = _message("envoy.config.endpoint.v3.LbEndpoint")
Listener: Final = _message("envoy.config.listener.v3.Listener")
LocalityLbEndpoints: Final = _message("envoy.config.endpoint.v3.LocalityLbEndpoints")
RetryPolicy: Final = _message("envoy.config.route.v3.RetryPolicy")
RouteConfiguration: Final = _message("envoy.config.route.v3.RouteConfiguration")
Router: Final = _message("envoy.extensions.filters.http.router.v3.Router")
UpstreamTlsContext: Final = _message("envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext")
VirtualHost: Final = _message("envoy.config.route.v3.VirtualHost")
