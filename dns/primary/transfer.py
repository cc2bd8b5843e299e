"""Zone transfers: the whole zone (AXFR, RFC 5936) or what has changed since a serial (IXFR, RFC 1995), as messages.

Pure. Everything here is a generator that stops often, with a message or with ``None``, so that whoever drives it can
answer others in between. A transfer holds one state of the zone, however long it takes and whatever changes meanwhile.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator
from heapq import merge
from itertools import groupby
from operator import itemgetter
from typing import Final

from discovery.dns.primary import journal, records
from discovery.dns.primary.journal import UndoEntry, Delta, ServiceKey, JournaledZone, Row, ServiceState
from discovery.dns.protocol import codes, message
from discovery.dns.protocol.message import Query
from discovery.dns.protocol.sections import Response, RRSet
from discovery.dns.zone.catalog import Origin
from discovery.dns.zone.service import ServiceType

MESSAGE_BYTES: Final = 16 * 1024  # about: beyond, names could not be pointed to (RFC 1035 section 4.1.4)
_SORT_CHUNK: Final = 1024
_SERIALS: Final = 2**32
_CACHED_DELTA_ROWS_MAX: Final = 4_096  # of a difference that is kept for the next secondary: below a megabyte


def messages(query: Query, sets: Iterable[RRSet | None]) -> Iterator[bytes | None]:
    """These records as answers to ``query``, many a message."""
    waiting: list[RRSet] = []
    size = 0
    for rrset in sets:
        if rrset is None:
            yield None
            continue
        more = len(rrset.owner or b"") + sum(map(len, rrset.data)) + 12 * len(rrset.data)
        if waiting and size + more > MESSAGE_BYTES:
            yield _message(query, waiting)
            waiting, size = [], 0
        waiting.append(rrset)
        size += more
        yield None
    yield _message(query, waiting)


def _message(query: Query, sets: list[RRSet]) -> bytes:
    return message.encode(query, Response(answer=sets), message.TCP_BYTES_MAX)


def soa(origin: Origin, serial: int) -> RRSet:
    """The record that a transfer begins and ends with."""
    return RRSet(codes.SOA, origin.settings.ttl, [origin.soa(serial)], origin.wire)


def axfr(zone: JournaledZone, origin: Origin) -> Iterator[RRSet | None]:
    """The zone as it is at one moment soon after the beginning. Raises :class:`~discovery.dns.primary.journal.JournalOverrun`.

    Args:
        origin: of :func:`discovery.dns.primary.records.transfer_origin`.
    """
    held = yield from journal.snapshot(zone, zone.keys())
    ends = soa(origin, zone.serial)
    yield ends
    yield from records.apex_records(origin)
    ordered = yield from _sort_in_chunks(list(held))
    for namespace, keys in groupby(ordered, itemgetter(0)):
        exists, types = False, set[ServiceType]()
        for key in keys:
            view = yield from held.pop(key).build_view(origin, key)
            exists = exists or view.exists()
            types |= view.types()
            yield from records.service_records(origin, view)
        if exists:
            yield from records.namespace_records(origin, namespace.encode(), types)
    yield ends


def _sort_in_chunks(keys: list[ServiceKey]) -> Generator[None, None, Iterator[ServiceKey]]:
    """The same, sorted a part at a time: all at once would take 10 ms for 20,000."""
    parts = []
    for at in range(0, len(keys), _SORT_CHUNK):
        parts.append(sorted(keys[at : at + _SORT_CHUNK]))
        yield
    return merge(*parts)


def full_serial(zone: JournaledZone, serial: int) -> int | None:
    """The whole serial behind one of 32 bits that a client has; ``None``: its state is not remembered."""
    behind = (zone.serial - serial) % _SERIALS
    if behind >= _SERIALS // 2:  # it has a newer one than we (RFC 1982)
        return zone.serial
    return zone.serial - behind if zone.serial - behind >= zone.oldest_serial else None


def ixfr(zone: JournaledZone, origin: Origin, serial: int) -> Iterator[RRSet | None]:
    """What takes the zone from the state it had at ``serial`` to that of now, in one step (RFC 1995 section 4).

    Should that state be forgotten before the first record is due, the whole zone follows instead. The last difference
    is kept: secondaries hear of a change together, and come for the same.
    """
    if zone.last_delta.span != (serial, zone.serial):
        held = yield from journal.snapshot(zone, {before.key for before in zone.changes_since(serial)})
        if zone.oldest_serial > serial:
            yield from axfr(zone, origin)
            return
        past: dict[ServiceKey, list[UndoEntry]] = {}
        for before in zone.changes_since(serial):
            past.setdefault(before.key, []).append(before)
        span = (serial, zone.serial)
        spaces = {namespace: zone.other_services(namespace, past) for namespace, _ in past}
        gone, come = yield from _compute_delta(origin, held, past, spaces)
        found = Delta(span, gone, come)
        if len(gone) + len(come) <= _CACHED_DELTA_ROWS_MAX:
            zone.last_delta = found
    else:
        found = zone.last_delta
    ends = soa(origin, found.span[1])
    yield ends
    yield soa(origin, serial)
    yield from _rrsets(found.deleted)
    yield ends
    yield from _rrsets(found.added)
    yield ends


def _compute_delta(
    origin: Origin,
    held: dict[ServiceKey, ServiceState],
    past: dict[ServiceKey, list[UndoEntry]],
    spaces: dict[str, tuple[bool, set[ServiceType]]],
) -> Generator[None, None, tuple[list[Row], list[Row]]]:
    """Records that went and came, each in order."""
    gone: list[Row] = []
    come: list[Row] = []
    for namespace, keys in groupby(sorted(past), itemgetter(0)):
        now, then = _NamespaceRecords(origin, namespace, *spaces[namespace]), _NamespaceRecords(origin, namespace, *spaces[namespace])
        for key in keys:
            new = yield from now.rows(held[key], key)
            old = yield from then.rows(journal.undo(held.pop(key), past[key]), key)
            gone += sorted(old - new)
            come += sorted(new - old)
        gone += sorted(then.browse_rows() - now.browse_rows())
        come += sorted(now.browse_rows() - then.browse_rows())
    return gone, come


class _NamespaceRecords:
    """A namespace at one moment: what its services add up to."""

    def __init__(self, origin: Origin, namespace: str, exists: bool, types: set[ServiceType]) -> None:
        self._origin = origin
        self._namespace = namespace.encode()
        self._exists = exists
        self._types = set(types)

    def rows(self, state: ServiceState, key: ServiceKey) -> Generator[None, None, set[Row]]:
        """Every record of a service."""
        view = yield from state.build_view(self._origin, key)
        self._exists = self._exists or view.exists()
        self._types |= view.types()
        rows: set[Row] = set()
        for rrset in records.service_records(self._origin, view):
            rows |= _rows(rrset)
            yield
        return rows

    def browse_rows(self) -> set[Row]:
        """What browsing begins with."""
        sets = records.namespace_records(self._origin, self._namespace, self._types) if self._exists else ()
        return {row for rrset in sets for row in _rows(rrset)}


def _rows(rrset: RRSet) -> set[Row]:
    return {(rrset.owner or b"", rrset.rtype, rrset.ttl, data) for data in rrset.data}


def _rrsets(rows: list[Row]) -> Iterator[RRSet]:
    for (owner, rtype, ttl), same in groupby(rows, itemgetter(0, 1, 2)):
        data = [row[3] for row in same]
        for at in range(0, len(data), records.CHUNK_RECORDS):
            yield RRSet(rtype, ttl, data[at : at + records.CHUNK_RECORDS], owner)
