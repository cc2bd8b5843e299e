"""The route table of an edge: which requests it serves from its copy, and which it forwards to a node."""

from functools import partial
from typing import Final

from aiohttp import web
from msgspec import structs

from discovery.api.auth import concerns_keys_of_users
from discovery.api.edge.forwarder import Forwarder, require_copy
from discovery.api.request import edge_level
from discovery.api.request.context import LEVEL, Call
from discovery.api.request.facts import Fact
from discovery.api.request.router import Endpoint, Route
from discovery.base.reserved_keys import edge_keys
from discovery.cluster.registry.served import ServedRegistry


def at_edge(forwarder: Forwarder, route: Route, method: str, endpoint: Endpoint) -> Endpoint:
    """Return an endpoint as an edge serves it. A forwarded one keeps its permission, to be checked first."""
    if is_forwarded(endpoint):
        kind = "write" if endpoint.kind == "write" else "plain"  # the node blocks, not the edge
        return structs.replace(endpoint, handler=partial(forwarder.forward, endpoint), kind=kind)
    if Fact.CONCERNS_PROCESS in endpoint.facts:
        return _for_operators(endpoint, forwarder)
    if route.name == "feed":
        endpoint = _relaying_to_old_edges(endpoint, forwarder)
    return _requiring_state(route, endpoint)


def is_forwarded(endpoint: Endpoint) -> bool:
    """Return whether only a node can serve the endpoint."""
    if Fact.CONCERNS_PROCESS in endpoint.facts:
        return False
    return Fact.NEEDS_NODE in endpoint.facts or endpoint.permission in ("register", "operate")


def _for_operators(endpoint: Endpoint, forwarder: Forwarder) -> Endpoint:
    async def handle(call: Call) -> web.StreamResponse:
        await forwarder.require_operator(call)
        response: web.StreamResponse = await endpoint.handler(call)
        return response

    return structs.replace(endpoint, handler=handle)


def _relaying_to_old_edges(endpoint: Endpoint, forwarder: Forwarder) -> Endpoint:
    """Give an edge of the previous release a node's feed. It would run its checks with this copy's placeholders."""

    async def handle(call: Call) -> web.StreamResponse:
        edge_level.require_floor(call.request.headers.get(LEVEL, "0"))
        if edge_level.expects_secrets(call.request):
            return await forwarder.forward(endpoint, call)
        response: web.StreamResponse = await endpoint.handler(call)
        return response

    return structs.replace(endpoint, handler=handle)


def _requiring_state(route: Route, endpoint: Endpoint) -> Endpoint:
    """Wrap a read so that it fails until the edge has a state. An empty state would report that nothing exists."""
    is_about_process = endpoint.permission == "open" and not route.foreign_api  # Consul's status is the cluster's
    if is_about_process or route.name == "metrics":
        return endpoint

    async def handle(call: Call) -> web.StreamResponse:
        require_copy(call)
        response: web.StreamResponse = await endpoint.handler(call)
        return response

    return structs.replace(endpoint, handler=handle)


def is_key_read(call: Call) -> bool:
    """Return whether a request reads or watches keys in either API."""
    reads_keys = Fact.SHOWS_KEYS in call.facts or (call.route == "watch" and "key_prefix" in call.query)
    return reads_keys and call.request.method in ("GET", "HEAD")


class KeyReads:
    """The reads and watches of keys at an edge. Its copy serves them, or a node if the copy lacks the keys."""

    def __init__(self, registry: ServedRegistry, forwarder: Forwarder) -> None:
        self._registry: Final = registry
        self._forwarder: Final = forwarder
        self._local: Final[dict[Call, web.BaseRequest]] = {}
        registry.waiting.on_replaced.append(self.replaced)

    def start(self, endpoint: Endpoint, call: Call) -> Endpoint:
        """Return the endpoint that serves a read. Call :meth:`finish` afterwards."""
        if not concerns_keys_of_users(call, endpoint):
            return endpoint
        if edge_keys.are_missing(self._registry.store.key):
            return structs.replace(endpoint, handler=partial(self._forwarder.forward, endpoint), kind="plain")
        self._local[call] = call.request
        return endpoint

    def finish(self, call: Call) -> None:
        """Forget a read."""
        self._local.pop(call, None)

    def replaced(self) -> None:
        """Disconnect the readers of a copy that has lost its keys, which they must not take for deleted."""
        if edge_keys.are_missing(self._registry.store.key):
            for request in list(self._local.values()):
                if request.transport is not None:
                    request.transport.abort()
