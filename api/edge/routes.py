"""The route table of an edge: which requests it serves from its copy, and which it forwards to a node. No I/O."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from typing import Final

from aiohttp import web
from msgspec import structs

from discovery.api.request.context import Call
from discovery.api.request.router import Endpoint, Route
from discovery.errors import Unavailable

NODE_ONLY_READS: Final = frozenset({"lease", "quotas", "agents", "consul_snapshot"})
"""Routes whose data only nodes have."""
NODE_ONLY_PREFIX: Final = "consul_operator_"
LOCAL_WRITES: Final = frozenset({"consul_agent_reload", "consul_agent_join", "consul_agent_leave"})
"""Routes that are about the process that receives them."""

Forward = Callable[[Route, Endpoint, Call], Awaitable[web.StreamResponse]]


def edge_routes(routes: Iterable[Route], forward: Forward) -> Iterator[Route]:
    """Yield the routes as an edge serves them. A forwarded endpoint keeps its permission, to be checked first."""
    for route in routes:
        methods = {
            method: _forwarded(route, endpoint, forward)
            if is_forwarded(route, endpoint)
            else _requiring_state(route, endpoint)
            for method, endpoint in route.methods.items()
        }
        yield structs.replace(route, methods=methods)


def is_forwarded(route: Route, endpoint: Endpoint) -> bool:
    """Return whether only a node can serve the endpoint."""
    if route.name in LOCAL_WRITES:
        return False
    node_only = route.name in NODE_ONLY_READS or route.name.startswith(NODE_ONLY_PREFIX)
    return node_only or endpoint.permission in ("register", "operate")


def _forwarded(route: Route, endpoint: Endpoint, forward: Forward) -> Endpoint:
    kind = "write" if endpoint.kind == "write" else "plain"  # the node blocks, not the edge
    return structs.replace(endpoint, handler=partial(forward, route, endpoint), kind=kind)


def _requiring_state(route: Route, endpoint: Endpoint) -> Endpoint:
    """Wrap a read so that it fails until the edge has a state. An empty state would report that nothing exists."""
    if endpoint.permission == "open" or route.name == "metrics":
        return endpoint

    async def handle(call: Call) -> web.StreamResponse:
        require_copy(call)
        response: web.StreamResponse = await endpoint.handler(call)
        return response

    return structs.replace(endpoint, handler=handle)


def require_copy(call: Call) -> None:
    """Raise Unavailable until the edge has a state, and with it a history ID."""
    if not call.store.history:
        raise Unavailable("this edge has not received the cluster's state yet; try another edge or a node")
