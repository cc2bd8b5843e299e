"""Zone transfers: AXFR (RFC 5936) and IXFR (RFC 1995). No I/O.

The functions are generators that yield often, with ``None`` if they have nothing to send yet, so that the worker can
serve queries in between. A transfer always contains one consistent state of the zone, whatever changes while it runs.
"""

from collections.abc import Generator, Iterable, Iterator, Mapping
from heapq import merge
from itertools import groupby
from operator import itemgetter
from typing import Final

from discovery.dns.protocol import codes, message
from discovery.dns.protocol.message import Query
from discovery.dns.protocol.sections import Response, RRSet
from discovery.dns.zone.instance import Addresses
from discovery.dns.zone.origin import Origin
from discovery.dns.zone.service import ServiceRoster, ServiceType
from discovery.integrations.dns_primary import journal, loops, records
from discovery.integrations.dns_primary.journal import Delta, JournaledZone, Row, ServiceKey, ServiceState, UndoEntry

MESSAGE_BYTES: Final = 16 * 1024  # approximate; compression pointers cannot reach further (RFC 1035 section 4.1.4)
_SORT_CHUNK: Final = 1024
_SERIALS: Final = 2**32
_CACHED_DELTA_ROWS_MAX: Final = 4_096  # keeps the cached delta below a megabyte


def messages(query: Query, sets: Iterable[RRSet | None]) -> Iterator[bytes | None]:
    """Pack ``sets`` into response messages of about ``MESSAGE_BYTES``, yielding ``None`` between them."""
    batch: list[RRSet] = []
    size = 0
    for rrset in sets:
        if rrset is None:
            yield None
            continue
        rrset_size = len(rrset.owner or b"") + sum(map(len, rrset.data)) + 12 * len(rrset.data)
        if batch and size + rrset_size > MESSAGE_BYTES:
            yield _message(query, batch)
            batch, size = [], 0
        batch.append(rrset)
        size += rrset_size
        yield None
    yield _message(query, batch)


def _message(query: Query, sets: list[RRSet]) -> bytes:
    return message.encode_response(query, Response(answer=sets), message.TCP_BYTES_MAX)


def soa(origin: Origin, serial: int) -> RRSet:
    """Return the SOA record that starts and ends a transfer."""
    return RRSet(codes.SOA, origin.settings.ttl, [origin.soa(serial)], origin.wire)


def axfr(zone: JournaledZone, origin: Origin) -> Iterator[RRSet | None]:
    """Yield the entire zone, from a snapshot taken shortly after the first step.

    Args:
        origin: the result of :func:`discovery.integrations.dns_primary.records.transfer_origin`.

    Raises:
        JournalOverrun: if the zone changes too fast to take the snapshot.
    """
    states = yield from journal.snapshot(zone, zone.keys())
    current_soa = soa(origin, zone.serial)
    yield current_soa
    yield from records.apex_records(origin)
    looped = yield from loops.find(origin, states)
    ordered = yield from _sort_in_chunks(list(states))
    for namespace, keys in groupby(ordered, itemgetter(0)):
        exists, types = False, set[ServiceType]()
        for key in keys:
            roster = yield from states.pop(key).build_roster(origin, key)
            exists = exists or roster.exists()
            types |= roster.types()
            yield from records.service_records(origin, roster, looped.get(key, {}))
        if exists:
            yield from records.namespace_records(origin, namespace.encode(), types)
    yield current_soa


def _sort_in_chunks(keys: list[ServiceKey]) -> Generator[None, None, Iterator[ServiceKey]]:
    """Sort ``keys`` in chunks, yielding after each. Sorting 20,000 at once would block for 10 ms."""
    parts = []
    for start in range(0, len(keys), _SORT_CHUNK):
        parts.append(sorted(keys[start : start + _SORT_CHUNK]))
        yield
    return merge(*parts)


def full_serial(zone: JournaledZone, serial: int) -> int | None:
    """Expand a client's 32-bit serial to the full one. Return ``None`` if the journal no longer covers it."""
    behind = (zone.serial - serial) % _SERIALS
    if behind >= _SERIALS // 2:  # the client's serial is newer (RFC 1982)
        return zone.serial
    return zone.serial - behind if zone.serial - behind >= zone.oldest_serial else None


def ixfr(zone: JournaledZone, origin: Origin, serial: int) -> Iterator[RRSet | None]:
    """Yield the difference between ``serial`` and the current state as one step (RFC 1995 section 4).

    If the journal no longer covers ``serial`` when the first record is due, yield the entire zone instead. The last
    delta is cached, because secondaries are notified together and request the same one.
    """
    if zone.last_delta.span != (serial, zone.serial):
        changed = {entry.key for entry in zone.changes_since(serial)}
        states = yield from journal.snapshot(zone, changed | zone.keys_with_cname())
        if zone.oldest_serial > serial:
            yield from axfr(zone, origin)
            return
        changes: dict[ServiceKey, list[UndoEntry]] = {}
        for entry in zone.changes_since(serial):
            changes.setdefault(entry.key, []).append(entry)
        changed_namespaces = {namespace for namespace, _ in changes}
        for key in zone.overridden.keys() - changes.keys():  # `other_services` would count them as they are served
            if key[0] in changed_namespaces:
                changes[key], states[key] = [], zone.state(key)
        span = (serial, zone.serial)
        namespaces = {namespace: zone.other_services(namespace, changes) for namespace in changed_namespaces}
        deleted, added = yield from _compute_delta(origin, states, changes, namespaces)
        delta = Delta(span, deleted, added)
        if len(deleted) + len(added) <= _CACHED_DELTA_ROWS_MAX:
            zone.last_delta = delta
    else:
        delta = zone.last_delta
    current_soa = soa(origin, delta.span[1])
    yield current_soa
    yield soa(origin, serial)
    yield from _rrsets(delta.deleted)
    yield current_soa
    yield from _rrsets(delta.added)
    yield current_soa


def _compute_delta(
    origin: Origin,
    states: dict[ServiceKey, ServiceState],
    changes: dict[ServiceKey, list[UndoEntry]],
    namespaces: dict[str, tuple[bool, set[ServiceType]]],
) -> Generator[None, None, tuple[list[Row], list[Row]]]:
    """Return the deleted and the added records, in a deterministic order.

    Args:
        states: the changed services, and all that have a CNAME.
    """
    deleted: list[Row] = []
    added: list[Row] = []
    undone: dict[ServiceKey, ServiceState] = {}
    for key, entries in changes.items():
        undone[key] = journal.undo(states[key], entries)
        yield
    old_loops: loops.Loops = {}
    new_loops: loops.Loops = {}
    if (yield from loops.may_affect(origin, [*undone.values(), *(states[key] for key in changes)])):
        old_loops = yield from loops.find(origin, states | undone)
        new_loops = yield from loops.find(origin, states)
    for key in sorted((old_loops.keys() | new_loops.keys()) - changes.keys()):  # only a loop can change their records
        roster = yield from states[key].build_roster(origin, key)
        new = yield from _service_rows(origin, roster, new_loops.get(key, {}))
        old = yield from _service_rows(origin, roster, old_loops.get(key, {}))
        deleted += sorted(old - new)
        added += sorted(new - old)
    for namespace, keys in groupby(sorted(changes), itemgetter(0)):
        current = _NamespaceRecords(origin, namespace, *namespaces[namespace])
        previous = _NamespaceRecords(origin, namespace, *namespaces[namespace])
        for key in keys:
            new = yield from current.rows(states.pop(key), key, new_loops.get(key, {}))
            old = yield from previous.rows(undone.pop(key), key, old_loops.get(key, {}))
            deleted += sorted(old - new)
            added += sorted(new - old)
        deleted += sorted(previous.browse_rows() - current.browse_rows())
        added += sorted(current.browse_rows() - previous.browse_rows())
    return deleted, added


class _NamespaceRecords:
    """Collects the records of one namespace at one serial, service by service."""

    def __init__(self, origin: Origin, namespace: str, exists: bool, types: set[ServiceType]) -> None:
        self._origin = origin
        self._namespace = namespace.encode()
        self._exists = exists
        self._types = set(types)

    def rows(
        self, state: ServiceState, key: ServiceKey, looped: Mapping[bytes, Addresses]
    ) -> Generator[None, None, set[Row]]:
        """Return all records of a service, and remember its types for :meth:`browse_rows`."""
        roster = yield from state.build_roster(self._origin, key)
        self._exists = self._exists or roster.exists()
        self._types |= roster.types()
        return (yield from _service_rows(self._origin, roster, looped))

    def browse_rows(self) -> set[Row]:
        """Return the namespace's DNS-SD enumeration records."""
        sets = records.namespace_records(self._origin, self._namespace, self._types) if self._exists else ()
        return {row for rrset in sets for row in _rows(rrset)}


def _service_rows(
    origin: Origin, roster: ServiceRoster, looped: Mapping[bytes, Addresses]
) -> Generator[None, None, set[Row]]:
    rows: set[Row] = set()
    for rrset in records.service_records(origin, roster, looped):
        if rrset is not None:
            rows |= _rows(rrset)
        yield
    return rows


def _rows(rrset: RRSet) -> set[Row]:
    return {(rrset.owner or b"", rrset.rtype, rrset.ttl, data) for data in rrset.data}


def _rrsets(rows: list[Row]) -> Iterator[RRSet]:
    for (owner, rtype, ttl), group in groupby(rows, itemgetter(0, 1, 2)):
        yield from records.chunks(rtype, ttl, owner, [row[3] for row in group])
