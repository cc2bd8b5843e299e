"""Thousands who follow one service of one node, from a process of their own: ``python -m harness.bench.watch_load``.

Each has a connection and hears of a change by a watch, or by a blocking query which it repeats at once, as clients do.
Commands come on stdin, see :func:`main`; what was measured goes to stdout as JSON. Moments are monotonic seconds, which
all processes of a machine share.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import re
import sys
import time
from typing import Final, cast

import uvloop

PER_ADDRESS: Final = 500
CONNECT_BATCH: Final = 100
DELIVERY_TIMEOUT_S: Final = 60.0
INDEX: Final = re.compile(rb"X-(?:Registry|Consul)-Index: (\d+)")
PATHS: Final = {
    "watch": "/api/v1/watch?namespace=default&service={service}",
    "blocking": "/api/v1/namespaces/default/services/{service}/instances?index={index}&wait=600s",
    "consul": "/v1/health/service/{service}?index={index}&wait=600s",
}


class WatchConnection(asyncio.Protocol):
    """One connection; ``at`` is when the change was heard of."""

    def __init__(self, load: WatchLoad) -> None:
        self._load = load
        self._transport: asyncio.Transport | None = None
        self._buffer = b""
        self.received_at = 0.0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Ask at once."""
        self._transport = cast(asyncio.Transport, transport)  # uvloop has transports of its own
        self.send_request()

    def send_request(self) -> None:
        """Send the request."""
        assert self._transport is not None
        self._transport.write(b"GET %s HTTP/1.1\r\nHost: localhost\r\n\r\n" % self._load.path.encode())

    def data_received(self, data: bytes) -> None:
        """What holds the change counts."""
        if self.received_at:
            return
        self._buffer += data  # an answer may come in parts
        if self._load.marker and self._load.marker in self._buffer:
            self.received_at = time.monotonic()
            if self._load.count_receipt(
                self._buffer
            ):  # what has arrived for others is read first, as on hosts of their own
                asyncio.get_running_loop().call_soon(self.send_request)
            self._buffer = b""
        elif not self._load.blocking:
            self._buffer = self._buffer[-len(self._load.marker) :]

    def connection_lost(self, exc: Exception | None) -> None:
        """Nobody may be cut off."""
        self._load.lost += 1


class WatchLoad:
    """All of them.

    Attributes:
        mark: the bytes by which a change is known.
        lost: connections that ended.
    """

    def __init__(self, port: int, count: int, service: str, kind: str) -> None:
        self._port, self._count, self._service, self._kind = port, count, service, kind
        self.blocking = kind != "watch"
        self.path = ""
        self.marker = b""
        self.lost = 0
        self._connections: list[WatchConnection] = []
        self._missing = 0
        self._all_received = asyncio.Event()

    def count_receipt(self, answer: bytes) -> bool:
        """One more has heard of the change; whether it has to ask for the next one, as blocking queries have."""
        self._missing -= 1
        if not self._missing:
            self._all_received.set()
        if self.blocking:
            (index,) = INDEX.findall(answer)
            self._set_index(int(index))
        return self.blocking

    def _set_index(self, index: int) -> None:
        self.path = PATHS[self._kind].format(service=self._service, index=index)

    async def connect(self, index: int) -> None:
        """Open all connections, in portions, from several addresses: a node bounds those of one client."""
        self._set_index(index)
        loop = asyncio.get_running_loop()
        for start in range(0, self._count, CONNECT_BATCH):
            numbers = range(start, min(start + CONNECT_BATCH, self._count))
            self._connections += await asyncio.gather(*(self._connect_one(loop, number) for number in numbers))

    async def _connect_one(self, loop: asyncio.AbstractEventLoop, number: int) -> WatchConnection:
        own = (f"127.0.1.{1 + number // PER_ADDRESS}", 0)
        _, follower = await loop.create_connection(
            lambda: WatchConnection(self), "127.0.0.1", self._port, local_addr=own
        )
        return follower

    def expect(self, mark: str) -> None:
        """The next change holds this."""
        self.marker = mark.encode()
        self._missing = len(self._connections)
        self._all_received.clear()
        for follower in self._connections:
            follower.received_at = 0.0

    async def measure(self, begun: float) -> dict[str, float]:
        """Once all have heard of the change: after how long, milliseconds. Raises TimeoutError."""
        async with asyncio.timeout(DELIVERY_TIMEOUT_S):
            await self._all_received.wait()
        after = sorted((follower.received_at - begun) * 1000 for follower in self._connections)
        at = {"p50": len(after) // 2, "p99": len(after) * 99 // 100, "max": -1}
        return {"count": len(after), "lost": self.lost, **{name: round(after[place], 1) for name, place in at.items()}}


async def main() -> None:
    """Commands on stdin: ``connect INDEX``, ``expect MARK``, ``measure MOMENT``; each is answered by a line."""
    parser = argparse.ArgumentParser()
    parser.add_argument("port", type=int)
    parser.add_argument("count", type=int)
    parser.add_argument("service")
    parser.add_argument("kind", choices=PATHS)
    given = parser.parse_args()
    load = WatchLoad(given.port, given.count, given.service, given.kind)
    loop = asyncio.get_running_loop()
    while line := await loop.run_in_executor(None, sys.stdin.readline):
        word, value = line.split()
        answer: object = "done"
        if word == "connect":
            await load.connect(int(value))
        elif word == "expect":
            load.expect(value)
        else:
            answer = await load.measure(float(value))
        print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    uvloop.run(main())
