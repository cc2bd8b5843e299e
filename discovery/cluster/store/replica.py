"""Replication to an edge, which applies changes directly instead of commands. No I/O.

A change set holds only records. Other effects of a command that readers can see travel as *side data*: events,
the TTLs of referenced leases, and each service's *braked* leases (expired, but kept to preserve ``min_healthy``).
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from operator import attrgetter
from typing import Final

import msgspec

from discovery.base.errors import CorruptData
from discovery.base.model import Change, ChangeSet, Event, Instance, InstanceRecord, KeyRecord, ServiceRecord
from discovery.base.traffic import marks
from discovery.cluster.store.snapshot.writer import ChangeRow
from discovery.cluster.store.tables.state import Tables

TTL_UNKNOWN: Final = 0
_REVISION: Final = attrgetter("revision")
LeaseTtl = tuple[int, int]
"""Lease ID and TTL in milliseconds."""
BrakeState = tuple[str, str, list[tuple[int, int]]]
"""Namespace, service, and the braked leases, each with the log time in ms at which it was braked."""


class SideData(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The leases, brakes and events that belong to a sequence of change sets.

    Args:
        events_floor: events up to this revision have been dropped.
        granted: those of the leases that a client granted separately.
    """

    leases: tuple[LeaseTtl, ...] = ()
    brakes: tuple[BrakeState, ...] = ()
    events: tuple[Event, ...] = ()
    events_floor: int = 0
    granted: tuple[int, ...] = ()
    mark_events: tuple[Event, ...] = ()


def side_data(tables: Tables, change_sets: Sequence[ChangeSet]) -> SideData:
    """Collect the side data for ``change_sets`` from the current state."""
    if not change_sets:
        return SideData(events_floor=tables.events.floor)
    leases, brakes = {}, {}
    for change_set in change_sets:
        for change in change_set.changes:
            record = change.record
            key = (change.namespace, change.service)
            brake = tables.brakes.services.get(key)
            if key not in brakes and (brake is not None or isinstance(record, ServiceRecord)):
                brakes[key] = [] if brake is None else sorted(brake.braked_at_ms.items())
            if isinstance(record, InstanceRecord | KeyRecord) and record.lease in tables.leases.records:
                leases[record.lease] = tables.leases.records[record.lease].ttl_ms
    held = tuple((*key, held) for key, held in brakes.items())
    granted = tuple(lease for lease in leases if not tables.leases.records[lease].implicit)

    first, last = change_sets[0].revision, change_sets[-1].revision
    log = tables.events.events
    start = bisect_left(log, first, key=_REVISION)
    end = bisect_right(log, last, start, key=_REVISION)
    events = tuple(log[position] for position in range(start, end))
    mark_events = tuple(event for event in tables.mark_log.since(first - 1) if event.revision <= last)
    return SideData(tuple(leases.items()), held, events, tables.events.floor, granted, mark_events)


def change_sets(rows: Iterable[ChangeRow]) -> Iterator[ChangeSet]:
    """Rebuild the change sets from the output of :func:`discovery.cluster.store.snapshot.writer.change_rows`."""
    for (revision, serial, time_ms), revision_rows in groupby(rows, key=lambda row: row[:3]):
        changes = tuple(Change(*row[3:8], row[8] or row[9] or row[10], row[11]) for row in revision_rows)
        yield ChangeSet(revision, serial, time_ms, changes)


def follow(tables: Tables, change_sets: Iterable[ChangeSet], side: SideData) -> list[ChangeSet]:
    """Apply the next change sets, and return them with their records interned.

    Raises:
        CorruptData: a change set is missing or deletes a record that does not exist. The state must then be discarded.
    """
    granted = set(side.granted)
    for lease, ttl_ms in side.leases:
        if lease not in tables.leases.records or tables.leases.records[lease].ttl_ms != ttl_ms:
            tables.leases.replace(lease, tables.interner.ttls.intern(ttl_ms, []), implicit=lease not in granted)
    if side.events_floor > tables.revision:
        tables.events.floor = side.events_floor
    tables.events.extend(list(side.events))
    tables.mark_log.extend(side.mark_events)
    applier = _Applier(tables, {lease: None for lease, _ in side.leases})
    applied = [applier.apply_change_set(change_set) for change_set in change_sets]
    for lease in applier.detached:
        if lease in tables.leases.records and not tables.leases.count(lease):
            del tables.leases.records[lease]  # an edge needs only leases with attachments
            tables.brakes.release(lease)
    for namespace, service, held in side.brakes:
        _set_brake(tables, (namespace, service), held)
    return applied


def _set_brake(tables: Tables, key: tuple[str, str], held: list[tuple[int, int]]) -> None:
    """Replace a service's braked leases. An unknown lease is skipped; the node sends it again with its records."""
    brakes = tables.brakes
    before = brakes.services.pop(key, None)
    for lease in () if before is None else before.braked_at_ms:
        brakes.leases.pop(lease, None)
    for lease, since_ms in held:
        if lease in tables.leases.records:
            brakes.hold(lease, key, since_ms)


class _Applier:
    """Applier of change sets. ``detached`` collects the leases that may have lost an attachment."""

    __slots__ = ("detached", "tables")

    def __init__(self, tables: Tables, detached: dict[int, None]) -> None:
        self.tables = tables
        self.detached = detached

    def apply_change_set(self, change_set: ChangeSet) -> ChangeSet:
        tables = self.tables
        if change_set.revision != tables.revision + 1:
            raise CorruptData(
                f"revision {change_set.revision} does not follow revision {tables.revision}: changes are missing"
            )
        try:
            changes = tuple([self._apply(change_set.revision, change) for change in change_set.changes])
        except KeyError as error:
            raise CorruptData(
                f"revision {change_set.revision} deletes a record that does not exist: {error}"
            ) from error
        change_set = msgspec.structs.replace(change_set, changes=changes)
        tables.time_ms = max(tables.time_ms, change_set.time_ms)
        tables.commit(change_set)
        return change_set

    def _apply(self, revision: int, change: Change) -> Change:
        record, catalog = change.record, self.tables.catalog
        if isinstance(record, InstanceRecord):
            return self._put_instance(change, record)
        if isinstance(record, ServiceRecord):
            catalog.put_service(record)
            # a brake change does not update the record's revision
            catalog.mark_changed(change.namespace, change.service, revision)
        elif isinstance(record, KeyRecord):
            self._put_key(change.name, record)
        elif change.resource == "instance":
            self._remove_instance(revision, change)
        elif change.resource == "service":
            catalog.remove_service(change.namespace, change.service, revision)
            _set_brake(self.tables, (change.namespace, change.service), [])
        else:
            self._detach(self.tables.keys.records[change.name].lease, change.name)
            self.tables.keys.remove(change.name, revision)
        return change

    def _put_instance(self, change: Change, record: InstanceRecord) -> Change:
        tables = self.tables
        spec = tables.interner.instance(record.spec, change.namespace, change.service, [])
        if record.spec.marks:  # the interner drops them, because no registration may set one
            spec = marks.with_marks_of(spec, record.spec)
        record = msgspec.structs.replace(record, spec=spec, registrant=tables.interner.registrant(record.registrant))
        old = tables.catalog.instance(change.namespace, change.service, change.name)
        tables.catalog.put_instance(record)
        if old is not None and old.lease != record.lease:
            self._detach(old.lease, old.spec)
        self._attach(record.lease, spec)
        return msgspec.structs.replace(change, record=record)

    def _remove_instance(self, revision: int, change: Change) -> None:
        record = self.tables.catalog.instance(change.namespace, change.service, change.name)
        if record is None:
            raise KeyError(change.name)
        self.tables.catalog.remove_instance(record, revision)
        self._detach(record.lease, record.spec)

    def _put_key(self, key: str, record: KeyRecord) -> None:
        old = self.tables.keys.records.get(key)
        self.tables.keys.put(key, record)
        if old is not None and old.lease != record.lease:
            self._detach(old.lease, key)
        self._attach(record.lease, key)

    def _attach(self, lease: int, item: Instance | str) -> None:
        """Attach an item to a lease. A lease missing from the side data has already ended, so its TTL is unknown."""
        if lease:
            if lease not in self.tables.leases.records:
                self.tables.leases.replace(lease, TTL_UNKNOWN, implicit=True)
            self.tables.leases.attach(lease, item)

    def _detach(self, lease: int, item: Instance | str) -> None:
        if lease in self.tables.leases.records:
            self.tables.leases.detach(lease, item)
            self.detached[lease] = None
