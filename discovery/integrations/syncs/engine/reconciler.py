"""Make the registry match a source, one service at a time.

A service is queued when it changes in the source or in the registry. The reconciler takes its desired state from the
cache or, if :mod:`.trust` demands it, directly from the source, and has :mod:`.writer` send the differences. If a
paused replica still lands an outdated write, every replica sees the event and repairs the service.

The source's :class:`.source.Comparison` supplies both states.

Services that only need instances written wait briefly for those queued behind them, and share their requests.

Nothing is removed because the source is unreachable, until the sync has been stale for too long
(:mod:`.source_status`).
"""

import contextlib
import logging
import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from discovery.base.retry.backoff import retry_delay_s
from discovery.client import bulk
from discovery.client.http import Client
from discovery.client.protocol import HEARTBEATS_PER_TTL
from discovery.integrations.syncs.engine.leases import Leases
from discovery.integrations.syncs.engine.model import (
    ActualState,
    Coverage,
    DesiredState,
    Key,
    Owner,
    RunSettings,
    SourceHealth,
    SourceUnavailable,
    Version,
    excerpt,
)
from discovery.integrations.syncs.engine.observer import Changes, Observer
from discovery.integrations.syncs.engine.plan import (
    DeleteInstance,
    MirrorPlan,
    PutInstance,
    additions,
    collisions,
    plan,
)
from discovery.integrations.syncs.engine.registry import (
    ConcurrentWrite,
    PermanentError,
    RegistryClient,
    RequestPool,
    TemporaryError,
)
from discovery.integrations.syncs.engine.source import ReplicaContext, Source
from discovery.integrations.syncs.engine.source_status import SourceClaim, SourceConflict, Staleness
from discovery.integrations.syncs.engine.telemetry import Telemetry
from discovery.integrations.syncs.engine.trust import RECHECK_S, SourceBackoff, Trust
from discovery.integrations.syncs.engine.work_queue import WorkQueue
from discovery.integrations.syncs.engine.writer import Batched, Writer, record_results

logger: Final = logging.getLogger(__name__)

POLL_INTERVAL_S: Final = 0.5  # time between polls for the writes of other processes
PAUSE_S: Final = 3.0  # a longer gap between ticks is a pause
TICK_S: Final = 0.25
FETCH_S_MAX: Final = 5.0
BATCH_S_MAX: Final = 0.2  # how long writes wait for those of further services
WRITES_BEFORE_BATCH_MAX: Final = 10  # a service that needs more writes does not overtake them
RETRY_S_MAX: Final = 2.0
REJECTED_RETRY_S_MAX: Final = 30.0
CONTESTED: Final = (
    "another writer keeps changing it, so instances are only added; "
    "give each cluster its own name and all replicas the same options"
)


class Reconciler:
    """One replica of a sync. Not thread-safe.

    Args:
        queue: the queue to which ``source`` adds its changes.
        pool: further connections to the registry, for concurrent requests.
    """

    def __init__(
        self,
        client: Client,
        source: Source,
        queue: WorkQueue,
        owner: Owner,
        settings: RunSettings,
        *,
        pool: RequestPool | None = None,
        clock: Callable[[], float] = time.monotonic,
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        self.telemetry: Final = Telemetry(clock)
        self.pauses: Final = PauseDetector(clock)
        self._source = source
        self._queue = queue
        self._owner = owner
        self._clock = clock
        # The leases must outlast a hung source.
        self._fetch_timeout_s = min(FETCH_S_MAX, settings.ttl_s / HEARTBEATS_PER_TTL)
        self._registry = RegistryClient(client, owner, pool)
        self._observer = Observer(self._registry)
        self._leases = Leases(self._registry, self._observer, settings.ttl_s, clock, self._on_lease_lost)
        self._staleness = Staleness(self._registry, self._observer, self._leases, settings, clock, wall_clock)
        self._claim = SourceClaim(self._registry, self._observer, self._leases, clock)
        self._trust = Trust()
        self._backoff = SourceBackoff()
        context = ReplicaContext(
            self._registry,
            self._observer,
            self._leases,
            self._trust,
            queue,
            self.telemetry,
            self._covers,
            self._keep_alive,
            self._retry,
        )
        self._comparison = source.comparison(context)
        self._writer = Writer(context, self._comparison, clock)
        self._health = SourceHealth()
        self._conflict = ""
        self._withdrawn: frozenset[str] = frozenset()
        self._coverages: tuple[Coverage, set[Coverage]] | None = None
        self._reload_due = True
        self._retry_at: dict[Key, float] = {}
        self._rejections: dict[Key, int] = {}
        self._deferred: set[Key] = set()
        self._batch: dict[Key, Batched] = {}
        self._poll_at = self._resync_at = clock()
        self.telemetry.queued.set_function(queue.__len__)
        self.telemetry.registered.set_function(self._trust.instance_count)
        self.telemetry.replicas.set_function(lambda: len(self._observer.replicas))
        self.telemetry.source_up.set_function(lambda: source.health().connected)
        self.telemetry.stale.set_function(lambda: self._staleness.since is not None)
        self.telemetry.stale_s.set_function(self._staleness.age_s)

    def problems(self) -> list[str]:
        """Return the reasons why this replica is not ready. Any thread may call this."""
        if self._conflict:
            return [self._conflict]
        problem = self.telemetry.registry_problem
        unconfirmed = [f"cannot confirm changes: {reason}" for reason in self._backoff.reasons()]
        return [*self._source.problems(), *unconfirmed, *([f"registry: {problem}"] if problem else [])]

    def is_idle(self) -> bool:
        """Return whether the source is loaded and every change has been attempted."""
        is_deferred = bool(self._deferred) and not self._backoff.reasons()
        return self._health.connected and not (len(self._queue) or self._comparison.is_waiting() or is_deferred)

    def leave(self) -> float:
        """Renew the leases a last time and stop counting as connected. Return for how long the data lasts."""
        self._leases.renew_if_due(everything=True)
        self._staleness.disconnect()
        return self._leases.shortest_ttl_s

    def preview(self) -> Iterator[tuple[Key, MirrorPlan, list[str]]]:
        """Yield the plan for each service and its problems, without any write. The source must be loaded."""
        self._observer.refresh_keys()
        self._claim.verify(self._source.identity())
        self._leases.adopt()
        self._leases.renew_at = math.inf
        self._resync(reload=True)
        self._queue_abandoned()
        keys: list[Key] = []
        while len(self._queue) and (queued := self._queue.pop(0.0)):
            keys.append(queued)
        for key in sorted(set(keys)):
            desired, actual = DesiredState(), ActualState()
            if not self._covers(key[0]):
                actual = actual if self._leases.others_cover(key[0]) else self._comparison.read(key)
            elif states := self._comparison.select(key, everything=True):
                desired, actual = states
            result = plan(desired, actual)
            yield key, result, [*filter(None, [result.conflict]), *collisions(desired, actual)]

    def run(self, stopped: Callable[[], bool], reconnect: Callable[[], object]) -> None:
        """Reconcile until ``stopped()`` returns true. Call ``reconnect()`` after each failure of the registry."""
        self._repeat(self.step, stopped, reconnect)

    def keep_data(self, stopped: Callable[[], bool], reconnect: Callable[[], object]) -> None:
        """After a SourceConflict, keep the data, marked as stale, until another replica connects or the conflict ends.

        If this replica exited, the stored identity would expire with the data, and a restart would then be accepted.
        """
        is_needed = True

        def step() -> None:
            nonlocal is_needed
            is_needed = self.keep_data_step()
            time.sleep(POLL_INTERVAL_S)

        self._repeat(step, lambda: stopped() or not is_needed, reconnect)

    def keep_data_step(self) -> bool:
        """Renew the leases and the stale mark. Return whether that is still needed."""
        self._observer.refresh_keys()
        try:
            self._claim.verify(self._source.identity())
        except SourceConflict as conflict:
            if not self._conflict:
                logger.error("refusing to change the mirrored instances: %s", conflict)
            self._conflict = excerpt(str(conflict))
        else:
            return False
        self._leases.adopt()
        self._keep_alive()
        self._staleness.update(SourceHealth(outage=self._conflict))
        return not self._staleness.standing_by

    def _repeat(self, step: Callable[[], object], stopped: Callable[[], bool], reconnect: Callable[[], object]) -> None:
        failures = 0
        with self.pauses.ticking():
            while not stopped():
                try:
                    step()
                    failures = 0
                except (TemporaryError, PermanentError) as error:
                    self.telemetry.registry_failed(str(error))
                    reconnect()
                    failures += 1
                    time.sleep(retry_delay_s(failures, RETRY_S_MAX))

    def step(self, wait_s: float = POLL_INTERVAL_S) -> bool:
        """Do the periodic work that is due, then reconcile one service or one batch. Return whether one was queued.

        Raises:
            TemporaryError: if the registry is unavailable. It is safe to retry.
            PermanentError: if the registry rejects a request that is not about one service.
            SourceConflict: if the sync mirrors another source.
        """
        self._keep_alive()
        if self._clock() >= self._poll_at:
            self._poll()
        self._queue.add(self._backoff.due(self._clock()))
        idle_s = min(self._poll_at, self._leases.renew_at) - self._clock()
        key = self._queue.pop(max(0.0, min(wait_s, idle_s)))
        if key is not None:
            self._batch[key] = Batched(ActualState(), [], [])  # so that it is queued again after an error
            try:
                self._check_stale_mark()
                self._reconcile_batch(key)
            finally:
                unsent, self._batch = list(self._batch), {}
                self._queue.add([*unsent[1:], *unsent[:1]])  # rotate, so that a failing service blocks no other
        self.telemetry.registry_succeeded()
        return key is not None

    # Periodic work

    def _keep_alive(self) -> None:
        """Renew the leases if due. Long operations call this too, since a thousand requests can outlast a lease."""
        self.telemetry.progress()
        self._leases.renew_if_due()
        self._staleness.renew_if_due()

    def _on_lease_lost(self, lease: str) -> None:
        self.telemetry.leases_lost.inc()
        self._trust.lease_lost(lambda key: self._comparison.has_lease(key, lease))
        self._poll_at = self._resync_at = self._clock()

    def _covers(self, namespace: str) -> bool:
        return self._owner.may_write(namespace) and self._source.coverage().includes(namespace)

    def _is_standing_by(self) -> bool:
        """Return whether the work is left to a connected replica."""
        return self._staleness.standing_by and self._comparison.may_stand_by

    def _poll(self) -> None:
        now = self._clock()
        if self._is_standing_by():
            self._observer.skip_events()
        changes = self._observer.take_changes()
        self._claim.verify(self._source.identity())
        try:
            self._leases.adopt()  # before the events, which hide the instances that a lost lease held
        finally:
            self._queue_changes(changes)
        self._keep_alive()
        self._leases.announce(self._source.coverage())
        self._check_source()
        self._queue.add([key for key, due in self._retry_at.items() if due <= now])
        self._trust.expire(now)
        if not self._is_standing_by():
            self._queue_abandoned()
            if self._reload_due or self._clock() >= self._resync_at:
                self._resync(reload=self._reload_due)
        self._poll_at = self._clock() + POLL_INTERVAL_S

    def _queue_changes(self, changes: Changes) -> None:
        """Queue the services that other processes have written."""
        self._queue.add(sorted(changes.claims))
        self._comparison.observe(changes.events, self._rejections.keys())
        if changes.missed and not self._is_standing_by():
            self._reload_due, self._coverages = True, None

    def _check_source(self) -> None:
        """Update the stale mark, and compare all services if a part of the source has been loaded or withdrawn."""
        health, was_standing_by = self._source.health(), self._is_standing_by()
        self._hold_claim()
        try:
            self._staleness.update(health)
        finally:
            self._reload_due |= was_standing_by and not self._is_standing_by()
        withdrawn = self._staleness.expired
        self._source.withdraw(withdrawn)
        if (health.loaded, withdrawn) != (self._health.loaded, self._withdrawn):
            self._resync_at = self._poll_at = self._clock()
        self._health, self._withdrawn = health, withdrawn

    def _hold_claim(self) -> None:
        """Check the source. An empty one is not claimed: it may be the mistake that the next start corrects."""
        if self._source.is_empty():
            self._claim.verify(self._source.identity())
        else:
            self._claim.hold(self._source.identity())

    def _check_stale_mark(self) -> None:
        """Before a write, delete the mark if the source is back, or notice that another replica has deleted it."""
        if self._staleness.expired:
            self._observer.refresh_keys()
        if self._staleness.since is not None:
            self._check_source()

    def _queue_abandoned(self) -> None:
        """Queue the services that no replica mirrors, if the replicas' namespaces have changed."""
        coverages = self._source.coverage(), self._leases.other_coverages()
        if coverages == self._coverages:
            return
        if self._coverages is not None and coverages[0] != self._coverages[0]:
            self._reload_due = True
        keys = list(self._registry.services(lambda name: not (self._covers(name) or self._leases.others_cover(name))))
        keys += (key for key in self._observer.claimed() if not self._covers(key[0]))
        self._queue.add(keys, background=True)
        self._coverages = coverages

    def _resync(self, *, reload: bool) -> None:
        """Queue every service that the source has or the owner has written.

        Args:
            reload: events were missed, so any service in the mirrored namespaces may have the owner's instances.
        """
        self._observer.widen()
        self._comparison.resync(list(self._registry.services(self._covers)) if reload else None)
        self._resync_at = self._clock() + self._comparison.resync_interval_s
        self._reload_due = False

    def _retry(self, key: Key, delay_s: float) -> None:
        due = self._clock() + delay_s
        self._retry_at[key] = min(due, self._retry_at.get(key, due))

    def _report(self, key: Key, problems: Sequence[str], *, recheck: bool = False) -> None:
        """Record the outcome for a service, and retry it with backoff if it has problems."""
        self.telemetry.set_problems(key, problems)
        count = self._rejections.pop(key, 0)
        if problems or recheck:
            self._rejections[key] = count + 1
            self._retry(key, retry_delay_s(count + 1, REJECTED_RETRY_S_MAX, min_s=1.0))

    # Batches

    def _reconcile_batch(self, first: Key) -> None:
        """Reconcile a service and, while the batch has writes and room, the services queued behind it."""
        deadline = self._clock() + BATCH_S_MAX
        key: Key | None = first
        count = 0  # the writes that were added; some may have been sent or replaced since
        while key is not None:
            self._retry_at.pop(key, None)
            self._backoff.discard(key)
            self._batch.pop(key, None)  # it has changed again
            with self._handling_errors(key):
                self._reconcile(key)
            if service := self._batch.get(key):
                count += len(service.puts) + len(service.deletes)
            key = self._queue.pop(0.0) if self._batch and count < bulk.ITEMS_MAX and self._clock() < deadline else None
            if key is not None and key in self._batch and self._batch[key].actual.ids is not None:
                self._queue.add([key])  # its next instances must not overtake those in the batch
                break
        self._flush()

    @contextlib.contextmanager
    def _handling_errors(self, key: Key) -> Iterator[None]:
        try:
            yield
        except ConcurrentWrite:
            self._queue.add([key])
        except PermanentError as error:
            self._report(key, [str(error)])
        except TemporaryError:
            self._queue.add([key])
            raise

    def _flush(self) -> None:
        """Send the batch, and record the outcome for each of its services. Raises TemporaryError."""
        results = self._writer.send(self._batch)
        batch, self._batch = self._batch, {}
        failure: TemporaryError | None = None
        for key, service in batch.items():
            try:
                with self._handling_errors(key):
                    version = service.actual.version
                    rejections = record_results(results[key], version.instances)
                    self._report(key, rejections[:1])
                    self._trust.record(key, version)
            except TemporaryError as error:
                failure = error
        if failure is not None:
            raise failure

    def _flush_early(self) -> None:
        """Send the batch ahead of slow work on another service, which its failure must not prevent."""
        with contextlib.suppress(TemporaryError):  # its services are queued again, or stay in the batch
            self._flush()

    def _apply_or_batch(self, key: Key, desired: DesiredState, actual: ActualState) -> None:
        """Add a service to the batch if it only needs instances written, and otherwise write it now."""
        result = plan(desired, actual)
        puts = [write for write in result.writes if isinstance(write, PutInstance)]
        deletes = [write for write in result.writes if isinstance(write, DeleteInstance)]
        if result.writes and result == MirrorPlan((*puts, *deletes)) and not collisions(desired, actual):
            self._trust.wrote(key, desired)
            self._batch[key] = self._writer.prepare(key, [*puts, *deletes], actual)
            return
        if len(result.writes) > WRITES_BEFORE_BATCH_MAX:
            self._flush_early()
        self._trust.record(key, self._apply(key, desired, actual))

    # One service

    def _reconcile(self, key: Key) -> None:
        deferred = key in self._deferred
        self._deferred.discard(key)
        if self._is_standing_by():
            self._comparison.skip(key)
            self._report(key, ())
        elif not self._covers(key[0]):
            self._comparison.skip(key)
            self._remove_if_abandoned(key)
        elif (states := self._comparison.select(key)) is None:
            self._retry(key, 0.0)
        else:  # a comparison that selects instances also defers them
            self._decide(key, *states, may_defer=not deferred and states[1].ids is None)

    def _decide(self, key: Key, cached: DesiredState, actual: ActualState, *, may_defer: bool) -> None:
        """Write a service from the cache, confirm it with the source first, or wait."""
        self._hold_claim()  # the cache may have been loaded since the last poll
        self._trust.suspect(self.pauses.tick())
        trusted = self._trust.allows_cache(key, actual.version, self._clock())
        withdrawn = cached.withdrawn or actual.ids == actual.withdrawn
        if trusted or withdrawn or not (self._trust.is_stale(key) or plan(cached, actual).writes):
            self._apply_or_batch(key, cached, actual)
        elif may_defer and self._trust.written_by_others(key, actual.version):
            self._deferred.add(key)  # usually another replica got the same change a moment earlier
            self._retry(key, 0.0)
        elif (reason := self._backoff.hold(key, self._clock())) is not None:
            self._await_source(key, cached, actual, reason)
        else:
            self._flush_early()  # the source may be slow
            self._confirm_and_apply(key, cached)

    def _await_source(self, key: Key, cached: DesiredState, actual: ActualState, reason: str) -> None:
        """Handle a change that cannot be confirmed. Only a service that is missing is written, from the cache."""
        problems = [f"cannot confirm a change: {reason}"]
        if actual.withdrawn:
            deletes = [DeleteInstance(id) for id in sorted(actual.withdrawn)]
            problems += self._writer.write(key, deletes, cached, actual)[1]
        elif self._trust.begin_restore(key, actual):
            writes = additions(cached, actual)
            version, rejections = self._writer.write(key, writes, cached, actual)
            problems += rejections
            if writes == plan(cached, actual).writes or not self._trust.written_by_others(key, actual.version):
                self._trust.record(key, version, stale=self._trust.is_stale(key))
            else:
                self._trust.end_restore(key)
        self.telemetry.set_problems(key, problems)
        self._deferred.add(key)
        if suspect_s := self._trust.suspect_s(self._clock()):
            self._retry(key, suspect_s)  # the cache may suffice by then

    def _confirm_and_apply(self, key: Key, cached: DesiredState) -> None:
        """Write the state that the source has at this moment.

        The registry is read first, so the fetched state is at least as new as whatever it overwrites.
        """
        cached, actual = self._comparison.reread(key, cached)
        try:
            desired, stale = self._comparison.fetch(key, actual, self._fetch_timeout_s)
        except SourceUnavailable as error:
            self.telemetry.fetches.labels("failed").inc()
            self._backoff.failed(key, error, self._clock())
            self._await_source(key, cached, actual, str(error))
            return
        self._queue.add(self._backoff.succeeded(key))
        self.telemetry.fetches.labels("stale" if stale else "current").inc()
        if stale:
            self._trust.suspect(self._clock())
            self._retry(key, RECHECK_S)
        is_repair = self._trust.written_by_others(key, actual.version)
        contested = self._trust.is_contested(key, desired, self._clock())
        version = self._apply(key, desired, actual, contested=contested)
        if is_repair and version != actual.version and not contested:
            self._trust.repaired(key, desired, self._clock())
        self._trust.record(key, version, stale=stale or contested)

    def _remove_if_abandoned(self, key: Key) -> None:
        """Remove a service that is outside this replica's namespaces, unless another replica mirrors it."""
        actual = ActualState()
        if not self._leases.others_cover(key[0]):
            actual = self._comparison.read(key)
            self._observer.refresh_replicas()  # a replica announces itself before it writes
        if self._leases.others_cover(key[0]):
            actual = ActualState()
        self.telemetry.set_warnings(key, ())
        self._trust.record(key, self._apply(key, DesiredState(), actual))

    def _apply(self, key: Key, desired: DesiredState, actual: ActualState, *, contested: bool = False) -> Version:
        """Write the differences and return the resulting version."""
        result = plan(desired, actual)
        writes, problems = result.writes, [*filter(None, [result.conflict]), *collisions(desired, actual)]
        if contested and writes:
            writes = tuple(w for w in writes if isinstance(w, PutInstance) and w.id not in actual.revisions)
            problems.append(CONTESTED)
        version, rejections = self._writer.write(key, writes, desired, actual)
        self._report(key, [*problems, *rejections], recheck=result.borrowed)
        return version


class PauseDetector:
    """A record of gaps in the running time of the process, during which its cache may have missed changes. Thread-safe.

    The reconciler cannot tell a pause from a slow request by its own timing. A thread that waits for nothing else can.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._ticked_at = clock()
        self._resumed_at = float("-inf")

    def tick(self) -> float:
        """Record that the process is running. Return the time at which its last pause ended."""
        with self._lock:
            now = self._clock()
            if now - self._ticked_at > PAUSE_S:
                self._resumed_at = now
            self._ticked_at = now
            return self._resumed_at

    @contextlib.contextmanager
    def ticking(self) -> Iterator[None]:
        """Tick in a thread for the duration of the context."""
        stopped = threading.Event()

        def run() -> None:
            while not stopped.wait(TICK_S):
                self.tick()

        threading.Thread(target=run, name="pause-detector", daemon=True).start()
        try:
            yield
        finally:
            stopped.set()
