"""The position of a watch, and the assembly of its lines into groups. Free of I/O."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from discovery.client.protocol import API, with_query

Group = Sequence[tuple[bytes, Mapping[str, Any]]]
GroupHandler = Callable[[Group], object]


def is_progress(group: Group) -> bool:
    """Return whether a group ends with a progress message, which reports no change."""
    _, message = group[-1]
    return bool(message["kind"] == "progress")


class WatchCursor:
    """A parser that delivers each complete *group*, which is all changes of one revision, and tracks where to resume.

    Args:
        decode: decodes a line of JSON, or raises ValueError.

    Attributes:
        since: the revision of the last complete group.
    """

    def __init__(
        self,
        query: Mapping[str, object],
        since: int | None,
        on_group: GroupHandler,
        decode: Callable[[bytes], Any] = json.loads,
    ) -> None:
        self.since = since
        self._decode = decode
        self._query = dict(query)
        self._on_group = on_group
        self._history: str | None = None
        self._stream_history: str | None = None
        self._group: list[tuple[bytes, Mapping[str, Any]]] = []

    @property
    def path(self) -> str:
        """The path of the request that resumes the watch."""
        return with_query(f"{API}watch", {**self._query, "since": self.since, "history": self._history})

    def start(self, history: str | None) -> None:
        """Start a new stream, and discard an incomplete group of the previous one."""
        self._stream_history = history
        self._group = []

    def feed(self, line: bytes) -> bool:
        """Process a line and return whether the stream continues."""
        if not line.endswith(b"\n"):
            return False
        message = self._decode(line)
        if message["kind"] == "end":
            return False
        self._group.append((line, message))
        if not message.get("more"):
            group = self._group
            self._group = []
            self.since = message["revision"]
            self._history = self._stream_history
            self._on_group(group)
        return True
