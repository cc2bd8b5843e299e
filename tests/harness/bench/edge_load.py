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

from discovery.edge.feed_client import Follower
from discovery.edge.replica import Replica
from discovery.feed.server import Hub
from discovery.model import Group

HEARD_S_MAX: Final = 60.0


class Ear:
    """Looks at what one edge knows whenever that changes; ``at`` is when the key expected was there."""

    def __init__(self, load: Load, url: str, number: int) -> None:
        self._load = load
        self._replica = Replica(f"e{number}", Hub())
        self._replica.waiting.followers.append(self)
        self.follower = Follower(self._replica, [url])
        self.at = 0.0

    def applied(self, group: Group) -> None:
        """A revision was applied."""
        self.replaced()

    def replaced(self) -> None:
        """The state is another."""
        if not self.at and self._replica.store.key(self._load.key) is not None:
            self.at = time.monotonic()
            self._load.heard()

    def closed(self) -> None:
        """Of no interest."""


class Load:
    """All of them; ``key`` is the one that is expected."""

    def __init__(self, url: str, count: int) -> None:
        self.key = ""
        self._missing = 0
        self._all = asyncio.Event()
        self._ears = [Ear(self, url, number) for number in range(count)]
        self._tasks = [asyncio.create_task(ear.follower.run()) for ear in self._ears]

    def expect(self, key: str) -> None:
        """The next key that is to come."""
        self.key = key
        self._missing = len(self._ears)
        self._all.clear()
        for ear in self._ears:
            ear.at = 0.0

    def heard(self) -> None:
        """One more has it."""
        self._missing -= 1
        if not self._missing:
            self._all.set()

    async def after(self, begun: float) -> list[float]:
        """Once all have it: after how many milliseconds each, sorted. Raises TimeoutError."""
        async with asyncio.timeout(HEARD_S_MAX):
            await self._all.wait()
        return sorted(round((ear.at - begun) * 1000, 1) for ear in self._ears)


async def main() -> None:
    """Answer the lines."""
    parser = argparse.ArgumentParser()
    parser.add_argument("url")
    parser.add_argument("count", type=int)
    given = parser.parse_args()
    load = Load(given.url, given.count)
    while line := await asyncio.to_thread(sys.stdin.readline):
        word, value = line.split()
        answer: object = "done"
        if word == "expect":
            load.expect(value)
        else:
            answer = await load.after(float(value))
        print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    uvloop.run(main())
