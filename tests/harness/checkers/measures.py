"""Evaluate what the clients of :mod:`discovery.cli.drill.workload` have recorded."""

from collections.abc import Sequence

from discovery.cli.drill.report.observations import NO_ANSWER, SERVFAIL, Reply, longest_gap
from discovery.cli.drill.workload import DnsProbe, Writers


def acknowledged_since(writers: Writers, moment: float) -> int:
    """Return the number of acknowledged writes that were sent at or after ``moment``."""
    return sum(attempt.acknowledged and attempt.sent >= moment for attempt in writers.attempts)


def longest_write_gap(writers: Writers, begin: float, end: float) -> float:
    """Return the longest interval without an acknowledged write between two times, in seconds."""
    return longest_gap([attempt.answered for attempt in writers.attempts if attempt.acknowledged], begin, end)


def wrong_replies(probe: DnsProbe, name: str, expected: set[str], begin: float, end: float) -> list[Reply]:
    """Return the responses in an interval that lack an expected address. SERVFAIL responses are excluded."""
    return [
        reply
        for reply in probe.replies.get(name, [])
        if reply.rcode not in (NO_ANSWER, SERVFAIL)
        and begin <= reply.sent
        and reply.answered <= end
        and not expected <= reply.addresses
    ]


def unanswered_queries(probe: DnsProbe, begin: float, end: float) -> list[Reply]:
    """Return the queries sent in an interval that timed out."""
    return [reply for reply in _replies(probe, NO_ANSWER) if begin <= reply.sent <= end]


def servfail_replies(probe: DnsProbe, begin: float, end: float) -> list[Reply]:
    """Return the SERVFAIL responses in an interval."""
    return [reply for reply in _replies(probe, SERVFAIL) if begin <= reply.sent and reply.answered <= end]


def _replies(probe: DnsProbe, rcode: int) -> list[Reply]:
    return [reply for replies in probe.replies.values() for reply in replies if reply.rcode == rcode]


def distribution(values: Sequence[float], unit: str = "s") -> str:
    """Format the minimum, median, 90th percentile and maximum: ``min 0.012 p50 0.034 … s (n=50)``."""
    if not values:
        return "no values"
    ordered = sorted(values)

    def quantile(fraction: float) -> float:
        return ordered[min(len(ordered) - 1, int(fraction * len(ordered)))]

    quantiles = f"p50 {quantile(0.5):.3f} p90 {quantile(0.9):.3f}"
    return f"min {ordered[0]:.3f} {quantiles} max {ordered[-1]:.3f} {unit} (n={len(ordered)})"
