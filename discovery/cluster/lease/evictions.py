"""The leader's eviction loop, which removes expired leases (docs/guarantees.md, guarantees 4 and 5).

1. Take the leases that are due, then confirm leadership with a quorum.
2. Drop those that were renewed in the meantime. Mark the rest as evicting and propose one command, bound to the term.
3. Heartbeats for those leases wait for that command's outcome (:meth:`Evictor.outcome`). The command skips a lease that
   a registration has restarted since, and that lease stays alive.
4. The eviction *brake* keeps an expired lease if its service would fall below ``min_healthy``. Such a *braked* lease is
   *parked* (taken off the timers) until the service can lose it, ``brake_timeout`` passes, or it is renewed.

*Lease time* is monotonic time without the stalls of the process and the cluster.
"""

import asyncio
import heapq
import logging
from collections.abc import Callable, Coroutine, Iterable, Sequence
from typing import Any, Final

from discovery.base import limits
from discovery.base.command import Evict, Failure, Unbrake, Written, encode
from discovery.base.errors import NotApplied, RegistryError
from discovery.base.system.tasks import BackgroundTasks, wait_for_event
from discovery.cluster.lease.leadership import Consensus, Leadership
from discovery.cluster.lease.lessor import ExpiredLease, Lessor
from discovery.cluster.store import Store

logger: Final = logging.getLogger(__name__)

WAIT_S_MAX: Final = 1.0
RETRY_S: Final = 0.05
BACKPRESSURE_S_MAX: Final = 1.0
OUTCOME_S_MAX: Final = 86_400.0
"""Effectively no timeout: heartbeats for its leases must wait until the eviction is applied or leadership ends."""


class BrakeTimers:
    """The brake timeouts of parked leases. No I/O; times are lease time in seconds."""

    def __init__(self) -> None:
        self._deadlines: list[tuple[float, int]] = []  # a heap of (deadline, lease), including obsolete entries
        self._deadline_by_lease: dict[int, float] = {}  # the deadlines that still count
        self._overdue: set[int] = set()  # braked leases whose brake has timed out

    def park(self, lessor: Lessor, braked: Iterable[tuple[int, int]], now: float) -> list[int]:
        """Park leases given as (ID, remaining brake time in ms). Return those that were renewed in the meantime."""
        renewed = []
        for id, left_ms in braked:
            if lessor.park(id, now):
                deadline = now + left_ms / 1000
                self._deadline_by_lease[id] = deadline
                heapq.heappush(self._deadlines, (deadline, id))
            else:
                renewed.append(id)
        return renewed

    def release_due(self, lessor: Lessor, releasable: Iterable[int], now: float) -> None:
        """Make leases due again if their brake has timed out or their service can now lose them."""
        self._overdue &= lessor.braked  # the others were evicted or registered again
        # The heartbeats of a lease whose eviction is in flight must keep waiting for that outcome.
        lessor.release([id for id in releasable if id in lessor.braked and id not in lessor.evicting], now)

        while self.next_deadline() <= now:
            deadline, id = heapq.heappop(self._deadlines)
            if self._deadline_by_lease.get(id) != deadline:
                continue  # renewed since this deadline was set
            del self._deadline_by_lease[id]
            if id in lessor.braked:
                self._overdue.add(id)
                if id not in lessor.evicting:
                    lessor.release((id,), now)

    def overdue(self, expired: Iterable[ExpiredLease]) -> tuple[int, ...]:
        """Return the IDs in ``expired`` whose brake has timed out."""
        return tuple(due.id for due in expired if due.id in self._overdue)

    def renewed(self, lessor: Lessor, ids: Iterable[int], now: float) -> None:
        """Turn braked leases that were renewed into normal leases again."""
        for id in ids:
            self._overdue.discard(id)
            self._deadline_by_lease.pop(id, None)
            lessor.braked.discard(id)
        # If another eviction is already in flight for a lease, its outcome decides.
        lessor.release([id for id in ids if id not in lessor.evicting], now)

    def next_deadline(self) -> float:
        """Return the lease time of the earliest brake timeout, or ``inf``."""
        if not self._deadlines:
            return float("inf")
        deadline, _ = self._deadlines[0]
        return deadline

    def clear(self) -> None:
        """Drop all timers after losing leadership."""
        self._deadlines.clear()
        self._deadline_by_lease.clear()
        self._overdue.clear()


class Evictor:
    """The leader's eviction loop. It runs from :meth:`promote` to :meth:`demote`.

    Args:
        wall_ms: returns Unix time in ms, for the last-heartbeat time in events.
        store: returns the current state, which records the braked leases.
    """

    def __init__(
        self,
        raft: Consensus,
        leadership: Leadership,
        tasks: BackgroundTasks,
        wall_ms: Callable[[], int],
        store: Callable[[], Store],
    ) -> None:
        self._raft = raft
        self._leadership = leadership
        self._tasks = tasks
        self._wall_ms = wall_ms
        self._running: dict[asyncio.Task[None], None] = {}
        self._outcomes: dict[int, asyncio.Future[bool]] = {}  # by lease; the leases of a command share one
        self._weights: dict[asyncio.Future[bool], int] = {}  # the instances and keys of each eviction in flight
        self._wakeup = asyncio.Event()
        self._store = store
        self._brakes = BrakeTimers()
        self._unbraked: dict[int, None] = {}  # renewed leases for which Unbrake has yet to be proposed

    def promote(self, term: int) -> None:
        """Start the loop after this node has become leader."""
        self.demote()
        # A heartbeat must also end a brake that began under an earlier leader.
        self._leadership.lessor.braked.update(self._store().braked_leases())
        self._spawn("evictions", self._run(term))

    def demote(self) -> None:
        """Stop the loop, and resolve all pending outcomes as unknown."""
        for task in list(self._running):
            task.cancel()
        self._running.clear()
        for outcome in self._weights:
            if not outcome.done():
                outcome.set_result(False)
        self._outcomes.clear()
        self._weights.clear()
        self._brakes.clear()
        self._unbraked.clear()

    def outcome(self, id: int) -> asyncio.Future[bool] | None:
        """Return the eviction that is in flight for a lease.

        The future yields True once the eviction was applied, skipped or definitely not applied, and False if its
        outcome is unknown.
        """
        return self._outcomes.get(id)

    def wake(self) -> None:
        """Look for due leases again, because deadlines have moved closer."""
        self._wakeup.set()

    def unbrake(self, ids: Iterable[int]) -> None:
        """Release braked leases that were renewed. The log is updated in the background."""
        self._brakes.renewed(self._leadership.lessor, ids, self._leadership.now())
        self._unbraked.update(dict.fromkeys(ids))
        self._wakeup.set()

    def _spawn(self, name: str, work: Coroutine[Any, Any, None]) -> None:
        task = self._tasks.spawn(name, work)
        self._running[task] = None
        task.add_done_callback(lambda done: self._running.pop(done, None))

    async def _run(self, term: int) -> None:
        lessor = self._leadership.lessor
        while True:
            now = self._leadership.now()
            self._process_brakes(term, now)
            if candidates := lessor.due(now, limits.EVICTIONS_OPEN_MAX):
                await self._confirm_and_evict(term, candidates)
                await self._wait_for_capacity()
                await asyncio.sleep(0)
            else:
                await self._sleep_until_due(now)

    async def _sleep_until_due(self, now: float) -> None:
        """Sleep until a lease is due, a brake times out or the loop is woken."""
        # The wait is bounded because new leases and changes to a braked service do not wake the loop.
        wait_s = min(WAIT_S_MAX, self._brakes.next_deadline() - now)
        next_due = self._leadership.lessor.next_due()
        if next_due is not None:
            wait_s = min(wait_s, next_due - now)
        if self._leadership.stands_still:  # the next deadline does not come closer
            wait_s = max(wait_s, RETRY_S)

        self._wakeup.clear()
        await wait_for_event(self._wakeup, max(0.0, wait_s))

    async def _wait_for_capacity(self) -> None:
        """Wait while too many evictions are in flight, because applying them all at once would delay heartbeats.

        The wait is bounded, since an eviction with an unknown outcome stays in flight until leadership ends.
        """
        if sum(self._weights.values()) >= limits.EVICTIONS_OPEN_MAX:
            await asyncio.wait(self._weights, timeout=BACKPRESSURE_S_MAX, return_when=asyncio.FIRST_COMPLETED)

    def _process_brakes(self, term: int, now: float) -> None:
        """Release parked leases that may or must expire, and propose Unbrake for renewed ones."""
        lessor = self._leadership.lessor
        releasable = self._store().unbraked_leases() if lessor.braked else ()  # no brake needs them any more
        # The deadline of a brake that ended early must be dropped too, or the loop would never sleep again.
        self._brakes.release_due(lessor, releasable, now)
        if self._unbraked:
            ids = tuple(self._unbraked)[: limits.EVICTIONS_PER_COMMAND_MAX]
            for id in ids:
                del self._unbraked[id]
            self._spawn("brake", self._unbrake(term, ids))

    async def _unbrake(self, term: int, ids: tuple[int, ...]) -> None:
        try:
            await self._raft.propose(encode(Unbrake(term, ids)), limits.WRITE_TIMEOUT_S, term)
        except RegistryError as error:
            logger.info("failed to record the renewal of %d braked lease(s), retrying: %s", len(ids), error.detail)
            await asyncio.sleep(RETRY_S)
            self._unbraked.update(dict.fromkeys(ids))

    async def _confirm_and_evict(self, term: int, candidates: Sequence[ExpiredLease]) -> None:
        lessor = self._leadership.lessor
        try:
            is_confirmed = await self._raft.confirm() == term
        except NotApplied:
            is_confirmed = False
        now = self._leadership.now()
        if not is_confirmed:
            lessor.release([due.id for due in candidates], now)
            await asyncio.sleep(RETRY_S)
            return

        # Nothing may yield between these steps, or a heartbeat could be acknowledged for an evicted lease.
        expired = lessor.still_due(candidates, now)
        size, weight = self._next_batch(expired)
        batch = expired[:size]
        lessor.start_evicting(due.id for due in batch)

        lessor.release([due.id for due in expired[size:]], now)  # they are due again in the next round
        if batch:
            outcome: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
            self._weights[outcome] = weight
            for due in batch:
                self._outcomes[due.id] = outcome
            self._spawn("eviction", self._evict(term, batch, now, outcome))

    def _next_batch(self, expired: Sequence[ExpiredLease]) -> tuple[int, int]:
        """Return how many leases to evict at once, and the number of their instances and keys.

        The leader sends no Raft heartbeat while it applies a command. A long one would cause an election, and the new
        leader would restart the TTL of the remaining leases. A lease is never split, so one may exceed the bound.
        """
        weight_of = self._store().lease_weight
        weight = 0
        for count, due in enumerate(expired):
            lease_weight = max(1, weight_of(due.id))
            if count and weight + lease_weight > limits.EVICTIONS_OPEN_MAX:
                return count, weight
            weight += lease_weight
        return len(expired), weight

    async def _evict(
        self, term: int, expired: Sequence[ExpiredLease], now: float, outcome: asyncio.Future[bool]
    ) -> None:
        """Evict some leases, park or release those that remain, and resolve ``outcome``."""
        lessor = self._leadership.lessor
        result = await self._propose(term, expired, now)
        if result is None:
            return  # outcome unknown: `demote` resolves the waiters when leadership ends
        if result.deleted:
            logger.info("%d lease(s) expired", result.deleted)
            self._leadership.evicted += result.deleted
        if result.braked:
            logger.warning(
                "%d lease(s) expired but are held back by the brake (see: discovery services)", len(result.braked)
            )
            renewed = self._brakes.park(lessor, result.braked, self._leadership.now())
            self.unbrake(renewed)

        self._weights.pop(outcome, None)
        for due in expired:
            if self._outcomes.get(due.id) is outcome:
                del self._outcomes[due.id]
        # Release all leases except those that this command parked. One parked by an earlier command is due again.
        parked = {id for id, _ in result.braked} & lessor.braked
        lessor.release([due.id for due in expired if due.id not in parked], self._leadership.now())
        self._wakeup.set()
        if not outcome.done():
            outcome.set_result(True)

    async def _propose(self, term: int, expired: Sequence[ExpiredLease], now: float) -> Written | None:
        """Propose an eviction. Return an empty result if it was not applied, and ``None`` if the outcome is unknown."""
        wall_ms = self._wall_ms()
        leases = tuple((due.id, due.version, _to_unix_ms(due.last_heartbeat, now, wall_ms)) for due in expired)
        command = Evict(term, leases, self._brakes.overdue(expired))
        try:
            result = await self._raft.propose(encode(command), OUTCOME_S_MAX, term)
        except NotApplied as error:
            logger.info("eviction of %d lease(s) was not applied: %s", len(expired), error.detail)
            await asyncio.sleep(RETRY_S)
            return Written(revision=0, changed=False)
        except RegistryError as error:
            logger.warning(
                "eviction of %d lease(s) has an unknown outcome; the next leader will decide again: %s",
                len(expired),
                error.detail,
            )
            return None
        if isinstance(result, Failure):
            raise RuntimeError(f"the state machine refused an eviction: {result.detail}")
        assert isinstance(result, Written)
        return result


def _to_unix_ms(lease_time: float | None, now: float, wall_ms: int) -> int | None:
    """Convert a lease time to Unix ms."""
    return None if lease_time is None else wall_ms - round((now - lease_time) * 1000)
