"""The *view* of a host: the store as the callers on that host see it. No I/O.

For example, a container dies while its host is cut off. The store still has it, but the host knows better. The view is
a second store without that container, which every interface can read like the first.

The view exists only while it differs from the store. It changes without a new revision, so each of its versions has a
number, the *edition*. Edition 0 is the store itself.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple, Protocol

from msgspec.structs import replace

from discovery.agent import entries
from discovery.agent.entries import Entry, Location
from discovery.model import Change, Group, InstanceRecord, KeyRecord
from discovery.registry.waiters import ChangeNotifier
from discovery.reserved_keys import consul_names, consul_records
from discovery.reserved_keys.consul_records import CheckRecord
from discovery.store import Store
from discovery.store.layered import VIEW_REASON

FORMER_MAX: Final = 4096
"""The number of instances of which the view remembers that they differed from the store."""

Service = tuple[str, str]


class Source(Protocol):
    """A node's registry or an edge's replica."""

    @property
    def store(self) -> Store:
        """The local state."""

    @property
    def waiting(self) -> ChangeNotifier:
        """The source of change notifications."""


class _Difference(NamedTuple):
    """The changes to one instance and its keys, the revision of the stored instance or 0, and the lease's TTL."""

    changes: list[Change]
    hidden_revision: int
    ttls_ms: dict[int, int]


class HostView:
    """The view of this daemon's host. Get it with :meth:`of`.

    Attributes:
        edition: that of the whole view.
        editions: that of each service that differs from the store.
        was_used: it has differed from the store since this process started.
        forgotten_revision: :meth:`reverted_since` is incomplete up to this revision.
        listeners: called after each new edition.
    """

    def __init__(self, source: Source) -> None:
        self.edition = 0
        self.editions: dict[Service, int] = {}
        self.was_used = False
        self.forgotten_revision = -1
        self._former: Final[dict[Location, int]] = {}  # the revision at which each difference ended, oldest first
        self.listeners: Final[list[Callable[[], None]]] = []
        self._source: Final = source
        self._count = int(time.time() * 1000)  # so that a restart is unlikely to repeat an edition
        self._shown: object = None  # the arguments of the last call of `show`, unless the store has changed since
        self._differences: dict[Service, dict[str, _Difference]] = {}
        self._node_changes: list[Change] = []
        self._layered: Store | None = None
        self._knows_better = False
        self._retracted_at_revision = -1  # when the host last took back all that it knew better

    @classmethod
    def of(cls, source: Source) -> HostView:
        """Return the view of a registry, creating it on first use."""
        listeners = source.waiting.catalog_listeners
        for listener in listeners:
            if type(listener) is cls:
                return listener
        view = cls(source)
        listeners.insert(0, view)  # the other listeners may read it
        return view

    @property
    def store(self) -> Store:
        """The current state. Do not keep it across a wait."""
        store = self._source.store
        if not self.edition:
            return store
        if self._layered is None or self._layered.revision != store.revision:
            changes = self._node_changes.copy()
            ttls_ms: dict[int, int] = {}
            for by_id in self._differences.values():
                for difference in by_id.values():
                    changes += difference.changes
                    ttls_ms |= difference.ttls_ms
            self._layered = store.layered(changes, ttls_ms)
        return self._layered

    @property
    def has_news(self) -> bool:
        """Whether local callers can learn something here that no other server knows, even if the store is stale."""
        return self._knows_better or self._retracted_at_revision == self._source.store.revision

    def show(
        self,
        own: Mapping[Location, Entry | None],
        node_checks: Sequence[CheckRecord] = (),
        remarked: Sequence[InstanceRecord] = (),
        *,
        has_own_marks: bool = False,
    ) -> None:
        """Show these entries and checks instead of the store's. ``None`` hides an instance.

        Args:
            remarked: other instances, which differ from the stored ones only in their marks.
            has_own_marks: some of those are on this host. Dropping the marks of other hosts is no :attr:`has_news`.
        """
        if (own, node_checks, remarked) == self._shown:
            return
        has_store_changed = self._shown is None
        self._shown = (own, node_checks, remarked)
        store = self._source.store
        differences: dict[Service, dict[str, _Difference]] = {}
        for (namespace, service, id), entry in own.items():
            difference = _difference(store, (namespace, service, id), entry)
            if difference is not None:
                differences.setdefault((namespace, service), {})[id] = difference
        node_changes = list(_check_changes(store, node_checks)) if differences else []
        knows_better = bool(differences) or has_own_marks
        for record in remarked:
            namespace, service, id = entries.location_of(record.spec)
            change = Change("put", "instance", namespace, service, id, record)
            differences.setdefault((namespace, service), {})[id] = _Difference([change], record.mod_revision, {})

        if differences != self._differences or node_changes != self._node_changes:
            # If the store has caught up with the view instead, every other server knows as much.
            if self._knows_better and not knows_better and not has_store_changed:
                self._retracted_at_revision = store.revision
            self._knows_better = knows_better
            self._start_edition(differences, node_changes)

    def _start_edition(self, differences: dict[Service, dict[str, _Difference]], node_changes: list[Change]) -> None:
        self._count += 1
        editions = dict.fromkeys(differences, self._count)
        for service in differences.keys() & self.editions.keys():
            editions[service] = self.editions[service]
            if differences[service] != self._differences[service] or node_changes != self._node_changes:
                editions[service] += 1  # a longer step could lead to the same index
        self._remember_ended(differences)

        self.edition = self._count if differences else 0
        self.editions = editions
        self.was_used = True
        self._differences = differences
        self._node_changes = node_changes
        self._layered = None
        for notify in self.listeners:
            notify()

    def _remember_ended(self, differences: dict[Service, dict[str, _Difference]]) -> None:
        current = set(_locations(differences))
        for location in current:
            self._former.pop(location, None)
        for location in _locations(self._differences):
            if location not in current:
                self._former[location] = self._source.store.revision
        while len(self._former) > FORMER_MAX:
            oldest = next(iter(self._former))
            self.forgotten_revision = self._former.pop(oldest)

    def changes(self) -> list[Change]:
        """Return the changes of instances that lead from the store to the view."""
        return [_change_to(self.store, location) for location in _locations(self._differences)]

    def reverted_since(self, revision: int) -> list[Change]:
        """Return the changes that take back what the view has shown at ``revision`` or later, and no longer shows.

        They omit an instance that was stored after ``revision``, because the change log has it.
        """
        store = self._source.store
        changes = [_change_to(store, location) for location, ended in self._former.items() if ended >= revision]
        return [change for change in changes if change.record is None or change.record.mod_revision <= revision]

    def applied(self, group: Group) -> None:
        """Make the next :meth:`show` compare its entries again."""
        self._shown = None

    def replaced(self) -> None:
        """Let go of a store that was replaced."""
        self._shown = None
        self._layered = None


def _locations(differences: dict[Service, dict[str, _Difference]]) -> list[Location]:
    return [(*service, id) for service, by_id in differences.items() for id in by_id]


def _change_to(store: Store, location: Location) -> Change:
    record = store.instance(*location)
    return Change("delete" if record is None else "put", "instance", *location, record, VIEW_REASON)


def _difference(store: Store, location: Location, entry: Entry | None) -> _Difference | None:
    stored = store.instance(*location)
    own = None if entry is None else entry.instance
    changes = list(_key_changes(store, location, entry or Entry()))
    own_spec = None if own is None else own.spec
    stored_spec = None if stored is None else stored.spec
    if not changes and own_spec == stored_spec:
        return None
    changes.append(Change("delete" if own is None else "put", "instance", *location, own))
    ttls_ms = {entry.lease: entry.ttl_ms} if entry and entry.lease else {}
    return _Difference(changes, 0 if stored is None else stored.mod_revision, ttls_ms)


def _key_changes(store: Store, location: Location, entry: Entry) -> Iterator[Change]:
    """Yield the changes to the keys in which the Consul API keeps a service and its checks."""
    namespace, label, id = location
    if namespace != consul_names.NAMESPACE:
        return
    key = consul_names.key(consul_names.SERVICES, label, id)
    stored = consul_records.service_at(label, id, store.key(key))
    service = entry.service
    if service is None and stored is None:
        return
    if service is None:
        yield _delete(key)  # readers skip the keys that still point to it
    elif service != stored:
        id_key = consul_names.service_id_key(service.node, service.id)
        yield _put(key, consul_records.encode(service), entry.created)
        yield _put(id_key, consul_records.service_pointer(service), entry.created)

    kept = {check.id for check in entry.checks}
    for check in entries.checks_of(store, label, id):
        if check.id not in kept:
            yield _delete(consul_records.key_of(check))
    yield from _check_changes(store, entry.checks)


def _check_changes(store: Store, checks: Sequence[CheckRecord]) -> Iterator[Change]:
    for check in checks:
        key = consul_records.key_of(check)
        stored = consul_records.check_at(key, store.key(key))
        if stored is not None and stored == replace(check, output=stored.output):
            continue  # as in the store, a new output alone wakes nobody
        yield _put(key, consul_records.encode(check), check.modify)
        yield _put(consul_names.key(consul_names.CHECK_IDS, check.node, check.id), key.encode(), check.modify)
        yield _delete(consul_names.key(consul_names.OUTPUTS, check.label, check.instance, check.id))


def _put(key: str, value: bytes, revision: int) -> Change:
    record = KeyRecord(value=value, lease=0, create_revision=revision, mod_revision=revision, version=1)
    return Change("put", "key", "", "", key, record)


def _delete(key: str) -> Change:
    return Change("delete", "key", "", "", key, None)
