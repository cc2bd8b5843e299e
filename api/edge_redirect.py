"""Redirect the requests that an edge (a read-only replica) cannot serve to a node.

These are all requests that need the ``register`` or ``operate`` permission, and reads of leases, quotas and sessions.
The status is 307 (RFC 9110 section 15.4.8).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from aiohttp import hdrs, web
from msgspec import structs

from discovery.api.http import problem
from discovery.api.request.context import Call
from discovery.api.request.router import Endpoint, Route
from discovery.api.schema import codec
from discovery.errors import Unavailable

NODE_ONLY_READS: Final = frozenset(
    {"lease", "quotas", "consul_session_info", "consul_session_list", "consul_session_node"}
)
"""Routes whose data only nodes have."""

NodeUrl = Callable[[], str]
"""Returns the URL of a node. Raises NotApplied if no node is known to be alive."""


def edge_routes(routes: Iterable[Route], node_url: NodeUrl) -> Iterator[Route]:
    """Yield the routes as an edge serves them."""

    async def redirect(call: Call) -> web.StreamResponse:
        url = node_url() + _target(call.request.raw_path)
        document = {
            "type": "/problems/elsewhere",
            "title": "Redirect to a node",
            "status": 307,
            "detail": f"this edge is read-only and nothing was changed; send the request to {url}",
        }
        return call.app.respond(307, codec.encode(document), problem.CONTENT_TYPE, {hdrs.LOCATION: url})

    for route in routes:
        methods = {
            method: Endpoint(redirect, "plain", permission="open")
            if _is_redirected(route, endpoint)
            else _requiring_state(route, endpoint)
            for method, endpoint in route.methods.items()
        }
        yield structs.replace(route, methods=methods)


def _requiring_state(route: Route, endpoint: Endpoint) -> Endpoint:
    """Wrap a read so that it fails until the edge has a state. An empty state would report that nothing exists."""
    if endpoint.permission == "open" or route.name == "metrics":
        return endpoint

    async def handle(call: Call) -> web.StreamResponse:
        if not call.store.history:  # the history ID is empty until the first state arrives
            raise Unavailable("this edge has not received the cluster's state yet; try another edge or a node")
        response: web.StreamResponse = await endpoint.handler(call)
        return response

    return structs.replace(endpoint, handler=handle)


def _target(raw: str) -> str:
    """Return the raw path and query, also of an absolute target."""
    return raw if raw.startswith("/") else "/" + raw.partition("://")[2].partition("/")[2]


def _is_redirected(route: Route, endpoint: Endpoint) -> bool:
    return endpoint.permission in ("register", "operate") or route.name in NODE_ONLY_READS
