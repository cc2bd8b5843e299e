"""Batching by count or time.

Each heartbeat needs a message between nodes. Under load, one message serves many heartbeats. A request that arrives
after an idle period, or from a single sequential client, is not delayed.
"""

import asyncio
from collections.abc import Callable
from typing import Final


class Batcher:
    """A trigger that calls ``flush`` once for many pending items. Create it in the running event loop.

    Args:
        flush: called in a later loop iteration, after all items of the current one were added.
        interval_s: minimum time between flushes, unless the threshold is reached.
        threshold: number of pending items that triggers an immediate flush.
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
        """Count ``count`` more pending items and schedule a flush."""
        loop = self._loop
        before, self._count = self._count, self._count + count
        if before < self._threshold <= self._count:
            if self._handle is not None:
                self._handle.cancel()
            self._handle = loop.call_soon(self._run)
        elif self._handle is None:
            self._handle = loop.call_later(max(0.0, self._next_flush_at - loop.time()), self._run)

    def reset(self) -> None:
        """Mark all pending items as flushed and cancel the scheduled flush. Does nothing if none are pending."""
        if self._handle is None:
            return
        self._handle.cancel()
        self._handle = None
        was_single, self._count = self._count <= 1, 0
        self._next_flush_at = float("-inf") if was_single else self._loop.time() + self._interval_s

    def _run(self) -> None:
        self.reset()
        self._flush()
