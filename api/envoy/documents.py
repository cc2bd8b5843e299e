"""The pieces that all generated Envoy configurations share, in their JSON form. No I/O."""

from __future__ import annotations

from typing import Any, Final

Address = tuple[str, int]
Document = dict[str, Any]

EXTENSIONS: Final = "type.googleapis.com/envoy.extensions"


def socket_address(address: Address, **fields: Any) -> Document:
    """Return the address of a TCP socket."""
    return {"socket_address": {"address": address[0], "port_value": address[1], **fields}}


def extension(name: str, message: str, **fields: Any) -> Document:
    """Return a named extension. ``message`` is the type of its settings, relative to ``envoy.extensions``."""
    return {"name": name, "typed_config": {"@type": f"{EXTENSIONS}.{message}", **fields}}


def http_manager(stat_prefix: str, **fields: Any) -> Document:
    """Return the network filter that routes HTTP requests and WebSockets."""
    return extension(
        "envoy.filters.network.http_connection_manager",
        "filters.network.http_connection_manager.v3.HttpConnectionManager",
        stat_prefix=stat_prefix,
        **fields,
        upgrade_configs=[{"upgrade_type": "websocket"}],
        http_filters=[extension("envoy.filters.http.router", "filters.http.router.v3.Router")],
    )


def http2_options(**fields: Any) -> Document:
    """Return the ``typed_extension_protocol_options`` of a cluster that speaks HTTP/2."""
    message = "upstreams.http.v3.HttpProtocolOptions"
    options = {"@type": f"{EXTENSIONS}.{message}", "explicit_http_config": {"http2_protocol_options": fields}}
    return {f"envoy.extensions.{message}": options}
