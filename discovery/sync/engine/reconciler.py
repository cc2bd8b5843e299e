"""Make the registry match a source, one service at a time.

A service is queued when it changes in the source or in the registry. The reconciler reads it from the registry, takes
its desired state from the cache or, if :mod:`.trust` demands it, directly from the source, and writes the differences.
If a paused replica still lands an outdated write, every replica sees the event and repairs the service.

Services that only need instances registered wait briefly for those queued behind them, and share bulk requests.

Nothing is removed while the source is unreachable, because that implies nothing about the instances.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from discovery.client import bulk
from discovery.client.protocol import HEARTBEATS_PER_TTL, retry_delay_s
from discovery.client.runner import Sender
from discovery.core.sync_keys import Settings
from discovery.sync.engine.backoff import SourceBackoff
from discovery.sync.engine.leases import Leases
from discovery.sync.engine.model import (
    ActualState,
    Claim,
    DesiredState,
    Key,
    Owner,
    Source,
    SourceUnavailable,
    Version,
)
from discovery.sync.engine.observer import Observer
from discovery.sync.engine.pauses import PauseDetector
from discovery.sync.engine.plan import (
    NEWEST_CLAIM,
    DeleteInstance,
    Plan,
    PutInstance,
    SetClaim,
    SetSettings,
    Write,
    additions,
    plan,
    unfinished,
)
from discovery.sync.engine.registry import (
    ConcurrentWrite,
    InstancePut,
    LeaseExpired,
    PermanentError,
    PutResult,
    Registry,
    TemporaryError,
)
from discovery.sync.engine.telemetry import Telemetry
from discovery.sync.engine.trust import Trust
from discovery.sync.engine.work_queue import WorkQueue

POLL_INTERVAL_S: Final = 0.5  # time between polls for the writes of other processes
RESYNC_INTERVAL_S: Final = 300.0  # time between full comparisons with the registry
RECHECK_S: Final = 1.0  # time between direct reads of a service whose cached state is known to be stale
FETCH_S_MAX: Final = 5.0
BATCH_S_MAX: Final = 0.2  # how long registrations wait for those of further services
WRITES_BEFORE_BATCH_MAX: Final = 10  # a service that needs more writes does not overtake them
RETRY_S_MAX: Final = 2.0
REJECTED_RETRY_S_MAX: Final = 30.0
CONTESTED: Final = (
    "another writer keeps changing it, so instances are only added; "
    "give each cluster its own name and all replicas the same options"
)


class _Batched(NamedTuple):
    """A service whose registrations have not been sent yet."""

    actual: ActualState
    puts: list[InstancePut]


class Reconciler:
    """One replica of a sync. Not thread-safe.

    Args:
        queue: the queue to which ``source`` adds its changes.
        ttl_s: the TTL of the leases.
    """

    def __init__(
        self, client: Sender, source: Source, queue: WorkQueue, owner: Owner, ttl_s: float, *,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:  # fmt: skip
        self.telemetry: Final = Telemetry(clock)
        self.pauses: Final = PauseDetector(clock)
        self._source = source
        self._queue = queue
        self._owner = owner
        self._clock = clock
        self._fetch_timeout_s = min(FETCH_S_MAX, ttl_s / HEARTBEATS_PER_TTL)  # the leases must outlast a hung source
        self._registry = Registry(client, owner)
        self._observer = Observer(self._registry)
        self._leases = Leases(self._registry, self._observer, ttl_s, self._on_lease_lost, clock)
        self._trust = Trust()
        self._backoff = SourceBackoff()
        self._level = 0
        self._retry_at: dict[Key, float] = {}
        self._rejections: dict[Key, int] = {}
        self._deferred: set[Key] = set()
        self._batch: dict[Key, _Batched] = {}
        self._poll_at = self._resync_at = clock()
        self.telemetry.queued.set_function(queue.__len__)
        self.telemetry.registered.set_function(self._trust.instance_count)
        self.telemetry.replicas.set_function(lambda: len(self._observer.replicas))

    def problems(self) -> list[str]:
        """Return the reasons why this replica is not ready. Any thread may call this."""
        problem = self.telemetry.registry_problem
        unconfirmed = [f"cannot confirm changes: {reason}" for reason in self._backoff.reasons()]
        return [*self._source.problems(), *unconfirmed, *([f"registry: {problem}"] if problem else [])]

    def run(self, stopped: Callable[[], bool], reconnect: Callable[[], object]) -> None:
        """Reconcile until ``stopped()`` returns true. Call ``reconnect()`` after each failure of the registry."""
        failures = 0
        with self.pauses.ticking():
            while not stopped():
                try:
                    self.step()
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
        """
        self._keep_alive()
        if self._clock() >= self._poll_at:
            self._poll()
        self._queue.add(self._backoff.due(self._clock()))
        idle_s = min(self._poll_at, self._leases.renew_at) - self._clock()
        key = self._queue.pop(max(0.0, min(wait_s, idle_s)))
        if key is not None:
            try:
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

    def _on_lease_lost(self, held: Callable[[Key], bool]) -> None:
        self.telemetry.leases_lost.inc()
        self._trust.lease_lost(held)
        self._poll_at = self._resync_at = self._clock()

    def _poll(self) -> None:
        now = self._clock()
        changes = self._observer.take_changes()
        self._queue.add(sorted(changes.services))
        if changes.resync:
            self._resync_at = now
        self._leases.adopt()
        self._keep_alive()
        self._leases.announce(self._source.coverage())
        self._queue.add([key for key, due in self._retry_at.items() if due <= now])
        self._trust.expire(now)
        if self._clock() >= self._resync_at:
            self._resync()
        self._poll_at = self._clock() + POLL_INTERVAL_S

    def _resync(self) -> None:
        """Queue every service that the source has or the owner has written."""
        self._level = self._registry.level()
        self._observer.widen()
        keys = {key for key, claims in self._observer.claimants.items() if self._owner.name in claims}
        for key in self._registry.services():
            self._keep_alive()
            keys.add(key)
        self._queue.add(sorted(keys.union(self._source.services())), background=True)
        self._resync_at = self._clock() + RESYNC_INTERVAL_S

    def _retry(self, key: Key, delay_s: float) -> None:
        due = self._clock() + delay_s
        self._retry_at[key] = min(due, self._retry_at.get(key, due))

    def _report(self, key: Key, problems: Sequence[str], *, recheck: bool = False) -> None:
        """Record the outcome for a service, and retry it with backoff if it has problems."""
        self.telemetry.set_problems(key, problems)
        count = self._rejections.pop(key, 0)
        if problems or recheck:
            self._rejections[key] = count + 1
            self._retry(key, min(2.0 ** min(count, 10), REJECTED_RETRY_S_MAX))

    # Batches

    def _reconcile_batch(self, first: Key) -> None:
        """Reconcile a service and, while the batch has registrations and room, the services queued behind it."""
        deadline = self._clock() + BATCH_S_MAX
        key: Key | None = first
        while key is not None:
            self._retry_at.pop(key, None)
            self._backoff.discard(key)
            self._batch.pop(key, None)  # it has changed again
            with self._handling_errors(key):
                self._reconcile(key)
            count = sum(len(service.puts) for service in self._batch.values())
            key = self._queue.pop(0.0) if 0 < count < bulk.ITEMS_MAX and self._clock() < deadline else None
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
        results = iter(self._put([put for service in self._batch.values() for put in service.puts]))
        batch, self._batch = self._batch, {}
        failure: TemporaryError | None = None
        for key, (actual, puts) in batch.items():
            own = list(itertools.islice(results, len(puts)))
            try:
                with self._handling_errors(key):
                    instances = dict(actual.version[0])
                    rejections = _record_puts(puts, own, instances)
                    self._report(key, rejections[:1])
                    self._trust.record(key, (frozenset(instances.items()), actual.version[1]))
            except TemporaryError as error:
                failure = error
        if failure is not None:
            raise failure

    def _flush_early(self) -> None:
        """Send the batch ahead of slow work on another service, which its failure must not prevent."""
        with contextlib.suppress(TemporaryError):  # its services are queued again, or stay in the batch
            self._flush()

    def _apply_or_batch(self, key: Key, desired: DesiredState, actual: ActualState) -> None:
        """Add a service to the batch if it only needs registrations, and otherwise write it now."""
        result = plan(desired, actual)
        puts = [write for write in result.writes if isinstance(write, PutInstance)]
        if puts and result == Plan(tuple(puts)):
            self._trust.wrote(key, desired)
            self._batch[key] = _Batched(actual, self._conditional(key, puts, actual))
            return
        if len(result.writes) > WRITES_BEFORE_BATCH_MAX:
            self._flush_early()
        self._trust.record(key, self._apply(key, desired, actual))

    # One service

    def _reconcile(self, key: Key) -> None:
        deferred = key in self._deferred
        self._deferred.discard(key)
        if not self._source.coverage().includes(key[0]):
            self._remove_if_abandoned(key)
            return
        cached = self._source.cached(key, self._level)
        if cached is None:
            self._retry(key, 0.0)
            return
        self.telemetry.set_warnings(key, cached.warnings)
        actual = self._read(key, with_settings=cached.settings is not None)
        self._trust.suspect(self.pauses.tick())
        trusted = self._trust.allows_cache(key, actual.version, self._clock())
        if trusted or not (self._trust.is_stale(key) or plan(cached, actual).writes):
            self._apply_or_batch(key, cached, actual)
        elif not deferred and self._trust.written_by_others(key, actual.version):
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
        if self._trust.begin_restore(key, actual):
            writes = additions(cached, actual)
            version, rejections = self._write(key, writes, cached, actual)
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
        if (level := self._registry.level()) != self._level:  # another replica may have noticed it first
            self._level, self._resync_at = level, self._clock()
        actual = self._read(key, with_settings=True)
        try:
            desired = self._source.fetch(key, self._level, self._fetch_timeout_s)
        except SourceUnavailable as error:
            self.telemetry.fetches.labels("failed").inc()
            self._backoff.failed(key, error, self._clock())
            self._await_source(key, cached, actual, str(error))
            return
        self._queue.add(self._backoff.succeeded(key))
        stale = desired != self._source.cached(key, self._level)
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
            actual = self._read(key, with_settings=False)
            self._observer.refresh_replicas()  # a replica announces itself before it writes
        if self._leases.others_cover(key[0]):
            actual = ActualState()
        self.telemetry.set_warnings(key, ())
        self._trust.record(key, self._apply(key, DesiredState(), actual))

    def _read(self, key: Key, *, with_settings: bool) -> ActualState:
        """Read a service. Its settings and claims are skipped if they are neither requested nor known to be claimed."""
        actual = self._registry.read_instances(key)
        name = self._owner.name
        late_settings = self._trust.late_settings(key)
        if not (with_settings or late_settings or name in self._observer.claimants.get(key, ())):
            return actual
        settings = self._registry.read_settings(key)
        if any(late != settings.managed for late in late_settings):
            self._retry(key, RECHECK_S)
        claims = self._registry.read_claims(key, sorted({name, *self._observer.claimants.get(key, ())}))
        if not claims and settings.managed != Settings():
            self._observer.refresh_keys()  # another owner may have claimed them since the last poll
            claims = self._registry.read_claims(key, self._observer.claimants.get(key, ()))
        claim = claims.pop(name, None)
        if claim is None and settings.managed != Settings() and settings.managed in late_settings:
            claim = Claim(None, NEWEST_CLAIM, 0)  # they are the owner's, although their claim is gone
        return replace(actual, settings=settings, claim=claim, other_claims=tuple(claims.values()))

    def _apply(self, key: Key, desired: DesiredState, actual: ActualState, *, contested: bool = False) -> Version:
        """Write the differences and return the resulting version."""
        result = plan(desired, actual)
        writes, problems = result.writes, [result.conflict] if result.conflict else []
        if contested and writes:
            writes = tuple(w for w in writes if isinstance(w, PutInstance) and w.id not in actual.revisions)
            problems.append(CONTESTED)
        version, rejections = self._write(key, writes, desired, actual)
        self._report(key, [*problems, *rejections], recheck=result.borrowed)
        return version

    def _write(
        self, key: Key, writes: Sequence[Write], desired: DesiredState, actual: ActualState
    ) -> tuple[Version, list[str]]:
        """Send writes, and return the resulting version and the rejections. One does not hold back the others."""
        if desired.settings is not None:
            with contextlib.suppress(PermanentError):
                self._leases.for_service(key)  # the leader removes settings only after this lease has ended
        if writes:
            self._trust.wrote(key, desired)
        instances = {id: actual.revisions[id] for id in actual.instances}
        claim_revision = actual.version[1]
        rejections: dict[type[Write], str] = {}  # the first of each kind
        for write in _group_puts(writes):
            self._keep_alive()
            try:
                if isinstance(write, list):
                    puts = self._conditional(key, write, actual)
                    for rejection in _record_puts(puts, self._put(puts), instances):
                        rejections.setdefault(PutInstance, rejection)
                    continue
                if isinstance(write, DeleteInstance):
                    self._registry.delete_instance(key, write.id, actual.revisions[write.id])
                    del instances[write.id]
                elif rejections.keys() & {SetClaim, SetSettings}:
                    continue  # settings must not exist without a claim
                elif isinstance(write, SetClaim):
                    claim_revision = self._registry.set_claim(key, write.settings, claim_revision)
                else:
                    self._registry.set_settings(key, write.settings, actual.settings, self._level)
                if isinstance(write, SetClaim | SetSettings):
                    self._after_settings_write(key, actual)
                self.telemetry.writes.labels(_WRITE_LABELS[type(write)]).inc()
            except PermanentError as error:
                rejections.setdefault(PutInstance if isinstance(write, list) else type(write), str(error))
        return (frozenset(instances.items()), claim_revision), list(rejections.values())

    def _after_settings_write(self, key: Key, before: ActualState) -> None:
        """Read the service again soon, because another replica may be writing its claim or settings too."""
        if (late := unfinished(before)) is not None:
            self._trust.expect_late(key, late, self._clock())
        self._retry(key, 0.0)

    def _conditional(self, key: Key, writes: Sequence[PutInstance], actual: ActualState) -> list[InstancePut]:
        lease = self._leases.for_service(key)
        return [InstancePut(key, write.id, write.body, lease, actual.revisions.get(write.id, 0)) for write in writes]

    def _put(self, puts: Sequence[InstancePut]) -> list[PutResult]:
        results = self._registry.put_instances(puts, self._keep_alive)
        if count := sum(isinstance(result, int) for result in results):
            self.telemetry.writes.labels(_WRITE_LABELS[PutInstance]).inc(count)
        for lease in {put.lease for put, result in zip(puts, results, strict=True) if isinstance(result, LeaseExpired)}:
            self._leases.lost(lease)
        return results


def _group_puts(writes: Sequence[Write]) -> Iterator[list[PutInstance] | DeleteInstance | SetClaim | SetSettings]:
    """Yield the writes in order, with consecutive registrations as one list."""
    puts: list[PutInstance] = []
    for write in writes:
        if isinstance(write, PutInstance):
            puts.append(write)
            continue
        if puts:
            yield puts
            puts = []
        yield write
    if puts:
        yield puts


def _record_puts(puts: Sequence[InstancePut], results: Sequence[PutResult], revisions: dict[str, int]) -> list[str]:
    """Store the new revisions by ID, and return the rejections. Raises TemporaryError, ConcurrentWrite."""
    rejections = []
    for put, result in zip(puts, results, strict=True):
        if isinstance(result, int):
            revisions[put.id] = result
        elif isinstance(result, PermanentError):
            rejections.append(str(result))
        else:
            raise result
    return rejections


_WRITE_LABELS: Final[dict[type[Write], str]] = {
    PutInstance: "register",
    DeleteInstance: "deregister",
    SetClaim: "claim",
    SetSettings: "settings",
}
