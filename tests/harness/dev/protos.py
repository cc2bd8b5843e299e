"""Extract the descriptors that the xDS server needs from the package ``xds-protos``. ``make protos`` runs this."""

import importlib
import sys
from pathlib import Path
from typing import Any, Final

from google.protobuf.descriptor_pb2 import FileDescriptorSet

MODULES: Final = (
    "envoy.config.cluster.v3.cluster_pb2",
    "envoy.config.endpoint.v3.endpoint_pb2",
    "envoy.config.listener.v3.listener_pb2",
    "envoy.config.route.v3.route_pb2",
    "envoy.extensions.filters.http.router.v3.router_pb2",
    "envoy.extensions.filters.network.http_connection_manager.v3.http_connection_manager_pb2",
    "envoy.extensions.http.header_formatters.preserve_case.v3.preserve_case_pb2",
    "envoy.extensions.retry.host.previous_hosts.v3.previous_hosts_pb2",
    "envoy.extensions.retry.priority.previous_priorities.v3.previous_priorities_config_pb2",
    "envoy.extensions.transport_sockets.tls.v3.tls_pb2",
    "envoy.extensions.upstreams.http.v3.http_protocol_options_pb2",
    "envoy.service.discovery.v3.discovery_pb2",
)


def descriptor_set() -> bytes:
    """Return the files of :data:`MODULES`, each after its imports. protobuf itself provides the well-known types."""
    files: dict[str, bytes] = {}

    def add(file: Any) -> None:
        if file.name not in files and not file.name.startswith("google/protobuf/"):
            for dependency in file.dependencies:
                add(dependency)
            files[file.name] = file.serialized_pb

    for module in MODULES:
        add(importlib.import_module(module).DESCRIPTOR)
    result = FileDescriptorSet()
    for data in files.values():
        result.file.add().MergeFromString(data)
    return bytes(result.SerializeToString(deterministic=True))


if __name__ == "__main__":
    Path(sys.argv[1]).write_bytes(descriptor_set())
