"""Act below the layers that an application has put around a transport of requests or httpx.

Such a layer may sign, cache, mock or repeat a request, so it must see the URL that the application wrote. An adapter
therefore has two parts. The upper one finds the route, and the lower one, in the library's own transport, follows it.
"""

import contextlib
import functools
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Final

from discovery.client.adapters import hosts
from discovery.client.adapters.router import Route
from discovery.client.base import logger

_route: Final[ContextVar[Route | None]] = ContextVar("route", default=None)


@contextlib.contextmanager
def following(route: Route) -> Iterator[None]:
    """Pass a route to the lower part. Other sessions that share the transport are not affected."""
    token = _route.set(route)
    try:
        yield
    finally:
        _route.reset(token)


def route_to(host: str) -> Route | None:
    """Return the route of the current request, unless a layer is calling another host, such as for a token."""
    route = _route.get()
    if route is not None and route.host == hosts.normalize(host):
        return route
    return None


def transports[T](outermost: object, kind: type[T], method: str) -> list[T]:
    """Return the library's own transports among a layer and those in its attributes. Each layer has ``method``."""
    layers = [outermost]
    for layer in layers:  # the list grows
        for value in list(getattr(layer, "__dict__", {}).values()):
            if hasattr(type(value), method) and value not in layers:
                layers.append(value)
    found = [layer for layer in layers if isinstance(layer, kind)]
    if not found:
        _warn_once(type(outermost).__qualname__, kind.__name__)
    return found


@functools.cache
def _warn_once(layer: str, kind: str) -> None:
    logger.warning("%s gets the URLs of services unchanged; to balance them, make it extend or wrap %s", layer, kind)
