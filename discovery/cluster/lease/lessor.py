"""The leader's lease clocks, which decide when leases expire. No I/O; the caller passes in the time.

The replicated state holds leases and their TTLs. Deadlines exist only here, in the current leader's memory
(docs/guarantees.md, guarantees 4 and 5). The rules:

1. A lease is never due before its TTL has passed since it was last started or renewed. It is due at most two buckets of
   20 ms later, because a deadline is rounded up to the next bucket, plus one.
2. ``promote`` gives every lease its full TTL, so a new leader's clocks start after every acknowledged heartbeat.
   A lease of 60 s or more continues from its checkpoint instead. That cannot make it expire early, because a heartbeat
   is acknowledged only after older checkpoints are cleared (``checkpointed``). After a planned leadership transfer,
   ``shorten`` applies the previous leader's remaining times (:mod:`discovery.cluster.lease.carryover`).
3. ``demote`` drops all clocks. Nothing expires on a node that is not the leader.
4. Heartbeats renew a lease whose eviction is in flight (``evicting``), but are not acknowledged until the outcome is
   known. :meth:`Lessor.due` takes leases off the wheel. Each must then be put back (``still_due``, ``release``), kept
   by the eviction brake (``park``) or dropped (``forget``, ``demote``), or it would never expire.
5. Time during which the process did not run (a pause, swapping) does not count: see :class:`LeaseClock`. Nor does time
   during which it cannot confirm its leadership or write, or clients reject its certificate
   (:mod:`discovery.cluster.lease.pause`).
6. After a stall that has made heartbeats fail, a lease gets a grace until it is renewed
   (:mod:`discovery.cluster.lease.stalls`).

The data structure is a lazy timing wheel. A heartbeat only stores a float, and the lease is moved when its old bucket
comes up. A second wheel, with buckets of one second, schedules the *checkpoints*: log entries with the remaining time
of long leases that have missed heartbeats (:mod:`discovery.cluster.lease.checkpoints`).
"""

import heapq
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final

import msgspec

from discovery.base import limits
from discovery.cluster.lease.stalls import Stalls
from discovery.cluster.store.tables.leases import LeaseRecord

BUCKETS_PER_S: Final = 50
STALL_S: Final = 0.2
WORK_PER_CALL_MAX: Final = 5_000
BUCKET_LEASES: Final = 1_000  # moving this many takes about a millisecond
CHECKPOINT_AFTER_S_MAX: Final = 300.0
CHECKPOINT_STEP_S: Final = 15.0
CARRYOVER_GRACE_S: Final = 0.25  # for heartbeats that a leadership transfer delayed
_NO_BUCKET: Final = 0  # the lease is not on the wheel


class LeaseClock:
    """Lease time: monotonic time minus the periods in which the process was stalled.

    The owner must call :meth:`now` several times per ``STALL_S``, using a timer if necessary. A longer gap means that
    the process was stopped or starved and could not receive heartbeats, so the gap is not counted. This can extend a
    lease but never shorten it.
    """

    __slots__ = ("_last", "_lost", "stalls")

    def __init__(self, monotonic: float) -> None:
        self._last = monotonic
        self._lost = 0.0
        self.stalls = 0

    def now(self, monotonic: float, paused: bool = False) -> float:
        """Return the lease time for a monotonic time, both in seconds. Lease time never goes backward.

        With ``paused``, the time since the last call does not count.
        """
        gap = monotonic - self._last
        if gap > STALL_S:
            self._lost += gap
            self.stalls += 1
        elif gap < 0 or paused:
            self._lost += gap
        self._last = monotonic
        return monotonic - self._lost


class TimingWheel:
    """IDs in numbered buckets. The caller tracks each ID's bucket. Operations are O(1) or amortized O(log buckets)."""

    __slots__ = ("_buckets", "_order")

    def __init__(self) -> None:
        self._buckets: dict[int, set[int]] = {}
        self._order: list[int] = []

    def add(self, bucket: int, ids: Iterable[int]) -> None:
        """Add IDs to a bucket. They must not be in any bucket yet."""
        present = self._buckets.get(bucket)
        if present is not None:
            present.update(ids)
            return
        self._buckets[bucket] = set(ids)
        heapq.heappush(self._order, bucket)
        # Emptied buckets stay in the heap. Rebuild it when they outnumber the occupied ones.
        if len(self._order) > 2 * len(self._buckets) + 1024:
            self._order = sorted(self._buckets)

    def remove(self, bucket: int, id: int) -> None:
        """Remove an ID from a bucket, if it is there."""
        present = self._buckets.get(bucket)
        if present is not None:
            present.discard(id)
            if not present:
                del self._buckets[bucket]

    def first(self) -> int | None:
        """Return the lowest occupied bucket, or ``None``."""
        while self._order and self._order[0] not in self._buckets:
            heapq.heappop(self._order)
        return self._order[0] if self._order else None

    def take(self, bucket: int, count: int) -> list[int]:
        """Remove and return up to ``count`` IDs from the lowest occupied bucket, if that is at most ``bucket``."""
        first = self.first()
        if first is None or first > bucket:
            return []
        present = self._buckets[first]
        if len(present) <= count:
            del self._buckets[first]
            heapq.heappop(self._order)
            return list(present)
        return [present.pop() for _ in range(count)]


class ExpiredLease(msgspec.Struct, frozen=True, gc=False):
    """A lease whose deadline has passed.

    Args:
        last_heartbeat: lease time of the last renewal that this leader saw, or ``None``.
    """

    id: int
    version: int
    last_heartbeat: float | None


class _Clock(msgspec.Struct, gc=False):
    """The deadline of one lease and its buckets in the expiry and checkpoint wheels."""

    version: int
    ttl_ms: int
    renewed: float  # the start of the TTL; backdated if the lease continues with less than its full TTL
    bucket: int = _NO_BUCKET
    checkpoint_bucket: int = _NO_BUCKET
    inherited: bool = False  # not renewed since promotion; a flag is needed because lease time may stand still

    def deadline(self) -> float:
        return self.renewed + self.ttl_ms / 1000

    def due_at(self, id: int, stalls: Stalls) -> float:
        """Return the deadline, with the grace for the stalls since the last renewal."""
        return self.deadline() + stalls.grace_s(id, self.renewed)


class _Cohort(msgspec.Struct):
    """Leases that get equal clocks at a promotion, because they have the same TTL and checkpoint."""

    renewed: float
    bucket: int
    checkpoint_bucket: int
    has_checkpoint: bool
    ids: list[int] = []


class Lessor:
    """The clocks of all leases while this node is the leader. ``now`` is always lease time in seconds."""

    def __init__(self) -> None:
        self._clocks: dict[int, _Clock] = {}
        self._wheel = TimingWheel()
        self._checkpoint_wheel = TimingWheel()
        self._promoted = 0.0
        self.active = False
        self.hosts_of: Callable[[int], Collection[str]] = lambda id: ("",)
        """Returns the hosts that a lease belongs to, as :class:`Stalls` needs them."""
        self.stalls = Stalls(self.hosts_of)
        """The stalls of this term (rule 6)."""
        self.is_awaited: Callable[[int, float], bool] = lambda id, now: False
        """Returns whether an overdue lease that nobody has renewed since the promotion must not expire yet."""
        self.evicting: set[int] = set()
        """Leases with an eviction in flight (rule 4)."""
        self.checkpointed: set[int] = set()
        """Leases for which the log may hold less than the full TTL (rule 2)."""
        self.braked: set[int] = set()
        """Expired leases that the eviction brake keeps, because their service would fall below ``min_healthy``.

        They are off the wheel until :meth:`release`. A renewal must remove them from this set.
        """

    def __len__(self) -> int:
        return len(self._clocks)

    def promote(self, now: float, leases: Mapping[int, LeaseRecord]) -> None:
        """Start the clocks of all leases, after this node has become leader and applied the no-op of its term.

        This must not yield, or a heartbeat could find its lease missing. It takes 50 ms for 100,000 leases.
        """
        self.demote()
        self.active = True
        self._promoted = now

        cohorts: dict[tuple[int, int | None], _Cohort] = {}
        clocks = self._clocks
        ttl_ms = 0  # no lease has this TTL
        remaining_ms = None
        for id, lease in leases.items():
            # The leases of a cohort are usually adjacent, so most need no lookup.
            if lease.ttl_ms != ttl_ms or lease.remaining_ms != remaining_ms:
                ttl_ms = lease.ttl_ms
                remaining_ms = lease.remaining_ms
                if (ttl_ms, remaining_ms) not in cohorts:
                    cohorts[ttl_ms, remaining_ms] = _new_cohort(lease, now)
                cohort = cohorts[ttl_ms, remaining_ms]
            clocks[id] = _Clock(
                lease.version, ttl_ms, cohort.renewed, cohort.bucket, cohort.checkpoint_bucket, inherited=True
            )
            cohort.ids.append(id)

        for cohort in cohorts.values():
            self._spread(cohort.ids, cohort.bucket, now)
            if cohort.checkpoint_bucket != _NO_BUCKET:
                self._checkpoint_wheel.add(cohort.checkpoint_bucket, cohort.ids)
            if cohort.has_checkpoint:
                self.checkpointed.update(cohort.ids)

    def _spread(self, ids: list[int], deadline_bucket: int, now: float) -> None:
        """Spread leases with the same deadline over earlier buckets, so that renewed ones are not all moved at once.

        An early bucket is safe, because :meth:`due` checks the deadline itself.
        """
        # Most live clients renew within half of the TTL.
        bucket_count = max(1, (deadline_bucket - _bucket_now(now)) // 2)
        for number, start in enumerate(range(0, len(ids), BUCKET_LEASES)):
            bucket = deadline_bucket - number % bucket_count
            batch = ids[start : start + BUCKET_LEASES]
            self._wheel.add(bucket, batch)
            for id in batch:
                self._clocks[id].bucket = bucket

    def demote(self) -> None:
        """Drop all clocks, because this node is not the leader."""
        self.active = False
        self._clocks = {}
        self.stalls = Stalls(self.hosts_of)
        self.evicting.clear()
        self.checkpointed.clear()
        self.braked.clear()
        self._wheel = TimingWheel()
        self._checkpoint_wheel = TimingWheel()

    def export(self, at: float) -> Iterator[tuple[int, int]]:
        """Demote, and return a lazy iterator over each lease's ID and the milliseconds from ``at`` to its deadline."""
        clocks, stalls = self._clocks, self.stalls
        self.demote()
        return ((id, max(0, math.ceil((clock.due_at(id, stalls) - at) * 1000))) for id, clock in clocks.items())

    def shorten(self, remaining: Iterable[tuple[int, int]], now: float) -> None:
        """Apply the previous leader's :meth:`export`, counted from the promotion, to leases not renewed since then."""
        earliest = now + CARRYOVER_GRACE_S
        for id, remaining_ms in remaining:
            clock = self._clocks.get(id)
            if clock is None or not clock.inherited:
                continue
            deadline = max(earliest, self._promoted + remaining_ms / 1000)
            if deadline < clock.deadline():
                clock.renewed = deadline - clock.ttl_ms / 1000
                self._schedule(id, clock, now)

    def start(self, id: int, version: int, ttl_ms: int, now: float) -> None:
        """Start the full TTL of a lease that was granted or restarted by a registration. Ignored unless leading."""
        if not self.active:
            return
        clock = self._clocks.get(id)
        if clock is None:
            clock = self._clocks[id] = _Clock(version, ttl_ms, now)
        else:
            clock.version = version
            clock.ttl_ms = ttl_ms
            clock.renewed = now
            clock.inherited = False
            self._cancel_checkpoint(id, clock)
        # The version changed, so an existing checkpoint is obsolete and one in flight will be skipped.
        self.checkpointed.discard(id)
        self.braked.discard(id)
        if id not in self.evicting:  # `release` schedules such a lease
            self._schedule(id, clock, now)
        if ttl_ms >= limits.LEASE_CHECKPOINT_TTL_MS_MIN:
            self._schedule_checkpoint(id, clock, now)

    def forget(self, id: int) -> None:
        """Drop the clock of a lease that was removed."""
        clock = self._clocks.pop(id, None)
        if clock is None:
            return
        self._wheel.remove(clock.bucket, id)
        self._cancel_checkpoint(id, clock)
        self.evicting.discard(id)
        self.checkpointed.discard(id)
        self.braked.discard(id)

    def renew(self, id: int, now: float) -> int | None:
        """Renew a lease and return its TTL in milliseconds, or ``None`` if it does not exist.

        The heartbeat may be acknowledged only after a quorum has confirmed the leader. If the ID is in ``evicting`` or
        ``checkpointed``, it must also wait for the eviction's outcome or for the checkpoint to be cleared in the log.
        """
        clock = self._clocks.get(id)
        if clock is None:
            return None
        clock.renewed = now
        clock.inherited = False
        return clock.ttl_ms

    def renew_all(self, ids: Sequence[int], now: float) -> list[int] | None:
        """Renew many leases and return their TTLs in milliseconds.

        Return ``None``, possibly after renewing some, if one is missing, being evicted, checkpointed or braked.
        """
        for unsettled in (self.evicting, self.checkpointed, self.braked):
            if unsettled and not unsettled.isdisjoint(ids):
                return None
        clocks = self._clocks
        ttls = []
        try:
            for id in ids:
                clock = clocks[id]
                clock.renewed = now
                clock.inherited = False
                ttls.append(clock.ttl_ms)
        except KeyError:
            return None
        return ttls

    def remaining(self, ids: Iterable[int], now: float) -> dict[int, int | None]:
        """Return the milliseconds until each lease expires (at least 0), or ``None`` if it has no clock here."""
        clocks = self._clocks
        remaining_ms: dict[int, int | None] = {}
        for id in ids:
            clock = clocks.get(id)
            if clock is None:
                remaining_ms[id] = None
            else:
                idle_ms = round((now - clock.renewed) * 1000)
                remaining_ms[id] = max(0, clock.ttl_ms - idle_ms)
        return remaining_ms

    def version(self, id: int) -> int | None:
        """Return the version of a lease, or ``None`` if it has no clock here."""
        clock = self._clocks.get(id)
        return None if clock is None else clock.version

    def ttl_ms(self, id: int) -> int | None:
        """Return the TTL of a lease, or ``None`` if it has no clock here."""
        clock = self._clocks.get(id)
        return None if clock is None else clock.ttl_ms

    def last_heartbeat(self, id: int) -> float | None:
        """Return the lease time of the last registration or heartbeat since promotion, or ``None``."""
        clock = self._clocks.get(id)
        if clock is None or clock.renewed <= self._promoted:
            return None
        return clock.renewed

    def due(self, now: float, work_max: int = WORK_PER_CALL_MAX) -> list[ExpiredLease]:
        """Remove the expired leases from the wheel and return them.

        One call examines at most ``work_max`` leases. If more remain, :meth:`next_due` returns a time in the past, and
        the caller should call again after yielding.
        """
        if not self.active:
            return []
        bucket_now = _bucket_now(now)
        expired: list[ExpiredLease] = []
        moved: dict[int, list[int]] = {}
        while work_max > 0:
            ids = self._wheel.take(bucket_now, work_max)
            if not ids:
                break
            work_max -= len(ids)
            for id in ids:
                clock = self._clocks[id]
                bucket = _bucket(clock.deadline())
                if bucket <= bucket_now:  # look again within a second, because a renewal ends the grace
                    bucket = min(_bucket(clock.due_at(id, self.stalls)), bucket_now + BUCKETS_PER_S)
                if bucket <= bucket_now and clock.inherited and self.is_awaited(id, now):
                    bucket = bucket_now + BUCKETS_PER_S  # ask again in a second
                if bucket <= bucket_now:
                    clock.bucket = _NO_BUCKET
                    expired.append(ExpiredLease(id, clock.version, self.last_heartbeat(id)))
                else:
                    clock.bucket = bucket
                    moved.setdefault(bucket, []).append(id)
        for bucket, batch in moved.items():
            self._wheel.add(bucket, batch)
        return expired

    def next_due(self) -> float | None:
        """Return the lease time at which :meth:`due` next has work, or ``None`` if the wheel is empty."""
        bucket = self._wheel.first()
        return None if bucket is None else bucket / BUCKETS_PER_S

    def still_due(self, candidates: Sequence[ExpiredLease], now: float) -> list[ExpiredLease]:
        """Return the candidates from :meth:`due` that were not renewed since. Put the others back on the wheel."""
        expired: list[ExpiredLease] = []
        for due in candidates:
            clock = self._clocks.get(due.id)
            if clock is None:
                continue
            was_restarted = clock.version != due.version or clock.bucket != _NO_BUCKET
            if not was_restarted and clock.due_at(due.id, self.stalls) <= now:
                expired.append(due)
            else:
                self._schedule(due.id, clock, now)
        return expired

    def start_evicting(self, ids: Iterable[int]) -> None:
        """Mark leases from :meth:`due` as evicting, just before their eviction is proposed."""
        self.evicting.update(id for id in ids if id in self._clocks)

    def release(self, ids: Iterable[int], now: float) -> None:
        """Put leases that were not evicted back on the wheel, honoring any heartbeats received in the meantime."""
        for id in ids:
            self.evicting.discard(id)
            clock = self._clocks.get(id)
            if clock is not None and clock.bucket == _NO_BUCKET:
                self._schedule(id, clock, now)

    def park(self, id: int, now: float) -> bool:
        """Keep a braked lease off the wheel. Return False if it was renewed or restarted in the meantime."""
        clock = self._clocks.get(id)
        if clock is None or clock.bucket != _NO_BUCKET or clock.deadline() > now:
            self.release((id,), now)
            return False
        self.evicting.discard(id)
        self.braked.add(id)
        return True

    def take_checkpoints(self, now: float, count: int, work_max: int = WORK_PER_CALL_MAX) -> list[tuple[int, int, int]]:
        """Return up to ``count`` long leases that were not renewed for a while, as (ID, version, remaining ms).

        They are added to ``checkpointed``. A lease renewed every third of its TTL is never returned. One call examines
        at most ``work_max`` leases; :meth:`has_due_checkpoints` reports whether more remain.
        """
        checkpoints: list[tuple[int, int, int]] = []
        while self.active and len(checkpoints) < count and work_max > 0:
            limit = min(count - len(checkpoints), work_max)
            ids = self._checkpoint_wheel.take(math.floor(now), limit)
            if not ids:
                break
            work_max -= len(ids)
            for id in ids:
                clock = self._clocks[id]
                clock.checkpoint_bucket = _NO_BUCKET
                idle_s = now - clock.renewed
                if idle_s >= _checkpoint_after_s(clock.ttl_ms) and id not in self.evicting:
                    left_ms = max(1, math.ceil(clock.ttl_ms - idle_s * 1000))
                    checkpoints.append((id, clock.version, left_ms))
                    self.checkpointed.add(id)
                self._schedule_checkpoint(id, clock, now)
        return checkpoints

    def has_due_checkpoints(self, now: float) -> bool:
        """Return whether :meth:`take_checkpoints` has leases to examine."""
        first = self._checkpoint_wheel.first()
        return first is not None and first <= math.floor(now)

    def mark_checkpoint_cleared(self, id: int, version: int) -> None:
        """Record that the log has the lease's full TTL again, unless its version has changed since."""
        clock = self._clocks.get(id)
        if clock is not None and clock.version == version:
            self.checkpointed.discard(id)

    def _schedule(self, id: int, clock: _Clock, now: float) -> None:
        """Put a lease in the bucket of its deadline. A lease in an earlier bucket stays there and is moved later."""
        bucket = max(_bucket(clock.deadline()), _bucket_now(now) + 1)
        if clock.bucket != _NO_BUCKET:
            if clock.bucket <= bucket:
                return
            self._wheel.remove(clock.bucket, id)
        clock.bucket = bucket
        self._wheel.add(bucket, (id,))

    def _schedule_checkpoint(self, id: int, clock: _Clock, now: float) -> None:
        clock.checkpoint_bucket = _checkpoint_bucket(clock.renewed, clock.ttl_ms, now)
        self._checkpoint_wheel.add(clock.checkpoint_bucket, (id,))

    def _cancel_checkpoint(self, id: int, clock: _Clock) -> None:
        self._checkpoint_wheel.remove(clock.checkpoint_bucket, id)
        clock.checkpoint_bucket = _NO_BUCKET


def _bucket_now(now: float) -> int:
    """Return the bucket that contains ``now``, with a tolerance of a thousandth of a bucket for float rounding."""
    return math.floor(now * BUCKETS_PER_S + 0.001)


def _bucket(deadline: float) -> int:
    """Return the first bucket in which a deadline may take effect: the next one, plus one."""
    return math.ceil(deadline * BUCKETS_PER_S) + 1


def _checkpoint_bucket(renewed: float, ttl_ms: int, now: float) -> int:
    """Return the second at which a long lease is next considered for a checkpoint."""
    return math.ceil(max(renewed + _checkpoint_after_s(ttl_ms), now + CHECKPOINT_STEP_S))


def _new_cohort(lease: LeaseRecord, now: float) -> _Cohort:
    """Return an empty cohort with the time that a new leader grants: the full TTL, or a long lease's checkpoint."""
    is_long = lease.ttl_ms >= limits.LEASE_CHECKPOINT_TTL_MS_MIN
    checkpoint_ms = lease.remaining_ms if is_long else None
    left_ms = lease.ttl_ms if checkpoint_ms is None else min(lease.ttl_ms, checkpoint_ms)
    deadline = now + left_ms / 1000
    renewed = deadline - lease.ttl_ms / 1000
    checkpoint_bucket = _checkpoint_bucket(renewed, lease.ttl_ms, now) if is_long else _NO_BUCKET
    return _Cohort(renewed, _bucket(deadline), checkpoint_bucket, has_checkpoint=checkpoint_ms is not None)


def _checkpoint_after_s(ttl_ms: int) -> float:
    """Return how long a long lease may go without renewal before it is checkpointed."""
    half_ttl_s = ttl_ms / 1000 / 2
    return min(half_ttl_s, CHECKPOINT_AFTER_S_MAX)
