"""Build the Cluster of a service (envoy.config.cluster.v3). No I/O."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from discovery.api.xds.messages import EncodedResource, encode_resource, pack
from discovery.api.xds.protos import Cluster, HttpProtocolOptions

_HTTP2: Final = {
    HttpProtocolOptions.DESCRIPTOR.full_name: pack(
        HttpProtocolOptions(explicit_http_config={"http2_protocol_options": {}})
    )
}
# By default, Envoy fails a request instead of retrying it while three others are being retried.
_RETRY_LIMIT: Final = {"thresholds": [{"max_retries": {"value": 1024}}]}  # Envoy's default limit of requests


class ClusterOptions(NamedTuple):
    """The properties of a client that its clusters depend on.

    Attributes:
        source: the name of the cluster through which Envoy reaches this node; empty for an aggregated stream.
        uses_routes: whether the client uses the generated routes.
    """

    source: str
    uses_routes: bool


def encode_cluster(name: str, options: ClusterOptions, *, http2: bool = False) -> EncodedResource:
    """Encode a cluster whose endpoints come from EDS under the same name, and optionally speak HTTP/2."""
    source = options.source
    service = {"envoy_grpc": {"cluster_name": source}}
    api = {"api_type": "GRPC", "transport_api_version": "V3", "grpc_services": [service]}
    config_source: dict[str, Any] = {"api_config_source": api} if source else {"ads": {}}
    cluster = Cluster(
        name=name,
        type="EDS",
        eds_cluster_config={"eds_config": config_source | {"resource_api_version": "V3"}},
        # 0%: a draining endpoint gets no requests, even if all endpoints are draining
        common_lb_config={"healthy_panic_threshold": {}},
        circuit_breakers=_RETRY_LIMIT if options.uses_routes else None,
        typed_extension_protocol_options=_HTTP2 if http2 else None,
    )
    return encode_resource(cluster)
