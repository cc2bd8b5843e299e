"""Many clients of one process on connections that they keep: a heap of requests as fast as it goes, or a steady pace.

A protocol of its own, because a client library costs more than the servers that it asks.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, cast

from harness.bench.http_peers import Request
from harness.cluster.nodes import HOST

_TICK_S: Final = 0.002
_LENGTH: Final = b"content-length:"

ResponseCallback = Callable[[int], None]
"""Is given the status of an answer."""


class Client(asyncio.Protocol):
    """One connection with at most one request on it."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._transport: asyncio.Transport | None = None
        self._on_response: ResponseCallback | None = None
        self._buffer = b""

    async def connect(self) -> Client:
        """Open it."""
        await asyncio.get_running_loop().create_connection(lambda: self, HOST, self._port)
        return self

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Ready."""
        self._transport = cast(asyncio.Transport, transport)  # uvloop has transports of its own

    def send(self, raw: bytes, answered: ResponseCallback) -> None:
        """Send a request; ``answered`` is called once all of the answer is there."""
        assert self._transport is not None
        self._on_response = answered
        self._transport.write(raw)

    def data_received(self, data: bytes) -> None:
        """A part of an answer, mostly all of it."""
        data = self._buffer + data
        head, end, body = data.partition(b"\r\n\r\n")
        place = head.lower().find(_LENGTH)
        length = int(head[place + len(_LENGTH) :].split(b"\r\n", 1)[0]) if place >= 0 else 0
        if not end or len(body) < length:
            self._buffer = data
            return
        self._buffer = b""
        answered, self._on_response = self._on_response, None
        assert answered is not None
        answered(int(head[9:12]))

    def connection_lost(self, exc: Exception | None) -> None:
        """Whoever waits for an answer gets status 0."""
        if self._on_response is not None:
            self._on_response(0)

    def close(self) -> None:
        """Close it."""
        if self._transport is not None:
            self._transport.close()


async def connect_clients(ports: Sequence[int], count: int) -> list[Client]:
    """So many clients, shared out over the ports."""
    return [await Client(ports[number % len(ports)]).connect() for number in range(count)]


async def send_all(clients: Sequence[Client], asks: Iterable[Request]) -> None:
    """Send every request once, each client the next one as soon as it can. Raises RuntimeError when one is refused."""
    waiting, done = iter(asks), asyncio.Event()
    busy = len(clients)
    refused: list[int] = []

    def go_on(client: Client, status: int) -> None:
        nonlocal busy
        if not 200 <= status < 300:
            refused.append(status)
        ask = None if refused else next(waiting, None)
        if ask is not None:
            client.send(ask.raw(), lambda status: go_on(client, status))
            return
        busy -= 1
        if not busy:
            done.set()

    for client in clients:
        go_on(client, 200)
    await done.wait()
    if refused:
        raise RuntimeError(f"refused with status {refused[0]}")


class PacedSender:
    """Requests at a steady rate.

    Attributes:
        waits: how long each took from the moment it was due, seconds.
    """

    def __init__(self, clients: Sequence[Client], per_s: float) -> None:
        self._idle = deque(clients)  # in turn: else the node that answers soonest would get most
        self._per_s = per_s
        self._count = len(clients)
        self._all_idle = asyncio.Event()
        self._stopping = False
        self.latencies_s: list[float] = []

    async def run(self, seconds: float, raws: Iterator[bytes], told: Callable[[int, float, int], None]) -> None:
        """Send for so long; ``told`` gets the number of each request, when it was sent, and the status."""
        began, number = time.monotonic(), 0
        while (now := time.monotonic()) < began + seconds:
            while number < (now - began) * self._per_s and self._idle:
                self._send(number, began + number / self._per_s, next(raws), told)
                number += 1
            await asyncio.sleep(_TICK_S)
        self._stopping = True
        if len(self._idle) < self._count:
            await self._all_idle.wait()

    def _send(self, number: int, due: float, raw: bytes, told: Callable[[int, float, int], None]) -> None:
        client, sent = self._idle.popleft(), time.monotonic()

        def answered(status: int) -> None:
            self._idle.append(client)
            if self._stopping and len(self._idle) == self._count:
                self._all_idle.set()
            self.latencies_s.append(time.monotonic() - due)
            told(number, sent, status)

        client.send(raw, answered)
