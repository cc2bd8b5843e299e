"""The queue of services to reconcile."""

import threading
from collections import OrderedDict
from collections.abc import Iterable
from typing import Final

from discovery.integrations.syncs.engine.model import Key

BACKGROUND_EVERY: Final = 10  # at least one in this many services is from the background, so that it cannot starve


class WorkQueue:
    """A first-in, first-out queue that holds each service at most once. Thread-safe."""

    def __init__(self) -> None:
        # Not dicts, whose first item takes linear time to find after many removals.
        self._changed: OrderedDict[Key, None] = OrderedDict()
        self._background: OrderedDict[Key, None] = OrderedDict()
        self._overtaken = 0
        self._condition = threading.Condition()

    def __len__(self) -> int:
        with self._condition:
            return len(self._changed) + len(self._background)

    def add(self, keys: Iterable[Key], *, background: bool = False) -> None:
        """Queue services. Others overtake those in the ``background``."""
        with self._condition:
            for key in keys:
                if not background:
                    self._background.pop(key, None)
                    self._changed[key] = None
                elif key not in self._changed:
                    self._background[key] = None
            self._condition.notify_all()

    def pop(self, timeout_s: float) -> Key | None:
        """Remove and return the next service, or ``None`` after the timeout."""
        with self._condition:
            if not self._condition.wait_for(lambda: self._changed or self._background, timeout_s):
                return None
            self._overtaken = (self._overtaken + 1) % BACKGROUND_EVERY if self._changed and self._background else 0
            queue = self._changed if self._overtaken or not self._background else self._background
            return queue.popitem(last=False)[0]
