"""The queue of services to reconcile."""

from __future__ import annotations

import threading
from collections.abc import Iterable

from discovery.sync.engine.model import Key


class WorkQueue:
    """A first-in, first-out queue that holds each service at most once. Thread-safe."""

    def __init__(self) -> None:
        self._changed: dict[Key, None] = {}
        self._background: dict[Key, None] = {}
        self._condition = threading.Condition()

    def __len__(self) -> int:
        with self._condition:
            return len(self._changed.keys() | self._background.keys())

    def add(self, keys: Iterable[Key], *, background: bool = False) -> None:
        """Queue services. Those in the ``background`` wait until no other is queued."""
        with self._condition:
            (self._background if background else self._changed).update(dict.fromkeys(keys))
            self._condition.notify_all()

    def pop(self, timeout_s: float) -> Key | None:
        """Remove and return the next service, or ``None`` after the timeout."""
        with self._condition:
            if not self._condition.wait_for(lambda: self._changed or self._background, timeout_s):
                return None
            key = next(iter(self._changed or self._background))
            self._changed.pop(key, None)
            self._background.pop(key, None)
            return key
