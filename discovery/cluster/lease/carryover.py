"""Carry the remaining TTLs over to the next leader after a planned leadership transfer.

A new leader always starts with full TTLs (or checkpoints). The old leader sends its lease clocks *after* it has stepped
down, and the new leader shortens its own to match. Nothing enters the log, so any failure only delays expiry.

No acknowledged heartbeat loses part of its TTL:

1. The clocks are final: a leader notes every heartbeat that it acknowledges before it steps down.
2. Only the leader of the very next term accepts them, so no other leader has acknowledged a heartbeat in between.
3. The old leader leaves out leases that changed in the log since. The new one skips those that it has renewed itself.
4. Remaining time is measured when the transfer starts and counts from the new leader's promotion. A leadership round
   proves that these happen in that order. Clocks of different hosts are never compared.

A *leadership round* is a Raft heartbeat round in which a quorum confirms the leader, as in ReadIndex.
"""

import asyncio
import contextlib
import itertools
import logging
from collections.abc import Callable, Iterable, Iterator
from typing import Annotated, Final

import msgspec

from discovery.base import limits
from discovery.base.command import LeaseEffect
from discovery.base.errors import InvalidInput, NotApplied, RegistryError
from discovery.base.system.tasks import BackgroundTasks
from discovery.cluster.lease.evictions import Evictor
from discovery.cluster.lease.leadership import Consensus, Leadership
from discovery.cluster.store import Store

logger: Final = logging.getLogger(__name__)

KIND: Final = "carryover"
BATCH: Final = 5_000
"""Leases per message. Both nodes serve Raft and heartbeats between messages."""
STEP_TIMEOUT_S: Final = 1.5
"""For each step: confirming leadership, stepping down, the election, and one message.

Heartbeats are retried for longer than this. After a slower election some may have failed, so the full TTLs stay.
"""


class _Batch(msgspec.Struct, frozen=True):
    """Lease IDs and remaining milliseconds from the leader of ``term``."""

    term: int
    history: str
    leases: list[tuple[int, Annotated[int, msgspec.Meta(ge=0)]]]


class _Transfer(msgspec.Struct):
    """A planned transfer of the leadership of ``term``.

    Args:
        store, history: the state that the clocks describe, and its history ID. A snapshot or a restore replaces it.
        started: in lease time (monotonic time without process stalls).
        deadline: in event loop time. Losing leadership later than this counts as unplanned.
    """

    term: int
    store: Store
    history: str
    started: float
    deadline: float


class Carryover:
    """The sending and the receiving side of one node."""

    def __init__(
        self,
        raft: Consensus,
        leadership: Leadership,
        tasks: BackgroundTasks,
        store: Callable[[], Store],
        evictions: Evictor,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._raft = raft
        self._leadership = leadership
        self._tasks = tasks
        self._store = store
        self._evictions = evictions
        self._transfer: _Transfer | None = None
        self._sender: asyncio.Task[None] | None = None
        self._changed: set[int] = set()
        raft.on_request(KIND, self._receive)
        raft.on_transfer(self._prepare, self._wait_until_sent)

    # At the old leader

    async def _prepare(self) -> None:
        """Record the start of a transfer, unless this node has lost its majority and heartbeats may be failing."""
        if not self._leadership.ready:
            return
        term, store, started = self._leadership.term, self._store(), self._leadership.now()
        with contextlib.suppress(RegistryError, TimeoutError):
            async with asyncio.timeout(STEP_TIMEOUT_S):
                confirmed = await self._raft.confirm()
            if self._leadership.ready and confirmed == self._leadership.term == term:
                self._transfer = _Transfer(term, store, store.history, started, self._loop.time() + STEP_TIMEOUT_S)

    def step_down(self) -> None:
        """Start sending the lease clocks if the leadership ended as planned. Call this before they are dropped."""
        transfer, self._transfer = self._transfer, None
        if transfer is None or self._loop.time() > transfer.deadline or not len(self._leadership.lessor):
            return
        if self._sender is not None:
            self._sender.cancel()
        self._changed.clear()
        remaining = self._leadership.lessor.export(transfer.started)
        self._sender = self._tasks.spawn("TTL carry-over", self._send(transfer, remaining))

    def exclude(self, effects: Iterable[LeaseEffect]) -> None:
        """Do not send leases that started after stepping down. Comparing versions would miss a reused lease ID."""
        if self._sender is not None and not self._sender.done():
            self._changed.update(effect.id for effect in effects if effect.kind == "started")

    async def _wait_until_sent(self) -> None:
        """Keep a node that is being stopped or removed connected until the new leader has the clocks."""
        if self._sender is not None:
            await asyncio.wait([self._sender], timeout=limits.CARRYOVER_WAIT_S_MAX)

    async def _send(self, transfer: _Transfer, remaining: Iterator[tuple[int, int]]) -> None:
        try:
            # After the barrier the new leader is ready, and every entry before its promotion is applied here.
            await self._raft.read_barrier(STEP_TIMEOUT_S)
            leader = self._leadership.leader
            if leader is None or self._store() is not transfer.store:
                raise NotApplied("this node lost contact with the new leader")
            while leases := list(itertools.islice(remaining, BATCH)):
                batch = _Batch(
                    transfer.term, transfer.history, [lease for lease in leases if lease[0] not in self._changed]
                )
                await self._raft.request(leader, KIND, msgspec.msgpack.encode(batch), STEP_TIMEOUT_S)
                await asyncio.sleep(0)  # a request to this node itself does not yield
        except RegistryError as error:
            logger.warning("failed to send the remaining lease TTLs to the new leader: %s", error.detail)
        else:
            logger.info("sent the remaining lease TTLs to the new leader %s", leader)

    # At the new leader

    def _receive(self, peer: str, payload: bytes) -> bytes:
        try:
            batch = msgspec.msgpack.decode(payload, type=_Batch)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise InvalidInput(f"cannot decode the remaining lease TTLs from the previous leader: {error}") from error
        if not self._is_successor(batch.term):
            raise NotApplied(
                f"cannot accept lease TTLs: {self._leadership.node} is not the leader of term {batch.term + 1}"
            )
        if batch.history != self._store().history:
            raise NotApplied("a backup was restored during the leadership transfer")
        self._leadership.lessor.shorten(batch.leases, self._leadership.now())
        self._evictions.wake()
        return b""

    def _is_successor(self, term: int) -> bool:
        return self._leadership.ready and self._leadership.term == term + 1
