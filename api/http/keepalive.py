"""Connections that clients keep: one task answers request after request, as long as they are usual ones.

aiohttp makes a task for each request, so that context variables do not leak. Our only one is the read ticket, which
each read replaces, and the task with its two turns of the loop costs a heartbeat more than the renewal does. Whatever
is unusual (a malformed head, a body that is still under way, pipelining, an upgrade) is left in the queue for aiohttp's
own loop. This rests on private names of aiohttp, whose version is pinned for that (``docs/decisions/033``).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from aiohttp import web
from aiohttp.http import RawRequestMessage, StreamWriter
from aiohttp.web_protocol import RequestHandler

from discovery.api.http.raw_response import RawResponse

Handler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]


class Kept(RequestHandler):
    """aiohttp's protocol, with fewer tasks."""

    __slots__ = ()

    async def _handle_request(
        self, request: web.BaseRequest, start_time: float | None, request_handler: Handler
    ) -> tuple[web.StreamResponse, bool]:
        """Answer this request and the usual ones after it; an answer for aiohttp, and whether the client has gone."""
        answer = super()._handle_request
        response, gone = await answer(request, start_time, request_handler)
        is_whole = request.content.is_eof()
        while is_whole and not gone and response.keep_alive and self._is_idle():
            try:
                await self._arrival()
            finally:
                self._waiter = None
            if not self._next_is_usual():
                break
            response, gone = await answer(self._take(), start_time, request_handler)
        # aiohttp asks only whether the connection goes on, but would keep the body for as long as the next task runs.
        return RawResponse() if response.keep_alive else response, gone

    def _take(self) -> web.BaseRequest:
        """The next request. No frame that waits may name it or its task: cancelled, they would form a cycle."""
        message, payload = self._messages.popleft()
        assert self._parser and self._manager and self._request_factory and self._task_handler  # noqa: PT018
        assert isinstance(message, RawRequestMessage)
        self._parser.message_consumed()
        self._manager.requests_count += 1
        return self._request_factory(message, payload, self, StreamWriter(self, self._loop), self._task_handler)

    def _is_idle(self) -> bool:
        return not (self._messages or self._close or self._force_close or self._buffer_paused or self._upgraded)

    def _arrival(self) -> Awaitable[None]:
        """Done when a head has come; cancelled when the connection ends, also for having been idle too long."""
        loop = self._loop
        self._keepalive = True
        self._next_keepalive_close_time = loop.time() + self._keepalive_timeout
        if self._keepalive_handle is None:
            self._keepalive_handle = loop.call_at(self._next_keepalive_close_time, self._process_keepalive)
        self._waiter = loop.create_future()
        return self._waiter

    def _next_is_usual(self) -> bool:
        """Whether it is well-formed and whole. Only then nothing is left for aiohttp to do after its answer."""
        message, payload = self._messages[0]
        return (
            isinstance(message, RawRequestMessage)
            and payload.is_eof()
            and not (self._force_close or self._buffer_paused or self._upgraded)
        )
