"""One piece of work for many: when enough have come, or when the time between two is over.

What a heartbeat costs beyond its own HTTP request is a message between nodes; under load that one serves many. Who
comes after a pause, or one after the other, is served at once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final


class Batcher:
    """Those who come join; the work is done for all of them. Made in the running loop.

    Args:
        work: done in a turn of the loop of its own, after whatever came in the same one.
        between_s: from one time to the next, seconds, unless enough wait before.
        enough: do not wait any longer once so many have joined.
    """

    def __init__(self, flush: Callable[[], None], interval_s: float, threshold: int) -> None:
        self._loop: Final = asyncio.get_running_loop()
        self._flush: Final = flush
        self._interval_s: Final = interval_s
        self._threshold: Final = threshold
        self._count = 0
        self._next_flush_at = float("-inf")
        self._handle: asyncio.Handle | None = None

    def add(self, count: int = 1) -> None:
        """So many more."""
        loop = self._loop
        before, self._count = self._count, self._count + count
        if before < self._threshold <= self._count:
            if self._handle is not None:
                self._handle.cancel()
            self._handle = loop.call_soon(self._run)
        elif self._handle is None:
            self._handle = loop.call_later(max(0.0, self._next_flush_at - loop.time()), self._run)

    def reset(self) -> None:
        """The work is done for all who came, now, by whomever; without any this says nothing."""
        if self._handle is None:
            return
        self._handle.cancel()
        self._handle = None
        lone, self._count = self._count <= 1, 0
        self._next_flush_at = float("-inf") if lone else self._loop.time() + self._interval_s

    def _run(self) -> None:
        self.reset()
        self._flush()
