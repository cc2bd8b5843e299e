"""The raw observations of a drill: the outcome of each request, and timeline events. No I/O.

All times come from the drill's own monotonic clock. They are never compared with a node's clock.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

FORMERR: Final = 1
SERVFAIL: Final = 2
NO_ANSWER: Final = -1  # used as the rcode of a query that timed out


@dataclass(frozen=True, slots=True)
class WriteAttempt:
    """One write, with its send time, response time and HTTP status (0 if the connection failed)."""

    key: str
    value: bytes
    sent: float
    answered: float
    status: int

    @property
    def acknowledged(self) -> bool:
        """Whether the cluster confirmed the write as durable."""
        return 200 <= self.status < 300

    @property
    def rejected(self) -> bool:
        """Whether the cluster guaranteed that the write was not applied (guarantee 7 in docs/guarantees.md)."""
        return self.status == 503


@dataclass(frozen=True, slots=True)
class HeartbeatAttempt:
    """One heartbeat, with its send time, response time and HTTP status."""

    sent: float
    answered: float
    status: int


@dataclass(frozen=True, slots=True)
class Reply:
    """The outcome of one DNS query. ``rcode`` is -1 after a timeout."""

    sent: float
    answered: float
    rcode: int
    addresses: frozenset[str]
    port: int


@dataclass(slots=True)
class ReadCounts:
    """Outcomes of the reads of one URL. Reads still in flight at the end are not counted.

    Args:
        answered: complete 200 responses.
        deferred: 429 and 503 responses with ``Retry-After``. The client waits that long.
        failed: other responses, truncated bodies, connection errors and timeouts.
        error: the reason for the last failure.
    """

    answered: int = 0
    deferred: int = 0
    failed: int = 0
    error: str = ""


@dataclass(frozen=True, slots=True)
class Span:
    """A time interval."""

    begin: float
    end: float

    @property
    def seconds(self) -> float:
        """The duration."""
        return self.end - self.begin

    def contains(self, moment: float) -> bool:
        """Return whether ``moment`` is in the interval, including its ends."""
        return self.begin <= moment <= self.end


@dataclass(frozen=True, slots=True)
class Mark:
    """A timeline event. ``is_action`` is true for the drill's own actions and false for events in the cluster."""

    at: float
    text: str
    is_action: bool = True


@dataclass(frozen=True, slots=True)
class LeaderTerm:
    """The leader from ``since`` on, as the nodes reported it. ``None`` means that no node knew a leader."""

    since: float
    leader: str | None
    term: int


def subtract_spans(span: Span, holes: Iterable[Span]) -> list[Span]:
    """Return the parts of ``span`` that are outside ``holes``."""
    parts, begin = [], span.begin
    for hole in sorted(holes, key=lambda hole: hole.begin):
        if hole.end <= begin or hole.begin >= span.end:
            continue
        if hole.begin > begin:
            parts.append(Span(begin, hole.begin))
        begin = hole.end
    if begin < span.end:
        parts.append(Span(begin, span.end))
    return parts


def longest_gap(moments: Iterable[float], begin: float, end: float) -> float:
    """Return the longest interval between consecutive ``moments``, counting ``begin`` and ``end``, in seconds."""
    marks = [begin, *sorted(moment for moment in moments if begin <= moment <= end), end]
    return max(later - earlier for earlier, later in pairwise(marks))


def distribution(values: Sequence[float], unit: str = "s") -> str:
    """Format the minimum, median, 90th percentile and maximum: ``min 0.012 p50 0.034 … s (n=50)``."""
    if not values:
        return "no values"
    ordered = sorted(values)

    def quantile(fraction: float) -> float:
        return ordered[min(len(ordered) - 1, int(fraction * len(ordered)))]

    quantiles = f"p50 {quantile(0.5):.3f} p90 {quantile(0.9):.3f}"
    return f"min {ordered[0]:.3f} {quantiles} max {ordered[-1]:.3f} {unit} (n={len(ordered)})"
