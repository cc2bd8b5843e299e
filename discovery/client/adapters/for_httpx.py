"""The adapter for httpx and httpx2, blocking and asyncio. It imports neither, and uses the one of each request.

httpx has no public way to reach the transports of an existing client, or to tell whether one uses a proxy.
:func:`mount` therefore uses private attributes, which it checks first. :func:`mounts` uses none, but cannot see the
client's settings.
"""

import asyncio
import contextlib
import copy
import functools
import inspect
import itertools
import sys
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Self

from discovery.client.adapters import hosts, layers
from discovery.client.adapters.router import Route, Router, Waiting, find_route, wait, wait_async
from discovery.client.balancer import IDEMPOTENT, Call
from discovery.client.errors import DiscoveryError, InvalidArgument


def library_of(value: object, class_name: str) -> Any:
    """Return the module, httpx or httpx2, whose named class a value is an instance of, or else ``None``."""
    for name in ("httpx", "httpx2"):
        library = sys.modules.get(name)
        if isinstance(value, getattr(library, class_name, ())):
            return library
    return None


def mount(session: Any, router: Router) -> None:
    """Make a client of httpx call services with its own transports."""
    httpx = library_of(session, "Client") or library_of(session, "AsyncClient")
    if not hasattr(httpx, "HTTPTransport"):  # as in the previews of httpx 1.0, where `mounts` is gone too
        raise InvalidArgument("this version of httpx has no HTTPTransport, which the adapter needs; install 'httpx<1'")
    if not _has_known_internals(session, httpx):
        raise InvalidArgument("mount does not support this version of httpx; use httpx_mounts")
    if not isinstance(session._transport_for_url, _TransportForUrl):
        session._transport_for_url = _TransportForUrl(session)
    session._transport_for_url.routers.insert(0, router)


def _has_known_internals(session: Any, httpx: Any) -> bool:
    if not hasattr(session, "_transport_for_url") or not hasattr(session, "_transport"):
        return False
    sample = httpx.HTTPTransport(proxy="http://localhost", verify=False)  # it sends nothing, and loading CAs is slow
    return _is_proxy(sample)


def _is_proxy(transport: object) -> bool:
    return hasattr(getattr(transport, "_pool", None), "_proxy_url")


class _TransportForUrl:
    """The method by which a client chooses a transport. Unlike a key of ``mounts``, it outranks ``NO_PROXY``."""

    def __init__(self, session: Any) -> None:
        self.routers: list[Router] = []
        self._session = session

    def __call__(self, url: Any) -> Any:
        usual = type(self._session)._transport_for_url(self._session, url)
        routers = [router for router in self.routers if router.may_serve(url.host)]
        if not routers:
            return usual
        direct = self._session._transport if _is_proxy(usual) else usual
        return _ServiceTransport(routers, usual, direct)


def mounts(router: Router, options: Mapping[str, Any], *, is_async: bool) -> dict[str, Any]:
    """Return ``mounts`` with a transport of their own. Other URLs keep the client's transport, and its proxies."""
    suffix = f".svc.{router.zone or hosts.DEFAULT_ZONE}"
    names = {*router.listed, f"*{suffix}"}
    ports = {""}
    # httpx turns NO_PROXY into keys too. A key with a port wins, then the longest host, then the one with a scheme.
    for entry in urllib.request.getproxies().get("no", "").split(","):
        _, _, authority = entry.strip().rpartition("://")
        host, _, port = authority.partition(":")
        host = hosts.normalize(host)
        if host in router.listed or host.endswith(suffix):
            names.add(f"*{host}")
        if port.isdecimal():
            ports.add(f":{port}")
    keys = itertools.product(("http://", "https://"), sorted(names), ("", "."), sorted(ports))
    return dict.fromkeys(map("".join, keys), _OwnTransport(router, options, is_async))


class _OwnTransport:
    """The transport of :func:`mounts`. Only its first request tells it which library to use."""

    def __init__(self, router: Router, options: Mapping[str, Any], is_async: bool) -> None:
        self._router = router
        self._options = options
        self._is_async = is_async
        self._by_class: dict[type, Any] = {}

    def _with(self, kind: type) -> _ServiceTransport:
        transport = self._by_class.get(kind)
        if transport is None:
            transport = self._by_class.setdefault(kind, kind(**self._options))  # another thread may have been faster
        return _ServiceTransport([self._router], transport, transport)

    def handle_request(self, request: Any) -> Any:
        """Send a request of a blocking client."""
        if self._is_async:
            raise InvalidArgument("httpx.Client needs the mounts of a Client, not those of an AsyncClient")
        return self._with(_library(request).HTTPTransport).handle_request(request)

    async def handle_async_request(self, request: Any) -> Any:
        """Send a request of an asyncio client."""
        if not self._is_async:
            raise InvalidArgument("httpx.AsyncClient needs the mounts of an AsyncClient, not those of a Client")
        return await self._with(_library(request).AsyncHTTPTransport).handle_async_request(request)

    def close(self) -> None:
        """Close the connections of a blocking client."""
        for transport in self._by_class.values():
            transport.close()

    async def aclose(self) -> None:
        """Close the connections of an asyncio client."""
        for transport in self._by_class.values():
            await transport.aclose()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()


class _ServiceTransport:
    """The upper part of the adapter (see :mod:`.layers`). Services get ``direct``, and other hosts ``usual``."""

    def __init__(self, routers: Sequence[Router], usual: Any, direct: Any) -> None:
        self._routers = routers
        self._usual = usual
        self._direct = direct

    def handle_request(self, request: Any) -> Any:
        """Send a request with the application's blocking transport."""
        route = wait(find_route(self._routers, request.url.host, _connect_timeout_s(request)))
        if route is None:
            return self._usual.handle_request(request)
        self._add_lower_part(_library(request).HTTPTransport, "handle_request", _send)
        with layers.following(route):
            return self._direct.handle_request(request)

    async def handle_async_request(self, request: Any) -> Any:
        """Send a request with the application's asyncio transport."""
        route = await wait_async(find_route(self._routers, request.url.host, _connect_timeout_s(request)))
        if route is None:
            return await self._usual.handle_async_request(request)
        self._add_lower_part(_library(request).AsyncHTTPTransport, "handle_async_request", _send_async)
        with layers.following(route):
            return await self._direct.handle_async_request(request)

    def _add_lower_part(self, kind: type[object], method: str, send: Callable[..., Any]) -> None:
        for transport in layers.transports(self._direct, kind, method):
            original = vars(transport).get(method) or functools.partial(_call_class, transport, method)
            is_added = getattr(original, "func", None) is send
            if not is_added:
                setattr(transport, method, functools.partial(send, original))


def _call_class(transport: object, method: str, request: Any) -> Any:
    """Call the method that a transport's class has now. Tracers and mocks replace it at any time."""
    function = inspect.getattr_static(type(transport), method)
    if hasattr(function, "__get__"):  # a Mock does not get the transport
        function = function.__get__(transport, type(transport))
    return function(request)


def _send(original: Callable[[Any], Any], request: Any) -> Any:
    """Return the response of the first instance that gives one. This is the lower part of the adapter."""
    route = layers.route_to(request.url.host)
    if route is None:
        return original(request)
    call = wait(_start_attempt(route, request))
    while True:
        with _retrying(call, request):
            response = original(_to_instance(request, call))
            if call.should_buffer(response.headers) and not response.is_stream_consumed:
                with contextlib.closing(response.stream) as body:
                    response.stream = _library(request).ByteStream(b"".join(body))
            return response


async def _send_async(original: Callable[[Any], Any], request: Any) -> Any:
    route = layers.route_to(request.url.host)
    if route is None:
        return await original(request)
    call = await wait_async(_start_attempt(route, request))
    while True:
        with _retrying(call, request):
            response = await original(_to_instance(request, call))
            if call.should_buffer(response.headers) and not response.is_stream_consumed:
                async with contextlib.aclosing(response.stream) as body:
                    response.stream = _library(request).ByteStream(b"".join([chunk async for chunk in body]))
            return response


def _library(request: Any) -> Any:
    return library_of(request, "Request")


def _connect_timeout_s(request: Any) -> float | None:
    timeouts: Mapping[str, float | None] = request.extensions.get("timeout", {})
    return timeouts.get("connect")


def _start_attempt(route: Route, request: Any) -> Waiting[Call]:
    httpx = _library(request)
    try:
        call = yield from route.start_attempt(_connect_timeout_s(request))
    except DiscoveryError as error:
        raise httpx.ConnectError(str(error), request=request) from error
    call.may_repeat = request.method in IDEMPOTENT and isinstance(request.stream, httpx.ByteStream)
    return call


@contextlib.contextmanager
def _retrying(call: Call, request: Any) -> Iterator[None]:
    """Suppress the failure of an instance if another one is to get the request."""
    httpx = _library(request)
    unsent = (httpx.ConnectError, httpx.ConnectTimeout)
    failures = (*unsent, httpx.NetworkError, httpx.ReadTimeout, httpx.WriteTimeout, httpx.RemoteProtocolError)
    try:
        yield
    except failures as error:
        was_sent = not isinstance(error, unsent)
        if not call.retry(was_sent=was_sent, timed_out=isinstance(error, httpx.TimeoutException)):
            raise
    except asyncio.CancelledError:
        call.abandon()
        raise


def _to_instance(request: Any, call: Call) -> Any:
    """Return a copy of a request with the address of the call's instance."""
    host, port = call.endpoint(request.url.scheme, request.url.port)
    result = copy.copy(request)
    vars(result).update(vars(request))  # copy() omits the body's stream and the extensions
    result.url = request.url.copy_with(host=host, port=port)
    if request.url.scheme in ("https", "wss"):
        result.extensions = {"sni_hostname": hosts.normalize(request.url.host), **request.extensions}
        address = _TlsAddress(result.url.raw_host)
        address.name = result.extensions["sni_hostname"]
        result.url = _with_settable_host(_library(request).URL)(result.url)
        result.url.raw_host = address
    return result


class _TlsAddress(bytes):
    """An address that equals only one with the same TLS name.

    A pool finds connections by address. It would otherwise use one for a name that its certificate is not valid for.
    """

    name: str

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _TlsAddress) and self.name == other.name and bytes.__eq__(self, other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = bytes.__hash__


@functools.cache
def _with_settable_host(url_class: type) -> type:
    return type("URL", (url_class,), {"raw_host": b""})
