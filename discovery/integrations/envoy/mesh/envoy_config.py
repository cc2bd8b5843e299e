"""The files that configure a sidecar's Envoy. No I/O.

Authorization. Each allowed caller has its own filter chain, which accepts only that caller's certificate. The caller's
sidecar selects the chain by SNI. When a caller is denied, its chain is removed, and Envoy closes the connections of
that chain alone. Envoy's RBAC filter is not used, because it cannot do that, and because it lets a denied caller read
the greeting of a server that speaks first.

Dead hosts. A caller's Envoy probes each instance by opening a TCP connection. Outlier detection is not used, because
it would also eject a healthy instance that denies the caller. When the probes fail, Envoy closes its TCP connections
to that instance, but not its HTTP connections, so those have ``TCP_USER_TIMEOUT``. The others do not, because that
option also ends a connection whose server merely stops reading.

Retries. A request is repeated only if no command has received it, or if its method is idempotent. The server's sidecar
delivers it at most once, so that the caller's sidecar alone counts the deliveries. It adds a header to its error
response: ``discovery-undelivered`` if the command refuses the connection, and ``discovery-interrupted`` if the command
ends it without a response. Both sidecars remove these headers from all other responses. Otherwise a command that relays
such a response could receive its request twice. Envoy has one limit for all reasons to retry, so an idempotent request
gets three attempts in all, even if some were not delivered.

Distrusted CAs. ``discovery certs distrust`` must end the connections that an old CA has authenticated, but Envoy cannot
tell which those are. The filter chains and the upstream clusters therefore have the name of the last distrusted CA in
their metadata. When that name changes, Envoy replaces them, which closes all their connections.

Paths are relative to the sidecar's folder, in which Envoy runs, because an absolute path could be too long for the
address of a Unix socket.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from discovery.base.access import mesh
from discovery.integrations.envoy import documents
from discovery.integrations.envoy.documents import (
    EXTENSIONS,
    NO_BREAKERS,
    UNLIMITED,
    Document,
    extension,
    socket_address,
)
from discovery.integrations.envoy.mesh.plan import PortPlan, Upstream

LOOPBACK: Final = "127.0.0.1"
COMMAND_HOSTS: Final = (LOOPBACK, "::1")  # where the command may listen; Envoy tries them in this order
BOOTSTRAP_FILE: Final = "envoy/bootstrap.json"
LISTENERS_FILE: Final = "envoy/listeners.json"
CLUSTERS_FILE: Final = "envoy/clusters.json"
ADMIN_SOCKET: Final = "envoy/admin.sock"
INBOUND_STATS: Final = rf"^listener\.{mesh.PORT_PREFIX}[^.]*\.downstream_cx_active$"
"""Matches the gauges of the connections from callers."""
OPEN_STATS: Final = rf"^listener\.({mesh.PORT_PREFIX}|upstream-)[^.]*\.downstream_cx_active$"
"""Matches the gauges of the connections from callers and of those to upstreams."""

_CONFIG: Final = "type.googleapis.com/envoy.config"
# A caller without a sidecar sends the server's name as SNI. This suffix keeps such a name from selecting a chain.
_CALLER_SUFFIX: Final = "caller.invalid"
_NOBODY: Final = {"exact": "nobody:"}  # with an empty list of names, Envoy would accept every certificate of the CA
_ADMIN: Final = {"pipe": {"path": ADMIN_SOCKET}}
_ADMIN_CLUSTER: Final = "envoy/admin"  # the clusters of the command are named after its ports, which have no slash
_CALLER: Final = "Discovery-Caller"
_UNDELIVERED: Final = "discovery-undelivered"
_INTERRUPTED: Final = "discovery-interrupted"
_FAILURE_FLAGS: Final = {  # Envoy's response flags, by the header that reports them
    _INTERRUPTED: ["UC", "UR"],  # the command has closed the connection, or reset the stream
    _UNDELIVERED: ["UF"],  # the connection was never established
}
_MARK_FAILURES: Final = [
    {"filter": {"response_flag_filter": {"flags": flags}}, "headers_to_add": [{"header": {"key": name, "value": "1"}}]}
    for name, flags in _FAILURE_FLAGS.items()
]
_REMOTE_RETRIES: Final = documents.RETRIES | {
    "retry_on": f"{documents.RETRIES['retry_on']},retriable-headers",
    "retriable_headers": [{"name": _UNDELIVERED, "present_match": True}],
}
_IDEMPOTENT_RETRIES: Final = _REMOTE_RETRIES | {
    "retry_on": f"{_REMOTE_RETRIES['retry_on']},reset",
    "retriable_headers": [{"name": name, "present_match": True} for name in _FAILURE_FLAGS],
    "num_retries": 2,  # a request that crashes its server must not reach all instances
    "host_selection_retry_max_attempts": 100,  # do not spend them on a failed instance that has most of the weight
}
_LOCAL_RETRIES: Final = {"retry_on": "refused-stream,reset-before-request", "num_retries": 2}
_IDEMPOTENT: Final = {"name": ":method", "string_match": {"safe_regex": {"regex": "GET|HEAD|OPTIONS|TRACE|PUT|DELETE"}}}
_TCP_METRICS: Final = {"tag_name": "envoy.tcp_prefix", "regex": r"^(http\.([^.]+)\.)tcp\."}  # see _inbound_filter
_POLLING: Final = (1, 40)  # the first version of Envoy that can poll a file instead of watching it
_KEEP_ALIVE: Final = {"keepalive_time": 5, "keepalive_interval": 5, "keepalive_probes": 6}
_USER_TIMEOUT: Final = {"level": 6, "name": 18, "int_value": 10_000}  # TCP_USER_TIMEOUT, in milliseconds
_HTTP_PORTS: Final = ("http", "grpc")
_PROBE: Final = {
    "tcp_health_check": {},
    "interval": "2s",
    "no_traffic_interval": "2s",
    "timeout": "1.5s",  # long enough for the kernel to repeat a lost SYN
    "unhealthy_threshold": 3,
    "healthy_threshold": 1,
    "transport_socket_match_criteria": {"probe": True},
}
_PROBE_SOCKET: Final = {  # a probe skips TLS, so it neither reaches the command nor counts as a call in the metrics
    "name": "probe",
    "match": {"probe": True},
    "transport_socket": extension("raw", "transport_sockets.raw_buffer.v3.RawBuffer"),
}


def bootstrap(plan: PortPlan, any_address: str) -> Document:
    """Return the part of the configuration that never changes. ``any_address`` is ``::`` or ``0.0.0.0``."""
    hosts = COMMAND_HOSTS if any_address == "::" else [LOOPBACK]
    clusters = [
        _local_cluster(name, *(socket_address((host, port)) for host in hosts)) | _protocols(name)
        for name, port in plan.plain.items()
    ]
    listeners = []
    if plan.metrics:
        clusters.append(_local_cluster(_ADMIN_CLUSTER, _ADMIN))
        listeners.append(_metrics_listener(plan, any_address, plan.metrics))
    limit = extension(
        "envoy.resource_monitors.global_downstream_max_connections",
        "resource_monitors.downstream_connections.v3.DownstreamConnectionsConfig",
        max_active_downstream_connections=UNLIMITED,
    )
    return {
        "node": {"id": str(plan.service), "cluster": str(plan.service)},
        "admin": {"address": _ADMIN},
        "overload_manager": {"resource_monitors": [limit]},  # Envoy warns if there is none
        "stats_config": {"stats_tags": [_TCP_METRICS]},
        "dynamic_resources": {"lds_config": _file(LISTENERS_FILE), "cds_config": _polled(plan, CLUSTERS_FILE)},
        "static_resources": {"listeners": listeners, "clusters": clusters},
    }


def listeners(
    plan: PortPlan, ports: Mapping[str, int], allowed: Iterable[str], any_address: str, distrusted: str
) -> Document:
    """Return the listeners for callers and for upstreams.

    Args:
        ports: the mesh ports to open, by the name of their plain port.
        allowed: the callers to admit, each as ``NAMESPACE/SERVICE`` or ``NAMESPACE/*``.
        distrusted: the name of the last distrusted CA.
    """
    callers = sorted(set(allowed))
    resources = [_inbound_listener(plan, name, any_address, port, callers) for name, port in ports.items()]
    chains = [listener["default_filter_chain"] for listener in resources]
    resources += [_outbound_listener(plan, local, upstream) for local, upstream in plan.upstreams.items()]
    for chain in chains + [chain for listener in resources for chain in listener["filter_chains"]]:
        chain.update(_marked(distrusted))
    return {"resources": [{"@type": f"{_CONFIG}.listener.v3.Listener", **listener} for listener in resources]}


def clusters(plan: PortPlan, distrusted: str) -> Document:
    """Return the clusters of the upstreams."""
    shared = {"@type": f"{_CONFIG}.cluster.v3.Cluster", **_marked(distrusted)}
    return {"resources": [shared | _upstream_cluster(plan, each) for each in dict.fromkeys(plan.upstreams.values())]}


def _marked(distrusted: str) -> Document:
    """Return metadata that makes Envoy replace a filter chain or a cluster whenever another CA is distrusted."""
    return {"metadata": {"filter_metadata": {"discovery": {"distrusted": distrusted}}}}


def secrets(*, admits_callers: bool) -> dict[str, Document]:
    """Return Envoy's SDS files, by path. They name the PEM files, which Envoy reads again when they are replaced.

    Args:
        admits_callers: if false, callers must present a certificate with an impossible hash. Every new handshake then
            fails, while open connections stay.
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
    """Return the content of :func:`endpoints_file` for the ``ClusterLoadAssignment`` resources that a server has sent.

    Endpoints that must get no traffic are left out, because Envoy tries every listed endpoint if none passes its
    probes. Metadata is removed, because it could make a call use the unencrypted socket of the probes.
    """

    def usable(group: Document) -> Document:
        ready = [each for each in group.get("lb_endpoints", ()) if each["health_status"] == "HEALTHY"]
        return _without_metadata(group) | {"lb_endpoints": [*map(_without_metadata, ready)]}

    policy = {"overprovisioning_factor": UNLIMITED}  # use a lower priority only if all endpoints above it are down
    return {
        "resources": [
            each | {"endpoints": [*map(usable, each.get("endpoints", ()))], "policy": policy} for each in assignments
        ]
    }


def _without_metadata(document: Document) -> Document:
    return {name: value for name, value in document.items() if name != "metadata"}


def no_endpoints(upstream: Upstream) -> Document:
    """Return an empty list of endpoints, which :func:`endpoints_file` contains until a server has responded."""
    return {"resources": [{"@type": f"{_CONFIG}.endpoint.v3.ClusterLoadAssignment", "cluster_name": upstream.resource}]}


def inotify_instances(plan: PortPlan) -> int:
    """Return how many inotify instances Envoy needs: one for each file that it watches, and two for a secret."""
    sides = bool(plan.plain) + bool(plan.upstreams)
    watched = 1 + 2 * sides + len({*plan.upstreams.values()})  # the listeners, the CAs and the endpoints
    polled = 1 + 2 * bool(sides)  # the clusters and the identity
    return watched if plan.envoy >= _POLLING else watched + polled


def _file(path: str, **fields: Any) -> Document:
    return {"path_config_source": {"path": path, **fields}}


def _polled(plan: PortPlan, path: str) -> Document:
    """Return the source for a file that Envoy polls if it can, because each watched file takes an inotify instance.

    Envoy sees a change up to a second late. Use this only if that delay neither admits a caller nor fails a call.
    """
    return _file(path, poll_interval="1s") if plan.envoy >= _POLLING else _file(path)


def _secret_file(name: str) -> str:
    return f"envoy/{name}.json"


def _tls(plan: PortPlan, side: str, port: str, trust: str, peers: Sequence[Document], **fields: Any) -> Document:
    """Return a transport socket for mutual TLS.

    Args:
        side: ``Downstream`` for connections from callers, or ``Upstream``.
        trust: the name of the secret with the CAs that verify the peer.
        peers: matchers for the SPIFFE IDs that the peer may have.
    """
    names = [{"san_type": "URI", "matcher": peer} for peer in peers or [_NOBODY]]
    identity = _polled(plan, _secret_file("identity"))
    common = {
        "tls_params": {"tls_minimum_protocol_version": "TLSv1_3", "tls_maximum_protocol_version": "TLSv1_3"},
        "alpn_protocols": ["h2"] if port == "grpc" else [],
        "tls_certificate_sds_secret_configs": [{"name": "identity", "sds_config": identity}],
        "combined_validation_context": {
            "default_validation_context": {"match_typed_subject_alt_names": names},
            "validation_context_sds_secret_config": {"name": trust, "sds_config": _file(_secret_file(trust))},
        },
    }
    return extension("tls", f"transport_sockets.tls.v3.{side}TlsContext", common_tls_context=common, **fields)


def _listener(name: str, host: str, port: int, **fields: Any) -> Document:
    address = socket_address((host, port), ipv4_compat=host == "::")
    return {"name": name, "stat_prefix": name, "address": address, "enable_reuse_port": False, **fields}


def _tcp_filter(prefix: str, cluster: str, **fields: Any) -> Document:
    message = "filters.network.tcp_proxy.v3.TcpProxy"
    return extension("tcp", message, stat_prefix=prefix, cluster=cluster, idle_timeout="0s", **fields)


def _http_filter(plan: PortPlan, prefix: str, routes: Sequence[Document], **fields: Any) -> Document:
    host = {"name": "all", "domains": ["*"], "routes": routes, "response_headers_to_remove": [*_FAILURE_FLAGS]}
    fields |= {"route_config": {"virtual_hosts": [host]}, "stream_idle_timeout": "0s", "generate_request_id": False}
    return documents.http_manager(prefix, plan.envoy, **fields)


def _route(cluster: str, retries: Document, **match: Any) -> Document:
    return {"match": {"prefix": "/", **match}, "route": {"cluster": cluster, "timeout": "0s", "retry_policy": retries}}


def _protocols(port: str) -> Document:
    protocols = {"http": documents.HTTP1 | documents.HTTP2, "grpc": documents.HTTP2}.get(port)
    return {"typed_extension_protocol_options": documents.service_options(protocols)} if protocols else {}


# From callers to the command


def _inbound_listener(plan: PortPlan, name: str, host: str, port: int, callers: Sequence[str]) -> Document:
    chains = [
        {"filter_chain_match": {"server_names": [_server_name(each)]}, **_inbound_chain(plan, name, each, [each])}
        for each in callers
    ]
    return _listener(
        mesh.PORT_PREFIX + name,
        host,
        port,
        traffic_direction="INBOUND",
        socket_options=[{"level": 1, "name": 9, "int_value": 1}],  # SO_KEEPALIVE, for callers whose host has vanished
        listener_filters=[extension("tls_inspector", "filters.listener.tls_inspector.v3.TlsInspector")],
        filter_chains=chains,
        default_filter_chain=_inbound_chain(plan, name, "direct", callers),  # for callers without a sidecar
    )


def _server_name(caller: str) -> str:
    namespace, _, service = caller.partition("/")
    return f"{service}.{namespace}.{_CALLER_SUFFIX}"


def _peer(caller: str) -> Document:
    namespace, _, service = caller.partition("/")
    return {"prefix": mesh.identity(namespace, "")} if service == "*" else {"exact": mesh.identity(namespace, service)}


def _inbound_chain(plan: PortPlan, port: str, label: str, callers: Sequence[str]) -> Document:
    # A resumed session would skip the check of the certificate.
    no_resumption = {"disable_stateless_session_resumption": True, "disable_stateful_session_resumption": True}
    peers = [*map(_peer, callers)]
    tls = _tls(plan, "Downstream", port, "callers", peers, require_client_certificate=True, **no_resumption)
    filters = [_inbound_filter(plan, port, f"{port}_from_{label}")]
    return {"filters": filters, "transport_socket": tls, "transport_socket_connect_timeout": "15s"}


def _inbound_filter(plan: PortPlan, port: str, prefix: str) -> Document:
    """Return the filter that passes a caller's connections on to the command.

    On an HTTP or gRPC port, the filter puts the caller's identity in the header ``Discovery-Caller``, and removes any
    that the caller has sent. Its statistics are named like those of a TCP proxy, so that all ports have the same
    metrics for each caller.
    """
    if port not in _HTTP_PORTS or plan.plain[port] in plan.unnamed:
        return _tcp_filter(prefix, port)
    forged = [{"remove": name} for name in (_CALLER, _CALLER.replace("-", "_"))]  # WSGI and CGI treat - and _ alike
    added = {_CALLER: "%DOWNSTREAM_PEER_URI_SAN%", "x-forwarded-proto": "http"}  # Envoy would say https
    mutations = forged + [
        {"append": {"header": {"key": name, "value": value}, "append_action": "ADD_IF_ABSENT"}}
        for name, value in added.items()
    ]
    headers = extension("caller", "http.early_header_mutation.header_mutation.v3.HeaderMutation", mutations=mutations)
    fields = {"early_header_mutation_extensions": [headers], "local_reply_config": {"mappers": _MARK_FAILURES}}
    proxy = _http_filter(plan, f"{prefix}.tcp", [_route(port, _LOCAL_RETRIES)], **fields)
    if plan.envoy >= (1, 36):  # a caller could forge the header in a trailer, which some servers merge with headers
        message, trailers = "filters.http.header_mutation.v3.HeaderMutation", {"request_trailers_mutations": forged}
        proxy["typed_config"]["http_filters"].insert(0, extension("trailers", message, mutations=trailers))
    else:
        proxy["typed_config"]["http_protocol_options"]["enable_trailers"] = False
    return proxy


def _local_cluster(name: str, address: Document, *fallbacks: Document) -> Document:
    endpoint = {"address": address, "additional_addresses": [{"address": each} for each in fallbacks]}
    assignment = {"cluster_name": name, "endpoints": [{"lb_endpoints": [{"endpoint": endpoint}]}]}
    return {"name": name, "load_assignment": assignment, "circuit_breakers": NO_BREAKERS}


def _metrics_listener(plan: PortPlan, host: str, port: int) -> Document:
    match = {"path": "/metrics", "headers": [{"name": ":method", "string_match": {"exact": "GET"}}]}
    route = {"cluster": _ADMIN_CLUSTER, "prefix_rewrite": "/stats/prometheus"}
    chain = {"filters": [_http_filter(plan, "metrics", [{"match": match, "route": route}])]}
    return _listener(mesh.METRICS_PORT, host, port, filter_chains=[chain])


# From the command to upstreams


def _label(upstream: Upstream) -> str:
    return f"{upstream.port}_to_{upstream.service}"


def _outbound_listener(plan: PortPlan, local: int, upstream: Upstream) -> Document:
    if upstream.port in _HTTP_PORTS and not (local in plan.unnamed and str(upstream.service) in plan.raw):
        idempotent = _route(upstream.resource, _IDEMPOTENT_RETRIES, headers=[_IDEMPOTENT])
        proxy = _http_filter(plan, _label(upstream), [idempotent, _route(upstream.resource, _REMOTE_RETRIES)])
    else:
        proxy = _tcp_filter(_label(upstream), upstream.resource, max_connect_attempts=5)
    # MODIFY_ONLY exempts this listener from the drain at shutdown, during which the command may still call upstreams.
    fields = {"filter_chains": [{"filters": [proxy]}], "drain_type": "MODIFY_ONLY"}
    return _listener(f"upstream-{local}", LOOPBACK, local, **fields)


def _upstream_cluster(plan: PortPlan, upstream: Upstream) -> Document:
    server, name = _peer(str(upstream.service)), _server_name(str(plan.service))
    return {
        "name": upstream.resource,
        "alt_stat_name": _label(upstream),
        "type": "EDS",
        "eds_cluster_config": {"eds_config": _file(endpoints_file(upstream))},
        "connect_timeout": "2s",
        "common_lb_config": {
            "healthy_panic_threshold": {"value": 1},  # percent: if every instance fails its probes, try them anyway
            "update_merge_window": "0s",  # apply the result of a probe at once
        },
        "health_checks": [_PROBE],
        "transport_socket_matches": [_PROBE_SOCKET],
        "close_connections_on_host_health_failure": True,
        "ignore_health_on_host_removal": True,
        "circuit_breakers": NO_BREAKERS,
        "upstream_connection_options": {"tcp_keepalive": _KEEP_ALIVE},
        "upstream_bind_config": {"socket_options": [_USER_TIMEOUT] if upstream.port in _HTTP_PORTS else []},
        **_protocols(upstream.port),
        "transport_socket": _tls(plan, "Upstream", upstream.port, "servers", [server], sni=name, max_session_keys=0),
    }
