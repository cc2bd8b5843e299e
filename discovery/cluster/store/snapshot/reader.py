"""Snapshot loading. It yields complete, consistent tables or raises :class:`discovery.base.errors.CorruptData`.

A restore runs :func:`frames` and the row readers inside ``apply``. Their error texts are therefore replicated state and
must not change; :mod:`discovery.cluster.store.failure_text` rewords them for users.
"""

import sys
from collections.abc import Callable, Iterable, Iterator
from itertools import groupby
from operator import itemgetter
from typing import Any, Final

import msgspec

from discovery.base.errors import CorruptData
from discovery.base.model import Change, ChangeSet, Event, Instance, InstanceRecord, Token
from discovery.cluster.store.failure_text import SNAPSHOT_REMEDY, reword
from discovery.cluster.store.snapshot.writer import (
    FORMAT,
    LENGTH,
    SECTIONS,
    BrakeRow,
    ChangeRow,
    KeyRow,
    LeaseRow,
    NamespaceRow,
    ServiceRow,
    SnapshotHeader,
    StagedRow,
)
from discovery.cluster.store.tables.audit import AuditRecord
from discovery.cluster.store.tables.catalog import Catalog, ServiceState, instance_size, settings_size
from discovery.cluster.store.tables.changelog import ChangeLog
from discovery.cluster.store.tables.departures import Departure
from discovery.cluster.store.tables.drains import Drain
from discovery.cluster.store.tables.interning import LoadInterner
from discovery.cluster.store.tables.leases import LeaseRecord
from discovery.cluster.store.tables.ledger import OwnerRow, Scope
from discovery.cluster.store.tables.lineage import Origin
from discovery.cluster.store.tables.state import StagedRestore, Tables

_FROZEN_REMEDY: Final = "take the snapshot of another node"  # only for errors that `apply` can return
frame_decoder: Final = msgspec.msgpack.Decoder(tuple[str, msgspec.Raw])
_decoders: Final = {
    section: msgspec.msgpack.Decoder(list[row])  # type: ignore[valid-type]
    for section, row in {"head": SnapshotHeader, **SECTIONS, "end": int}.items()
}
_ORDER: Final = {section: position for position, section in enumerate(_decoders)}


def load(chunks: Iterable[bytes], running: Catalog | None = None) -> Tables:
    """Load the tables from a snapshot. For ``running``, see :class:`Loader`.

    Raises:
        CorruptData: the snapshot has an unsupported format, or is truncated, undecodable or inconsistent.
    """
    try:
        return Loader(running).load(chunks)
    except CorruptData as error:
        raise CorruptData(reword(error.detail)) from error
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, OverflowError) as error:
        raise CorruptData(f"cannot decode the snapshot: {error}; {SNAPSHOT_REMEDY}") from error
    except KeyError as error:
        raise CorruptData(f"the snapshot refers to a missing record: {error}; {SNAPSHOT_REMEDY}") from error


def frames(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the frame bodies in a stream of chunks.

    Raises:
        CorruptData: the last frame is truncated.
    """
    pending = bytearray()
    for chunk in chunks:
        pending += chunk
        start = 0
        while len(pending) - start >= LENGTH.size:
            end = start + LENGTH.size + LENGTH.unpack_from(pending, start)[0]
            if end > len(pending):
                break
            yield bytes(pending[start + LENGTH.size : end])
            start = end
        del pending[:start]
    if pending:
        raise CorruptData(f"the snapshot stops in the middle of a frame; {_FROZEN_REMEDY}")


class Loader:
    """Builder that fills ``tables`` section by section.

    Args:
        running: the catalog that the tables will replace. Its instances are reused where they are equal, so that they
            take no memory twice, compare at once, and need not be freed. That has no effect on the result, so it
            may change in another thread meanwhile.
    """

    def __init__(self, running: Catalog | None = None) -> None:
        self._running = running or Catalog()
        self.tables = Tables()
        self.lease_ids: dict[int, int] = {}
        self._interner = LoadInterner()
        self._changelog: list[tuple[tuple[int, int, int], Change]] = []  # with the revision, serial and time of each

    def _readers(self) -> dict[str, Callable[[list[Any]], None]]:
        """Return the reader of each section. As an attribute, it would be a cycle that keeps replaced tables alive."""
        return {
            "namespaces": self._namespaces,
            "services": self._services,
            "leases": self._leases,
            "instances": self._instances,
            "keys": self._keys,
            "changes": self._changes,
            "events": self._events,
            "dedup": self.tables.idempotency.load,
            "staged": self._staged,
            "brakes": self._brakes,
            "tokens": self._tokens,
            "drains": self._drains,
            "owners": self._owners,
            "departures": self._departures,
            "audit": self._audit,
            "revocations": self.tables.revocations.extend,
            "losses": self.tables.losses.load,
            "crashes": self.tables.losses.load_crashes,
            "lost": self.tables.losses.load_instances,
            "arrivals": self.tables.arrivals.load,
            "away": self.tables.losses.away.update,
            "marks": self.tables.mark_log.extend,
            "rivals": self.tables.rivals.load,
            "origins": self._origins,
            "rebuilt": self.tables.rivals.load_rebuild,
        }

    def load_rows(self, section: str, raw: msgspec.Raw) -> None:
        """Load the rows of any section except ``head`` and ``end``."""
        self._readers()[section](_decoders[section].decode(raw))

    def load(self, chunks: Iterable[bytes]) -> Tables:
        """Load a complete snapshot; see :func:`load`."""
        head: SnapshotHeader | None = None
        section, count = "", 0
        for count, frame in enumerate(frames(chunks)):
            last = section
            section, raw = frame_decoder.decode(frame)
            if (
                section not in _ORDER
                or last == "end"
                or (_ORDER[section] < _ORDER[last] if last else section != "head")
            ):
                raise CorruptData(f"the snapshot has an unexpected section {section!r}; {SNAPSHOT_REMEDY}")
            if section == "head":
                head = self._head(head, _decoders[section].decode(raw))
            elif section == "end":
                self._end(_decoders[section].decode(raw), count)
            else:
                self.load_rows(section, raw)
        if head is None or section != "end":
            raise CorruptData(
                f"the snapshot is incomplete: it ends after {count} frames without an end marker; {SNAPSHOT_REMEDY}"
            )
        self._finish(head)
        return self.tables

    def _head(self, seen: SnapshotHeader | None, rows: list[SnapshotHeader]) -> SnapshotHeader:
        if seen is not None or len(rows) != 1:
            raise CorruptData(f"the snapshot has more than one header; {SNAPSHOT_REMEDY}")
        head = rows[0]
        if head.format != FORMAT:
            text = f"the snapshot has format {head.format}, this version reads {FORMAT}: run the version that wrote it"
            raise CorruptData(text)
        return head

    def _end(self, rows: list[int], count: int) -> None:
        if rows != [count]:
            raise CorruptData(
                f"the snapshot has {count} frames before its end marker, which records {rows}; {SNAPSHOT_REMEDY}"
            )

    def _namespaces(self, rows: list[NamespaceRow]) -> None:
        for name, changed in rows:
            self.tables.catalog.add_namespace(self._interner.name(name), changed)

    def _services(self, rows: list[ServiceRow]) -> None:
        catalog = self.tables.catalog
        for namespace, name, changed, record in rows:
            parent = catalog.namespaces[namespace]
            parent.services[name] = ServiceState(parent.name, self._interner.name(name), record, {}, 0, changed)
            catalog.services += 1
            if record is not None:
                catalog.bytes += settings_size(record.spec)
                catalog.index_settings(record.spec)

    def _leases(self, rows: list[LeaseRow]) -> None:
        ttls = self.tables.interner.ttls
        for number, ttl_ms, version, remaining_ms, implicit in rows:
            self.lease_ids[number] = number
            self.tables.leases.records[number] = LeaseRecord(ttls.intern(ttl_ms, []), version, remaining_ms, implicit)

    def _instances(self, rows: list[InstanceRecord]) -> None:
        catalog, leases = self.tables.catalog, self.tables.leases
        for row in rows:
            state = catalog.namespaces[row.spec.namespace].services[row.spec.service]
            record = self._intern(row, state)
            spec = record.spec
            if spec.id in state.instances:
                raise CorruptData(f"the snapshot holds instance {spec.id} of {state.name} twice; {_FROZEN_REMEDY}")
            if not state.instances:
                catalog.namespaces[spec.namespace].populated += 1
            state.instances[spec.id] = record
            if spec.status == "ready":
                state.ready += 1
            catalog.instances += 1
            catalog.bytes += instance_size(spec)
            catalog.index_instance(spec)
            if spec.mirror is not None:
                catalog.index_mirrored(spec)
            if record.lease:
                leases.attach(record.lease, spec)

    def _intern(self, row: InstanceRecord, state: ServiceState) -> InstanceRecord:
        """Return the record with interned fields, because decoding gives each record its own copies."""
        spec = self._shared(row.spec, state)
        lease = self.lease_ids[row.lease] if row.lease else 0
        changed = row.mod_revision
        created = changed if row.create_revision == changed else row.create_revision
        registrant = self.tables.interner.registrant(row.registrant)
        return InstanceRecord(spec, lease, created, changed, row.version, row.marked_ms, registrant)

    def _shared(self, spec: Instance, state: ServiceState) -> Instance:
        """Return an equal instance that takes less memory."""
        running = self._running.instance(state.namespace, state.name, spec.id)
        if running is not None and running.spec == spec:
            return running.spec
        return self._interner.instance(spec, state.namespace, state.name)

    def _keys(self, rows: list[KeyRow]) -> None:
        for key, record in rows:
            self.tables.keys.load(key, record)
            if record.lease:
                self.tables.leases.attach(self.lease_ids[record.lease], key)

    def _changes(self, rows: list[ChangeRow]) -> None:
        self._changelog += [(row[:3], self._change(row)) for row in rows]

    def _events(self, rows: list[Event]) -> None:
        self.tables.events.events.extend(map(self._interner.event, rows))

    def _staged(self, rows: list[StagedRow]) -> None:
        for id, time_ms, part in rows:
            if self.tables.staged is None:
                self.tables.staged = StagedRestore(id, time_ms)
            self.tables.staged.add(part, time_ms)

    def _brakes(self, rows: list[BrakeRow]) -> None:
        brakes = self.tables.brakes
        for namespace, service, losses, held in rows:
            brakes.get_or_create((namespace, service)).losses = losses
            for lease, since_ms in held:
                brakes.hold(self.lease_ids[lease], (namespace, service), since_ms)

    def _tokens(self, rows: list[Token]) -> None:
        self.tables.tokens.update((token.name, token) for token in rows)

    def _owners(self, rows: list[OwnerRow]) -> None:
        for scope, name, owner in rows:
            shared_name, size = self._owned_record(scope, name)
            self.tables.ledger.add(scope, shared_name, sys.intern(owner), size)

    def _owned_record(self, scope: Scope, name: Any) -> tuple[str | int, int]:
        """Return a record's name, shared with the record where possible, and its size. Raises KeyError."""
        tables = self.tables
        match scope:
            case "instances", namespace, service:
                spec = tables.catalog.namespaces[namespace].services[service].instances[name].spec
                return spec.id, instance_size(spec)
            case "services", namespace, _:
                state = tables.catalog.namespaces[namespace].services[name]
                return state.name, tables.catalog.service_size(namespace, name) or 0
            case "leases", _, _:
                return self.lease_ids[name], 0
            case "idempotency_keys", _, _:
                return name, len(tables.idempotency.results[name].result)
            case _:
                return name, len(tables.keys.records[name].value) + len(name)

    def _departures(self, rows: list[Departure]) -> None:
        for departure in rows:
            self.tables.departures.put(departure)

    def _audit(self, rows: list[AuditRecord]) -> None:
        for row in rows:
            self.tables.audit.load(row)

    def _origins(self, rows: list[Origin]) -> None:
        self.tables.lineage.load(rows)

    def _drains(self, rows: list[Drain]) -> None:
        for drain in rows:
            self.tables.drains.put(drain)

    def _finish(self, head: SnapshotHeader) -> None:
        tables = self.tables
        tables.history, tables.revision, tables.serial = head.history, head.revision, head.serial
        tables.time_ms = head.time_ms
        tables.events.floor = head.events_floor
        tables.catalog.changed, tables.keys.changed = head.catalog_changed, head.keys_changed
        tables.base = head.base
        self._rebuild_changelog(head)

    def _rebuild_changelog(self, head: SnapshotHeader) -> None:
        tables = self.tables
        tables.log = ChangeLog(head.floor)
        for (revision, serial, time_ms), rows in groupby(self._changelog, key=itemgetter(0)):
            changes = tuple([change for _, change in rows])
            if revision != head.floor + len(tables.log.change_sets) + 1:
                raise CorruptData(f"the snapshot lacks the changes before revision {revision}; {SNAPSHOT_REMEDY}")
            tables.log.restore(ChangeSet(revision, serial, time_ms, changes))
            tables.catalog.restore_tombstones(changes, revision)
            tables.keys.restore_tombstones(changes, revision)
        tables.keys.rebuild_index()
        if head.floor + len(tables.log.change_sets) != head.revision:
            raise CorruptData(f"the snapshot lacks the changes before revision {head.revision}; {SNAPSHOT_REMEDY}")

    def _change(self, row: ChangeRow) -> Change:
        """Build a change, sharing its record with the tables if that record has not changed since."""
        _, _, _, kind, resource, namespace, service, name, instance, settings, key, reason = row
        namespace, service = self._interner.name(namespace), self._interner.name(service)
        if instance is not None:
            current = self.tables.catalog.instance(namespace, service, name)
            if current is not None and current == instance:
                instance, name = current, current.spec.id
            else:
                spec = self._interner.instance(instance.spec, namespace, service)
                instance = msgspec.structs.replace(instance, spec=spec)
        elif key is not None and self.tables.keys.records.get(name) == key:
            key = self.tables.keys.records[name]
        return Change(kind, resource, namespace, service, name, instance or settings or key, reason)
