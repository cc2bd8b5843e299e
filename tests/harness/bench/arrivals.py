"""Record when each revision of the feed arrives at many edges, and derive the delays of writes. No I/O."""

import functools
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Mapping

from discovery.cluster.feed import edge_frames, frames


@functools.lru_cache(4_096)
def _revisions_in(chunk: bytes) -> tuple[int, ...]:
    """Return the revisions in an HTTP chunk. The edges of a node get the same chunks, so only one of them decodes."""
    (frame,) = map(edge_frames.decode, frames.Splitter().push(chunk))
    if isinstance(frame, edge_frames.End):
        raise ConnectionError(f"a node ended the feed: {frame.detail}")
    return tuple(dict.fromkeys(row[0] for row in frame.rows)) if isinstance(frame, edge_frames.ChangeSets) else ()


@functools.lru_cache(256)
def _parse(data: bytes) -> tuple[range, bytes]:
    """Return the revisions in the complete chunks of a chunked body, and the remaining bytes."""
    revisions: list[int] = []
    start = 0
    while (line_end := data.find(b"\r\n", start)) >= 0:
        end = line_end + 2 + int(data[start:line_end], 16)
        if len(data) < end + 2:
            break
        revisions += _revisions_in(data[line_end + 2 : end])
        start = end + 2
    span = range(revisions[0], revisions[-1] + 1) if revisions else range(0)
    assert revisions == list(span), f"revisions are missing or out of order: {revisions}"
    return span, data[start:]


class Arrivals:
    """The progress of one feed connection, which must deliver every revision after ``revision`` once and in order.

    Attributes:
        log: the revision that the edge had after each read, and the time of that read.
    """

    def __init__(self, revision: int) -> None:
        self.revision = revision
        self.log: list[tuple[int, float]] = []
        self._unparsed = b""

    def receive(self, data: bytes, now: float) -> None:
        """Check and record the next bytes of the feed's chunked body. Raises ConnectionError at its end."""
        revisions, self._unparsed = _parse(self._unparsed + data)
        if revisions:
            assert revisions[0] == self.revision + 1, f"an edge got revision {revisions[0]} after {self.revision}"
            self.revision = revisions[-1]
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
