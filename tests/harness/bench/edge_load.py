"""Run many edges of one node in one process: ``python -m harness.bench.edge_load URL COUNT``.

Each edge has a real connection, replica and feed client, but no DNS workers and no API. A hundred complete edges would
need three hundred processes.

Commands on stdin are ``expect KEY`` and, after the key was written, ``measure TIME``. Each gets a line of JSON in
response. Times are monotonic seconds, which are the same for all processes of a machine.
"""

import argparse
import asyncio
import json
import sys
import time
from typing import Final

import uvloop

from discovery.base.model import ChangeSet
from discovery.cluster.feed.server import FeedHub
from discovery.daemon.edge.feed_client import FeedClient
from discovery.daemon.edge.replica import Replica

DELIVERY_TIMEOUT_S: Final = 60.0


class ObservedEdge:
    """One edge. ``received_at`` is when the expected key appeared in its replica."""

    def __init__(self, load: EdgeLoad, url: str, number: int) -> None:
        self._load = load
        self._replica = Replica(f"e{number}", FeedHub())
        self._replica.waiting.listeners.append(self)
        self.follower = FeedClient(self._replica, [url])
        self.received_at = 0.0

    def applied(self, change_set: ChangeSet) -> None:
        """Look for the key after a revision was applied."""
        self.replaced()

    def replaced(self) -> None:
        """Look for the key after the state was replaced."""
        if not self.received_at and self._replica.store.key(self._load.key) is not None:
            self.received_at = time.monotonic()
            self._load.count_receipt()


class EdgeLoad:
    """All edges of this process. ``key`` is the key that they wait for."""

    def __init__(self, url: str, count: int) -> None:
        self.key = ""
        self._missing = 0
        self._all_received = asyncio.Event()
        self._edges = [ObservedEdge(self, url, number) for number in range(count)]
        self._tasks = [asyncio.create_task(edge.follower.run()) for edge in self._edges]

    def expect(self, key: str) -> None:
        """Start waiting for a new key."""
        self.key = key
        self._missing = len(self._edges)
        self._all_received.clear()
        for edge in self._edges:
            edge.received_at = 0.0

    def count_receipt(self) -> None:
        """Record that one more edge has received the key."""
        self._missing -= 1
        if not self._missing:
            self._all_received.set()

    async def latencies_ms(self, started: float) -> list[float]:
        """Wait until all edges have the key and return their sorted delays. Raises TimeoutError."""
        async with asyncio.timeout(DELIVERY_TIMEOUT_S):
            await self._all_received.wait()
        return sorted(round((edge.received_at - started) * 1000, 1) for edge in self._edges)


async def main() -> None:
    """Execute the commands on stdin."""
    parser = argparse.ArgumentParser()
    parser.add_argument("url")
    parser.add_argument("count", type=int)
    options = parser.parse_args()
    load = EdgeLoad(options.url, options.count)
    while line := await asyncio.to_thread(sys.stdin.readline):
        command, value = line.split()
        response: object = "done"
        if command == "expect":
            load.expect(value)
        else:
            response = await load.latencies_ms(float(value))
        print(json.dumps(response), flush=True)


if __name__ == "__main__":
    uvloop.run(main())
