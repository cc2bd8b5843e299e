"""Decide where an edge serves the reads and watches of keys: from its copy, or at a node if the copy lacks them."""

from __future__ import annotations

from functools import partial
from typing import Final

from aiohttp import web
from msgspec import structs

from discovery.api.edge.routes import Gateway
from discovery.api.request.context import Call, Registry
from discovery.api.request.router import Endpoint, Route
from discovery.keys import edge_keys
from discovery.model import Group


def is_key_read(route: Route, call: Call) -> bool:
    """Return whether a request reads or watches keys in either API."""
    reads_keys = route.name in ("kv", "consul_kv") or (route.name == "watch" and "key_prefix" in call.query)
    return reads_keys and call.request.method in ("GET", "HEAD")


class KeyReads:
    """The reads of keys at an edge."""

    def __init__(self, registry: Registry, gateway: Gateway) -> None:
        self._registry: Final = registry
        self._gateway: Final = gateway
        self._local: Final[dict[Call, web.BaseRequest]] = {}
        registry.waiting.listeners.append(self)

    def start(self, route: Route, endpoint: Endpoint, call: Call) -> Endpoint:
        """Return the endpoint that serves a read. Call :meth:`finish` afterwards."""
        if edge_keys.are_missing(self._registry.store.key):
            return structs.replace(endpoint, handler=partial(self._gateway.forward, route, endpoint), kind="plain")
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

    def applied(self, group: Group) -> None:
        """Do nothing: only a new state loses the keys."""

    def closed(self) -> None:
        """Do nothing: the readers end by themselves."""
