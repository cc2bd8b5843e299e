"""A minimal HTTP/1.1 client for probes.

A full HTTP client costs three times as much CPU, and an agent may run thousands of checks every few seconds
(docs/decisions/024-checks.md).
"""

import asyncio
from typing import Final, cast

from discovery.host.checks.http_messages import ResponseParser

DRAIN_S: Final = 0.5
"""How long a probe waits for the rest of a response once it has the result."""


class HttpProbe(asyncio.Protocol):
    """One request and its response.

    It reads the whole response, because some servers log an error otherwise. Others keep the connection open despite
    ``Connection: close`` and do not mark the end of the body, so the wait for it is short and cannot fail the check.

    Args:
        deadline: the time of the event loop at which the check times out.
    """

    def __init__(self, request: bytes, deadline: float) -> None:
        self._request = request
        self._deadline = deadline
        self._parser = ResponseParser(is_head=request.startswith(b"HEAD "))
        self._done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._drain_timer: asyncio.TimerHandle | None = None

    async def response(self) -> tuple[int, str]:
        """Wait for the response, and return its status and ``Location``. Raises ValueError if it is not HTTP."""
        await self._done
        status = self._parser.status
        if status is None:
            raise ValueError("invalid status line")
        return status, self._parser.location if 300 <= status < 400 else ""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast(asyncio.Transport, transport).write(self._request)  # uvloop's transport is not a subclass

    def data_received(self, data: bytes) -> None:
        self._parser.feed(data)
        if self._parser.is_complete:
            self._finish()
        elif self._parser.has_result and self._drain_timer is None:
            loop = self._done.get_loop()
            self._drain_timer = loop.call_later(min(DRAIN_S, (self._deadline - loop.time()) / 4), self._finish)

    def connection_lost(self, error: Exception | None) -> None:
        self.data_received(b"")

    def _finish(self) -> None:
        if self._drain_timer is not None:
            self._drain_timer.cancel()
        if not self._done.done():
            self._done.set_result(None)
