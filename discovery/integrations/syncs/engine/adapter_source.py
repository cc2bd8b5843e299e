"""An adapter as the reconciler's source: follow its scopes, and compare their records with a copy of the registry."""

import itertools
import logging
import math
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final

import msgspec
from prometheus_client.core import GaugeMetricFamily, Metric

from discovery.client import bulk
from discovery.integrations.syncs.engine import takeover
from discovery.integrations.syncs.engine.adapter import Adapter
from discovery.integrations.syncs.engine.history import TakeoverHistories
from discovery.integrations.syncs.engine.model import (
    ActualState,
    Coverage,
    DesiredState,
    InstanceEvent,
    Key,
    Owner,
    SourceHealth,
    SourceIdentity,
    SourceUnavailable,
    excerpt,
    mirrored_body,
    pack,
    unpack,
)
from discovery.integrations.syncs.engine.records import UNREADABLE, Records, Scope
from discovery.integrations.syncs.engine.registry import (
    InstanceDelete,
    InstancePut,
    PermanentError,
    RegistryClient,
    WriteResult,
)
from discovery.integrations.syncs.engine.source import Comparison, ReplicaContext, Source, States
from discovery.integrations.syncs.engine.tasks import start_loop
from discovery.integrations.syncs.engine.telemetry import log_incomplete_takeover, watch_metrics
from discovery.integrations.syncs.engine.work_queue import WorkQueue

logger: Final = logging.getLogger(__name__)

LOAD_S_MAX: Final = 120.0  # a first listing that takes longer counts as an outage
SELECTED_MAX: Final = bulk.ITEMS_MAX  # instances per turn, so that a large service does not hold back the others
SCANNED_MAX: Final = 10_000  # IDs compared per turn
SEARCHED_MARKS_MAX: Final = 16  # with more changed marks, comparing all records is faster than searching them
READ_COST: Final = 20  # reading one instance costs as much as this many items of a list


class AdapterSource(Source):
    """An adapter with the cache of its records, and a thread for each of its scopes. Thread-safe."""

    def __init__(
        self, adapter: Adapter, owner: Owner, queue: WorkQueue, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.records: Final = Records(adapter.scopes(), owner, queue)
        self.scopes: Final = self.records.scopes
        self.has_health: Final = adapter.has_health
        self._adapter = adapter
        self._clock = clock
        self._started_at = clock()
        self._stopped = threading.Event()

    def comparison(self, context: ReplicaContext) -> Backlog:
        """Return the comparison of the records with the registry."""
        return Backlog(self, context)

    def start(self) -> None:
        """Follow each scope in a thread."""
        for scope in self.scopes:
            follow = partial(self._adapter.follow, scope.name, scope, self._stopped)
            start_loop(scope.name or "the source", follow, scope.failed, self._stopped)

    def stop(self) -> None:
        """Tell the followers to stop."""
        self._stopped.set()

    def coverage(self) -> Coverage:
        """Return the namespaces that the adapter writes."""
        return self._adapter.coverage()

    def identity(self) -> SourceIdentity | None:
        """Return the identity of the source from which the cached records are."""
        identity = self._adapter.identity()
        matches_nothing = all(scope.loaded for scope in self.scopes) and self.is_empty()
        return identity and msgspec.structs.replace(identity, matches_nothing=matches_nothing)

    def is_empty(self) -> bool:
        """Return whether there are no records."""
        return self.records.is_empty()

    def health(self) -> SourceHealth:
        """Return how many scopes are loaded, and why one is not followed."""
        is_late = self._clock() - self._started_at > LOAD_S_MAX
        failing = [scope for scope in self.scopes if scope.outage.reason or (is_late and not scope.loaded)]
        followed = [scope for scope in self.scopes if scope.status.connected]
        unreadable = frozenset(scope.name + UNREADABLE for scope in self.scopes if scope.protected)
        return SourceHealth(
            connected=not self.problems(),
            outage=next(itertools.chain(map(_problem, failing), self.records.read_problems()), ""),
            loaded=sum(scope.loaded for scope in self.scopes),
            followed=frozenset(scope.name + suffix for scope in followed for suffix in ("", UNREADABLE)) - unreadable,
            failing=frozenset(scope.name for scope in failing) | unreadable,
        )

    def problems(self) -> list[str]:
        """Return a line for each scope that is not followed, or that cannot read the record of a mirrored instance."""
        return [
            *(_problem(scope) for scope in self.scopes if not scope.status.connected),
            *self.records.read_problems(),
        ]

    def withdraw(self, parts: frozenset[str]) -> None:
        """Treat exactly these parts as empty."""
        self.records.withdraw(parts)

    def read(self, key: Key, ids: Collection[str], timeout_s: float) -> dict[str, bytes]:
        """Return the packed bodies of some instances according to the source. Raises SourceUnavailable."""
        try:
            records = [record for record in self._adapter.read(key, timeout_s) if record.id in ids]
        except SourceUnavailable as error:
            raise SourceUnavailable(excerpt(str(error)), error.namespace) from error
        except Exception as error:
            logger.debug("internal error in a read of the source", exc_info=True)
            raise SourceUnavailable(excerpt(f"internal error: {type(error).__name__}: {error}")) from error
        return self.records.packed(key, records)

    def skipped_count(self) -> int:
        """Return the number of records that are skipped now."""
        return sum(scope.skipped_count() for scope in self.scopes)

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics of the scopes."""
        yield from watch_metrics(scope.status for scope in self.scopes)
        yield GaugeMetricFamily("discovery_sync_skipped_records", "Records that are skipped now", self.skipped_count())


def _problem(scope: Scope) -> str:
    return f"{excerpt(scope.name) or 'source'}: {scope.outage.reason or 'not loaded yet'}"


class _Pending(msgspec.Struct):
    """The IDs of one service, as ordered sets.

    Args:
        new: changed since they were last selected.
        postponed: written by another process. They wait for the next poll, since the cache usually catches up.
        attempted: selected before, and not yet found to be equal.
        untracked: changed since the history of their takeover was last advanced.
        everything: any ID may differ.
        has_backlog: the last selection was full, and left IDs for the next.
    """

    new: dict[str, None] = {}
    postponed: dict[str, None] = {}
    attempted: dict[str, None] = {}
    untracked: set[str] = set()
    everything: bool = False
    has_backlog: bool = False


_NOTHING: Final = _Pending()


class Backlog(Comparison):
    """The differences between an adapter's records and a copy of the registry.

    The reconciler sees only the instances that may differ, so a change costs the same in a service of any size. An ID
    enters the backlog when it changes on either side, and leaves it when both are equal.
    """

    resync_interval_s = math.inf  # every change of an instance has an event
    may_stand_by = True

    def __init__(self, source: AdapterSource, context: ReplicaContext) -> None:
        self._source, self._records = source, source.records
        self._context = context
        self._queue, self._trust, self._leases = context.queue, context.trust, context.leases
        self._copy = RegistryCopy(context.registry, context.keep_alive)
        self._histories = TakeoverHistories(context)
        self._pending: dict[Key, _Pending] = {}
        self._postponed: set[Key] = set()

    def resync(self, existing: Sequence[Key] | None) -> None:
        """Compare every service with the copy again. With ``existing``, read them again too."""
        if existing is not None:
            self._copy.invalidate(existing)
        self._load_histories()
        keys = sorted({*self._copy.services, *self._records.services(), *self._histories.services()})
        for key in keys:
            self._pending.setdefault(key, _Pending()).everything = True
        self._queue.add(keys, background=True)

    def observe(self, events: Sequence[InstanceEvent], failing: Collection[Key]) -> None:
        """Release the postponed IDs, and queue the services that other processes have written."""
        for key in self._postponed & self._pending.keys():
            pending = self._pending[key]
            pending.attempted, pending.postponed = pending.postponed | pending.attempted, {}
        self._queue.add(sorted(self._postponed))
        self._postponed = set()
        covered = set(filter(self._context.covers, {event.namespace for event in events}))
        self._queue.add([event.key for event in events if event.namespace in covered and self._copy.apply(event)])
        self._load_histories()
        self._histories.save()

    def _load_histories(self) -> None:
        """Queue the records whose history another process has written."""
        for key, id in self._histories.load():
            if self._context.covers(key[0]):
                self._copy.service(key).changed_ids.add(id)
                self._queue.add([key])

    def is_waiting(self) -> bool:
        """Return whether any ID is postponed, or a history is not saved yet."""
        return bool(self._postponed) or self._histories.is_saving

    def skip(self, key: Key) -> None:
        """Drop the changes of a service."""
        self._records.take_changes(key)
        self._pending.pop(key, None)

    def has_lease(self, key: Key, lease: str) -> bool:
        """Return whether a lease holds an instance of a service."""
        service = self._copy.services.get(key)
        return service is not None and any(own.lease == lease for own in service.own.values())

    def select(self, key: Key, *, everything: bool = False) -> States | None:
        """Return both states of the next instances that differ, or of all. ``None`` if some may, but none is due."""
        desired, actual = self._select(key, everything)
        return (desired, actual) if actual.ids or key not in self._pending else None

    def reread(self, key: Key, cached: DesiredState) -> States:
        """Select all instances that differ, because the source can only read a whole service."""
        return self._select(key, everything=True)

    def _select(self, key: Key, everything: bool) -> States:
        service = self._copy.refresh(key)
        pending = self._collect(key, service)
        if pending.untracked:
            self._histories.update(key, (self._server(key, service, id) for id in pending.untracked))
            pending.untracked = set()
        selected: dict[str, bytes | None] = {}
        withdrawn: set[str] = set()
        scanned_max, selected_max = (sys.maxsize, sys.maxsize) if everything else (SCANNED_MAX, SELECTED_MAX)
        for id, is_new in itertools.islice(_drain(pending), scanned_max):
            body = self._wanted(key, service, id)
            if id in selected or id in pending.postponed or self._settle(key, service, id, body):
                continue
            own = service.own.get(id)
            if own and body is None and (self._is_replaced(key, service, id, own.body) or self._records.has_withdrawn):
                withdrawn.add(id)
                self._trust.accept(key, id, own.revision)
            elif is_new and not everything and self._trust.revision(key, id) != (own.revision if own else 0):
                pending.postponed[id] = None
                self._postponed.add(key)
                continue
            selected[id] = body
            if len(selected) == selected_max:
                break
        if pending.new or (pending.attempted and len(selected) < selected_max):
            self._queue.add([key], background=True)
        pending.has_backlog = bool(pending.attempted)
        pending.attempted.update(dict.fromkeys(selected))
        if not (pending.new or pending.postponed or pending.attempted):
            del self._pending[key]
            self._copy.discard_if_empty(key)
        return _desired(selected), self._actual(service, selected.keys(), withdrawn)

    def fetch(self, key: Key, actual: ActualState, timeout_s: float) -> tuple[DesiredState, bool]:
        """Return the desired state of the selected instances according to the source, and whether the cache differs."""
        service = self._copy.service(key)
        bodies = self._source.read(key, frozenset(actual.ids or ()) - actual.withdrawn, timeout_s)
        desired = _desired({id: body for id, body in bodies.items() if not self._is_replaced(key, service, id, body)})
        return desired, desired != _desired({id: self._wanted(key, service, id) for id in actual.ids or ()})

    def read(self, key: Key) -> ActualState:
        """Read the instances of a service, bypassing the copy."""
        return self._context.registry.read_instances(key)

    def lease_for(self, key: Key, id: str) -> tuple[str, bool]:
        """Return the shared lease that an instance has, or else one with room, and whether the instance moves to it."""
        own = self._copy.service(key).own.get(id)
        lease = own.lease if own and self._leases.is_shared(own.lease) else self._leases.for_new_instance()
        return lease, own is not None and own.lease != lease

    def wrote(self, write: InstancePut | InstanceDelete, result: WriteResult) -> None:
        """Record the result of a write in the copy."""
        service = self._copy.service(write.key)
        if not isinstance(result, int):
            if not isinstance(result, PermanentError):
                service.outdated.add(write.id)
            return
        key, id, pending = write.key, write.id, self._pending.get(write.key)
        if isinstance(write, InstancePut):
            service.own[id] = Own(result, write.lease, pack(write.body))
            if pending and (body := self._records.body(key, id)) and self._settle(key, service, id, body):
                pending.attempted.pop(id, None)
                if pending == _NOTHING:
                    del self._pending[key]
                if not pending.has_backlog:
                    return
        else:
            service.own.pop(id, None)
        self._queue.add([key], background=True)  # to compare it again, and to continue with the next instances

    def _collect(self, key: Key, service: ServiceCopy) -> _Pending:
        """Add the IDs that have changed on either side to a service's backlog."""
        pending = self._pending.setdefault(key, _Pending())
        changed, recorded = self._records.take_changes(key), self._histories.bodies(key)
        texts = {text for text, _ in service.changed_marks}
        if pending.everything or len(texts) > SEARCHED_MARKS_MAX:
            changed |= dict.fromkeys([*self._records.ids(key), *service.own, *self._trust.ids(key), *dict(recorded)])
        elif texts:
            written = ((id, own.body) for id, own in service.own.items())
            bodies = itertools.chain(self._records.bodies(key), written, recorded)
            changed |= {id: None for id, body in bodies if any(map(body.lower().__contains__, texts))}
        changed |= dict.fromkeys(service.changed_ids)
        pending.new.update(changed)
        if not self._source.has_health:
            pending.untracked.update(id for id in changed if service.marks or self._histories.get(key, id))
        pending.everything, service.changed_ids, service.changed_marks = False, set(), set()
        return pending

    def _server(self, key: Key, service: ServiceCopy, id: str) -> tuple[str, bytes | None, list[takeover.Native]]:
        """Return an ID, the last known body of its record unless that is gone, and the registrations of its server."""
        body = self._records.body(key, id)
        if body is None and not self._records.is_gone(key, id):
            own, history = service.own.get(id), self._histories.get(key, id)
            body = own.body if own else history.body.encode() if history else None
        holder = other.native if (other := service.foreign.get(id)) else None
        return id, body, [] if body is None else takeover.registrations(id, unpack(body), service.marks, holder)

    def _wanted(self, key: Key, service: ServiceCopy, id: str) -> bytes | None:
        body = self._records.body(key, id)
        if body is None and self._records.is_unread:
            body = self._histories.recent_body(key, id)
        outcome = takeover.Outcome(False) if body is None else self._takeover(key, service, id, body)
        if outcome != service.warnings.pop(id, None) and outcome.missing:
            log_incomplete_takeover(key, id, outcome)
        if outcome.missing:
            service.warnings[id] = outcome
        return None if outcome.is_replaced else body

    def _is_replaced(self, key: Key, service: ServiceCopy, id: str, body: bytes) -> bool:
        """Return whether a mirrored instance must give way to one that the sync does not own, or that has failed."""
        return self._takeover(key, service, id, body).is_replaced

    def _takeover(self, key: Key, service: ServiceCopy, id: str, body: bytes) -> takeover.Outcome:
        history = self._histories.get(key, id)
        if history and history.state == "failed" and history.describes(body.decode()):
            return takeover.Outcome(True)
        holder = other.native if (other := service.foreign.get(id)) else None
        if holder is None and (other or not service.marks):
            return takeover.Outcome(other is not None)
        return takeover.decide(id, unpack(body), service.marks, holder)

    def _settle(self, key: Key, service: ServiceCopy, id: str, body: bytes | None) -> bool:
        """Return whether an instance needs no write. If it matches the cache, the cache may overwrite it later."""
        own = service.own.get(id)
        if own is None:
            if body is None:
                self._trust.accept(key, id, 0)
                if (other := service.foreign.get(id)) and other.sync and self._records.body(key, id):
                    logger.warning("skipping %s/%s/%s: the sync %s has that instance", *key, id, excerpt(other.sync))
            return body is None
        if body is None:  # an instance that the cache has never had may be in a scope that is not loaded
            is_unknown = not (self._records.is_complete or self._trust.revision(key, id))
            return not self._is_replaced(key, service, id, own.body) and (is_unknown or self._records.protects(key, id))
        if own.body != body or not self._leases.is_shared(own.lease):
            return False
        own.body = body
        self._trust.accept(key, id, own.revision)
        return True

    def _actual(self, service: ServiceCopy, ids: Collection[str], withdrawn: set[str]) -> ActualState:
        """Return the selected instances. One that lacks a shared lease gets an empty body, so that it is rewritten."""
        found = {id: service.own[id] for id in ids if id in service.own}
        return ActualState(
            {id: unpack(own.body) if self._leases.is_shared(own.lease) else {} for id, own in found.items()},
            {id: own.revision for id, own in found.items()},
            ids=frozenset(ids),
            has_more=len(service.own) > len(found),
            withdrawn=frozenset(withdrawn),
        )


def _desired(bodies: Mapping[str, bytes | None]) -> DesiredState:
    return DesiredState(instances={id: unpack(body) for id, body in bodies.items() if body is not None})


def _drain(pending: _Pending) -> Iterator[tuple[str, bool]]:
    """Remove and yield the IDs one at a time, each with whether it is new."""
    while pending.new:
        for id in list(itertools.islice(pending.new, SELECTED_MAX)):
            del pending.new[id]
            pending.attempted.pop(id, None)
            yield id, True
    while pending.attempted:
        for id in list(itertools.islice(pending.attempted, SELECTED_MAX)):
            del pending.attempted[id]
            yield id, False


class Own(msgspec.Struct, gc=False):
    """An instance of the owner. ``body`` is packed, and is shared with the source's cache if they are equal."""

    revision: int
    lease: str
    body: bytes


class Foreign(msgspec.Struct, frozen=True, gc=False):
    """An instance of another sync or, if ``sync`` is empty, a native one."""

    revision: int
    sync: str
    native: takeover.Native | None


class ServiceCopy(msgspec.Struct):
    """The instances of one service.

    Attributes:
        loaded: false if the whole service must be read.
        outdated: the IDs that must be read.
        marks: the native instances that have each mark.
        warnings: the incomplete takeovers that have been logged, by the ID of the mirrored instance.
        changed_ids, changed_marks: what other writers have changed. The reader clears them.
    """

    loaded: bool = True
    own: dict[str, Own] = {}
    foreign: dict[str, Foreign] = {}
    marks: dict[takeover.Mark, set[takeover.Native]] = {}
    warnings: dict[str, takeover.Outcome] = {}
    outdated: set[str] = set()
    changed_ids: set[str] = set()
    changed_marks: set[takeover.Mark] = set()

    def store(self, id: str, instance: Own | Foreign | None) -> None:
        """Record what another writer has done to an instance."""
        self.outdated.discard(id)
        self.changed_ids.add(id)
        self.own.pop(id, None)
        before = previous.native if (previous := self.foreign.pop(id, None)) else None
        after = instance.native if isinstance(instance, Foreign) else None
        for native in filter(None, {before} ^ {after}):
            self.changed_marks.update(native.marks)
            for mark in native.marks:
                self.marks.setdefault(mark, set()).symmetric_difference_update([native])
                if not self.marks[mark]:
                    del self.marks[mark]
        if isinstance(instance, Own):
            self.own[id] = instance
        elif instance is not None:
            self.foreign[id] = instance


class RegistryCopy:
    """The services in the covered namespaces. One that is not in the copy has no instances.

    With it, a change needs no read of the registry. The replica's own writes update it. An event of another writer
    marks one instance as outdated, and that is read when its service is next reconciled. The copy may lag by one poll,
    which is safe because every write is conditional.

    Args:
        keep_alive: called during long reads.
    """

    def __init__(self, registry: RegistryClient, keep_alive: Callable[[], None]) -> None:
        self.services: Final[dict[Key, ServiceCopy]] = {}
        self._registry = registry
        self._keep_alive = keep_alive

    def service(self, key: Key) -> ServiceCopy:
        """Return the copy of a service, without reading it."""
        if key not in self.services:
            self.services[key] = ServiceCopy()
        return self.services[key]

    def invalidate(self, existing: Iterable[Key]) -> None:
        """Record that events were missed, given the services that the registry has now."""
        for key in {*existing, *self.services}:
            self.service(key).loaded = False

    def apply(self, event: InstanceEvent) -> bool:
        """Record the latest event of an instance. Return false if the copy already reflects it."""
        service = self.services.get(event.key)
        known = service and (service.own.get(event.id) or service.foreign.get(event.id))
        if known and known.revision >= event.revision:
            return False
        if not event.is_removal:
            self.service(event.key).outdated.add(event.id)
        elif service and known:
            service.store(event.id, None)
        return bool(known) or not event.is_removal

    def refresh(self, key: Key) -> ServiceCopy:
        """Return the copy of a service, after reading what is outdated. Raises the errors of the registry."""
        service = self.service(key)
        if service.loaded and len(service.outdated) <= 1 + (len(service.own) + len(service.foreign)) // READ_COST:
            ids = sorted(service.outdated)
            for id, view in zip(ids, self._registry.get_instances(key, ids, self._keep_alive), strict=True):
                service.store(id, None if view is None else self._convert(view))
            return service
        missing = {*service.own, *service.foreign}
        for view in self._registry.instances(key):
            self._keep_alive()
            missing.discard(id := view["id"])
            known = service.own.get(id) or service.foreign.get(id)
            if not (service.loaded and known and known.revision == view["revision"]):  # a restore repeats revisions
                service.store(id, self._convert(view))
        for id in missing:
            service.store(id, None)
        service.loaded, service.outdated = True, set()
        return service

    def discard_if_empty(self, key: Key) -> None:
        """Forget a service that is known to have no instances."""
        service = self.services.get(key)
        if service and service.loaded and not (service.own or service.foreign or service.outdated):
            del self.services[key]

    def _convert(self, view: Mapping[str, Any]) -> Own | Foreign:
        if self._registry.owner.owns(view):
            lease = sys.intern(view["lease"]["id"]) if view["lease"] else ""
            return Own(view["revision"], lease, pack(mirrored_body(view)))
        sync = takeover.owning_sync(view)
        return Foreign(view["revision"], sync, None if sync else takeover.native(view))
