"""The position of a watch, and the assembly of its lines into batches. Free of I/O."""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from discovery.client.protocol import API, with_query

Batch = Sequence[tuple[bytes, Mapping[str, Any]]]
BatchHandler = Callable[[Batch], object]


def is_progress(batch: Batch) -> bool:
    """Return whether a batch ends with a progress message, which reports no change."""
    _, message = batch[-1]
    return bool(message["kind"] == "progress")


@dataclass
class WatchCursor:
    """A parser that delivers each complete *batch*, which is all changes of one revision, and tracks where to resume.

    Args:
        decode: decodes a line of JSON, or raises ValueError.

    Attributes:
        since: the revision of the last complete batch.
    """

    query: Mapping[str, object]
    since: int | None
    on_batch: BatchHandler
    decode: Callable[[bytes], Any] = json.loads
    _history: str | None = None
    _stream_history: str | None = None
    _batch: list[tuple[bytes, Mapping[str, Any]]] = field(default_factory=list)

    @property
    def path(self) -> str:
        """The path of the request that resumes the watch."""
        return with_query(f"{API}watch", {**self.query, "since": self.since, "history": self._history})

    def start(self, history: str | None) -> None:
        """Start a new stream, and discard an incomplete batch of the previous one."""
        self._stream_history = history
        self._batch = []

    def feed(self, line: bytes) -> bool:
        """Process a line and return whether the stream continues."""
        if not line.endswith(b"\n"):
            return False
        message = self.decode(line)
        if message["kind"] == "end":
            return False
        self._batch.append((line, message))
        if not message.get("more"):
            batch = self._batch
            self._batch = []
            self.since = message["revision"]
            self._history = self._stream_history
            self.on_batch(batch)
        return True
