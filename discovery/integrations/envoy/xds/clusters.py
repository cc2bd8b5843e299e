"""Build the Cluster of a service (envoy.config.cluster.v3). No I/O."""

from typing import Any, Final, NamedTuple

from discovery.integrations.envoy.bootstrap import PROVIDER
from discovery.integrations.envoy.documents import HTTP1, HTTP2, NO_BREAKERS, service_options
from discovery.integrations.envoy.xds.messages import EncodedResource, encode_resource, pack
from discovery.integrations.envoy.xds.protos import Cluster, UpstreamTlsContext, from_json

_HTTP1: Final = from_json(Cluster, typed_extension_protocol_options=service_options(HTTP1))
_HTTP2: Final = from_json(Cluster, typed_extension_protocol_options=service_options(HTTP2))
_NO_BREAKERS: Final = from_json(Cluster, circuit_breakers=NO_BREAKERS).circuit_breakers
_PROVIDER: Final = {"instance_name": PROVIDER}


class ClusterOptions(NamedTuple):
    """The properties of a client that its clusters depend on.

    Attributes:
        source: the name of the cluster through which Envoy reaches this node; empty for an aggregated stream.
        uses_routes: whether the client uses the generated routes.
        has_identity: whether the client is gRPC with a service identity. Others would reject a cluster that needs one.
    """

    source: str
    uses_routes: bool
    has_identity: bool = False


def encode_cluster(name: str, options: ClusterOptions, *, http2: bool = False, server: str = "") -> EncodedResource:
    """Encode a cluster whose endpoints come from EDS under the same name.

    Args:
        http2: whether the endpoints speak HTTP/2.
        server: the SPIFFE ID that the endpoints must prove over mutual TLS, or empty for plain text.
    """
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
        circuit_breakers=_NO_BREAKERS,
        transport_socket=_mutual_tls(server) if server else None,
    )
    if "_proxyless" not in name.split("."):  # gRPC has no use for them
        cluster.MergeFrom(_HTTP2 if http2 else _HTTP1)
    return encode_resource(cluster)


def _mutual_tls(server: str) -> dict[str, Any]:
    """Return a transport socket in the form that gRPC supports (gRFC A29)."""
    peer = {"ca_certificate_provider_instance": _PROVIDER, "match_subject_alt_names": [{"exact": server}]}
    context = {"tls_certificate_provider_instance": _PROVIDER, "validation_context": peer}
    return {"name": "envoy.transport_sockets.tls", "typed_config": pack(UpstreamTlsContext(common_tls_context=context))}
