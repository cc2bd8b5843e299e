"""The client middleware for aiohttp."""

import asyncio
import traceback
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final

import aiohttp
from aiohttp import hdrs

from discovery.client.adapters import hosts
from discovery.client.adapters.router import Route, Router, find_route, wait_async
from discovery.client.balancer import DELIVERIES_MAX, IDEMPOTENT, Call
from discovery.client.errors import DiscoveryError

_UNSENT: Final = (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError)


@dataclass
class _Attempt:
    """One attempt of the application. After a broken connection, aiohttp passes it to the middlewares once more."""

    route: Route
    deliveries: int = 0
    error: Exception | None = None

    def is_repeated_by(self, request: aiohttp.ClientRequest) -> bool:
        """Return whether a request is aiohttp's own retry, and not one of the application or of an outer middleware."""
        if self.error is None or self.error.__traceback__ is None:
            return False
        # Nothing public ties the two requests together, but a traceback begins where its exception was caught.
        caught_in = self.error.__traceback__.tb_frame.f_globals.get("__name__")
        return caught_in == aiohttp.ClientSession.__module__ and hosts.normalize(request.host) == self.route.host


_failed: Final[ContextVar[_Attempt | None]] = ContextVar("failed_attempt", default=None)


class Middleware:
    """A middleware that sends a request to an instance of its service."""

    def __init__(self, router: Router) -> None:
        self._router = router

    async def __call__(self, request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
        """Return the response of the first instance that gives one."""
        timeout = request.session.timeout  # aiohttp itself enforces `total`
        timeout_s = timeout.connect or timeout.sock_connect or timeout.sock_read
        attempt = _failed.get()
        if attempt is None or not attempt.is_repeated_by(request):
            route = await wait_async(find_route([self._router], request.host, _spare_s(timeout_s, timeout.total)))
            if route is None:
                return await send(request)
            attempt = _Attempt(route)
        elif attempt.error is not None and attempt.deliveries >= DELIVERIES_MAX:
            raise attempt.error
        _failed.set(None)
        try:
            call = await wait_async(attempt.route.start_attempt(timeout_s))
        except DiscoveryError as error:
            raise aiohttp.ClientConnectionError(str(error)) from error
        try:
            return await _balance(request, send, call, attempt)
        except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
            attempt.error = error
            _failed.set(attempt)
            raise


def _spare_s(timeout_s: float | None, total_s: float | None) -> float | None:
    """Return how long to wait for the registry, so that a request to a host that is no service has time left."""
    if not total_s:
        return timeout_s
    return min(timeout_s or total_s, total_s / 2)


async def _balance(
    request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType, call: Call, attempt: _Attempt
) -> aiohttp.ClientResponse:
    url = request.url
    call.may_repeat = request.method in IDEMPOTENT and isinstance(request.body, bytes | aiohttp.BytesPayload)
    request.proxy = None
    if request.is_ssl() and not request.server_hostname:
        request.server_hostname = attempt.route.host
    while True:
        host, port = call.endpoint(url.scheme, url.explicit_port)
        request.url = url.with_host(host).with_port(port)
        try:
            return await _receive(request, send, call)
        except (aiohttp.ClientConnectionError, aiohttp.ClientPayloadError) as error:
            if _waited_for_pool(error):
                raise
            was_sent = not isinstance(error, _UNSENT)
            if was_sent:
                attempt.deliveries += 1
            has_next = call.retry(was_sent=was_sent, timed_out=isinstance(error, TimeoutError))
            if not has_next or attempt.deliveries >= DELIVERIES_MAX:
                raise
        except (TimeoutError, asyncio.CancelledError) as error:  # the whole request has no time left
            if not _waited_for_pool(error):
                call.abandon(timed_out=isinstance(error, TimeoutError))
            raise
        finally:
            request.url = url  # an outer middleware may send it again


def _waited_for_pool(error: BaseException) -> bool:
    """Return whether the time ran out in the application's full pool. aiohttp has no separate exception for that."""
    while isinstance(error, TimeoutError) and error.__context__ is not None:
        error = error.__context__
    functions = [frame.f_code.co_name for frame, _ in traceback.walk_tb(error.__traceback__)]
    return "_wait_for_available_connection" in functions


async def _receive(
    request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType, call: Call
) -> aiohttp.ClientResponse:
    response = await send(request)
    body = response.content
    if body.is_eof() or not call.should_buffer(response.headers) or hdrs.CONTENT_ENCODING in response.headers:
        return response
    try:
        if error := body.exception():
            raise error
        _, buffer_bytes_max = body.get_read_buffer_limits()  # beyond it, aiohttp stops reading
        if (response.content_length or 0) <= buffer_bytes_max:
            await body.wait_eof()
    except BaseException:
        response.close()
        raise
    return response
