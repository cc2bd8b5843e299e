"""Leadership confirmation and linearizable reads (ReadIndex). See guarantees 2 and 5 in ``docs/guarantees.md``.

The leader stamps a round number on its appends, and followers echo it in the same term. A majority of echoes intersects
every majority of votes, so no later leader was elected before the round started. This does not depend on clocks. One
round is in flight at a time, and it serves all waiters that arrived before it started.

A *token* is the caller's handle for a result.
"""

from collections.abc import Callable, Hashable
from itertools import chain
from operator import itemgetter
from typing import Final

import msgspec

from discovery.base.errors import NotApplied, Unavailable
from discovery.cluster.raft.protocol.messages import ReadIndex, ReadIndexReply

_RETRY_S: Final = 0.05
_DEADLINE: Final = itemgetter(-1)


class Confirmation(msgspec.Struct, frozen=True):
    """A caller of ``confirm`` that waits for a round."""

    token: Hashable


class LocalRead(msgspec.Struct, frozen=True):
    """The leader's own reads, as (token, deadline), that wait for a round."""

    reads: list[tuple[Hashable, float]]


class RemoteRead(msgspec.Struct, frozen=True):
    """A follower's ReadIndex request that waits for a round."""

    peer: str
    token: int


Waiter = Confirmation | LocalRead | RemoteRead


class ConfirmationRounds:
    """The leader's confirmation rounds. ``number`` increases across terms, so that an echo is never ambiguous."""

    def __init__(self, majority: int) -> None:
        self._majority = majority
        self._waiting: list[Waiter] = []
        self._in_flight: list[Waiter] = []
        self._acks: set[str] = set()
        self._index = 0
        self.number = 0

    def members_changed(self, voters: frozenset[str], majority: int) -> None:
        """Count acknowledgments against a new set of voters.

        This also applies to the round in flight. A leader elected before it started had a majority of the old or the
        new voters. The two sets differ by one member, so either majority intersects every majority of the new set.
        """
        self._acks &= voters
        self._majority = majority

    @property
    def pending(self) -> bool:
        """Whether a round is in flight or has yet to start."""
        return bool(self._in_flight or self._waiting)

    def awaits(self, number: int) -> bool:
        """Return whether an echo of ``number`` counts toward the round in flight."""
        return bool(self._in_flight) and number >= self.number

    def enqueue(self, waiter: Waiter) -> None:
        """Add a waiter to the next round."""
        self._waiting.append(waiter)

    def start(self, commit: int) -> bool:
        """Start a round if there are waiters and none is in flight. ``commit`` becomes its read index."""
        if self._in_flight or not self._waiting:
            return False
        self._in_flight, self._waiting = self._waiting, []
        self._acks = set()
        self._index = commit
        self.number += 1
        return True

    def on_ack(self, peer: str, number: int) -> None:
        """Record that a voter echoed ``number`` in the current term."""
        if self.awaits(number):
            self._acks.add(peer)

    def finish(self) -> tuple[int, list[Waiter]] | None:
        """Return (read index, waiters) if the round in flight has a majority, else ``None``."""
        if not self._in_flight or len(self._acks) + 1 < self._majority:
            return None
        waiters, self._in_flight = self._in_flight, []
        return self._index, waiters

    def abort(self) -> list[Waiter]:
        """Remove and return all waiters after losing leadership."""
        waiters = self._in_flight + self._waiting
        self._in_flight, self._waiting = [], []
        return waiters


class PendingReads:
    """A node's linearizable reads. Each gets a read index from the leader and waits until it is applied here."""

    def __init__(self, counter: int) -> None:
        """Number requests from a random ``counter``, so that a reply to a previous process matches none of them."""
        self._pending: list[tuple[Hashable, float]] = []
        self._requested: list[tuple[Hashable, float]] = []
        self._requested_from: str | None = None
        self._requested_term = 0
        self._awaiting_apply: list[tuple[int, Hashable, float]] = []
        self._counter = counter
        self._not_before = float("-inf")
        self.readable: list[tuple[Hashable, int | Exception]] = []

    @property
    def waiting(self) -> bool:
        """Whether any read has yet to complete."""
        return bool(self._pending or self._requested or self._awaiting_apply)

    def enqueue(self, token: Hashable, deadline: float) -> None:
        """Add a read."""
        self._pending.append((token, deadline))

    def take_local(self) -> LocalRead | None:
        """Remove and return all reads that have no read index yet (leader only)."""
        if not self._pending:
            return None
        reads, self._pending = self._pending, []
        return LocalRead(reads)

    def requeue(self, read: LocalRead) -> None:
        """Put reads back after this node lost leadership, so that they go to the next leader."""
        self._pending += read.reads

    def next_request(self, leader: str, term: int, now: float) -> ReadIndex | None:
        """Return the request to send to the leader, if one is needed and none is in flight (follower only)."""
        if not self._pending or self._requested_from is not None or now < self._not_before:
            return None
        self._counter += 1
        self._requested, self._pending = self._pending, []
        self._requested_from, self._requested_term = leader, term
        return ReadIndex(term, self._counter)

    def reset_request(self, peer: str | None) -> None:
        """Requeue the request in flight because ``peer`` disconnected or, with ``None``, the leader changed."""
        if self._requested_from is not None and (peer is None or peer == self._requested_from):
            self._pending = self._requested + self._pending
            self._requested, self._requested_from = [], None
            self._counter += 1

    def on_reply(self, message: ReadIndexReply, now: float) -> int:
        """Handle a reply. Return the request's term if the peer is no longer the leader, else 0."""
        if message.token != self._counter or self._requested_from is None:
            return 0
        if message.index is None:
            self.reset_request(None)
            self._not_before = now + _RETRY_S
            return self._requested_term
        self.set_index(message.index, self._requested)
        self._requested, self._requested_from = [], None
        return 0

    def set_index(self, index: int, reads: list[tuple[Hashable, float]]) -> None:
        """Assign a read index to these reads."""
        self._awaiting_apply += [(index, token, deadline) for token, deadline in reads]

    def on_applied(self, index: int) -> None:
        """Complete the reads whose read index is at most ``index``."""
        if self._awaiting_apply:
            self.readable += [(token, index) for read_index, token, _ in self._awaiting_apply if read_index <= index]
            self._awaiting_apply = [read for read in self._awaiting_apply if read[0] > index]

    def expire(self, now: float, reason: Callable[[], str]) -> None:
        """Fail the reads whose deadline has passed."""
        if self.next_deadline() > now:
            return
        error = Unavailable(reason())
        waiting = self._pending + self._requested + [(token, deadline) for _, token, deadline in self._awaiting_apply]
        self.readable += [(token, error) for token, deadline in waiting if deadline <= now]
        self._pending = [read for read in self._pending if read[1] > now]
        self._requested = [read for read in self._requested if read[1] > now]
        self._awaiting_apply = [entry for entry in self._awaiting_apply if entry[2] > now]

    def next_deadline(self) -> float:
        """Return the earliest deadline of any read; ``inf`` if there is none."""
        return min(map(_DEADLINE, chain(self._pending, self._requested, self._awaiting_apply)), default=float("inf"))

    def retry_at(self, now: float) -> float:
        """Return the time at which a refused request may be retried; ``inf`` if none is waiting."""
        return self._not_before if self._pending and self._not_before > now else float("inf")


def confirmation_error(waiter: Confirmation) -> tuple[Hashable, NotApplied]:
    """Return the result for a confirmation that failed because this node is not the leader."""
    return waiter.token, NotApplied("this node is not the leader")
