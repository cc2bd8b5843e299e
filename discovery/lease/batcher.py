"""One piece of work for many: when enough have come, or when the time between two is over.

What a heartbeat costs beyond its own HTTP request is a message between nodes; under load that one serves many. Who
comes after a pause, or one after the other, is served at once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final


class Gathering:
    """Those who come join; the work is done for all of them. Made in the running loop.

    Args:
        work: done in a turn of the loop of its own, after whatever came in the same one.
        between_s: from one time to the next, seconds, unless enough wait before.
        enough: do not wait any longer once so many have joined.
    """

    def __init__(self, work: Callable[[], None], between_s: float, enough: int) -> None:
        self._loop: Final = asyncio.get_running_loop()
        self._work: Final = work
        self._between_s: Final = between_s
        self._enough: Final = enough
        self._count = 0
        self._next = float("-inf")
        self._handle: asyncio.Handle | None = None

    def join(self, count: int = 1) -> None:
        """So many more."""
        loop = self._loop
        before, self._count = self._count, self._count + count
        if before < self._enough <= self._count:
            if self._handle is not None:
                self._handle.cancel()
            self._handle = loop.call_soon(self._begin)
        elif self._handle is None:
            self._handle = loop.call_later(max(0.0, self._next - loop.time()), self._begin)

    def done(self) -> None:
        """The work is done for all who came, now, by whomever; without any this says nothing."""
        if self._handle is None:
            return
        self._handle.cancel()
        self._handle = None
        lone, self._count = self._count <= 1, 0
        self._next = float("-inf") if lone else self._loop.time() + self._between_s

    def _begin(self) -> None:
        self.done()
        self._work()
