"""The remaining times of leases, which only the leader knows.

Instance lists show these times, and must neither load the leader nor wait for it. A follower therefore asks for many
leases at once, reuses the answers for ``limits.REMAINING_AGE_S_MAX``, and reports ``None`` if they are late.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final

import msgspec

from discovery.base import limits
from discovery.base.errors import InvalidInput, NotApplied, RegistryError
from discovery.cluster.lease.batcher import Batcher
from discovery.cluster.lease.leadership import Consensus, Leadership

KIND: Final = "remaining"
BATCH_S: Final = 0.005  # interval between requests to the leader, unless BATCH_THRESHOLD reads are waiting
BATCH_THRESHOLD: Final = 32

Times = dict[int, int | None]
"""The remaining milliseconds of each lease, or ``None`` if they are unknown."""
_Deadlines = dict[int, int]  # in milliseconds on this node's clock

_encoder: Final = msgspec.msgpack.Encoder()
_ids: Final[msgspec.msgpack.Decoder[list[int]]] = msgspec.msgpack.Decoder(list[int])
_millis: Final[msgspec.msgpack.Decoder[list[int | None]]] = msgspec.msgpack.Decoder(list[int | None])


class _Batch(msgspec.Struct):
    """The leases to ask for in one request, and the reads that wait for them until ``timer`` fires."""

    ids: set[int] = set()
    reads: list[asyncio.Future[_Deadlines]] = []
    timer: asyncio.TimerHandle | None = None

    def finish(self, deadlines: _Deadlines) -> None:
        if self.timer is not None:
            self.timer.cancel()
        for read in self.reads:
            if not read.done():
                read.set_result(deadlines)


class RemainingTimes:
    """The source of remaining times on any node. ``clock`` returns monotonic seconds."""

    def __init__(self, raft: Consensus, leadership: Leadership, clock: Callable[[], float]) -> None:
        self._loop: Final = asyncio.get_running_loop()
        self._raft: Final = raft
        self._leadership: Final = leadership
        self._clock: Final = clock
        self._term = 0
        self._round_trip_s = math.inf  # the shortest in this term
        self._known: _Deadlines = {}  # replaced at `_known_until`, so a late response goes into a discarded one
        self._known_until = -math.inf
        self._read: set[int] = set()  # since `_known` was replaced; the first request after that asks for them all
        self._batch = _Batch()
        self._batcher: Final = Batcher(self._flush, BATCH_S, BATCH_THRESHOLD)
        raft.on_request(KIND, self._handle)

    async def exact(self, ids: Sequence[int]) -> Times:
        """Return the times on the leader's clock. A follower waits up to ``limits.REMAINING_TIMEOUT_S`` for them."""
        if self._leadership.ready:
            return self._here(ids)
        if not ids or (response := self._ask(ids)) is None:
            return dict.fromkeys(ids)
        with contextlib.suppress(RegistryError):
            await response
        return _decode(ids, response) or dict.fromkeys(ids)

    async def recent(self, ids: Sequence[int]) -> Times:
        """Return times that may miss the latest heartbeats at other nodes. A follower waits up to :meth:`wait_s`."""
        if self._leadership.ready:
            return self._here(ids)
        deadlines = self._current()
        if len(self._read) + len(ids) <= limits.REMAINING_LEASES_MAX:
            self._read.update(ids)
        if not all(map(deadlines.__contains__, ids)):
            deadlines = await self._join_batch(ids)
        now_ms = round(self._clock() * 1000)
        return {id: max(0, deadlines[id] - now_ms) if id in deadlines else None for id in ids}

    def wait_s(self) -> float:
        """Return how long a read waits for the leader: the network's round trip and ``limits.REMAINING_WAIT_S``."""
        return limits.REMAINING_WAIT_S + (self._round_trip_s if self._round_trip_s < math.inf else 0.0)

    def forget(self, ids: Iterable[int]) -> None:
        """Drop the times of leases that were renewed. ``ids`` is read only if any time is known."""
        if self._known and (known := self._current()):
            for id in ids:
                known.pop(id, None)

    # At the leader

    def _here(self, ids: Sequence[int]) -> Times:
        return self._leadership.lessor.remaining(ids, self._leadership.now())

    def _handle(self, peer: str, payload: bytes) -> bytes:
        if not self._leadership.ready:
            raise NotApplied(f"cannot read remaining lease TTLs: {self._leadership.node} is not the leader")
        try:
            ids = _ids.decode(payload)
        except msgspec.MsgspecError as error:
            raise InvalidInput(f"cannot decode lease IDs: {error}") from error
        times = self._here(ids)
        return _encoder.encode([times[id] for id in ids])

    # At a follower

    def _current(self) -> _Deadlines:
        """Return the known deadlines, after dropping them all if they are too old or from another leader."""
        now = self._clock()
        if self._term != self._leadership.term:
            self._term, self._round_trip_s, self._known_until = self._leadership.term, math.inf, now
        if now >= self._known_until:
            # A new leader reports full TTLs until its predecessor's times arrive, so early answers soon expire.
            self._known, self._known_until = {}, now + min(limits.REMAINING_AGE_S_MAX, self._leadership.term_age_s())
            self._batch.ids |= self._read
            self._read = set()
        return self._known

    def _join_batch(self, ids: Sequence[int]) -> asyncio.Future[_Deadlines]:
        if len(self._batch.ids) + len(ids) > limits.REMAINING_LEASES_MAX:
            self._flush()
        batch = self._batch
        if batch.timer is None:
            batch.timer = self._loop.call_later(self.wait_s(), batch.finish, {})
        batch.ids.update(ids)
        batch.reads.append(self._loop.create_future())
        self._batcher.add()
        return batch.reads[-1]

    def _flush(self) -> None:
        self._batcher.reset()
        batch, self._batch = self._batch, _Batch()
        ids = list(batch.ids)
        if batch.reads and (response := self._ask(ids)) is not None:
            response.add_done_callback(partial(self._receive, batch, ids, self._current(), self._clock()))
        else:
            batch.finish({})

    def _ask(self, ids: Sequence[int]) -> asyncio.Future[bytes] | None:
        leader = self._leadership.leader
        if leader is None or leader == self._leadership.node:
            return None
        return self._raft.request(leader, KIND, _encoder.encode(ids), limits.REMAINING_TIMEOUT_S)

    def _receive(
        self, batch: _Batch, ids: list[int], known: _Deadlines, sent_at: float, response: asyncio.Future[bytes]
    ) -> None:
        if times := _decode(ids, response):
            self._round_trip_s = min(self._round_trip_s, self._clock() - sent_at)
        sent_ms = round(sent_at * 1000)
        deadlines = {id: sent_ms + left_ms for id, left_ms in times.items() if left_ms is not None}
        if len(known) + len(deadlines) <= limits.REMAINING_LEASES_MAX:
            known.update(deadlines)
        batch.finish(deadlines)


def _decode(ids: Sequence[int], response: asyncio.Future[bytes]) -> Times:
    """Return the times in a completed response, or none if the request failed."""
    try:
        return {} if response.cancelled() else dict(zip(ids, _millis.decode(response.result()), strict=True))
    except RegistryError, msgspec.MsgspecError, ValueError:
        return {}
