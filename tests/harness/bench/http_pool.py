"""A pool of keep-alive HTTP clients that sends requests at full speed or at a steady rate.

It uses a minimal protocol class, because a client library would need more CPU time than the servers under test.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, cast

from harness.bench.http_clusters import Request
from harness.cluster.nodes import HOST

_TICK_S: Final = 0.002
_LENGTH: Final = b"content-length:"

ResponseCallback = Callable[[int], None]
"""Called with the status of a response."""


class Client(asyncio.Protocol):
    """One connection with at most one outstanding request."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._transport: asyncio.Transport | None = None
        self._on_response: ResponseCallback | None = None
        self._buffer = b""

    async def connect(self) -> Client:
        await asyncio.get_running_loop().create_connection(lambda: self, HOST, self._port)
        return self

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop has its own transport classes

    def send(self, raw: bytes, on_response: ResponseCallback) -> None:
        """Send a request. ``on_response`` is called when the response is complete."""
        assert self._transport is not None
        self._on_response = on_response
        self._transport.write(raw)

    def data_received(self, data: bytes) -> None:
        """Buffer data until the response is complete."""
        data = self._buffer + data
        head, end, body = data.partition(b"\r\n\r\n")
        position = head.lower().find(_LENGTH)
        length = int(head[position + len(_LENGTH) :].split(b"\r\n", 1)[0]) if position >= 0 else 0
        if not end or len(body) < length:
            self._buffer = data
            return
        self._buffer = b""
        on_response, self._on_response = self._on_response, None
        assert on_response is not None
        on_response(int(head[9:12]))

    def connection_lost(self, exc: Exception | None) -> None:
        """Report status 0 for the outstanding request, if any."""
        if self._on_response is not None:
            self._on_response(0)

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()


async def connect_clients(ports: Sequence[int], count: int) -> list[Client]:
    """Connect ``count`` clients, spread evenly over the ports."""
    return [await Client(ports[number % len(ports)]).connect() for number in range(count)]


async def send_all(clients: Sequence[Client], requests: Iterable[Request]) -> None:
    """Send each request once, as fast as the clients can. Raises RuntimeError if one fails."""
    pending, done = iter(requests), asyncio.Event()
    busy = len(clients)
    failures: list[int] = []

    def send_next(client: Client, status: int) -> None:
        nonlocal busy
        if not 200 <= status < 300:
            failures.append(status)
        request = None if failures else next(pending, None)
        if request is not None:
            client.send(request.raw(), lambda status: send_next(client, status))
            return
        busy -= 1
        if not busy:
            done.set()

    for client in clients:
        send_next(client, 200)
    await done.wait()
    if failures:
        raise RuntimeError(f"request failed with status {failures[0]}")


class PacedSender:
    """A sender of requests at a steady rate.

    Attributes:
        latencies_s: for each request, the seconds from sending it until its response. A wait for a free
            connection does not count, because that queue is the sender's own.
    """

    def __init__(self, clients: Sequence[Client], per_s: float) -> None:
        self._idle = deque(clients)  # round-robin, or the fastest node would get most requests
        self._per_s = per_s
        self._count = len(clients)
        self._all_idle = asyncio.Event()
        self._stopping = False
        self.latencies_s: list[float] = []

    async def run(
        self, seconds: float, requests: Iterator[bytes], on_result: Callable[[int, float, int], None]
    ) -> None:
        """Send requests for ``seconds``. ``on_result`` gets each request's number, time of sending and status."""
        started, number = time.monotonic(), 0
        while (now := time.monotonic()) < started + seconds:
            while number < (now - started) * self._per_s and self._idle:
                self._send(number, next(requests), on_result)
                number += 1
            await asyncio.sleep(_TICK_S)
        self._stopping = True
        if len(self._idle) < self._count:
            await self._all_idle.wait()

    def _send(self, number: int, raw: bytes, on_result: Callable[[int, float, int], None]) -> None:
        client, sent = self._idle.popleft(), time.monotonic()

        def on_response(status: int) -> None:
            self._idle.append(client)
            if self._stopping and len(self._idle) == self._count:
                self._all_idle.set()
            self.latencies_s.append(time.monotonic() - sent)
            on_result(number, sent, status)

        client.send(raw, on_response)
