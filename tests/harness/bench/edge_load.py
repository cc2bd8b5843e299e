"""Many edges of one node in one process: ``python -m harness.bench.edge_load URL COUNT``.

Each has a connection, a state and the following code of a real edge, but neither DNS workers nor an API: as many whole
edges would be three hundred processes. Lines on stdin: ``expect KEY``, and once it was written ``measure MOMENT``;
the answer is JSON. Moments are monotonic seconds, which all processes of a machine share.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import time
from typing import Final

import uvloop

from discovery.edge.feed_client import FeedClient
from discovery.edge.replica import Replica
from discovery.feed.server import FeedHub
from discovery.model import Group

DELIVERY_TIMEOUT_S: Final = 60.0


class ObservedEdge:
    """Looks at what one edge knows whenever that changes; ``at`` is when the key expected was there."""

    def __init__(self, load: EdgeLoad, url: str, number: int) -> None:
        self._load = load
        self._replica = Replica(f"e{number}", FeedHub())
        self._replica.waiting.listeners.append(self)
        self.follower = FeedClient(self._replica, [url])
        self.received_at = 0.0

    def applied(self, group: Group) -> None:
        """A revision was applied."""
        self.replaced()

    def replaced(self) -> None:
        """The state is another."""
        if not self.received_at and self._replica.store.key(self._load.key) is not None:
            self.received_at = time.monotonic()
            self._load.count_receipt()

    def closed(self) -> None:
        """Of no interest."""


class EdgeLoad:
    """All of them; ``key`` is the one that is expected."""

    def __init__(self, url: str, count: int) -> None:
        self.key = ""
        self._missing = 0
        self._all_received = asyncio.Event()
        self._edges = [ObservedEdge(self, url, number) for number in range(count)]
        self._tasks = [asyncio.create_task(ear.follower.run()) for ear in self._edges]

    def expect(self, key: str) -> None:
        """The next key that is to come."""
        self.key = key
        self._missing = len(self._edges)
        self._all_received.clear()
        for ear in self._edges:
            ear.received_at = 0.0

    def count_receipt(self) -> None:
        """One more has it."""
        self._missing -= 1
        if not self._missing:
            self._all_received.set()

    async def latencies_ms(self, begun: float) -> list[float]:
        """Once all have it: after how many milliseconds each, sorted. Raises TimeoutError."""
        async with asyncio.timeout(DELIVERY_TIMEOUT_S):
            await self._all_received.wait()
        return sorted(round((ear.received_at - begun) * 1000, 1) for ear in self._edges)


async def main() -> None:
    """Answer the lines."""
    parser = argparse.ArgumentParser()
    parser.add_argument("url")
    parser.add_argument("count", type=int)
    given = parser.parse_args()
    load = EdgeLoad(given.url, given.count)
    while line := await asyncio.to_thread(sys.stdin.readline):
        word, value = line.split()
        answer: object = "done"
        if word == "expect":
            load.expect(value)
        else:
            answer = await load.latencies_ms(float(value))
        print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    uvloop.run(main())
