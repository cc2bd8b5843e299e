"""Detect that the whole process was paused, during which its cache may have missed changes.

The reconciler cannot tell a pause from a slow request by its own timing. A thread that waits for nothing else can.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator
from typing import Final

PAUSE_S: Final = 3.0  # a longer gap between ticks is a pause
TICK_S: Final = 0.25


class PauseDetector:
    """A record of gaps in the running time of the process. Thread-safe."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._ticked_at = clock()
        self._resumed_at = float("-inf")

    def tick(self) -> float:
        """Record that the process is running. Return the time at which its last pause ended."""
        with self._lock:
            now = self._clock()
            if now - self._ticked_at > PAUSE_S:
                self._resumed_at = now
            self._ticked_at = now
            return self._resumed_at

    @contextlib.contextmanager
    def ticking(self) -> Iterator[None]:
        """Tick in a thread for the duration of the context."""
        stopped = threading.Event()

        def run() -> None:
            while not stopped.wait(TICK_S):
                self.tick()

        threading.Thread(target=run, name="pause-detector", daemon=True).start()
        try:
            yield
        finally:
            stopped.set()
