"""The files that configure a sidecar's Envoy. No I/O.

Each allowed caller has its own filter chain, which its sidecar selects by SNI and which accepts only its identity.
Envoy closes only the connections of a chain that is removed, so a change does not disturb other callers. The RBAC
filter cannot do that, and lets a denied caller read the greeting of a server that speaks first.

A caller finds lost hosts with probes that only open a TCP connection. Outlier detection would also eject an instance
that denies the caller. Envoy closes the TCP connections to a lost host, but not its HTTP connections. Only those get
``TCP_USER_TIMEOUT``, because it also ends a connection whose server stops reading.

The filter chains and the clusters of calls carry the name of the last distrusted CA. A new name makes Envoy replace
them and close their connections, because it cannot tell which of those the CA has authenticated.

Paths are relative to the sidecar's folder, in which Envoy runs. The absolute path of a socket could be too long.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from discovery.access import mesh
from discovery.api.envoy.documents import EXTENSIONS, Document, extension, http2_options, http_manager, socket_address
from discovery.cli.mesh.plan import Plan, Upstream

LOOPBACK: Final = "127.0.0.1"
BOOTSTRAP_FILE: Final = "envoy/bootstrap.json"
LISTENERS_FILE: Final = "envoy/listeners.json"
CLUSTERS_FILE: Final = "envoy/clusters.json"
ADMIN_SOCKET: Final = "envoy/admin.sock"
INBOUND_STATS: Final = rf"^listener\.{mesh.PORT_PREFIX}[^.]*\.downstream_cx_active$"
"""Matches the gauges of the connections from callers."""
OPEN_STATS: Final = rf"^listener\.({mesh.PORT_PREFIX}|upstream-)[^.]*\.downstream_cx_active$"
"""Matches those and the gauges of the connections to upstreams."""

_CONFIG: Final = "type.googleapis.com/envoy.config"
_CALLER_SUFFIX: Final = "caller.invalid"  # other callers send the server's name, which must select no chain
_NOBODY: Final = {"exact": "nobody:"}  # with an empty list of names, Envoy would accept every certificate of the CA
_ADMIN: Final = {"pipe": {"path": ADMIN_SOCKET}}
_ADMIN_CLUSTER: Final = "envoy/admin"  # not a valid port name
_UNLIMITED: Final = 2**31 - 1
_NO_BREAKERS: Final = {  # by default, Envoy would refuse the 1,025th connection
    "thresholds": [
        dict.fromkeys(("max_connections", "max_pending_requests", "max_requests", "max_retries"), _UNLIMITED)
    ]
}
_RETRIES: Final = {  # only of requests that no instance has received
    "retry_on": "connect-failure,refused-stream,reset-before-request",
    "num_retries": 10,
    "retry_back_off": {"base_interval": "0.002s", "max_interval": "0.02s"},
    "host_selection_retry_max_attempts": 5,
    "retry_host_predicate": [extension("previous_hosts", "retry.host.previous_hosts.v3.PreviousHostsPredicate")],
}
_KEEP_ALIVE: Final = {"keepalive_time": 5, "keepalive_interval": 5, "keepalive_probes": 6}
_USER_TIMEOUT: Final = {"level": 6, "name": 18, "int_value": 10_000}  # TCP_USER_TIMEOUT, in milliseconds
_HTTP_PORTS: Final = ("http", "grpc")
_PROBE: Final = {
    "tcp_health_check": {},
    "interval": "2s",
    "no_traffic_interval": "2s",
    "timeout": "1.5s",  # enough for a second SYN
    "unhealthy_threshold": 3,
    "healthy_threshold": 1,
    "transport_socket_match_criteria": {"probe": True},
}
_PROBE_SOCKET: Final = {  # without a handshake, a probe reaches neither the command nor the metrics of callers
    "name": "probe",
    "match": {"probe": True},
    "transport_socket": extension("raw", "transport_sockets.raw_buffer.v3.RawBuffer"),
}


def bootstrap(plan: Plan, any_address: str) -> Document:
    """Return the part of the configuration that never changes. ``any_address`` is ``::`` or ``0.0.0.0``."""
    clusters = [_local_cluster(name, socket_address((LOOPBACK, port))) for name, port in plan.plain.items()]
    listeners = []
    if plan.metrics:
        clusters.append(_local_cluster(_ADMIN_CLUSTER, _ADMIN))
        listeners.append(_metrics_listener(any_address, plan.metrics))
    limit = extension(
        "envoy.resource_monitors.global_downstream_max_connections",
        "resource_monitors.downstream_connections.v3.DownstreamConnectionsConfig",
        max_active_downstream_connections=_UNLIMITED,
    )
    return {
        "node": {"id": str(plan.service), "cluster": str(plan.service)},
        "admin": {"address": _ADMIN},
        "overload_manager": {"resource_monitors": [limit]},  # Envoy warns if there is none
        "dynamic_resources": {"lds_config": _file(LISTENERS_FILE), "cds_config": _file(CLUSTERS_FILE)},
        "static_resources": {"listeners": listeners, "clusters": clusters},
    }


def listeners(
    plan: Plan, ports: Mapping[str, int], allowed: Iterable[str], any_address: str, distrusted: str
) -> Document:
    """Return the listeners for callers and upstreams. ``allowed`` has ``NAMESPACE/SERVICE`` or ``NAMESPACE/*``."""
    callers = sorted(set(allowed))
    resources = [_inbound_listener(name, any_address, port, callers) for name, port in ports.items()]
    chains = [listener["default_filter_chain"] for listener in resources]
    resources += [_outbound_listener(local, upstream) for local, upstream in plan.upstreams.items()]
    for chain in chains + [chain for listener in resources for chain in listener["filter_chains"]]:
        chain.update(_marked(distrusted))
    return {"resources": [{"@type": f"{_CONFIG}.listener.v3.Listener", **listener} for listener in resources]}


def clusters(plan: Plan, distrusted: str) -> Document:
    """Return the clusters of the upstreams."""
    shared = {"@type": f"{_CONFIG}.cluster.v3.Cluster", **_marked(distrusted)}
    return {"resources": [shared | _upstream_cluster(plan, each) for each in dict.fromkeys(plan.upstreams.values())]}


def _marked(distrusted: str) -> Document:
    return {"metadata": {"filter_metadata": {"discovery": {"distrusted": distrusted}}}}


def secrets(*, admits_callers: bool) -> dict[str, Document]:
    """Return the files that name the certificates, by path. Envoy reads those again when they are replaced.

    Args:
        admits_callers: if false, every handshake of a caller fails. Open connections stay.
    """
    pair, trust = {"filename": mesh.IDENTITY_FILE}, {"trusted_ca": {"filename": mesh.CA_FILE}}
    pin = {} if admits_callers else {"verify_certificate_hash": ["0" * 64]}
    contents: dict[str, Document] = {
        "identity": {"tls_certificate": {"certificate_chain": pair, "private_key": pair}},
        "servers": {"validation_context": trust},
        "callers": {"validation_context": trust | pin},
    }
    kind = f"{EXTENSIONS}.transport_sockets.tls.v3.Secret"
    return {
        _secret_file(name): {"resources": [{"@type": kind, "name": name, **content}]}
        for name, content in contents.items()
    }


def endpoints_file(upstream: Upstream) -> str:
    """Return the path of the file that has the endpoints of an upstream."""
    return f"envoy/{upstream.resource}.json"


def endpoints(assignments: Iterable[Document]) -> Document:
    """Return the content of :func:`endpoints_file` for the resources of a server.

    It has only the endpoints that may get traffic, because Envoy tries all of them if none passes its probes. It has
    no metadata, which could select the plain socket of the probes.
    """

    def usable(group: Document) -> Document:
        ready = [each for each in group.get("lb_endpoints", ()) if each["health_status"] == "HEALTHY"]
        return _without_metadata(group) | {"lb_endpoints": [*map(_without_metadata, ready)]}

    policy = {"overprovisioning_factor": _UNLIMITED}  # use a fallback only if all endpoints before it are lost
    return {
        "resources": [
            each | {"endpoints": [*map(usable, each.get("endpoints", ()))], "policy": policy} for each in assignments
        ]
    }


def _without_metadata(document: Document) -> Document:
    return {name: value for name, value in document.items() if name != "metadata"}


def no_endpoints(upstream: Upstream) -> Document:
    """Return the content of :func:`endpoints_file` until a server has responded."""
    return {"resources": [{"@type": f"{_CONFIG}.endpoint.v3.ClusterLoadAssignment", "cluster_name": upstream.resource}]}


def _file(path: str) -> Document:
    return {"path_config_source": {"path": path}}


def _secret_file(name: str) -> str:
    return f"envoy/{name}.json"


def _secret(name: str) -> Document:
    return {"name": name, "sds_config": _file(_secret_file(name))}


def _tls(side: str, port: str, trust: str, peers: Sequence[Document], **fields: Any) -> Document:
    names = [{"san_type": "URI", "matcher": peer} for peer in peers or [_NOBODY]]
    common = {
        "tls_params": {"tls_minimum_protocol_version": "TLSv1_3", "tls_maximum_protocol_version": "TLSv1_3"},
        "alpn_protocols": ["h2"] if port == "grpc" else [],
        "tls_certificate_sds_secret_configs": [_secret("identity")],
        "combined_validation_context": {
            "default_validation_context": {"match_typed_subject_alt_names": names},
            "validation_context_sds_secret_config": _secret(trust),
        },
    }
    return extension("tls", f"transport_sockets.tls.v3.{side}TlsContext", common_tls_context=common, **fields)


def _listener(name: str, host: str, port: int, **fields: Any) -> Document:
    address = socket_address((host, port), ipv4_compat=host == "::")
    return {"name": name, "stat_prefix": name, "address": address, "enable_reuse_port": False, **fields}


def _tcp_filter(prefix: str, cluster: str, **fields: Any) -> Document:
    message = "filters.network.tcp_proxy.v3.TcpProxy"
    return extension("tcp", message, stat_prefix=prefix, cluster=cluster, idle_timeout="0s", **fields)


def _http_filter(prefix: str, match: Document, route: Document, **fields: Any) -> Document:
    host = {"name": "all", "domains": ["*"], "routes": [{"match": match, "route": route}]}
    old_clients = {"accept_http_10": True, "default_host_for_http_10": "localhost"}
    return http_manager(prefix, route_config={"virtual_hosts": [host]}, http_protocol_options=old_clients, **fields)


# From callers to the command


def _inbound_listener(name: str, host: str, port: int, callers: Sequence[str]) -> Document:
    chains = [
        {"filter_chain_match": {"server_names": [_server_name(caller)]}, **_inbound_chain(name, caller, [caller])}
        for caller in callers
    ]
    return _listener(
        mesh.PORT_PREFIX + name,
        host,
        port,
        traffic_direction="INBOUND",
        socket_options=[{"level": 1, "name": 9, "int_value": 1}],  # SO_KEEPALIVE, for callers whose host has vanished
        listener_filters=[extension("tls_inspector", "filters.listener.tls_inspector.v3.TlsInspector")],
        filter_chains=chains,
        default_filter_chain=_inbound_chain(name, "direct", callers),  # for callers without a sidecar
    )


def _server_name(caller: str) -> str:
    namespace, _, service = caller.partition("/")
    return f"{service}.{namespace}.{_CALLER_SUFFIX}"


def _peer(caller: str) -> Document:
    namespace, _, service = caller.partition("/")
    return {"prefix": mesh.identity(namespace, "")} if service == "*" else {"exact": mesh.identity(namespace, service)}


def _inbound_chain(port: str, label: str, callers: Sequence[str]) -> Document:
    # A resumed session would skip the check of the certificate.
    no_resumption = {"disable_stateless_session_resumption": True, "disable_stateful_session_resumption": True}
    tls = _tls("Downstream", port, "callers", [*map(_peer, callers)], require_client_certificate=True, **no_resumption)
    filters = [_tcp_filter(f"{port}_from_{label}", port)]
    return {"filters": filters, "transport_socket": tls, "transport_socket_connect_timeout": "15s"}


def _local_cluster(name: str, address: Document) -> Document:
    assignment = {"cluster_name": name, "endpoints": [{"lb_endpoints": [{"endpoint": {"address": address}}]}]}
    return {"name": name, "load_assignment": assignment, "circuit_breakers": _NO_BREAKERS}


def _metrics_listener(host: str, port: int) -> Document:
    match = {"path": "/metrics", "headers": [{"name": ":method", "string_match": {"exact": "GET"}}]}
    route = {"cluster": _ADMIN_CLUSTER, "prefix_rewrite": "/stats/prometheus"}
    chain = {"filters": [_http_filter("metrics", match, route)]}
    return _listener(mesh.METRICS_PORT, host, port, filter_chains=[chain])


# From the command to upstreams


def _label(upstream: Upstream) -> str:
    return f"{upstream.port}_to_{upstream.service}"


def _outbound_listener(local: int, upstream: Upstream) -> Document:
    if upstream.port in _HTTP_PORTS:
        route = {"cluster": upstream.resource, "timeout": "0s", "retry_policy": _RETRIES}
        proxy = _http_filter(_label(upstream), {"prefix": "/"}, route, stream_idle_timeout="0s")
    else:
        proxy = _tcp_filter(_label(upstream), upstream.resource, max_connect_attempts=5)
    return _listener(f"upstream-{local}", LOOPBACK, local, filter_chains=[{"filters": [proxy]}])


def _upstream_cluster(plan: Plan, upstream: Upstream) -> Document:
    server, name = _peer(str(upstream.service)), _server_name(str(plan.service))
    return {
        "name": upstream.resource,
        "alt_stat_name": _label(upstream),
        "type": "EDS",
        "eds_cluster_config": {"eds_config": _file(endpoints_file(upstream))},
        "connect_timeout": "2s",
        "common_lb_config": {
            "healthy_panic_threshold": {"value": 1},  # percent: if all seem lost, try them anyway
            "update_merge_window": "0s",  # apply the result of a probe at once
        },
        "health_checks": [_PROBE],
        "transport_socket_matches": [_PROBE_SOCKET],
        "close_connections_on_host_health_failure": True,
        "ignore_health_on_host_removal": True,
        "circuit_breakers": _NO_BREAKERS,
        "upstream_connection_options": {"tcp_keepalive": _KEEP_ALIVE},
        "upstream_bind_config": {"socket_options": [_USER_TIMEOUT] if upstream.port in _HTTP_PORTS else []},
        "typed_extension_protocol_options": http2_options() if upstream.port == "grpc" else {},
        "transport_socket": _tls("Upstream", upstream.port, "servers", [server], sni=name, max_session_keys=0),
    }
