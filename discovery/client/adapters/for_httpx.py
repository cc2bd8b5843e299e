"""The blocking and the asyncio transport for httpx."""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import Any, Final, cast

import httpx

from discovery.client.adapters.hosts import Services
from discovery.client.balancer import IDEMPOTENT, Call
from discovery.client.errors import DiscoveryError, InvalidArgument

_UNSENT: Final = (httpx.ConnectError, httpx.ConnectTimeout)
_FAILURES: Final = (*_UNSENT, httpx.NetworkError, httpx.ReadTimeout, httpx.WriteTimeout, httpx.RemoteProtocolError)


def patterns(services: Services) -> list[str]:
    """Return the keys of ``mounts``. Other URLs keep the client's own transport, and its proxies."""
    return [f"all://{host}{dot}" for host in (*services.listed, f"*{services.suffix}") for dot in ("", ".")]


class Transport(httpx.BaseTransport):
    """A transport that sends a request to an instance of its service."""

    def __init__(
        self, services: Services, start: Callable[[tuple[str, str]], Call], options: Mapping[str, Any]
    ) -> None:
        self._services, self._start = services, start
        self._pools = defaultdict(lambda: httpx.HTTPTransport(**options), {"": httpx.HTTPTransport(**options)})

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        """Return the response of the first instance that gives one."""
        if (service := self._services.find(request.url.host)) is None:
            return self._pools[""].handle_request(request)
        with _as_connect_error(request):
            call = self._start(service)
        while True:
            with _retrying(call, request):
                response = self._pools[_tls_name(request)].handle_request(_attempt(request, call))
                if call.should_buffer(response.headers):
                    with contextlib.closing(cast(httpx.SyncByteStream, response.stream)) as body:
                        response.stream = httpx.ByteStream(b"".join(body))
                return response

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Refuse a request of the wrong kind of client."""
        raise InvalidArgument("httpx.AsyncClient needs the mounts of an AsyncClient, not those of a Client")

    def close(self) -> None:
        """Close all connections."""
        for pool in self._pools.values():
            pool.close()


class AsyncTransport(httpx.AsyncBaseTransport):
    """The asyncio form of :class:`Transport`."""

    def __init__(
        self, services: Services, start: Callable[[tuple[str, str]], Awaitable[Call]], options: Mapping[str, Any]
    ) -> None:
        self._services, self._start = services, start
        plain = httpx.AsyncHTTPTransport(**options)
        self._pools = defaultdict(lambda: httpx.AsyncHTTPTransport(**options), {"": plain})

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Return the response of the first instance that gives one."""
        if (service := self._services.find(request.url.host)) is None:
            return await self._pools[""].handle_async_request(request)
        with _as_connect_error(request):
            call = await self._start(service)
        while True:
            with _retrying(call, request):
                response = await self._pools[_tls_name(request)].handle_async_request(_attempt(request, call))
                if call.should_buffer(response.headers):
                    async with contextlib.aclosing(cast(httpx.AsyncByteStream, response.stream)) as body:
                        response.stream = httpx.ByteStream(b"".join([chunk async for chunk in body]))
                return response

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        """Refuse a request of the wrong kind of client."""
        raise InvalidArgument("httpx.Client needs the mounts of a Client, not those of an AsyncClient")

    async def aclose(self) -> None:
        """Close all connections."""
        for pool in self._pools.values():
            await pool.aclose()


@contextlib.contextmanager
def _as_connect_error(request: httpx.Request) -> Iterator[None]:
    try:
        yield
    except DiscoveryError as error:
        raise httpx.ConnectError(str(error), request=request) from error


@contextlib.contextmanager
def _retrying(call: Call, request: httpx.Request) -> Iterator[None]:
    """Suppress the failure of an attempt if another one is to follow."""
    call.may_repeat = request.method in IDEMPOTENT and isinstance(request.stream, httpx.ByteStream)
    try:
        yield
    except _FAILURES as error:
        if not call.retry(was_sent=not isinstance(error, _UNSENT), timed_out=isinstance(error, httpx.TimeoutException)):
            raise
    except asyncio.CancelledError:
        call.abandon()
        raise


def _tls_name(request: httpx.Request) -> str:
    """Return the key of a pool. A pool knows only addresses, and would reuse a connection for another service."""
    return request.url.host if request.url.scheme == "https" else ""


def _attempt(request: httpx.Request, call: Call) -> httpx.Request:
    host, port = call.endpoint(request.url.scheme, request.url.port)
    return httpx.Request(
        request.method,
        request.url.copy_with(host=host, port=port),
        headers=request.headers,
        stream=request.stream,
        extensions={"sni_hostname": request.url.host.removesuffix("."), **request.extensions},
    )
