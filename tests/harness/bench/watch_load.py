"""Run thousands of clients that follow one service on one node: ``python -m harness.bench.watch_load``.

Each client has its own connection and uses a watch, or a blocking query that it repeats immediately. Commands are read
from stdin (see :func:`main`) and results are written to stdout as JSON. Times are monotonic seconds, which are the same
for all processes of a machine.
"""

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
RETRY_AFTER: Final = re.compile(rb"HTTP/1.1 503 .*?\r\nRetry-After: (\d+)", re.DOTALL)
PATHS: Final = {
    "watch": "/api/v1/watch?namespace=default&service={service}",
    "blocking": "/api/v1/namespaces/default/services/{service}/instances?index={index}&wait=600s",
    "consul": "/v1/health/service/{service}?index={index}&wait=600s",
}


class WatchConnection(asyncio.Protocol):
    """One client connection. ``received_at`` is when it received the change."""

    def __init__(self, load: WatchLoad) -> None:
        self._load = load
        self._transport: asyncio.Transport | None = None
        self._request = b""
        self._buffer = b""
        self.received_at = 0.0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop has its own transport classes
        self.send_request()

    def send_request(self) -> None:
        self._request = b"GET %s HTTP/1.1\r\nHost: localhost\r\n\r\n" % self._load.path.encode()
        self._write_request()

    def _write_request(self) -> None:
        assert self._transport is not None
        self._transport.write(self._request)

    def data_received(self, data: bytes) -> None:
        """Record the time at which the expected change arrives. Repeat a request that an overloaded node has shed."""
        if rejection := RETRY_AFTER.match(data):
            asyncio.get_running_loop().call_later(int(rejection[1]), self._write_request)
            return
        if self.received_at:
            return
        self._buffer += data  # a response may arrive in chunks
        if self._load.marker and self._load.marker in self._buffer:
            self.received_at = time.monotonic()
            if self._load.count_receipt(
                self._buffer
            ):  # Defer the next request until the other connections have been read, as if each client had its own host.
                asyncio.get_running_loop().call_soon(self.send_request)
            self._buffer = b""
        elif not self._load.blocking:
            self._buffer = self._buffer[-len(self._load.marker) :]

    def connection_lost(self, exc: Exception | None) -> None:
        """Count the lost connection. The node must not close any."""
        self._load.lost += 1


class WatchLoad:
    """All client connections of this process.

    Attributes:
        marker: bytes that identify the expected change.
        lost: the number of connections that were closed.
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

    def count_receipt(self, response: bytes) -> bool:
        """Record that one more client has the change. Return whether it must send another blocking query."""
        self._missing -= 1
        if not self._missing:
            self._all_received.set()
        if self.blocking:
            (index,) = INDEX.findall(response)
            self._set_index(int(index))
        return self.blocking

    def _set_index(self, index: int) -> None:
        self.path = PATHS[self._kind].format(service=self._service, index=index)

    async def connect(self, index: int) -> None:
        """Open all connections in batches.

        Use several source addresses, because a node limits connections per client.
        """
        self._set_index(index)
        loop = asyncio.get_running_loop()
        for start in range(0, self._count, CONNECT_BATCH):
            numbers = range(start, min(start + CONNECT_BATCH, self._count))
            self._connections += await asyncio.gather(*(self._connect_one(loop, number) for number in numbers))

    async def _connect_one(self, loop: asyncio.AbstractEventLoop, number: int) -> WatchConnection:
        local_address = (f"127.0.1.{1 + number // PER_ADDRESS}", 0)
        _, connection = await loop.create_connection(
            lambda: WatchConnection(self), "127.0.0.1", self._port, local_addr=local_address
        )
        return connection

    def expect(self, marker: str) -> None:
        """Start waiting for a change that contains ``marker``."""
        self.marker = marker.encode()
        self._missing = len(self._connections)
        self._all_received.clear()
        for connection in self._connections:
            connection.received_at = 0.0

    async def measure(self, started: float) -> dict[str, float]:
        """Wait until all clients have the change and return the delays in milliseconds. Raises TimeoutError."""
        async with asyncio.timeout(DELIVERY_TIMEOUT_S):
            await self._all_received.wait()
        delays = sorted((connection.received_at - started) * 1000 for connection in self._connections)
        positions = {"p50": len(delays) // 2, "p99": len(delays) * 99 // 100, "max": -1}
        return {
            "count": len(delays),
            "lost": self.lost,
            **{name: round(delays[position], 1) for name, position in positions.items()},
        }


async def main() -> None:
    """Execute ``connect INDEX``, ``expect MARKER`` and ``measure TIME`` from stdin. Print one line for each."""
    parser = argparse.ArgumentParser()
    parser.add_argument("port", type=int)
    parser.add_argument("count", type=int)
    parser.add_argument("service")
    parser.add_argument("kind", choices=PATHS)
    options = parser.parse_args()
    load = WatchLoad(options.port, options.count, options.service, options.kind)
    loop = asyncio.get_running_loop()
    while line := await loop.run_in_executor(None, sys.stdin.readline):
        command, value = line.split()
        response: object = "done"
        if command == "connect":
            await load.connect(int(value))
        elif command == "expect":
            load.expect(value)
        else:
            response = await load.measure(float(value))
        print(json.dumps(response), flush=True)


if __name__ == "__main__":
    uvloop.run(main())
