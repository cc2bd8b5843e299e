"""Heartbeat handling. The leader renews leases in memory, and followers forward heartbeats to it in batches.

Heartbeats never enter the log. Every response, including "no such instance", waits for a *leadership round* (a quorum
confirms the leader, as in ReadIndex) that starts after the renewal. Any later leader therefore starts its clocks after
the heartbeat (docs/guarantees.md, guarantee 5). One round serves all heartbeats received before it.

A follower that knows no leader sends its batches through a peer, so that one broken link does not expire its leases.
So does any node whose disk has stalled, even the leader: it would not hear of an election.

The result of a heartbeat is a number: the TTL in milliseconds, ``PERMANENT``, ``MISSING`` or ``CONFLICT``.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from functools import partial
from operator import itemgetter
from typing import Any, Final

import msgspec

from discovery.base import limits
from discovery.base.command import Sender
from discovery.base.errors import InvalidInput, NotApplied, OutcomeUnknown, Overloaded, RegistryError
from discovery.base.model import InstanceRecord
from discovery.cluster.lease.batcher import Batcher
from discovery.cluster.lease.checkpoints import Checkpointer
from discovery.cluster.lease.evictions import Evictor
from discovery.cluster.lease.leadership import Consensus, Leadership
from discovery.cluster.lease.lessor import Lessor
from discovery.cluster.lease.remaining import RemainingTimes
from discovery.cluster.store import Store

PERMANENT: Final = 0  # the instance has no lease
MISSING: Final = -1  # the instance or lease does not exist, or the client must register again
CONFLICT: Final = -2  # another process holds the instance
_REFUSALS: Final = {"register": MISSING, "replaced": CONFLICT}
_NOT_RENEWED: Final = frozenset({PERMANENT, MISSING, CONFLICT})

BATCH_S: Final = 0.01  # interval between forwarded batches, unless BATCH_THRESHOLD is reached
ROUND_S: Final = 0.01  # the same for leadership rounds
RETRY_S: Final = 0.05
BATCH_THRESHOLD: Final = 32
KIND: Final = "heartbeat"
RELAY_KIND: Final = "heartbeat-relay"
RELAY_CONTACT_MS: Final = 500  # a voter without a leader hears from its peers with every pre-vote attempt

Beat = tuple[str, str, str, int | Sender]
"""Namespace, service, instance ID, and the client: its lease, 0 for any, or from feature level 17 its description.

With empty names, it renews the lease itself.
"""
Records = Sequence[InstanceRecord | None]
_Send = Callable[[float], Awaitable[bytes]]  # sends a batch, with this timeout

_HOLDER: Final = itemgetter(3)  # the client's lease in a Beat
_INSTANCE: Final = itemgetter(0, 1, 2)  # its namespace, service and instance ID
_encoder: Final = msgspec.msgpack.Encoder()
_beats: Final[msgspec.msgpack.Decoder[list[Beat]]] = msgspec.msgpack.Decoder(list[Beat])
_results: Final[msgspec.msgpack.Decoder[list[int]]] = msgspec.msgpack.Decoder(list[int])


class HeartbeatResult(msgspec.Struct, frozen=True):
    """The result of one request's heartbeats.

    Args:
        renewed: number of successful heartbeats, including those for permanent instances.
        missing: (namespace, service, ID) of instances that are not registered and must register again.
        conflict: instances that are now held by another process.
        ttls: the TTL in ms for each item, in order; ``None`` if it is permanent or was not renewed.
    """

    renewed: int
    missing: list[tuple[str, str, str]]
    conflict: list[tuple[str, str, str]]
    ttls: list[int | None]


def summary(items: Sequence[Beat], results: Sequence[int]) -> HeartbeatResult:
    """Summarize the per-heartbeat results of a request."""
    if _NOT_RENEWED.isdisjoint(results):  # the common case
        return HeartbeatResult(renewed=len(results), missing=[], conflict=[], ttls=[*results])
    missing = [_INSTANCE(item) for item, result in zip(items, results, strict=True) if result == MISSING]
    conflict = [_INSTANCE(item) for item, result in zip(items, results, strict=True) if result == CONFLICT]
    ttls = [result if result > 0 else None for result in results]
    renewed = len(results) - len(missing) - len(conflict)
    return HeartbeatResult(renewed, missing, conflict, ttls)


def refusal(store: Store, record: InstanceRecord, client: int | Sender) -> int | None:
    """Return the result of a heartbeat that must not renew an instance, or ``None``."""
    if isinstance(client, Sender):
        return _REFUSALS.get(store.holders(record).on_heartbeat(client))
    if client and client != record.lease:
        # A restore may bring back the client's earlier lease. MISSING makes the client register again.
        return MISSING if store.is_restored_lease(record.lease) else CONFLICT
    return None


class _Renewal(msgspec.Struct):
    """Renewals made by the leader of ``term`` but not yet acknowledged.

    Args:
        waiting: (index in ``results``, lease, heartbeat) of leases with an eviction in flight.
        checkpointed: leases whose checkpoint must be cleared first.
    """

    term: int
    results: list[int]
    waiting: list[tuple[int, int, Beat]] = []
    checkpointed: list[int] = []


class _Batch(msgspec.Struct):
    """Heartbeats that a follower forwards in one message. ``requests`` holds (offset, count, future) per request."""

    items: list[Beat] = []
    requests: list[tuple[int, int, asyncio.Future[list[int]]]] = []


class HeartbeatService:
    """Handler for the heartbeats of this node's clients and, on the leader, for those forwarded by followers."""

    def __init__(
        self,
        raft: Consensus,
        leadership: Leadership,
        store: Callable[[], Store],
        evictions: Evictor,
        checkpoints: Checkpointer,
        remaining: RemainingTimes,
    ) -> None:
        self._loop = asyncio.get_running_loop()  # cached, because looking it up makes a system call
        self._raft = raft
        self._leadership = leadership
        self._store = store
        self._evictions = evictions
        self._checkpoints = checkpoints
        self._remaining = remaining
        self._unconfirmed: list[asyncio.Future[int]] = []  # the waiters for the next leadership round
        self._round_batcher = Batcher(lambda: self._spawn(self._run_round()), ROUND_S, BATCH_THRESHOLD)
        self._batch = _Batch()
        self._forward_batcher = Batcher(self.flush, BATCH_S, BATCH_THRESHOLD)
        self._waiting = 0  # heartbeats that wait for the leader's response or for a retry
        self._relay_turn = 0  # advances after a failure, so that the next batch tries another peer
        self._tasks: dict[asyncio.Task[None], None] = {}
        raft.on_request(KIND, self._handle_forwarded)
        raft.on_request(RELAY_KIND, self._handle_relayed)
        # An eviction starts with a round, so the leader sees this node's heartbeats before it counts its response.
        raft.before_round(self.flush)

    async def beat(self, items: Sequence[Beat], records: Records | None = None) -> list[int]:
        """Renew leases and return one result per item.

        Args:
            records: the items' instance records, if the caller has just looked them up.

        Raises:
            NotApplied: there is no leader, or it could not confirm its leadership. Nothing was acknowledged.
            Overloaded: too many heartbeats are already waiting.
        """
        if not items:
            return []
        term = self._leadership.term
        was_stalled = self._raft.is_stalled()
        try:
            return await self._attempt(items, was_stalled, records)
        except NotApplied as error:
            return await self._retry(items, error, term, was_stalled or self._raft.is_stalled())

    def _attempt(self, items: Sequence[Beat], is_stalled: bool, records: Records | None = None) -> Awaitable[list[int]]:
        if self._leadership.ready:
            renewal = self._renew(items, records)  # a stalled leader may stay in office, and then these clocks count
            if not is_stalled:
                return self._confirm_renewal(renewal, len(items))
        return self._forward(items)

    async def _retry(self, items: Sequence[Beat], error: NotApplied, term: int, met_stall: bool) -> list[int]:
        """Retry while a new leader takes over. It may continue the old TTLs, so a lost heartbeat could expire a lease.

        A node that is cut off sees no new term and fails after one pause, so that its clients can try another node.

        Args:
            term: the term in which the first attempt started.
            met_stall: the disk was stalled during that attempt, so an election may be under way unseen.
        """
        deadline = self._loop.time() + limits.HEARTBEAT_TIMEOUT_S
        while self._loop.time() < deadline and self._waiting + len(items) <= limits.HEARTBEATS_WAITING_MAX:
            self._waiting += len(items)
            try:
                await asyncio.sleep(RETRY_S)  # the old leader's refusal may arrive before the news of the election
            finally:
                self._waiting -= len(items)
            is_new_term = self._leadership.term != term or self._leadership.term_age_s() <= limits.HEARTBEAT_TIMEOUT_S
            if not (is_new_term or met_stall):
                break
            try:
                return await self._attempt(items, self._raft.is_stalled())
            except NotApplied as retry_error:
                error = retry_error
        raise error

    def close(self) -> None:
        """Cancel all pending batches and rounds."""
        self._round_batcher.reset()
        self._forward_batcher.reset()
        for task in list(self._tasks):
            task.cancel()

    # At the leader

    def _renew(self, items: Sequence[Beat], records: Records | None = None) -> _Renewal:
        """Renew the lease clocks now. The results are acknowledged later, by :meth:`_confirm_renewal`."""
        lessor = self._leadership.lessor
        now = self._leadership.now()
        if records is None:
            records = self._store().records(items)
        ttls = _renew_fast(lessor, now, items, records)
        if ttls is not None:
            return _Renewal(self._leadership.term, ttls)

        results: list[int] = []
        renewal = _Renewal(self._leadership.term, results)
        for item, record in zip(items, records, strict=True):
            namespace, _, _, holder = item
            if record is not None:
                lease = record.lease
                if refused := refusal(self._store(), record, holder):
                    results.append(refused)
                    continue
                if not lease:
                    results.append(PERMANENT)
                    continue
            elif namespace or isinstance(holder, Sender):
                results.append(MISSING)
                continue
            else:  # the heartbeat is for the lease itself
                lease = holder
            ttl_ms = lessor.renew(lease, now)
            self._track_pending(renewal, lease, item)
            results.append(MISSING if ttl_ms is None else ttl_ms)
        return renewal

    def _track_pending(self, renewal: _Renewal, lease: int, item: Beat) -> None:
        """Record a pending eviction or checkpoint for the lease of the next result.

        If the lease had expired and was kept by the eviction brake (``min_healthy``), it becomes a normal lease again.
        """
        lessor = self._leadership.lessor
        if lease in lessor.evicting:
            renewal.waiting.append((len(renewal.results), lease, item))
        if lease in lessor.checkpointed:
            renewal.checkpointed.append(lease)
        if lease in lessor.braked:
            self._evictions.unbrake([lease])

    async def _confirm_renewal(self, renewal: _Renewal, count: int = 1) -> list[int]:
        """Return the results after a leadership round and after pending evictions and checkpoints are resolved.

        All of this must happen in one term. A re-elected leader has new clocks, which may start from a checkpoint.

        Args:
            count: weight toward the round's batch threshold. A forwarded batch has already waited and counts as one.
        """
        confirmed_term = await self._join_round(count)
        self._check_term(renewal, confirmed_term)
        if renewal.waiting:
            await self._await_evictions(renewal)
        if renewal.checkpointed:
            await self._checkpoints.clear(renewal.checkpointed)
            self._check_term(renewal, self._leadership.term)
        return renewal.results

    def _check_term(self, renewal: _Renewal, term: int) -> None:
        if term != renewal.term:
            raise NotApplied("leadership changed before the heartbeat was confirmed")

    async def _await_evictions(self, renewal: _Renewal) -> None:
        """Wait for the evictions in flight, then evaluate the heartbeats of evicted leases again."""
        outcomes = dict.fromkeys(self._evictions.outcome(lease) for _, lease, _ in renewal.waiting)
        for outcome in outcomes:
            if outcome is None:  # the eviction ended during the round
                continue
            is_known = await asyncio.shield(outcome)  # other requests wait for the same future
            if not is_known:
                raise NotApplied("leadership was lost while an eviction of the lease was pending")
        if not self._leadership.ready:
            raise NotApplied("leadership was lost while an eviction of the lease was pending")

        lessor = self._leadership.lessor
        evicted = {index: item for index, lease, item in renewal.waiting if lessor.version(lease) is None}
        if not evicted:
            return
        # The result is not always MISSING: the instance may have been registered again, with another lease.
        second_renewal = self._renew(list(evicted.values()))
        results = await self._confirm_renewal(second_renewal)
        for index, result in zip(evicted, results, strict=True):
            renewal.results[index] = result

    def _join_round(self, count: int) -> Awaitable[int]:
        """Wait for the next leadership round and return its term. All calls before the round starts share it."""
        waiter: asyncio.Future[int] = self._loop.create_future()
        self._unconfirmed.append(waiter)
        self._round_batcher.add(count)
        return waiter

    async def _run_round(self) -> None:
        waiters = self._unconfirmed
        self._unconfirmed = []  # later renewals need a later round
        error: Exception | None = None
        term = 0
        try:
            term = await self._raft.confirm()
        except Exception as failure:
            error = failure  # raised in every waiter
        except asyncio.CancelledError:
            error = NotApplied("this node is shutting down")
        for waiter in waiters:
            if waiter.done():  # its request was canceled
                continue
            if error is None:
                waiter.set_result(term)
            else:
                waiter.set_exception(error)

    def _handle_forwarded(self, peer: str, payload: bytes) -> Awaitable[bytes]:
        """Renew a follower's batch synchronously, so that it keeps its order in the peer's message stream."""
        if not self._leadership.ready:
            raise NotApplied(f"cannot renew leases: {self._leadership.node} is not the leader")
        try:
            items = _beats.decode(payload)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise InvalidInput(f"cannot decode forwarded heartbeats: {error}") from error
        return self._encode_response(self._renew(items))

    async def _encode_response(self, renewal: _Renewal) -> bytes:
        return _encoder.encode(await self._confirm_renewal(renewal))

    # At a follower

    async def _forward(self, items: Sequence[Beat]) -> list[int]:
        if self._waiting + len(items) > limits.HEARTBEATS_WAITING_MAX:
            raise Overloaded("too many heartbeats are waiting for the leader")
        if len(self._batch.items) + len(items) > limits.HEARTBEATS_PER_REQUEST_MAX:
            self.flush()
        future: asyncio.Future[list[int]] = self._loop.create_future()
        offset = len(self._batch.items)
        self._batch.requests.append((offset, len(items), future))
        self._batch.items.extend(items)
        self._forward_batcher.add(len(items))
        self._waiting += len(items)
        try:
            return await future
        finally:
            self._waiting -= len(items)

    def flush(self) -> None:
        """Forward the pending batch now. Also called before this node responds to a leadership round."""
        if not self._batch.items:
            return
        self._forward_batcher.reset()
        batch = self._batch
        self._batch = _Batch()

        peer = self._leadership.leader
        kind = KIND
        if not peer or self._raft.is_stalled():
            peer = self._relay()
            kind = RELAY_KIND
        if peer is None or peer == self._leadership.node:
            _fail(batch, NotApplied("no leader is known"))
            return
        send = partial(self._raft.request, peer, kind, _encoder.encode(batch.items))
        response = send(limits.HEARTBEAT_TIMEOUT_S)  # not in the task: it must precede the response to a round
        self._spawn(self._distribute(batch, response, send))

    def _relay(self) -> str | None:
        """Return a peer that may still reach the leader. A node that is cut off from all has none."""
        status = self._raft.status()
        peers = [member for member in status.members if member.alive and member.id != status.node]
        if status.member_role == "voter" and not self._raft.is_stalled():  # a stalled node records no contact
            peers = [
                peer for peer in peers if peer.last_contact_ms is not None and peer.last_contact_ms < RELAY_CONTACT_MS
            ]
        return peers[self._relay_turn % len(peers)].id if peers else None

    async def _handle_relayed(self, peer: str, payload: bytes) -> bytes:
        """Pass on the batch of a peer that knows no leader. It is never relayed twice."""
        if self._leadership.leader in (None, peer):  # a stalled leader would only wait for its own round
            raise NotApplied(f"{self._leadership.node} knows no other leader")
        return await self._raft.request(self._leadership.leader, KIND, payload, limits.HEARTBEAT_TIMEOUT_S)

    async def _receive(self, response: Awaitable[bytes], send: _Send) -> bytes:
        """Return the response to a batch. Resend it if the connection ends first, as when certificates are rotated."""
        deadline = self._loop.time() + limits.HEARTBEAT_TIMEOUT_S
        while True:
            try:
                return await response
            except OutcomeUnknown:
                if deadline - self._loop.time() < 2 * RETRY_S:
                    raise
            await asyncio.sleep(RETRY_S)
            response = send(deadline - self._loop.time())

    async def _distribute(self, batch: _Batch, response: Awaitable[bytes], send: _Send) -> None:
        """Give each request in a forwarded batch its own part of the leader's results."""
        try:
            payload = await self._receive(response, send)
            results = _results.decode(payload)
            if len(results) != len(batch.items):
                raise NotApplied("the leader returned the wrong number of heartbeat results")
        except RegistryError as error:
            self._relay_turn += 1
            _fail(batch, NotApplied(f"failed to forward heartbeats to the leader: {error.detail}"))
            return
        except msgspec.MsgspecError as error:
            _fail(batch, NotApplied(f"cannot decode the leader's heartbeat response: {error}"))
            return

        self._remaining.forget(self._leases(batch.items))  # their cached remaining times are now too short
        for offset, count, future in batch.requests:
            if not future.done():
                future.set_result(results[offset : offset + count])

    def _leases(self, items: Sequence[Beat]) -> Iterator[int]:
        for item, record in zip(items, self._store().records(items), strict=True):
            if record is not None:
                yield record.lease
            elif isinstance(lease := _HOLDER(item), int):
                yield lease

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(work)
        self._tasks[task] = None
        task.add_done_callback(lambda done: self._tasks.pop(done, None))


def _renew_fast(lessor: Lessor, now: float, items: Sequence[Beat], records: Records) -> list[int] | None:
    """Renew a batch in the common case and return the TTLs, or return ``None`` to use the slow path.

    Every instance must have a lease, and either no item or every item must name that lease.
    """
    if len(items) == 1:
        record = records[0]
        if record is None or _HOLDER(items[0]) not in (0, record.lease):
            return None
        return lessor.renew_all((record.lease,), now)
    leases = [record.lease for record in records if record is not None]
    if len(leases) != len(items):
        return None
    names_leases = any(map(_HOLDER, items))
    if names_leases and list(map(_HOLDER, items)) != leases:
        return None
    return lessor.renew_all(leases, now)


def _fail(batch: _Batch, error: NotApplied) -> None:
    for _, _, future in batch.requests:
        if not future.done():
            future.set_exception(NotApplied(error.detail))
