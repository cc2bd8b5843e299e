"""Find the instances of a service in which an adapter's records and the registry may differ.

The reconciler sees only those, so a change costs the same in a service of any size. An ID enters the backlog when it
changes on either side, and leaves it when both are equal.
"""

from __future__ import annotations

import itertools
import logging
import math
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from discovery.client import bulk
from discovery.sync.engine import takeover
from discovery.sync.engine.history import TakeoverHistories
from discovery.sync.engine.model import ActualState, DesiredState, InstanceEvent, Key, pack, printable, unpack
from discovery.sync.engine.registry import InstanceDelete, InstancePut, PermanentError, WriteResult
from discovery.sync.engine.registry_copy import Own, RegistryCopy, ServiceCopy
from discovery.sync.engine.source import Comparison, ReplicaContext, States
from discovery.sync.engine.telemetry import log_incomplete_takeover

if TYPE_CHECKING:
    from discovery.sync.engine.records import AdapterSource

logger: Final = logging.getLogger(__name__)

SELECTED_MAX: Final = bulk.ITEMS_MAX  # instances per turn, so that a large service does not hold back the others
SCANNED_MAX: Final = 10_000  # IDs compared per turn
SEARCHED_MARKS_MAX: Final = 16  # with more changed marks, comparing all records is faster than searching them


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
    """The differences between an adapter's records and a copy of the registry."""

    resync_interval_s = math.inf  # every change of an instance has an event
    may_stand_by = True

    def __init__(self, source: AdapterSource, context: ReplicaContext) -> None:
        self._source = source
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
        keys = sorted({*self._copy.services, *self._source.services(), *self._histories.services()})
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
        self._source.take_changes(key)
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
            if own and body is None and (self._is_replaced(key, service, id, own.body) or self._source.has_withdrawn):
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
            if pending and (body := self._source.body(key, id)) and self._settle(key, service, id, body):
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
        changed, recorded = self._source.take_changes(key), self._histories.bodies(key)
        texts = {text for text, _ in service.changed_marks}
        if pending.everything or len(texts) > SEARCHED_MARKS_MAX:
            changed |= dict.fromkeys([*self._source.ids(key), *service.own, *self._trust.ids(key), *dict(recorded)])
        elif texts:
            written = ((id, own.body) for id, own in service.own.items())
            bodies = itertools.chain(self._source.bodies(key), written, recorded)
            changed |= {id: None for id, body in bodies if any(map(body.lower().__contains__, texts))}
        changed |= dict.fromkeys(service.changed_ids)
        pending.new.update(changed)
        if self._histories.is_needed:
            pending.untracked.update(id for id in changed if service.marks or self._histories.get(key, id))
        pending.everything, service.changed_ids, service.changed_marks = False, set(), set()
        return pending

    def _server(self, key: Key, service: ServiceCopy, id: str) -> tuple[str, bytes | None, list[takeover.Native]]:
        """Return an ID, the last known body of its record unless that is gone, and the registrations of its server."""
        body = self._source.body(key, id)
        if body is None and not self._source.is_gone(key, id):
            own, history = service.own.get(id), self._histories.get(key, id)
            body = own.body if own else history.body.encode() if history else None
        holder = other.native if (other := service.foreign.get(id)) else None
        return id, body, [] if body is None else takeover.registrations(id, unpack(body), service.marks, holder)

    def _wanted(self, key: Key, service: ServiceCopy, id: str) -> bytes | None:
        body = self._source.body(key, id)
        if body is None and self._source.is_unread:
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
                if (other := service.foreign.get(id)) and other.sync and self._source.body(key, id):
                    logger.warning("skipping %s/%s/%s: the sync %s has that instance", *key, id, printable(other.sync))
            return body is None
        if body is None:  # an instance that the cache has never had may be in a scope that is not loaded
            is_unknown = not (self._source.is_complete or self._trust.revision(key, id))
            return not self._is_replaced(key, service, id, own.body) and (is_unknown or self._source.protects(key, id))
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
