"""The client middleware for aiohttp."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

import aiohttp
from aiohttp import hdrs

from discovery.client.adapters.hosts import Services
from discovery.client.balancer import IDEMPOTENT, Call
from discovery.client.errors import DiscoveryError

_UNSENT: Final = (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError)


class Middleware:
    """A middleware that sends a request to an instance of its service."""

    def __init__(self, services: Services, start: Callable[[tuple[str, str]], Awaitable[Call]]) -> None:
        self._services, self._start = services, start

    async def __call__(self, request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
        """Return the response of the first instance that gives one."""
        url = request.url
        if (service := self._services.find(request.host)) is None:
            return await send(request)
        try:
            call = await self._start(service)
        except DiscoveryError as error:
            raise aiohttp.ClientConnectionError(str(error)) from error
        call.may_repeat = request.method in IDEMPOTENT and isinstance(request.body, bytes | aiohttp.BytesPayload)
        request.proxy = None
        if request.is_ssl() and not request.server_hostname:
            request.server_hostname = request.host.removesuffix(".")
        while True:
            host, port = call.endpoint(url.scheme, url.explicit_port)
            request.url = url.with_host(host).with_port(port)
            try:
                return await _attempt(request, send, call)
            except (aiohttp.ClientConnectionError, aiohttp.ClientPayloadError) as error:
                if not call.retry(was_sent=not isinstance(error, _UNSENT), timed_out=isinstance(error, TimeoutError)):
                    raise
            except (TimeoutError, asyncio.CancelledError) as error:  # the whole request has no time left
                call.abandon(timed_out=isinstance(error, TimeoutError))
                raise
            finally:
                request.url = url  # an outer middleware may send it again


async def _attempt(
    request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType, call: Call
) -> aiohttp.ClientResponse:
    response = await send(request)
    body = response.content
    if body.is_eof() or not call.should_buffer(response.headers) or hdrs.CONTENT_ENCODING in response.headers:
        return response
    try:
        if error := body.exception():
            raise error
        if (response.content_length or 0) <= body.get_read_buffer_limits()[1]:  # beyond it, aiohttp stops reading
            await body.wait_eof()
    except BaseException:
        response.close()
        raise
    return response
