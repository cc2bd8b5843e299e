"""What an edge does not answer itself: it names the node that does, by 307 (RFC 9110 section 15.4.8).

That is whatever takes the right to register or to operate, and what only nodes know: leases, quotas and sessions.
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
"""Routes whose reads a node answers."""

NodeUrl = Callable[[], str]
"""The URL of a node. Raises NotApplied when none is known to live."""


def edge_routes(routes: Iterable[Route], where: NodeUrl) -> Iterator[Route]:
    """The routes as an edge has them."""

    async def answer(call: Call) -> web.StreamResponse:
        url = where() + _target(call.request.raw_path)
        document = {
            "type": "/problems/elsewhere",
            "title": "Ask a node",
            "status": 307,
            "detail": f"this is an edge, which answers reads only; nothing was changed: ask {url}",
        }
        return call.app.respond(307, codec.encode(document), problem.CONTENT_TYPE, {hdrs.LOCATION: url})

    for route in routes:
        methods = {
            method: Endpoint(answer, "plain", permission="open")
            if _is_redirected(route, one)
            else _requiring_state(route, one)
            for method, one in route.methods.items()
        }
        yield structs.replace(route, methods=methods)


def _requiring_state(route: Route, endpoint: Endpoint) -> Endpoint:
    """A read that is not answered by an empty state: before a node has told it, nobody knows what there is."""
    if endpoint.permission == "open" or route.name == "metrics":
        return endpoint

    async def answer(call: Call) -> web.StreamResponse:
        if not call.store.history:
            raise Unavailable("no node has told this edge the state yet: ask another")
        response: web.StreamResponse = await endpoint.handler(call)
        return response

    return structs.replace(endpoint, handler=answer)


def _target(raw: str) -> str:
    """Path and query as they came; of an absolute target too."""
    return raw if raw.startswith("/") else "/" + raw.partition("://")[2].partition("/")[2]


def _is_redirected(route: Route, endpoint: Endpoint) -> bool:
    return endpoint.permission in ("register", "operate") or route.name in NODE_ONLY_READS
