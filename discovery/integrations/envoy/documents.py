"""The pieces that all generated Envoy configurations share, in their JSON form. No I/O."""

from typing import Any, Final

Address = tuple[str, int]
Document = dict[str, Any]
Version = tuple[int, int]

EXTENSIONS: Final = "type.googleapis.com/envoy.extensions"
VERSION_MIN: Final = (1, 32)
"""The oldest supported Envoy. It has the retry condition reset-before-request."""
UNLIMITED: Final = 2**31 - 1
NO_BREAKERS: Final = {  # by default, Envoy and gRPC would refuse the 1,025th request
    "thresholds": [dict.fromkeys(("max_connections", "max_pending_requests", "max_requests", "max_retries"), UNLIMITED)]
}


def socket_address(address: Address, **fields: Any) -> Document:
    """Return the address of a TCP socket."""
    return {"socket_address": {"address": address[0], "port_value": address[1], **fields}}


def extension(name: str, message: str, **fields: Any) -> Document:
    """Return a named extension. ``message`` is the type of its settings, relative to ``envoy.extensions``."""
    return {"name": name, "typed_config": {"@type": f"{EXTENSIONS}.{message}", **fields}}


RETRIES: Final = {  # only of requests that no instance has received
    "retry_on": "connect-failure,refused-stream,reset-before-request",
    "num_retries": 10,
    "retry_back_off": {"base_interval": "0.002s", "max_interval": "0.020s"},
    "host_selection_retry_max_attempts": 5,
    "retry_host_predicate": [extension("previous_hosts", "retry.host.previous_hosts.v3.PreviousHostsPredicate")],
}
_HEADERS_MAX: Final = 10_000
_HEADERS_KB_MAX: Final = 1_024  # as in Go's server
_CASE: Final = extension(
    "preserve_case", "http.header_formatters.preserve_case.v3.PreserveCaseFormatterConfig", forward_reason_phrase=True
)
_HTTP1: Final = {"enable_trailers": True, "header_key_format": {"stateful_formatter": _CASE}}
HTTP1: Final[Document] = {"http_protocol_options": _HTTP1}
HTTP2: Final[Document] = {"http2_protocol_options": {"max_concurrent_streams": UNLIMITED}}


def http_manager(stat_prefix: str, version: Version, **fields: Any) -> Document:
    """Return the network filter that routes HTTP requests, and changes them as little as this Envoy allows."""
    http1 = _HTTP1 | {"accept_http_10": True, "default_host_for_http_10": "localhost", "allow_custom_methods": True}
    if version >= (1, 34):
        http1["ignore_http_11_upgrade"] = [{"prefix": "TLS/", "ignore_case": True}]  # RFC 2817
    # An older Envoy forwards what follows a refused upgrade, which the server would take for a request.
    upgrades = ["websocket", "tcp"] if version >= (1, 40) else ["websocket"]
    router = extension("envoy.filters.http.router", "filters.http.router.v3.Router", suppress_envoy_headers=True)
    return extension(
        "envoy.filters.network.http_connection_manager",
        "filters.network.http_connection_manager.v3.HttpConnectionManager",
        stat_prefix=stat_prefix,
        **fields,
        **HTTP2,
        http_protocol_options=http1,
        common_http_protocol_options={"max_headers_count": _HEADERS_MAX},
        max_request_headers_kb=_HEADERS_KB_MAX,
        server_header_transformation="PASS_THROUGH",
        proxy_100_continue=True,
        upgrade_configs=[{"upgrade_type": name} for name in upgrades],
        http_filters=[router],
    )


def protocol_options(**fields: Any) -> Document:
    """Return the ``typed_extension_protocol_options`` of a cluster."""
    message = "upstreams.http.v3.HttpProtocolOptions"
    return {f"envoy.extensions.{message}": {"@type": f"{EXTENSIONS}.{message}", **fields}}


def service_options(protocols: Document) -> Document:
    """Return the :func:`protocol_options` for a service. Given :data:`HTTP1` and :data:`HTTP2`, each client chooses.

    An HTTP/1.1 server closes an idle connection without notice, gunicorn after 2 s, and a request that is sent just
    then is lost. Envoy therefore closes it first.
    """
    common: Document = {"max_headers_count": _HEADERS_MAX}
    if protocols != HTTP2:
        common |= {"idle_timeout": "1s", "max_response_headers_kb": _HEADERS_KB_MAX}
    choice = "explicit_http_config" if len(protocols) == 1 else "use_downstream_protocol_config"
    return protocol_options(common_http_protocol_options=common, **{choice: protocols})
