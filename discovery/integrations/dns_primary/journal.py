"""An undo log of recent zone changes, for consistent AXFR and for IXFR. No I/O.

For each change, :class:`JournaledZone` stores a reference to the previous value. Instances and packed services are
immutable, so a snapshot is only a collection of references (:func:`snapshot`) and can be taken a few services at a
time. Any state back to ``oldest_serial`` can be reconstructed.

Overrides have no serial, so the log and the snapshots hold the registry's instances in their place.
"""

from collections import deque
from collections.abc import Container, Generator, Iterable, Iterator, Mapping, Set
from itertools import chain, islice, takewhile

import msgspec

from discovery.base import limits
from discovery.base.model import Instance, Service
from discovery.base.naming import sites
from discovery.dns.zone import packing
from discovery.dns.zone.instance import PublishedInstance
from discovery.dns.zone.origin import Origin
from discovery.dns.zone.service import ServiceRoster, ServiceType, is_published
from discovery.dns.zone.zone import Zone

ServiceKey = tuple[str, str]
"""Namespace and name of a service."""


class ServiceState(msgspec.Struct, gc=False):
    """A snapshot of one service: its settings, :meth:`ServiceRoster.snapshot` and its part of ``Zone.overridden``."""

    settings: Service | None
    instances: bytes | Mapping[str, Instance | PublishedInstance]
    overridden: tuple[tuple[str, Instance | None], ...] = ()

    def published(self) -> dict[str, Instance | PublishedInstance]:
        """Return the published instances by ID. A large service is only copied, so that queries need not wait."""
        published: dict[str, Instance | PublishedInstance]
        if isinstance(self.instances, bytes):
            published = {spec.id: spec for spec in packing.unpack(self.instances) if is_published(spec, self.settings)}
        else:
            published = dict(self.instances)
        for id, stored in self.overridden:
            if stored is not None and is_published(stored, self.settings):
                published[id] = stored
            else:
                published.pop(id, None)
        return published

    def build_roster(self, origin: Origin, key: ServiceKey) -> Generator[None, None, ServiceRoster]:
        """Build a private roster in a deterministic order, yielding after every 32 instances."""
        roster = ServiceRoster(*key, origin.wire)
        roster.configure(self.settings)
        published = self.published()
        for number, id in enumerate(sorted(published)):
            instance = published[id]
            if isinstance(instance, PublishedInstance):
                roster.put(instance.spec, instance)
            else:
                roster.put(instance)
            if number % 32 == 31:
                yield
        return roster


class UndoEntry(msgspec.Struct, frozen=True, gc=False):
    """The value that a change replaced.

    ``previous`` is the instance ``id``, or the service's settings if ``id`` is empty. It is ``None`` if there was none.
    """

    serial: int
    key: ServiceKey
    id: str
    previous: Instance | Service | None


Row = tuple[bytes, int, int, bytes]
"""One record: owner, type, TTL, data."""


class Delta(msgspec.Struct, frozen=True):
    """The records deleted and added between two serials, in a deterministic order."""

    span: tuple[int, int]
    deleted: list[Row]
    added: list[Row]


class JournaledZone(Zone):
    """A zone with an undo log. Its serial advances only after a revision has been applied completely.

    Attributes:
        oldest_serial: the earliest serial whose state can be reconstructed.
        change_count: changes logged since the journal started.
        last_delta: the most recent IXFR result, cached for the next secondary.
    """

    def __init__(self, origin: Origin, index_bytes_max: int = limits.DNS_INDEX_BYTES_MAX) -> None:
        super().__init__(origin, index_bytes_max)
        self.oldest_serial = 0
        self.change_count = 0
        self.last_delta = Delta((-1, -1), [], [])
        self._journal: deque[UndoEntry] | None = None
        self._with_cname: set[ServiceKey] = set()

    def start_journal(self) -> None:
        """Start logging changes. Called when the full sync is complete."""
        self.oldest_serial = self.serial
        self._journal = deque()

    def keys(self) -> Iterator[ServiceKey]:
        """Iterate over the services that the main zone has now. The zone may change during the iteration.

        The namespace ``""`` holds data for the Consul zone and is skipped.
        """
        served = (roster.key for roster in list(self.rosters()) if roster.namespace)
        return chain(served, list(filter(_is_transferred, self.overridden)))

    def keys_with_cname(self) -> set[ServiceKey]:
        """Return at least those of :meth:`keys` that have a CNAME in a transfer."""
        return self._with_cname.union(filter(_is_transferred, self.overridden))

    def state(self, key: ServiceKey) -> ServiceState:
        """Return a snapshot of one service."""
        roster = self._roster(*key)
        return ServiceState(roster.settings, roster.snapshot(), tuple(self.overridden.get(key, {}).items()))

    def changes_since(self, serial: int) -> list[UndoEntry]:
        """Return the changes made since the zone had ``serial``, newest first."""
        return list(takewhile(lambda entry: entry.serial >= serial, reversed(self._journal or ())))

    def latest_changes(self, count: int) -> list[UndoEntry]:
        """Return the last ``count`` changes, or as many as the journal holds, newest first."""
        return list(islice(reversed(self._journal or ()), count))

    def other_services(self, namespace: str, keys: Container[ServiceKey]) -> tuple[bool, set[ServiceType]]:
        """Return whether a namespace has services other than ``keys``, and the service types that those offer."""
        label = namespace.encode()
        names, types = self._names.get(label, {}), self._types.get(label, {})
        # failover is not transferred
        exists = any(roster.exists() and roster.key not in keys for roster in names.values())
        offered = {
            key
            for key, rosters in types.items()
            if any((namespace, service.name.decode()) not in keys for service in rosters)
        }
        return exists, offered

    # Changes received from the node

    def put_instance(self, spec: Instance) -> Instance | None:
        """Add or replace an instance, and log the change."""
        previous = super().put_instance(spec)
        self._append((spec.namespace, spec.service), spec.id, previous)
        return previous

    def drop_instance(self, namespace: str, service: str, instance_id: str) -> Instance | None:
        """Remove an instance, and log the change."""
        previous = super().drop_instance(namespace, service, instance_id)
        self._append((namespace, service), instance_id, previous)
        return previous

    def drop_together(self, namespace: str, service: str, instance_ids: Set[str]) -> list[Instance] | None:
        """Remove several instances, and log the changes."""
        removed = super().drop_together(namespace, service, instance_ids)
        for spec in removed or ():
            self._append((namespace, service), spec.id, spec)
        return removed

    def _configure(self, roster: ServiceRoster, settings: Service | None) -> tuple[list[Instance], list[Instance]]:
        """Log a change of settings, and every instance that it unpublished or published."""
        key = roster.key
        previous, overridden = roster.settings, self.overridden.get(key, {})
        self._append(key, "", previous)
        removed, added = super()._configure(roster, settings)
        served = [spec for spec in (*removed, *added) if spec.id not in overridden]
        for spec in (*served, *filter(None, overridden.values())):
            if (was_published := is_published(spec, previous)) != is_published(spec, settings):
                self._append(key, spec.id, spec if was_published else None)
        return removed, added

    def _reindex(self, roster: ServiceRoster, previous_types: frozenset[ServiceType]) -> None:
        super()._reindex(roster, previous_types)
        if roster.may_have_cname() and roster.namespace and not roster.is_empty():
            self._with_cname.add(roster.key)
        elif self._with_cname:
            self._with_cname.discard(roster.key)

    def _append(self, key: ServiceKey, id: str, previous: Instance | Service | None) -> None:
        entries = self._journal
        if entries is None or not _is_transferred(key):
            return
        entries.append(UndoEntry(self.serial, key, id, previous))
        self.change_count += 1
        if len(entries) > limits.DNS_JOURNAL_CHANGES_MAX:
            self.oldest_serial = entries.popleft().serial + 1


def _is_transferred(key: ServiceKey) -> bool:
    return bool(key[0]) and sites.SEPARATOR not in key[0]


def undo(state: ServiceState, changes: Iterable[UndoEntry]) -> ServiceState:
    """Return the state of a service before ``changes``, which are ordered newest first."""
    published = state.published()
    settings = state.settings
    for entry in changes:
        if not entry.id:
            settings = entry.previous if isinstance(entry.previous, Service) else None
        elif isinstance(entry.previous, Instance):
            published[entry.id] = entry.previous
        else:
            published.pop(entry.id, None)
    return ServiceState(settings, published)


def snapshot(zone: JournaledZone, keys: Iterable[ServiceKey]) -> Generator[None, None, dict[ServiceKey, ServiceState]]:
    """Take a consistent snapshot of the services ``keys``, yielding after each one.

    The snapshot matches the serial that the zone has when the generator returns: services that changed in the meantime
    are read again in the last step. A partly applied revision is undone rather than awaited, because the node process
    may have died before sending the rest.

    Raises:
        JournalOverrun: if more changed in the meantime, or in that revision, than the journal holds.
    """
    initial_count = zone.change_count
    states: dict[ServiceKey, ServiceState] = {}
    for key in keys:
        states[key] = zone.state(key)
        yield
    change_count = zone.change_count - initial_count
    if change_count > limits.DNS_JOURNAL_CHANGES_MAX or zone.oldest_serial > zone.serial:
        raise JournalOverrun
    to_undo: dict[ServiceKey, list[UndoEntry]] = {entry.key: [] for entry in zone.latest_changes(change_count)}
    for entry in zone.changes_since(zone.serial):
        to_undo.setdefault(entry.key, []).append(entry)
    for key, changes in to_undo.items():
        states[key] = undo(zone.state(key), changes) if changes else zone.state(key)
    return states


class JournalOverrun(Exception):
    """The zone changed too fast to take a snapshot."""
