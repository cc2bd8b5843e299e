"""Tracking of proposed commands until their outcome is known. No I/O.

A caller always learns whether its command was applied, was not applied, or has an unknown outcome (guarantee 7 in
``docs/guarantees.md``):

* A command is sent under a *wire id* (a random process id and a counter) to the leader of one term. Only that leader
  may append it, and only in that term (hazard 24). If an entry of a higher term is applied first, the command can never
  be applied. It is then proposed again under a new wire id, within its deadline.
* A refusal is conclusive only if it covers every copy sent. A copy sent on a lost connection may be in the log.
* An installed snapshot hides which commands it contains, so those that it may contain get OutcomeUnknown.

Hazard numbers refer to ``docs/internals/raft.md``.
"""

import heapq
import math
from collections import deque
from collections.abc import Callable, Hashable, Iterable
from typing import Final

import msgspec

from discovery.base.errors import NotApplied, OutcomeUnknown, Overloaded, TooLarge
from discovery.cluster.raft.protocol.entries import ITEM_BYTES
from discovery.cluster.raft.protocol.messages import Item
from discovery.cluster.raft.protocol.types import RaftSettings

NO_LEADER: Final = "timed out waiting for a leader"
_BUCKET_S: Final = 0.05
"""Deadlines are grouped into buckets of this length, so that most commands need no heap operation."""


class Proposal(msgspec.Struct, eq=False):
    """A proposed command and its state.

    Attributes:
        bound_term: the only term in which it may be appended; ``None`` for any term.
        send_by: after this time no copy is sent any more. One that was sent earlier may still be applied.
        sent_term: the term of the leader it was sent to; 0 if no copy can be in any log.
        copies: the number of copies that were sent and not refused.
    """

    token: Hashable
    command: bytes
    deadline: float
    bound_term: int | None
    send_by: float = math.inf
    wire_id: bytes = b""
    sent_term: int = 0
    copies: int = 0
    done: bool = False


class Proposals:
    """The commands proposed on this node that have no outcome yet. Results collect in :attr:`resolved`."""

    def __init__(self, process_id: bytes, settings: RaftSettings) -> None:
        """Prefix wire ids with ``process_id``, 8 random bytes, so that a previous process's entries match no caller."""
        self._process_id = process_id
        self._settings = settings
        self._counter = 0
        self._queue: deque[Proposal] = deque()
        self._in_flight: dict[bytes, Proposal] = {}
        self._buckets: dict[int, dict[Proposal, None]] = {}
        self._bucket_heap: list[int] = []
        self._bound_queued = 0
        self._count = 0
        self._bytes = 0
        self.resolved: list[tuple[Hashable, object]] = []

    def __len__(self) -> int:
        return self._count

    def submit(
        self, token: Hashable, command: bytes, deadline: float, bound_term: int | None, send_by: float = math.inf
    ) -> None:
        """Queue a command, or reject it at once if it is too large or the queue is full."""
        if len(command) + ITEM_BYTES > self._settings.entry_bytes:
            self.resolved.append((token, TooLarge(f"a command of {len(command)} bytes is too large for a log entry")))
            return
        if self._count >= self._settings.waiting_max or self._bytes > self._settings.waiting_bytes_max:
            self.resolved.append((token, Overloaded("too many writes are waiting for the Raft log; retry later")))
            return
        proposal = Proposal(token, command, deadline, bound_term, send_by)
        self._count += 1
        self._bytes += len(command)
        self._queue.append(proposal)
        if bound_term is not None:
            self._bound_queued += 1
        bucket = _bucket(proposal)
        bucket_proposals = self._buckets.get(bucket)
        if bucket_proposals is None:
            bucket_proposals = self._buckets[bucket] = {}
            heapq.heappush(self._bucket_heap, bucket)
            # Emptied buckets stay in the heap. Rebuild it when they clearly outnumber the live ones.
            if len(self._bucket_heap) > 2 * len(self._buckets) + 1024:
                self._bucket_heap = sorted(self._buckets)
        bucket_proposals[proposal] = None

    @property
    def has_queued(self) -> bool:
        """Whether any command is waiting to be sent."""
        return bool(self._queue)

    def take(self, term: int, bytes_max: int, now: float = -math.inf) -> list[Item]:
        """Return up to about ``bytes_max`` bytes of queued commands for the leader of ``term``; mark them in flight."""
        items: list[Item] = []
        queue, in_flight = self._queue, self._in_flight
        while queue and bytes_max > 0:
            proposal = queue.popleft()
            if proposal.bound_term is not None:
                self._bound_queued -= 1
            if proposal.done:
                continue
            if now > proposal.send_by:
                self._resolve(proposal, NotApplied(f"{NO_LEADER}; nothing was written"))
                continue
            self._counter += 1
            wire_id = self._process_id + self._counter.to_bytes(8, "big")
            proposal.wire_id, proposal.sent_term, proposal.copies = wire_id, term, 1
            in_flight[wire_id] = proposal
            items.append((wire_id, proposal.command))
            bytes_max -= len(proposal.command) + ITEM_BYTES
        return items

    def resend(self, term: int, now: float = -math.inf) -> list[Item]:
        """Return the commands in flight to the leader of ``term``, in their original order, after a reconnect."""
        items = []
        for proposal in self._in_flight.values():
            if proposal.sent_term == term and now <= proposal.send_by:
                proposal.copies += 1
                items.append((proposal.wire_id, proposal.command))
        return items

    def drop_bound(self, lead_term: int | None) -> None:
        """Fail queued commands bound to a term other than ``lead_term``; ``None`` if not leading (hazard 17)."""
        if not self._bound_queued:
            return
        for proposal in self._queue:
            if proposal.bound_term is not None and proposal.bound_term != lead_term and not proposal.done:
                self._resolve(proposal, NotApplied(f"this node is not the leader of term {proposal.bound_term}"))
        self._prune_queue()

    def reject_queued(self, error: Exception) -> None:
        """Fail all queued commands. No copy of them can be in any log."""
        for proposal in self._queue:
            if not proposal.done:
                self._resolve(proposal, error)
        self._queue.clear()
        self._bound_queued = 0

    def fail(self, ids: Iterable[bytes], error: Exception) -> None:
        """Fail in-flight commands that were removed from the only log that had them."""
        for wire_id in ids:
            if (proposal := self._in_flight.get(wire_id)) is not None:
                self._resolve(proposal, error)

    def on_applied(self, wire_id: bytes, result: object) -> None:
        """Resolve a command that was applied, if it was proposed on this node."""
        proposal = self._in_flight.get(wire_id)
        if proposal is not None:
            self._resolve(proposal, result)

    def on_term_applied(self, term: int) -> None:
        """Requeue the commands sent to leaders before ``term``. Its first entry is applied, so they never will be."""
        lost = [proposal for proposal in self._in_flight.values() if proposal.sent_term < term]
        for proposal in reversed(lost):
            self._requeue(proposal)

    def on_refused(self, ids: Iterable[bytes], overloaded: bool) -> int:
        """Handle the leader's refusal of these copies. Return the term they were sent to, or 0 if none is pending."""
        fully_refused, term = [], 0
        for wire_id in ids:
            proposal = self._in_flight.get(wire_id)
            if proposal is None:
                continue
            term = proposal.sent_term
            proposal.copies -= 1
            if proposal.copies == 0:
                fully_refused.append(proposal)
        for proposal in reversed(fully_refused):
            if overloaded:
                self._resolve(proposal, Overloaded("the leader's queue is full"))
            else:
                self._requeue(proposal)
        return term

    def on_snapshot_installed(self, term: int) -> None:
        """Fail with OutcomeUnknown the commands that a snapshot ending in ``term`` may contain."""
        for proposal in list(self._in_flight.values()):
            if proposal.sent_term <= term:
                self._resolve(proposal, OutcomeUnknown("this node installed a snapshot that may contain the write"))

    def expire(self, now: float, no_leader_reason: Callable[[], str] = lambda: NO_LEADER) -> None:
        """Fail the commands whose deadline has passed. ``no_leader_reason`` explains why one was never sent."""
        before = self._count
        while self._bucket_heap and self._bucket_heap[0] * _BUCKET_S <= now:
            for proposal in self._buckets.pop(heapq.heappop(self._bucket_heap), ()):
                if proposal.sent_term:
                    self._resolve(
                        proposal, OutcomeUnknown("timed out waiting for the commit; the write may still be applied")
                    )
                else:
                    self._resolve(proposal, NotApplied(f"{no_leader_reason()}; nothing was written"))
        if self._count < before and self._queue:
            self._prune_queue()

    def next_deadline(self) -> float:
        """Return the time at which :meth:`expire` may next have work; ``inf`` if nothing is pending."""
        while self._bucket_heap and self._bucket_heap[0] not in self._buckets:
            heapq.heappop(self._bucket_heap)
        return self._bucket_heap[0] * _BUCKET_S if self._bucket_heap else float("inf")

    def _prune_queue(self) -> None:
        pending = [proposal for proposal in self._queue if not proposal.done]
        self._queue = deque(pending)
        self._bound_queued = sum(1 for proposal in pending if proposal.bound_term is not None)

    def _requeue(self, proposal: Proposal) -> None:
        """Move a command that is in no log to the front of the queue, or fail it if it is bound to a term."""
        del self._in_flight[proposal.wire_id]
        proposal.wire_id, proposal.sent_term, proposal.copies = b"", 0, 0
        if proposal.bound_term is None:
            self._queue.appendleft(proposal)
        else:
            self._resolve(
                proposal, NotApplied(f"the leadership of term {proposal.bound_term} ended before the write was applied")
            )

    def _resolve(self, proposal: Proposal, result: object) -> None:
        proposal.done = True
        self._remove_from_bucket(proposal)
        self._count -= 1
        self._bytes -= len(proposal.command)
        if proposal.wire_id:
            del self._in_flight[proposal.wire_id]
        self.resolved.append((proposal.token, result))

    def _remove_from_bucket(self, proposal: Proposal) -> None:
        """Release a resolved command now instead of at its deadline, which can be as much as a day away."""
        bucket = _bucket(proposal)
        bucket_proposals = self._buckets.get(bucket)
        if bucket_proposals is not None:
            bucket_proposals.pop(proposal, None)
            if not bucket_proposals:
                del self._buckets[bucket]


def _bucket(proposal: Proposal) -> int:
    return int(proposal.deadline / _BUCKET_S) + 1


class ForwardedProposals:
    """Commands that followers forwarded to this leader and that are not in the log yet."""

    def __init__(self, settings: RaftSettings) -> None:
        self._settings = settings
        self._queue: deque[tuple[str, Item]] = deque()
        self._highest_ids: dict[bytes, bytes] = {}
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._queue)

    def offer(self, peer: str, items: Iterable[Item]) -> list[bytes]:
        """Queue the new items, and return the wire ids refused because of the size limits.

        A process sends its wire ids in increasing order, and repeats that order after a reconnect. An id that is not
        above the highest one accepted in this leadership is therefore a duplicate.
        """
        refused = []
        highest_ids = self._highest_ids
        for item in items:
            wire_id = item[0]
            process_id = wire_id[:8]
            if len(wire_id) != 16 or wire_id <= highest_ids.get(process_id, b""):
                continue
            if self._bytes > self._settings.waiting_bytes_max or len(item[1]) + ITEM_BYTES > self._settings.entry_bytes:
                refused.append(wire_id)
                continue
            highest_ids[process_id] = wire_id
            self._queue.append((peer, item))
            self._bytes += len(item[1]) + ITEM_BYTES
        return refused

    def take(self, bytes_max: int) -> list[Item]:
        """Remove and return up to about ``bytes_max`` bytes of commands."""
        items: list[Item] = []
        while self._queue and bytes_max > 0:
            item = self._queue.popleft()[1]
            items.append(item)
            size = len(item[1]) + ITEM_BYTES
            self._bytes -= size
            bytes_max -= size
        return items

    def clear(self) -> dict[str, list[bytes]]:
        """Empty the queue after losing leadership, and return the wire ids to refuse, by peer."""
        refused: dict[str, list[bytes]] = {}
        for peer, item in self._queue:
            refused.setdefault(peer, []).append(item[0])
        self._queue.clear()
        self._highest_ids.clear()
        self._bytes = 0
        return refused
