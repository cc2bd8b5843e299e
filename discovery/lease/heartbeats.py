"""Heartbeats on any node: the leader notes them, a follower forwards them in batches; none enters the log.

A heartbeat is answered, its "no such instance" too, only after a leadership round that began after it was noted
(DESIGN guarantee 5): whoever is elected later starts its clocks later. One round serves all that came before it.
Answers are numbers, one a heartbeat: the TTL in milliseconds, 0 for a permanent instance, or a constant below.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from operator import itemgetter
from typing import Any, Final

import msgspec

from discovery import limits
from discovery.errors import InvalidInput, NotApplied, Overloaded, RegistryError
from discovery.lease.batcher import Batcher
from discovery.lease.checkpoints import Checkpointer
from discovery.lease.evictions import Evictor
from discovery.lease.leadership import Consensus, Leadership
from discovery.lease.lessor import Lessor
from discovery.model import InstanceRecord
from discovery.store import Store

logger: Final = logging.getLogger(__name__)

PERMANENT: Final = 0
MISSING: Final = -1
CONFLICT: Final = -2

BATCH_S: Final = 0.01  # from one message to the leader to the next, unless enough heartbeats wait for it
ROUND_S: Final = 0.01  # the same of the leader's rounds
RETRY_S: Final = 0.05
BATCH_THRESHOLD: Final = 32
KIND: Final = "heartbeat"

Beat = tuple[str, str, str, int]
"""Namespace, service, instance id, lease that the caller holds (0: any). Empty names: the lease itself."""
Records = Sequence[InstanceRecord | None]

_HOLDER: Final = itemgetter(3)
_encoder: Final = msgspec.msgpack.Encoder()
_beats: Final[msgspec.msgpack.Decoder[list[Beat]]] = msgspec.msgpack.Decoder(list[Beat])
_results: Final[msgspec.msgpack.Decoder[list[int]]] = msgspec.msgpack.Decoder(list[int])


class HeartbeatResult(msgspec.Struct, frozen=True):
    """What became of a request's heartbeats.

    Args:
        renewed: how many were, permanent instances included.
        missing: namespace, service and id of those that are not registered (any more): register again.
        conflict: those that another lease holds now.
        ttls: one an item in their order, milliseconds; ``None`` for a permanent one and those not renewed.
    """

    renewed: int
    missing: list[tuple[str, str, str]]
    conflict: list[tuple[str, str, str]]
    ttls: list[int | None]


def summary(items: Sequence[Beat], answers: Sequence[int]) -> HeartbeatResult:
    """Answers for the one who asked."""
    if answers and min(answers) > 0:  # as nearly always
        return HeartbeatResult(len(answers), [], [], list(answers))
    missing = [item[:3] for item, answer in zip(items, answers, strict=True) if answer == MISSING]
    conflict = [item[:3] for item, answer in zip(items, answers, strict=True) if answer == CONFLICT]
    ttls = [answer if answer > 0 else None for answer in answers]
    return HeartbeatResult(len(answers) - len(missing) - len(conflict), missing, conflict, ttls)


class _Renewal(msgspec.Struct):
    """What the leader of ``term`` noted: answers, and those that must wait, the held ones with place and lease."""

    term: int
    results: list[int]
    held: list[tuple[int, int, Beat]] = []
    checkpointed: list[int] = []


class _Batch(msgspec.Struct):
    """Heartbeats that a follower gathers for one message: (where, how many, whose)."""

    items: list[Beat] = []
    requests: list[tuple[int, int, asyncio.Future[list[int]]]] = []


class HeartbeatService:
    """Takes heartbeats of this node's callers and, while it leads, of the other nodes."""

    def __init__(
        self,
        raft: Consensus,
        lead: Leadership,
        store: Callable[[], Store],
        evictions: Evictor,
        checkpoints: Checkpointer,
    ) -> None:
        self._loop = asyncio.get_running_loop()  # once: to ask for it is a system call
        self._raft = raft
        self._leadership = lead
        self._store = store
        self._evictions = evictions
        self._checkpoints = checkpoints
        self._unconfirmed: list[asyncio.Future[int]] = []
        self._round_batcher = Batcher(lambda: self._spawn(self._run_round()), ROUND_S, BATCH_THRESHOLD)
        self._batch = _Batch()
        self._forward_batcher = Batcher(self.flush, BATCH_S, BATCH_THRESHOLD)
        self._waiting = 0
        self._tasks: dict[asyncio.Task[None], None] = {}
        raft.on_request(KIND, self._handle_forwarded)
        raft.before_round(self.flush)

    async def beat(self, items: Sequence[Beat], records: Records | None = None) -> list[int]:
        """Renew; one answer an item.

        Args:
            records: those of the items, from who has just looked them up in the state.

        Raises:
            NotApplied: no leader, or it could not confirm that it leads: nothing is acknowledged.
            Overloaded: too many wait already.
        """
        if not items:
            return []
        term = self._leadership.term
        try:
            return await self._attempt(items, records)
        except NotApplied as error:
            return await self._retry(items, error, term)

    def _attempt(self, items: Sequence[Beat], records: Records | None = None) -> Awaitable[list[int]]:
        if self._leadership.ready:
            return self._confirm_renewal(self._renew(items, records), len(items))
        return self._forward(items)

    async def _retry(self, items: Sequence[Beat], error: NotApplied, term: int) -> list[int]:
        """Retry while a new leader takes over. It may continue the old TTLs, so a lost heartbeat could cost the lease.

        A node that is cut off sees no new term and fails after one pause, so that its clients can try another node.

        Args:
            term: in which the first attempt started.
        """
        deadline = self._loop.time() + limits.HEARTBEAT_TIMEOUT_S
        while self._loop.time() < deadline and self._waiting + len(items) <= limits.HEARTBEATS_WAITING_MAX:
            self._waiting += len(items)
            try:
                await asyncio.sleep(RETRY_S)  # the old leader's refusal may arrive before the news of the election
            finally:
                self._waiting -= len(items)
            if self._leadership.term == term and self._leadership.term_age_s() > limits.HEARTBEAT_TIMEOUT_S:
                break
            try:
                return await self._attempt(items)
            except NotApplied as again:
                error = again
        raise error

    def close(self) -> None:
        """Drop what waits."""
        self._round_batcher.reset()
        self._forward_batcher.reset()
        for task in list(self._tasks):
            task.cancel()

    # At the leader

    def _renew(self, items: Sequence[Beat], records: Records | None = None) -> _Renewal:
        """Renew in the clocks, now; what is told to the callers comes later."""
        lessor, now = self._leadership.lessor, self._leadership.now()
        if records is None:
            records = self._store().records(items)
        if (ttls := _renew_fast(lessor, now, items, records)) is not None:
            return _Renewal(self._leadership.term, ttls)
        answers: list[int] = []
        noted = _Renewal(self._leadership.term, answers)
        for item, record in zip(items, records, strict=True):
            lease = holder = item[3]
            if record is not None:
                lease = record.lease
                if holder and holder != lease:
                    # A restore may bring back the caller's predecessor. MISSING makes the caller register again.
                    answers.append(MISSING if self._store().is_restored_lease(lease) else CONFLICT)
                    continue
                if not lease:
                    answers.append(PERMANENT)
                    continue
            elif item[0]:
                answers.append(MISSING)
                continue
            ttl_ms = lessor.renew(lease, now)
            self._track_pending(noted, lease, item)
            answers.append(MISSING if ttl_ms is None else ttl_ms)
        return noted

    def _track_pending(self, noted: _Renewal, lease: int, item: Beat) -> None:
        """What is still open about the lease of the next answer."""
        lessor = self._leadership.lessor
        if lease in lessor.held:
            noted.held.append((len(noted.results), lease, item))
        if lease in lessor.checkpointed:
            noted.checkpointed.append(lease)
        if lease in lessor.braked:
            self._evictions.unbrake([lease])

    async def _confirm_renewal(self, noted: _Renewal, count: int = 1) -> list[int]:
        """The answers, once they are true: after a round, and after what is open about their leases.

        All in one term: who lost his leadership and has it again has new clocks, that may go on from a checkpoint.

        Args:
            count: for how many the round is; a follower's batch has waited already, and counts as one.
        """
        self._check_term(noted, await self._join_round(count))
        if noted.held:
            await self._await_evictions(noted)
        if noted.checkpointed:
            await self._checkpoints.clear(noted.checkpointed)
            self._check_term(noted, self._leadership.term)
        return noted.results

    def _check_term(self, noted: _Renewal, term: int) -> None:
        if term != noted.term:
            raise NotApplied("the leadership changed meanwhile")

    async def _await_evictions(self, noted: _Renewal) -> None:
        """Wait for what is decided about the held ones. Those whose lease is gone then are judged anew."""
        for outcome in dict.fromkeys(self._evictions.outcome(lease) for _, lease, _ in noted.held):
            if outcome is not None and not await asyncio.shield(outcome):
                raise NotApplied("the leadership ended while the lease's eviction was open")
        if not self._leadership.ready:
            raise NotApplied("the leadership ended while the lease's eviction was open")
        gone = [(place, item) for place, lease, item in noted.held if self._leadership.lessor.version(lease) is None]
        answers = await self._confirm_renewal(self._renew([item for _, item in gone])) if gone else []
        for (place, _), answer in zip(gone, answers, strict=True):
            noted.results[place] = answer

    def _join_round(self, count: int) -> Awaitable[int]:
        """The term of a leadership round that begins after this call; all calls until it begins share it."""
        waiter: asyncio.Future[int] = self._loop.create_future()
        self._unconfirmed.append(waiter)
        self._round_batcher.add(count)
        return waiter

    async def _run_round(self) -> None:
        waiters, self._unconfirmed = self._unconfirmed, []
        error: Exception | None = None
        term = 0
        try:
            term = await self._raft.confirm()
        except Exception as refusal:
            error = refusal  # for everybody who waits
        except asyncio.CancelledError:
            error = NotApplied("this node is ending")
        for waiter in waiters:
            if waiter.done():
                continue
            if error is None:
                waiter.set_result(term)
            else:
                waiter.set_exception(error)

    def _handle_forwarded(self, peer: str, payload: bytes) -> Awaitable[bytes]:
        """A follower's batch: noted here and now, at its place in the stream."""
        if not self._leadership.ready:
            raise NotApplied(f"{self._leadership.node} does not lead")
        try:
            items = _beats.decode(payload)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise InvalidInput(f"not a batch of heartbeats: {error}") from error
        return self._encode_response(self._renew(items))

    async def _encode_response(self, noted: _Renewal) -> bytes:
        return _encoder.encode(await self._confirm_renewal(noted))

    # At a follower

    async def _forward(self, items: Sequence[Beat]) -> list[int]:
        if self._waiting + len(items) > limits.HEARTBEATS_WAITING_MAX:
            raise Overloaded("too many heartbeats wait for the leader")
        if len(self._batch.items) + len(items) > limits.HEARTBEATS_PER_REQUEST_MAX:
            self.flush()
        answer: asyncio.Future[list[int]] = self._loop.create_future()
        self._batch.requests.append((len(self._batch.items), len(items), answer))
        self._batch.items.extend(items)
        self._forward_batcher.add(len(items))
        self._waiting += len(items)
        try:
            return await answer
        finally:
            self._waiting -= len(items)

    def flush(self) -> None:
        """Send what was gathered, now; also called before this node answers a leader's round."""
        if not self._batch.items:
            return
        self._forward_batcher.reset()
        batch, self._batch = self._batch, _Batch()
        leader = self._leadership.leader
        if leader is None or leader == self._leadership.node:
            _fail(batch, NotApplied("no leader is known"))
            return
        answer = self._raft.request(leader, KIND, _encoder.encode(batch.items), limits.HEARTBEAT_TIMEOUT_S)
        self._spawn(self._distribute(batch, answer))

    async def _distribute(self, batch: _Batch, answer: asyncio.Future[bytes]) -> None:
        try:
            answers = _results.decode(await answer)
            if len(answers) != len(batch.items):
                raise NotApplied("the leader's answer does not fit the batch")
        except RegistryError as error:
            _fail(batch, NotApplied(f"the leader did not take the heartbeats: {error.detail}"))
            return
        except msgspec.MsgspecError as error:
            _fail(batch, NotApplied(f"the leader's answer is damaged: {error}"))
            return
        for start, count, owner in batch.requests:
            if not owner.done():
                owner.set_result(answers[start : start + count])

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(work)
        self._tasks[task] = None
        task.add_done_callback(lambda done: self._tasks.pop(done, None))


def _renew_fast(lessor: Lessor, now: float, items: Sequence[Beat], records: Records) -> list[int] | None:
    """The TTLs of a batch in which each instance has a lease, that nobody names or all rightly: as nearly always."""
    leases = [record.lease for record in records if record is not None]
    if len(leases) != len(items) or (any(map(_HOLDER, items)) and list(map(_HOLDER, items)) != leases):
        return None
    return lessor.renew_all(leases, now)


def _fail(batch: _Batch, error: NotApplied) -> None:
    for _, _, owner in batch.requests:
        if not owner.done():
            owner.set_exception(NotApplied(error.detail))
