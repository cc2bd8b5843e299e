"""Build the bootstrap documents that connect Envoy and gRPC to the xDS server. No I/O.

Sources: envoy.config.bootstrap.v3 in its JSON form, and gRFC A27, A29 and A65 for gRPC.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from discovery.base import model
from discovery.base.access import mesh
from discovery.base.syntax import inputs
from discovery.integrations.envoy.documents import (
    Address,
    Document,
    Version,
    extension,
    http_manager,
    protocol_options,
    socket_address,
)

ROUTES_NAME: Final = "discovery"
"""The ``route_config_name`` that Envoy requests."""
PROVIDER: Final = "discovery"
"""The certificate provider in the bootstrap of a gRPC client."""
TOKEN_KEY: Final = "discovery.token"  # noqa: S105
"""The key in a client's node metadata for its token. gRPC's xDS client cannot send an Authorization header."""
ROUTES_KEY: Final = "discovery.routes"
"""The key in a client's node metadata that adapts its clusters to the generated routes."""
IDENTITY_KEY: Final = "discovery.identity"
"""The key in a gRPC client's node metadata that says that its bootstrap has the files of a service identity."""

_CLUSTER: Final = "discovery"  # the name of a generated cluster always has a dot
_ADS: Final = {"ads": {}, "resource_api_version": "V3"}


class Tls(NamedTuple):
    """The paths of a client's TLS files, and the name to verify instead of the servers' hosts. Each may be empty."""

    ca_file: str = ""
    cert_file: str = ""
    key_file: str = ""
    server_name: str = ""


class Connection(NamedTuple):
    """The settings with which a client connects to the xDS servers."""

    node_id: str
    servers: Sequence[Address]
    tls: Tls | None = None
    token: str = ""


def grpc(connection: Connection, mesh_dir: str = "") -> Document:
    """Return the file for ``GRPC_XDS_BOOTSTRAP``. gRPC cannot send a header, so the token is node metadata.

    ``mesh_dir`` is the absolute path of the folder with the client's identity, or empty.
    """
    credentials: Document = {"type": "insecure"}
    if (tls := connection.tls) is not None:
        files = {
            "ca_certificate_file": tls.ca_file,
            "certificate_file": tls.cert_file,
            "private_key_file": tls.key_file,
        }
        credentials = {"type": "tls", "config": {key: path for key, path in files.items() if path}}
    servers = [
        {"server_uri": inputs.join_host_port(*server), "channel_creds": [credentials], "server_features": ["xds_v3"]}
        for server in connection.servers
    ]
    node: Document = {"id": connection.node_id, "locality": {}}  # the Node.js library fails without a locality
    for key, value in ((TOKEN_KEY, connection.token), (IDENTITY_KEY, bool(mesh_dir))):
        if value:
            node.setdefault("metadata", {})[key] = value
    providers = {"certificate_providers": {PROVIDER: _file_watcher(mesh_dir)}} if mesh_dir else {}
    return {"xds_servers": servers, "node": node, **providers}


def _file_watcher(mesh_dir: str) -> Document:
    """Return the provider of gRPC's certificates. Its default interval of 10 minutes would miss a CA rotation."""
    names = {"certificate": mesh.CHAIN_FILE, "private_key": mesh.IDENTITY_FILE, "ca_certificate": mesh.CA_FILE}
    files = {f"{kind}_file": f"{mesh_dir}/{name}" for kind, name in names.items()}
    return {"plugin_name": "file_watcher", "config": {**files, "refresh_interval": "1s"}}


def envoy(connection: Connection, listen: Address, admin: Address | None, version: Version) -> Document:
    """Return the bootstrap of an Envoy that routes the requests on ``listen`` by their host name."""
    service: Document = {
        "envoy_grpc": {
            "cluster_name": _CLUSTER,
            "retry_policy": {"retry_back_off": {"base_interval": "0.25s", "max_interval": "1s"}},  # the default is 30 s
        }
    }
    if connection.token:
        service["initial_metadata"] = [{"key": "authorization", "value": f"Bearer {connection.token}"}]
    ads = {"api_type": "GRPC", "transport_api_version": "V3", "set_node_on_first_message_only": True}
    return {
        "node": {"id": connection.node_id, "cluster": "discovery-proxy", "metadata": {ROUTES_KEY: True}},
        **({"admin": {"address": socket_address(admin)}} if admin else {}),
        "dynamic_resources": {"ads_config": {**ads, "grpc_services": [service]}, "cds_config": _ADS},
        "static_resources": {"listeners": [_listener(listen, version)], "clusters": [_cluster(connection)]},
    }


def _listener(address: Address, version: Version) -> Document:
    routes = {"route_config_name": ROUTES_NAME, "config_source": _ADS}
    manager = http_manager("services", version, rds=routes, strip_trailing_host_dot=True)
    return {"name": "services", "address": socket_address(address), "filter_chains": [{"filters": [manager]}]}


def _cluster(connection: Connection) -> Document:
    """Return the cluster of the xDS servers. Keep-alive pings detect a server that has vanished."""
    has_names = any(model.is_host_name(host) for host, _ in connection.servers)
    endpoints = [{"endpoint": {"address": socket_address(server)}} for server in connection.servers]
    pings = {"connection_keepalive": {"interval": "5s", "timeout": "2s"}}
    options = protocol_options(explicit_http_config={"http2_protocol_options": pings})
    return {
        "name": _CLUSTER,
        **({"type": "STRICT_DNS", "dns_lookup_family": "V4_PREFERRED"} if has_names else {"type": "STATIC"}),
        "connect_timeout": "1s",
        "typed_extension_protocol_options": options,
        "load_assignment": {"cluster_name": _CLUSTER, "endpoints": [{"lb_endpoints": endpoints}]},
        **({"transport_socket": _tls_socket(connection.tls, connection.servers)} if connection.tls else {}),
    }


def _tls_socket(tls: Tls, servers: Sequence[Address]) -> Document:
    """Return the TLS settings. Without a list of names, Envoy would accept any certificate of the CA."""
    hosts = [tls.server_name] if tls.server_name else list(dict.fromkeys(host for host, _ in servers))
    names = [
        {"san_type": "DNS" if model.is_host_name(host) else "IP_ADDRESS", "matcher": {"exact": host}} for host in hosts
    ]
    context: Document = {
        "alpn_protocols": ["h2"],
        "tls_params": {"tls_maximum_protocol_version": "TLSv1_3"},
        "validation_context": {"trusted_ca": {"filename": tls.ca_file}, "match_typed_subject_alt_names": names},
    }
    if tls.cert_file:
        pair = {"certificate_chain": {"filename": tls.cert_file}, "private_key": {"filename": tls.key_file}}
        context["tls_certificates"] = [pair]
    sni = {"sni": hosts[0]} if len(hosts) == 1 and model.is_host_name(hosts[0]) else {}
    message = "transport_sockets.tls.v3.UpstreamTlsContext"
    return extension("envoy.transport_sockets.tls", message, common_tls_context=context, **sni)
