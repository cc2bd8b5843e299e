"""Record when each revision of the feed arrives at many edges, and derive the delays of writes. No I/O."""

from __future__ import annotations

import functools
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Mapping

from discovery.feed import edge_frames, frames


@functools.lru_cache(4_096)
def _revisions_in(body: bytes) -> tuple[int, int] | None:
    """Return the first and the last revision of a frame. The edges of a node get the same frames, so one decodes."""
    frame = edge_frames.decode(body)
    if isinstance(frame, edge_frames.End):
        raise ConnectionError(f"a node ended the feed: {frame.detail}")
    if isinstance(frame, edge_frames.State):
        return None
    revisions = list(dict.fromkeys(row[0] for row in frame.rows))
    assert revisions == list(range(revisions[0], revisions[-1] + 1)), f"a frame has a gap: {revisions}"
    return revisions[0], revisions[-1]


class Arrivals:
    """The progress of one feed connection, which must deliver every revision after ``revision`` once and in order.

    Attributes:
        log: the revision that the edge had after each read, and the time of that read.
    """

    def __init__(self, revision: int) -> None:
        self.revision = revision
        self.log: list[tuple[int, float]] = []
        self._splitter = frames.Splitter()

    def receive(self, data: bytes, now: float) -> None:
        """Check and record the next bytes of the feed. Raises ConnectionError at its end."""
        before = self.revision
        for first, last in filter(None, map(_revisions_in, self._splitter.push(data))):
            assert first == self.revision + 1, f"an edge got revision {first} after {self.revision}"
            self.revision = last
        if self.revision != before:
            self.log.append((self.revision, now))


def delays_ms(due: Mapping[int, float], edges: Iterable[Arrivals]) -> Counter[int]:
    """Count the delays of all pairs of a write and an edge. ``due`` has the time of each write, by its revision."""
    revisions = sorted(due)
    times = [due[revision] for revision in revisions]
    delays = Counter[int]()
    for edge in edges:
        start = 0
        for revision, arrived in edge.log:
            end = bisect_right(revisions, revision)
            delays.update([round((arrived - time) * 1000) for time in times[start:end]])
            start = end
        assert start == len(revisions), f"an edge lacks revision {revisions[start]}"
    return delays


def percentile(counts: Counter[int], percent: float) -> int:
    """Return the lowest value that at least ``percent`` of the counted values do not exceed."""
    remaining = counts.total() * percent / 100
    for value in sorted(counts):
        remaining -= counts[value]
        if remaining <= 0:
            return value
    raise ValueError("nothing was counted")
