"""Snapshots of the state: copied quickly on the event loop, then serialized in another thread.

Format 1 is a stream of frames, each a 4-byte big-endian length and a msgpack array ``[section, rows]``. ``head`` comes
first, then the sections in the order of ``SECTIONS``, and finally ``end`` with the number of preceding frames. The
stream may be split into chunks anywhere. Checksums belong to the file and the transfer. The reader
(:mod:`discovery.cluster.store.snapshot.reader`) rejects a stream that is truncated, has trailing data or is
inconsistent.
"""

import hashlib
import struct
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain
from operator import itemgetter
from typing import Any, Final, Literal, NamedTuple

import msgspec

from discovery.base import feature_levels, limits, service_settings
from discovery.base.model import Change, ChangeSet, Event, InstanceRecord, KeyRecord, ServiceRecord, Token
from discovery.base.reserved_keys import edge_keys
from discovery.cluster.store.canonical import canonical_record, canonical_settings, canonical_token
from discovery.cluster.store.tables.arrivals import Arrival
from discovery.cluster.store.tables.audit import AuditRecord, by_id
from discovery.cluster.store.tables.departures import Departure
from discovery.cluster.store.tables.drains import Drain
from discovery.cluster.store.tables.idempotency import StoredResult
from discovery.cluster.store.tables.leases import LeaseRecord
from discovery.cluster.store.tables.ledger import OwnerRow, owner_rows
from discovery.cluster.store.tables.lineage import Origin
from discovery.cluster.store.tables.losses import Crashes, Loss, LostInstance
from discovery.cluster.store.tables.rivals import RivalsRow
from discovery.cluster.store.tables.state import Revocation, StagedRestore, Tables

FORMAT: Final = 1
LENGTH: Final = struct.Struct(">I")
_ROWS: Final = struct.Struct(">BI")  # msgpack array 32: a marker and a 32-bit count
_FRAME_BYTES = 64 * 1024


class SnapshotHeader(msgspec.Struct, frozen=True, array_like=True):
    """The scalar fields of a state."""

    format: int
    history: str
    revision: int
    serial: int
    time_ms: int
    floor: int
    events_floor: int
    catalog_changed: int
    keys_changed: int
    base: int = 0  # revision at which a backup was restored; no index is lower


NamespaceRow = tuple[str, int]  # name, last change
ServiceRow = tuple[str, str, int, ServiceRecord | None]  # namespace, name, last change, settings
LeaseRow = tuple[int, int, int, int | None, bool]  # id, ttl_ms, version, remaining_ms, implicit
KeyRow = tuple[str, KeyRecord]
ChangeRow = tuple[
    int,  # revision, serial, time_ms: of the revision
    int,
    int,
    Literal["put", "delete"],  # kind
    Literal["instance", "service", "key"],  # resource
    str,  # namespace, service, name
    str,
    str,
    InstanceRecord | None,  # the record, in the column of its type
    ServiceRecord | None,
    KeyRecord | None,
    str,  # reason
]
IdempotencyRow = tuple[str, StoredResult]
# Eviction brake state: namespace, service, recent losses as (ms, count), kept leases as (ID, since ms)
BrakeRow = tuple[str, str, list[tuple[int, int]], list[tuple[int, int]]]
StagedRow = tuple[int, int, bytes]  # id of the restore, log time in ms, a part of a backup


class Converter(NamedTuple):
    """The functions that are applied to the records that are written."""

    instance: Callable[[InstanceRecord], Any]
    settings: Callable[[ServiceRecord], Any] = lambda record: record
    tokens: Callable[[list[Token]], Iterable[Any]] = lambda tokens: tokens
    hides_keys: bool = False  # leave out the keys of users, as :mod:`discovery.base.reserved_keys.edge_keys` describes
    key: Callable[[str, KeyRecord], Any] = lambda name, record: record
    event: Callable[[Event], Event] = lambda event: event
    past: Converter | None = None  # replaces this one for the change log of a snapshot


_CANONICAL: Final = Converter(canonical_record, settings=canonical_settings, tokens=partial(map, canonical_token))
SECTIONS: Final[dict[str, Any]] = {
    "namespaces": NamespaceRow,
    "services": ServiceRow,
    "leases": LeaseRow,
    "instances": InstanceRecord,
    "keys": KeyRow,
    "changes": ChangeRow,
    "events": Event,
    "dedup": IdempotencyRow,  # the idempotency table
    "staged": StagedRow,
    "brakes": BrakeRow,
    "tokens": Token,
    "drains": Drain,  # draining and maintenance statuses set by operators
    "owners": OwnerRow,  # the token that each record is charged to
    "departures": Departure,  # the removals that agents must not undo
    "audit": AuditRecord,
    "revocations": Revocation,
    "losses": Loss,
    "crashes": Crashes,
    "lost": LostInstance,
    "arrivals": Arrival,
    "away": tuple[tuple[str, str], tuple[str, ...]],  # a service, and the hosts in maintenance that it left
    "marks": Event,
    "rivals": RivalsRow,
    "rebuilt": int,  # when the running processes were lost track of
    "origins": Origin,
}
CONTENT: Final = (
    "namespaces",
    "services",
    "leases",
    "instances",
    "keys",
    "tokens",
    "drains",
    "departures",
    "audit",
    "revocations",
    "origins",
)
"""The sections in a backup: the current data and the audit trail, without changes and events."""
NODE_ONLY: Final = frozenset(
    {
        "audit",
        "dedup",
        "departures",
        "drains",
        "losses",
        "crashes",
        "lost",
        "arrivals",
        "away",
        "staged",
        "owners",
        "revocations",
        "rivals",
        "rebuilt",
        "origins",
    }
)
"""The sections that are not sent to edges."""


class Snapshot:
    """An immutable copy of a state. Create it on the event loop (a few ms); its methods may run in any thread."""

    def __init__(self, tables: Tables) -> None:
        catalog = tables.catalog
        self.head: Final = SnapshotHeader(
            FORMAT,
            tables.history,
            tables.revision,
            tables.serial,
            tables.time_ms,
            tables.log.floor,
            tables.events.floor,
            catalog.changed,
            tables.keys.changed,
            tables.base,
        )
        self._namespaces: list[NamespaceRow] = [(state.name, state.changed) for state in catalog.namespaces.values()]
        self._services = [
            (state.namespace, state.name, state.changed, state.record, state.instances.copy())
            for state in catalog.all_services()
        ]
        self._leases: dict[int, LeaseRecord] = tables.leases.records.copy()
        self._keys: dict[str, KeyRecord] = tables.keys.records.copy()
        self._change_sets: list[ChangeSet] = tables.log.change_sets.copy()
        self._events = tables.events.events.copy()
        self._idempotency: dict[str, StoredResult] = tables.idempotency.results.copy()
        self._owners = tables.ledger.copy_owners()
        self._staged: list[StagedRow] = _staged_rows(tables.staged)
        self._audit = tables.audit.rows()
        self._intents = list(tables.keys.holds.instances.values())
        self._drains = tables.drains.rows()
        self._departures = tables.departures.rows()
        self._losses = list(tables.losses.services.values())
        self._crashes = list(tables.losses.crashes.values())
        self._lost = list(tables.losses.instances.values())
        self._arrivals = tables.arrivals.rows()
        self._away = list(tables.losses.away.items())
        self._mark_events = tables.mark_log.since(0)
        self._rivals = tables.rivals.by_instance.copy()
        self._rebuilt_ms = tables.rivals.rebuilt_ms
        self._tokens = [tables.tokens[name] for name in sorted(tables.tokens)]
        self._revocations = list(tables.revocations)
        self._origins = list(tables.lineage.origins.values())
        self._brakes: list[BrakeRow] = [
            (*key, brake.losses.copy(), sorted(brake.braked_at_ms.items()))
            for key, brake in sorted(tables.brakes.services.items(), key=itemgetter(0))
        ]

    def chunks(self, without: frozenset[str] = frozenset(), convert: Converter | None = None) -> Iterator[bytes]:
        """Yield the snapshot in chunks of at most ``limits.SNAPSHOT_CHUNK_BYTES``. May be called repeatedly.

        Args:
            without: sections to omit, such as :data:`NODE_ONLY`.
            convert: applied to every record before it is written.
        """
        pending = bytearray()
        for frame in self._frames(ordered=False, without=without, convert=convert):
            pending += frame
            while len(pending) >= limits.SNAPSHOT_CHUNK_BYTES:
                yield bytes(pending[: limits.SNAPSHOT_CHUNK_BYTES])
                del pending[: limits.SNAPSHOT_CHUNK_BYTES]
        if pending:
            yield bytes(pending)

    def digest(self) -> str:
        """Return the SHA-256 of the content in canonical order, so that equal states have equal digests."""
        checksum = hashlib.sha256()
        for frame in self._frames(ordered=True, convert=_CANONICAL):
            checksum.update(frame)
        return checksum.hexdigest()

    def _frames(
        self, *, ordered: bool, convert: Converter | None, without: frozenset[str] = frozenset()
    ) -> Iterator[bytes]:
        encode = msgspec.msgpack.Encoder().encode
        count = 1
        yield _framed(encode(("head", [self.head])))
        sections = self._sections(ordered, convert)
        for frame in _framed_sections({name: sections[name] for name in sections if name not in without}):
            yield frame
            count += 1
        yield _framed(encode(("end", [count])))

    def content(self) -> Iterator[bytes]:
        """Yield the ``CONTENT`` sections for a backup, in frames of about 64 KiB."""
        sections = self._sections(ordered=False)
        sections["departures"] = self._dated_departures()
        sections["origins"] = self._descents()
        return _framed_sections({section: sections[section] for section in CONTENT})

    def has_content_of(self, other: Snapshot) -> bool:
        """Return whether two snapshots give the same backup. Records that they share compare at once."""
        return self._content_tables() == other._content_tables()

    def _content_tables(self) -> tuple[object, ...]:
        position = (self.head.history, self.head.revision, self.head.serial)
        catalog = (self._namespaces, self._services, self._leases, self._keys)
        return position, catalog, self._tokens, self._drains, self._departures, self._audit, self._revocations

    def _dated_departures(self) -> list[Departure]:
        """Return the departures for a backup. Only a date tells whether an agent's entry is newer than one."""
        return [departure for departure in self._departures if departure.revision]

    def _descents(self) -> list[Origin]:
        """Return the origins for a backup. That of an empty start says nothing, and would only raise its level."""
        return [origin for origin in self._origins if origin.parents]

    def counts(self) -> dict[str, int]:
        """Return the row count of each section of :meth:`content`. Those from ``tokens`` on are omitted if 0."""
        instances = sum(len(service[4]) for service in self._services)
        counts = (len(self._namespaces), len(self._services), len(self._leases), instances, len(self._keys))
        later: dict[str, list[Any]] = {
            "tokens": self._tokens,
            "drains": self._drains,
            "departures": self._dated_departures(),
            "audit": self._audit,
            "revocations": self._revocations,
            "origins": self._descents(),
        }
        return dict(zip(CONTENT, counts, strict=False)) | {name: len(rows) for name, rows in later.items() if rows}

    def level(self) -> int:
        """Return the feature level required to restore the content. It is never below the floor."""
        needed = {feature_levels.FLOOR}
        if self._descents():
            needed.add(feature_levels.LINEAGE)
        for _, _, _, record, _ in self._services:
            if record is not None:
                needed |= service_settings.levels(record.spec)
        return max(needed)

    def _sections(self, ordered: bool, convert: Converter | None = None) -> dict[str, Iterable[Any]]:
        namespaces, services = self._namespaces, self._services
        leases: Iterable[tuple[int, LeaseRecord]] = self._leases.items()
        keys: Iterable[KeyRow] = self._keys.items()
        if ordered:
            namespaces = sorted(namespaces)
            services = sorted(services, key=lambda service: service[:2])
            leases, keys = sorted(leases, key=itemgetter(0)), sorted(keys, key=itemgetter(0))
        if convert is not None and convert.hides_keys:
            shown = (row for row in keys if not (edge_keys.is_of_users(row[0]) or row[0] == edge_keys.MARKER))
            keys = chain(shown, [(edge_keys.MARKER, edge_keys.marker(self.head.revision))])
        instances = _instances(services, ordered)
        events: Iterable[Event] = self._events
        if convert is not None:
            keys = ((name, convert.key(name, record)) for name, record in keys)
            events = map(convert.event, events)
        return {
            "namespaces": namespaces,
            "services": (_service_row(service, convert) for service in services),
            "leases": (
                (number, lease.ttl_ms, lease.version, lease.remaining_ms, lease.implicit) for number, lease in leases
            ),
            "instances": instances if convert is None else map(convert.instance, instances),
            "keys": keys,
            "changes": change_rows(self._change_sets, convert and (convert.past or convert)),
            "events": map(Event.row, events),
            "dedup": self._idempotency.items(),
            "staged": self._staged,
            "brakes": self._brakes,
            "tokens": self._tokens if convert is None else convert.tokens(self._tokens),
            "drains": self._drains,
            "owners": owner_rows(self._owners, ordered),
            "departures": map(Departure.row, self._departures),
            "audit": _in_order(self._audit),
            "revocations": self._revocations,
            "losses": map(Loss.row, self._losses),
            "crashes": self._crashes,
            "lost": map(LostInstance.row, self._lost),
            "arrivals": self._arrivals,
            "away": self._away,
            "marks": map(Event.row, self._mark_events),
            "rivals": self._rivals.items(),
            "rebuilt": [self._rebuilt_ms] if self._rebuilt_ms else [],
            "origins": self._origins,
        }


def _service_row(service: tuple[Any, ...], convert: Converter | None) -> ServiceRow:
    namespace, name, changed, record, _ = service
    return namespace, name, changed, record if convert is None or record is None else convert.settings(record)


def _staged_rows(staged: StagedRestore | None) -> list[StagedRow]:
    return [] if staged is None else [(staged.id, staged.time_ms, part) for part in staged.parts]


def _in_order(records: list[AuditRecord]) -> Iterator[AuditRecord]:
    """Sort the records only if their section is written."""
    yield from sorted(records, key=by_id)


def _instances(services: Iterable[tuple[Any, ...]], ordered: bool) -> Iterator[InstanceRecord]:
    for *_, instances in services:
        if ordered:
            yield from (instances[instance_id] for instance_id in sorted(instances))
        else:
            yield from instances.values()


def without_keys(change_set: ChangeSet) -> ChangeSet:
    """Return a change set in which one write of the marker stands for all changes to the keys of users."""
    shown = tuple(
        change for change in change_set.changes if change.resource != "key" or not edge_keys.is_of_users(change.name)
    )
    if len(shown) == len(change_set.changes):
        return change_set
    marker = Change("put", "key", "", "", edge_keys.MARKER, edge_keys.marker(change_set.revision))
    return msgspec.structs.replace(change_set, changes=(*shown, marker))


def change_rows(change_sets: Iterable[ChangeSet], convert: Converter | None = None) -> Iterator[ChangeRow]:
    """Yield one row for each change in the change sets."""
    columns = {"instance": 0, "service": 1, "key": 2}
    for change_set in change_sets:
        shown = without_keys(change_set) if convert is not None and convert.hides_keys else change_set
        for change in shown.changes:
            records: list[Any] = [None, None, None]
            records[columns[change.resource]] = change.record
            if convert is not None and records[0] is not None:
                records[0] = convert.instance(records[0])
            elif convert is not None and records[1] is not None:
                records[1] = convert.settings(records[1])
            elif convert is not None and records[2] is not None:
                records[2] = convert.key(change.name, records[2])
            yield (
                change_set.revision,
                change_set.serial,
                change_set.time_ms,
                change.kind,
                change.resource,
                change.namespace,
                change.service,
                change.name,
                records[0],
                records[1],
                records[2],
                change.reason,
            )


def _framed_sections(sections: dict[str, Iterable[Any]]) -> Iterator[bytes]:
    """Yield each section in frames of about 64 KiB. Rows are encoded one at a time, so that other threads can run."""
    encode = msgspec.msgpack.Encoder().encode
    for section, rows in sections.items():
        parts: list[bytes] = []
        size = 0
        for row in rows:
            part = encode(row)
            parts.append(part)
            size += len(part)
            if size >= _FRAME_BYTES:
                yield _rows_frame(encode(section), parts)
                parts, size = [], 0
        if parts:
            yield _rows_frame(encode(section), parts)


def _framed(body: bytes) -> bytes:
    return LENGTH.pack(len(body)) + body


def _rows_frame(section: bytes, parts: list[bytes]) -> bytes:
    return _framed(b"\x92" + section + _ROWS.pack(0xDD, len(parts)) + b"".join(parts))
