"""Forward requests to the nodes and edges of release 0.1.0."""

from __future__ import annotations

from collections.abc import Mapping

from aiohttp import hdrs

from discovery import feature_levels
from discovery.access import acl
from discovery.api.auth import EdgeRegistry
from discovery.api.request.context import Call
from discovery.api.request.router import Endpoint
from discovery.retry.server_list import InvalidServer, redirect_origin


def keep_token_scope(call: Call, endpoint: Endpoint) -> None:
    """Keep the edge's certificate from widening a token's scope. Raises Unauthorized, Forbidden.

    Those nodes check no scope if they rely on certificates alone, and only a handler knows the resources.
    """
    registry = call.registry
    checks_tokens = isinstance(registry, EdgeRegistry) and registry.token_required
    if endpoint.scope == "each" and not checks_tokens and registry.status().level < feature_levels.AGENTS:
        call.require(endpoint.permission, acl.EVERYTHING)


def redirected_node(url: str, status: int, headers: Mapping[str, str]) -> str | None:
    """Return the node to which the edge at ``url`` has redirected a request instead of forwarding it, if any."""
    if status != 307:
        return None
    try:
        return redirect_origin(url, headers.get(hdrs.LOCATION, ""))
    except InvalidServer:
        return None
