"""What a node could not write for want of room, what that forbids it, and when it tries again. Pure.

Three things need room. Without the *log* the node is mute: it promises nothing any more (no vote, no acknowledgement),
does not lead, and only listens. Without an own *snapshot* or a *received* one the log cannot be cut or cannot be
caught up with: the node goes on voting, but does not lead. In each case it takes no writes from its clients.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from discovery import limits

RETRY_S_MIN: Final = 0.1
RETRY_S_MAX: Final = 1.0
SAVE_RETRY_S_MIN: Final = 1.0
SAVE_RETRY_S_MAX: Final = 16.0
RECEIVE_POLL_S: Final = 0.2
RECEIVE_RETRY_S_MAX: Final = 4.0
"""A transfer costs the leader too: it is asked for when there seems to be room, and ever less often when it fails."""
RECEIVE_EXPIRY_S: Final = 12.0
"""How long a transfer that failed counts: a leader that needs it no more sends nothing."""


class WriteRetry:
    """One thing that cannot be written: why (empty: nothing is wrong), and when to try again, ever less often."""

    def __init__(self, first_s: float, last_s: float) -> None:
        self.cause = ""
        self.retry_at = float("-inf")
        self._min_delay_s, self._max_delay_s = first_s, last_s
        self._delay_s = first_s

    def failed(self, cause: str, now: float) -> None:
        """It was tried at ``now``, in vain."""
        self.cause = cause
        self.retry_at = now + self._delay_s
        self._delay_s = min(2 * self._delay_s, self._max_delay_s)

    def reschedule(self, at: float) -> None:
        """Try again at another time than the one planned."""
        self.retry_at = at

    def reset(self) -> None:
        """It was written."""
        self.cause, self.retry_at, self._delay_s = "", float("-inf"), self._min_delay_s


class DiskSpace:
    """All three. Times are seconds on the engine's clock."""

    def __init__(self) -> None:
        self.log = WriteRetry(RETRY_S_MIN, RETRY_S_MAX)
        self.save = WriteRetry(SAVE_RETRY_S_MIN, SAVE_RETRY_S_MAX)
        self.receive = WriteRetry(RECEIVE_POLL_S, RECEIVE_RETRY_S_MAX)
        self._receive_until = float("inf")
        self._resend_requested = False
        self._buffered_bytes = 0

    @property
    def log_blocked(self) -> bool:
        """Whether what is in memory may not be on the disk, so that nothing may be promised."""
        return bool(self.log.cause)

    @property
    def cause(self) -> str:
        """Why this node takes no writes and does not lead; empty: it may."""
        return self.log.cause or self.save.cause or self.receive.cause

    def expire(self, now: float) -> None:
        """Time went by: a transfer that was not tried again is no want any more."""
        if self.receive.cause and now >= self._receive_until:
            self.receive.reset()

    def receive_failed(self, cause: str, now: float) -> None:
        """There was no room for a snapshot that the leader sent."""
        if self._resend_requested:
            self.receive.failed(cause, now)
        else:  # the leader began by itself
            self.receive.cause = cause
            self.receive.reschedule(now + RECEIVE_POLL_S)
        self._resend_requested, self._receive_until = False, now + RECEIVE_EXPIRY_S

    def retry_receive(self, now: float, ask: Callable[[], bool]) -> None:
        """Ask the leader to begin anew, or look a little later whether there is room."""
        if not self.log_blocked and self.receive.cause and now >= self.receive.retry_at:
            self._resend_requested = ask()
            self.receive.reschedule(now + (RECEIVE_RETRY_S_MAX if self._resend_requested else RECEIVE_POLL_S))

    def next_deadline(self, now: float) -> float:
        """When, after ``now``, something is to be tried or forgotten (``inf``: never)."""
        waiting = [want.retry_at for want in (self.log, self.save, self.receive) if want.retry_at > now]
        return min(waiting, default=float("inf"))

    def try_buffer(self, bytes_more: int) -> bool:
        """Whether a mute node may keep so much more of the log in memory, until it can write it."""
        if self._buffered_bytes + bytes_more > limits.UNWRITTEN_LOG_BYTES_MAX:
            return False
        self._buffered_bytes += bytes_more
        return True

    def log_written(self) -> None:
        """The whole log is on the disk."""
        self.log.reset()
        self._buffered_bytes = 0
