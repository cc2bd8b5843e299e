"""Decide which listening ports have stopped accepting connections. No I/O.

The kernel completes the handshake of a call and puts the connection in the port's *accept queue*, even if the process
is frozen or deadlocked. The length of that queue is cheap to read, but does not tell a stalled server from a busy one
that accepts as fast as calls arrive. If a queue does not shrink, its connections are therefore listed twice. The port
is *stalled* if all of the first list still wait in the second. A connection that its caller resets leaves the list too,
but still counts in the length.

Times are seconds of a monotonic clock.
"""

import math
from collections.abc import Callable, Hashable, Mapping, Set
from typing import Final

import msgspec

STALL_S: Final = 1.0
"""How long a server may accept nothing while connections wait."""
MEMORY_S: Final = 5.0
"""A server that pauses again within this time is slow rather than hung. It may pause longer than it just did."""
OVERLOAD_MEMORY_S: Final = 300.0
"""The same for a server that could not empty its queue after the pause. Marking it again would overload the others."""
SLOW_FACTOR: Final = 2
SLOW_STALL_S_MAX: Final = 30.0
SETTLE_S: Final = 0.3  # most queues shrink within this time, and so never cost a list
LIST_INTERVAL_S: Final = 0.65


class _Queue(msgspec.Struct, gc=False):
    """What is known about one accept queue.

    Args:
        since_s: when the server last accepted a connection, or the queue was last empty.
        waiting: the connections in the list at ``listed_s``, if there was one since then.
        unlisted: how many more connections the queue had then.
        comparisons: the later lists in a row that have shown no accepted connection.
        is_paused: those have confirmed that the server accepts nothing.
        allowed_s: how long this pause may last.
        allowed_until_s: when that returns to ``STALL_S``.
        has_resumed: a pause ended in the previous round, and left connections waiting.
    """

    since_s: float
    length: int = 0
    waiting: Set[bytes] | None = None
    listed_s: float = -math.inf
    unlisted: int = 0
    comparisons: int = 0
    is_paused: bool = False
    allowed_s: float = STALL_S
    allowed_until_s: float = -math.inf
    has_resumed: bool = False

    def restart(self, now: float) -> None:
        """Note that the server has accepted a connection, or has none to accept."""
        pause_s = now - self.since_s
        if self.is_paused and pause_s >= STALL_S:
            tolerated_s = min(SLOW_FACTOR * pause_s, SLOW_STALL_S_MAX)
            self.allowed_s = max(self.allowed_s, tolerated_s)
            self.allowed_until_s = max(self.allowed_until_s, now + MEMORY_S)
            self.has_resumed = self.length > 0 and tolerated_s < SLOW_STALL_S_MAX  # a longer pause was a hang
        elif now > self.allowed_until_s:
            self.allowed_s = STALL_S
        self.since_s = now
        self.waiting = None
        self.comparisons = 0
        self.is_paused = False

    def measure(self, length: int, now: float) -> None:
        """Note the length of the queue in a new round."""
        if self.has_resumed and length:
            self.allowed_until_s = now + OVERLOAD_MEMORY_S
        self.has_resumed = False
        previous, self.length = self.length, length
        if not previous or length < previous:
            self.restart(now)

    def is_due(self, now: float) -> bool:
        """Return whether to list the connections."""
        return now - self.since_s >= SETTLE_S and now - self.listed_s >= LIST_INTERVAL_S

    def compare(self, waiting: Set[bytes], now: float) -> None:
        """Note a list of the connections."""
        unlisted = max(0, self.length - len(waiting))
        if self.waiting is not None:
            gone = len(self.waiting - waiting)
            resets = unlisted - self.unlisted
            if gone > resets:
                self.restart(now)
            else:
                self.comparisons += 1
                # If none is left, a fast server may have emptied the queue just after its length was read.
                some_still_wait = gone < len(self.waiting)
                self.is_paused = some_still_wait or self.comparisons > 1
        self.waiting = waiting
        self.unlisted = unlisted
        self.listed_s = now

    @property
    def is_stalled(self) -> bool:
        """Whether the pause was too long at the last list."""
        return self.is_paused and self.listed_s - self.since_s >= self.allowed_s


class AcceptQueues[K: Hashable]:
    """The accept queues that are not empty, or recently were not. The caller chooses the key of a port."""

    def __init__(self) -> None:
        self._queues: Final[dict[K, _Queue]] = {}

    def observe(self, lengths: Mapping[K, int], list_waiting: Callable[[K], Set[bytes]], now: float) -> set[K]:
        """Return the stalled ports.

        Args:
            lengths: those of the queues. A missing port has an empty one.
            list_waiting: returns an ID for each connection in a port's queue.
        """
        for key, length in lengths.items():
            if length and key not in self._queues:
                self._queues[key] = _Queue(now)

        for key, queue in list(self._queues.items()):
            length = lengths.get(key, 0)
            queue.measure(length, now)
            if length and queue.is_due(now):
                queue.compare(list_waiting(key), now)
            elif not length and queue.allowed_s == STALL_S:
                del self._queues[key]
        return {key for key, queue in self._queues.items() if queue.is_stalled}
