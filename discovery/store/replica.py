"""How an edge keeps a state in step: groups of changes are applied as they are, without the commands behind them.

Pure. What a command does beside its changes comes along as far as readers are shown it: events, the TTL of each lease
that a record names, and which leases of a service are held back.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from typing import Final

import msgspec

from discovery.errors import CorruptData
from discovery.model import Change, Event, Group, Instance, InstanceRecord, KeyRecord, ServiceRecord
from discovery.store.snapshot.writer import ChangeRow
from discovery.store.tables.state import Tables

TTL_UNKNOWN: Final = 0
LeaseTtl = tuple[int, int]
"""Id and TTL in milliseconds."""
BrakeState = tuple[str, str, list[tuple[int, int]]]
"""Namespace, service, and the leases held back, each with the log time in ms since when."""


class SideData(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """What readers are shown with the changes: of leases and brakes that they touch, and what happened.

    Args:
        events_floor: those up to this revision are no longer known.
    """

    leases: tuple[LeaseTtl, ...] = ()
    brakes: tuple[BrakeState, ...] = ()
    events: tuple[Event, ...] = ()
    events_floor: int = 0


def side_data(tables: Tables, groups: Sequence[Group]) -> SideData:
    """What belongs to the groups, as it is now."""
    leases, brakes = {}, {}
    for group in groups:
        for change in group.changes:
            record = change.record
            key = (change.namespace, change.service)
            brake = tables.brakes.services.get(key)
            if key not in brakes and (brake is not None or isinstance(record, ServiceRecord)):
                brakes[key] = [] if brake is None else sorted(brake.held.items())
            if isinstance(record, InstanceRecord | KeyRecord) and record.lease in tables.leases.records:
                leases[record.lease] = tables.leases.records[record.lease].ttl_ms
    held = tuple((*key, held) for key, held in brakes.items())
    return SideData(tuple(leases.items()), held, _events(tables, groups), tables.events.floor)


def _events(tables: Tables, groups: Sequence[Group]) -> tuple[Event, ...]:
    """The events of these revisions; mostly they are the last that happened."""
    found = []
    for event in reversed(tables.events.events):
        if not groups or event.revision < groups[0].revision:
            break
        if event.revision <= groups[-1].revision:
            found.append(event)
    return tuple(reversed(found))


def groups(rows: Iterable[ChangeRow]) -> Iterator[Group]:
    """The groups that :func:`discovery.store.snapshot.writer.change_rows` made rows of."""
    for (revision, serial, time_ms), found in groupby(rows, key=lambda row: row[:3]):
        changes = tuple(Change(*row[3:8], row[8] or row[9] or row[10], row[11]) for row in found)
        yield Group(revision, serial, time_ms, changes)


def follow(tables: Tables, groups: Iterable[Group], told: SideData) -> list[Group]:
    """Apply the next groups; the same as they are kept here, their records made of shared parts.

    Raises:
        CorruptData: one is missing, or removes what is not there. Then the state is worth nothing any more.
    """
    for lease, ttl_ms in told.leases:
        if lease not in tables.leases.records or tables.leases.records[lease].ttl_ms != ttl_ms:
            tables.leases.replace(lease, tables.interner.ttls.intern(ttl_ms, []), implicit=True)
    if told.events_floor > tables.revision:
        tables.events.floor = told.events_floor
    tables.events.extend(list(told.events))
    step = _Applier(tables, {lease: None for lease, _ in told.leases})
    kept = [step.apply_group(group) for group in groups]
    for lease in step.detached:
        if lease in tables.leases.records and not tables.leases.count(lease):
            del tables.leases.records[lease]  # nothing hangs on it: of no interest here
            tables.brakes.release(lease)
    for namespace, service, held in told.brakes:
        _set_brake(tables, (namespace, service), held)
    return kept


def _set_brake(tables: Tables, key: tuple[str, str], held: list[tuple[int, int]]) -> None:
    """Hold back these leases of a service and no others; one that is not known yet is told again when it is."""
    brakes = tables.brakes
    before = brakes.services.pop(key, None)
    for lease in () if before is None else before.held:
        brakes.leases.pop(lease, None)
    for lease, since_ms in held:
        if lease in tables.leases.records:
            brakes.hold(lease, key, since_ms)


class _Applier:
    """Groups being applied; ``loose`` are the leases from which something may have been taken."""

    __slots__ = ("detached", "tables")

    def __init__(self, tables: Tables, loose: dict[int, None]) -> None:
        self.tables = tables
        self.detached = loose

    def apply_group(self, group: Group) -> Group:
        tables = self.tables
        if group.revision != tables.revision + 1:
            raise CorruptData(f"revision {group.revision} came after {tables.revision}: one is missing")
        try:
            kept = tuple([self._apply(group.revision, change) for change in group.changes])
        except KeyError as error:
            raise CorruptData(f"revision {group.revision} removes what is not there: {error}") from error
        group = msgspec.structs.replace(group, changes=kept)
        tables.time_ms = max(tables.time_ms, group.time_ms)
        tables.commit(group)
        return group

    def _apply(self, revision: int, change: Change) -> Change:
        record, catalog = change.record, self.tables.catalog
        if isinstance(record, InstanceRecord):
            return self._put_instance(change, record)
        if isinstance(record, ServiceRecord):
            catalog.put_service(record)
            catalog.mark_changed(change.namespace, change.service, revision)  # a brake's is not the record's own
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
        record = msgspec.structs.replace(record, spec=spec)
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

    def _attach(self, lease: int, what: Instance | str) -> None:
        """A lease that was not told has ended meanwhile: that is among the changes to come, and its TTL is unknown."""
        if lease:
            if lease not in self.tables.leases.records:
                self.tables.leases.replace(lease, TTL_UNKNOWN, implicit=True)
            self.tables.leases.attach(lease, what)

    def _detach(self, lease: int, what: Instance | str) -> None:
        if lease in self.tables.leases.records:
            self.tables.leases.detach(lease, what)
            self.detached[lease] = None
