"""Tracking of writes that failed because the disk is full, and their retry schedule. No I/O.

Three kinds of write need space:

* ``log``: if it fails, the node sends no votes or acknowledgments.
* ``save``: if writing a local snapshot fails, the node cannot compact its log. It still votes.
* ``receive``: if storing the leader's snapshot fails, the node cannot catch up. It still votes.

In all three cases the node does not lead, and it rejects writes from its clients.
"""

from collections.abc import Callable
from typing import Final

from discovery.base import limits
from discovery.base.retry.backoff import retry_delay_s

RETRY_S_MIN: Final = 0.1
RETRY_S_MAX: Final = 1.0
SAVE_RETRY_S_MIN: Final = 1.0
SAVE_RETRY_S_MAX: Final = 16.0
RECEIVE_POLL_S: Final = 0.2
RECEIVE_RETRY_S_MAX: Final = 4.0
"""A transfer costs the leader too, so it is requested only when space seems available, with backoff after failures."""
RECEIVE_EXPIRY_S: Final = 12.0
"""The time for which a failed transfer blocks this node. A leader abandons a transfer silently."""


class WriteRetry:
    """The state of one kind of write: its last error (``cause``; empty if none) and an exponential backoff."""

    def __init__(self, min_delay_s: float, max_delay_s: float) -> None:
        self.cause = ""
        self.retry_at = float("-inf")
        self._min_delay_s, self._max_delay_s = min_delay_s, max_delay_s
        self._failures = 0

    def failed(self, cause: str, now: float) -> None:
        """Record a failed attempt and double the delay."""
        self.cause = cause
        self._failures += 1
        self.retry_at = now + retry_delay_s(self._failures, self._max_delay_s, min_s=self._min_delay_s)

    def reschedule(self, at: float) -> None:
        """Set the time of the next attempt without changing the backoff."""
        self.retry_at = at

    def reset(self) -> None:
        """Record a successful write."""
        self.cause, self.retry_at, self._failures = "", float("-inf"), 0


class DiskSpace:
    """The retry state of the log, of saved snapshots and of received snapshots. Times are on the engine's clock."""

    def __init__(self) -> None:
        self.log = WriteRetry(RETRY_S_MIN, RETRY_S_MAX)
        self.save = WriteRetry(SAVE_RETRY_S_MIN, SAVE_RETRY_S_MAX)
        self.receive = WriteRetry(RECEIVE_POLL_S, RECEIVE_RETRY_S_MAX)
        self._receive_until = float("inf")
        self._resend_requested = False
        self._buffered_bytes = 0

    @property
    def log_blocked(self) -> bool:
        """Whether the log in memory may be ahead of the disk, so that the node must not vote or acknowledge."""
        return bool(self.log.cause)

    @property
    def cause(self) -> str:
        """The error that keeps this node from leading and accepting writes; empty if there is none."""
        return self.log.cause or self.save.cause or self.receive.cause

    def expire(self, now: float) -> None:
        """Clear a failed transfer that has not been retried for :data:`RECEIVE_EXPIRY_S`."""
        if self.receive.cause and now >= self._receive_until:
            self.receive.reset()

    def receive_failed(self, cause: str, now: float) -> None:
        """Record that a snapshot from the leader did not fit on the disk."""
        if self._resend_requested:
            self.receive.failed(cause, now)
        else:  # the leader started the transfer on its own
            self.receive.cause = cause
            self.receive.reschedule(now + RECEIVE_POLL_S)
        self._resend_requested, self._receive_until = False, now + RECEIVE_EXPIRY_S

    def retry_receive(self, now: float, request_resend: Callable[[], bool]) -> None:
        """Request the snapshot again when a retry is due, or check again soon if there is still no space."""
        if not self.log_blocked and self.receive.cause and now >= self.receive.retry_at:
            self._resend_requested = request_resend()
            self.receive.reschedule(now + (RECEIVE_RETRY_S_MAX if self._resend_requested else RECEIVE_POLL_S))

    def next_deadline(self, now: float) -> float:
        """Return the earliest retry time after ``now``; ``inf`` if there is none."""
        retry_times = [retry.retry_at for retry in (self.log, self.save, self.receive) if retry.retry_at > now]
        return min(retry_times, default=float("inf"))

    def try_buffer(self, size: int) -> bool:
        """Reserve memory for ``size`` more bytes of unwritten log, and return whether they fit within the limit."""
        if self._buffered_bytes + size > limits.UNWRITTEN_LOG_BYTES_MAX:
            return False
        self._buffered_bytes += size
        return True

    def log_written(self) -> None:
        """Record that the entire log is on disk."""
        self.log.reset()
        self._buffered_bytes = 0
