"""Health and ranking of upstream servers. No I/O.

An upstream is *down* after three consecutive failures. It is then tried last, and probed with exponential backoff until
it responds. If all upstreams are down, all are still tried, so a wrong health state cannot cause an outage.
"""

from collections.abc import Callable, Sequence
from typing import Final

from discovery.base.retry.backoff import retry_delay_s
from discovery.base.syntax import inputs

FAILURES_MAX: Final = 3
BACKOFF_S_MIN: Final = 1.0
BACKOFF_S_MAX: Final = 30.0
NO_EDNS_S: Final = 900.0  # how long to omit EDNS after an upstream rejected it
_RTT_WEIGHT: Final = 0.25  # weight of a new sample in the moving average
_EXPLORE_EVERY: Final = 16  # one query in this many goes to a random upstream first, to keep all RTT estimates current

Random = Callable[[int], int]  # getrandbits


class Upstream:
    """An upstream server and its health.

    Attributes:
        consecutive_failures: queries without a response since the last response.
        edns: whether it supports EDNS, or ``None`` if not yet known.
        rtt_s: moving average of the round-trip time.
        queries, responses, failures_total, mismatches: counters since the worker started.
    """

    def __init__(self, host: str, port: int) -> None:
        self.host = host
        self.port = port
        self.consecutive_failures = 0
        self.edns: bool | None = None
        self.queries = 0
        self.responses = 0
        self.failures_total = 0
        self.mismatches = 0
        self.rtt_s = 0.0
        self.probing = False
        self._probe_at = 0.0
        self._no_edns_until = 0.0

    @property
    def address(self) -> str:
        """The address as ``HOST:PORT``."""
        return inputs.join_host_port(self.host, self.port)

    @property
    def is_down(self) -> bool:
        """Whether the last ``FAILURES_MAX`` queries all failed."""
        return self.consecutive_failures >= FAILURES_MAX

    def record_response(self, rtt_s: float) -> None:
        """Record a response. Any RCODE shows that the upstream is alive."""
        self.responses += 1
        self.consecutive_failures = 0
        self.rtt_s = rtt_s if not self.rtt_s else self.rtt_s + _RTT_WEIGHT * (rtt_s - self.rtt_s)

    def record_failure(self, now: float, bits: int) -> None:
        """Record a timeout or a network error. ``bits`` are 8 random bits that add jitter to the next probe."""
        self.failures_total += 1
        self.consecutive_failures += 1
        if self.is_down:
            delay_s = retry_delay_s(self.consecutive_failures - FAILURES_MAX + 1, BACKOFF_S_MAX, min_s=BACKOFF_S_MIN)
            self._probe_at = now + delay_s * (1 + (bits & 0xFF) / 1024)

    def probe_due(self, now: float) -> bool:
        """Return whether a health probe should be sent now."""
        return self.is_down and not self.probing and now >= self._probe_at

    def disable_edns(self, now: float) -> None:
        """Record that the upstream does not support EDNS (RFC 6891 section 7)."""
        self.edns = False
        self._no_edns_until = now + NO_EDNS_S

    def use_edns(self, now: float) -> bool:
        """Return whether the next query should use EDNS."""
        return self.edns is not False or now >= self._no_edns_until


class Pool:
    """The upstreams of one forward zone, in the configured order."""

    def __init__(self, upstreams: Sequence[Upstream]) -> None:
        self.upstreams = list(upstreams)

    @property
    def is_down(self) -> bool:
        """Whether all upstreams are down."""
        return all(upstream.is_down for upstream in self.upstreams)

    def ranked(self, random: Random) -> list[Upstream]:
        """Return the upstreams in the order to try them: up before down, then by RTT, unmeasured ones first."""
        ranked = sorted(self.upstreams, key=lambda upstream: (upstream.is_down, upstream.rtt_s))
        if len(ranked) > 1 and random(32) % _EXPLORE_EVERY == 0:
            up = sum(not upstream.is_down for upstream in ranked)
            ranked.insert(0, ranked.pop(random(32) % max(up, 1)))
        return ranked
