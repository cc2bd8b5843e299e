"""One question on its way to other servers: who waits for it, whom it was sent to, and when to look at it again.

Pure.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final, Protocol

from discovery import limits
from discovery.dns.forward.cache import CacheKey
from discovery.dns.forward.message import UpstreamResponse, UpstreamQuery
from discovery.dns.forward.upstreams import Upstream
from discovery.dns.protocol.sections import Response

SERVE_STALE_AFTER_S: Final = 1.8  # RFC 8767 section 5: after this an answer that held once is better than none

ResponseCallback = Callable[[Response], None]
QueryKey = tuple[CacheKey, tuple[bytes, ...]]  # what is asked, and the ids that it came through


class Attempt:
    """One message to one server. ``handle`` is the shell's. ``flight`` ``None``: looks after a server that was down."""

    __slots__ = ("pending", "mismatches", "handle", "query", "sent_at", "tcp", "upstream")

    def __init__(self, flight: PendingQuery | None, upstream: Upstream, sent: UpstreamQuery, now: float, *, tcp: bool) -> None:
        self.pending = flight
        self.upstream = upstream
        self.query = sent
        self.sent_at = now
        self.tcp = tcp
        self.mismatches = 0
        self.handle: Any = None


class Transport(Protocol):
    """Who sends: the shell."""

    def start(self, attempt: Attempt) -> bool:
        """Send the attempt's message by UDP, or TCP when it is a stream; false when that cannot be done now."""

    def stop(self, attempt: Attempt) -> None:
        """Listen for its answer no more."""


class PendingQuery:
    """One question on its way, for everybody who waits for it and came the same way.

    Args:
        course: what is asked, and ids of our servers that it came through.
        own_id: of this one.
    """

    __slots__ = (
        "attempts", "query_key", "deadline", "truncated_reply", "failed_upstreams", "key", "next_attempt_at", "upstreams", "path", "started_at",
        "timer_id", "served_stale", "tries", "waiters",
    )  # fmt: skip

    def __init__(self, course: QueryKey, order: list[Upstream], own_id: bytes, now: float) -> None:
        self.query_key = course
        self.key = course[0]
        self.upstreams = order
        self.path = [*course[1], own_id]
        self.started_at = now
        self.deadline = now + limits.DNS_FORWARD_S_MAX
        self.next_attempt_at = now
        self.tries = 0
        self.timer_id = 0  # number of the timer that counts
        self.attempts: list[Attempt] = []
        self.waiters: list[tuple[str, ResponseCallback]] = []
        self.failed_upstreams: set[Upstream] = set()  # have answered that they cannot, or cannot be reached
        self.truncated_reply: UpstreamResponse | None = None
        self.served_stale = False

    def next_wakeup(self) -> float:
        """When it should be looked at again."""
        wake = min(self.deadline, self.next_attempt_at)
        return wake if self.served_stale else min(wake, self.started_at + SERVE_STALE_AFTER_S)


class PendingQueries:
    """All that are on their way, by course.

    Who forges answers has as many chances with each as questions for the name are open (RFC 5452 section 5), and a
    client may make up as many ways as he likes: beyond a few, those who came another way share a flight.
    """

    def __init__(self) -> None:
        self._by_key: dict[CacheKey, dict[tuple[bytes, ...], PendingQuery]] = {}
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[PendingQuery]:
        return iter([flight for alike in self._by_key.values() for flight in alike.values()])

    def __contains__(self, flight: PendingQuery) -> bool:
        return self._by_key.get(flight.key, {}).get(flight.query_key[1]) is flight

    def find(self, course: QueryKey) -> PendingQuery | None:
        """The flight that a question joins; ``None``: it gets its own, as who comes straight to us always does."""
        key, path = course
        alike = self._by_key.get(key, {})
        if path in alike or not path or len(alike) < limits.DNS_FORWARD_PATHS_MAX:
            return alike.get(path)
        return alike.get(()) or next(iter(alike.values()))

    def add(self, flight: PendingQuery) -> None:
        """It begins. There is none of its course."""
        self._by_key.setdefault(flight.key, {})[flight.query_key[1]] = flight
        self._count += 1

    def remove(self, flight: PendingQuery) -> None:
        """It has ended."""
        if flight in self:
            self._count -= 1
            del self._by_key[flight.key][flight.query_key[1]]
            if not self._by_key[flight.key]:
                del self._by_key[flight.key]
