"""The *view* of a host: the store as the callers on that host see it. No I/O.

For example, a container dies while its host is cut off. The store still has it, but the host knows better. The view is
a second store without that container, which every interface can read like the first.

The view exists only while it differs from the store. It changes without a new revision, so each of its versions has a
number, the *edition*. Edition 0 is the store itself.

After a restore, thousands of instances differ and each revision ends a few differences. So the view compares only the
instances that have changed, tells its listeners which those are, and builds only the services that somebody reads.
"""

import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from discovery.base.mappings import changed_keys
from discovery.base.model import Change, ChangeSet, Instance, InstanceRecord, KeyRecord
from discovery.base.reserved_keys import catalog_names, catalog_records, core_keys
from discovery.base.reserved_keys.catalog_records import CheckRecord
from discovery.cluster.registry.served import ServedRegistry
from discovery.cluster.store import Store
from discovery.cluster.store.layered import VIEW_REASON
from discovery.host.agent import entries
from discovery.host.agent.entries import Entry, Location

FORMER_MAX: Final = 4096
"""The number of instances of which the view remembers that they differed from the store."""

Service = tuple[str, str]


class _Difference(NamedTuple):
    """What the view has in place of one stored instance.

    Args:
        instance: ``None`` hides it.
        hidden_revision: that of the stored instance, or 0.
        ttls_ms: the TTL of the instance's lease, by its ID.
    """

    instance: InstanceRecord | None
    hidden_revision: int
    key_changes: list[Change]
    ttls_ms: dict[int, int]


class HostView:
    """The view of this daemon's host. Get it with :meth:`of`.

    Attributes:
        edition: that of the whole view.
        editions: that of each service that differs from the store.
        changed: the instances that the latest edition has changed.
        changed_services: their services.
        was_used: it has differed from the store since this process started.
        forgotten_revision: :meth:`reverted_since` is incomplete up to this revision.
        listeners: called after each new edition.
    """

    def __init__(self, source: ServedRegistry) -> None:
        self.edition = 0
        self.editions: Final[dict[Service, int]] = {}
        self.changed: list[Location] = []
        self.changed_services: set[Service] = set()
        self.was_used = False
        self.forgotten_revision = -1
        self._former: Final[dict[Location, int]] = {}  # the revision at which each difference ended, oldest first
        self.listeners: Final[list[Callable[[], None]]] = []
        self._source: Final = source
        self._count = int(time.time() * 1000)  # so that a restart is unlikely to repeat an edition

        self._shown: dict[Location, Entry | InstanceRecord | None] = {}  # from the last call of `show`
        self._outdated: Final[set[Location]] = set()  # those of them that have changed in the store since
        self._has_store_changed = True

        self._differences: Final[dict[Location, _Difference]] = {}
        self._by_service: Final[dict[Service, dict[Location, _Difference]]] = {}
        self._node_changes: list[Change] = []
        self._layered: Store | None = None
        self._unlayered: set[Service] = set()  # the services whose differences `_layered` still lacks
        self._knows_better = False
        self._retracted_at_revision = -1  # when the host last took back all that it knew better

    @classmethod
    def of(cls, source: ServedRegistry) -> HostView:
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
        return self.store_of(())

    def store_of(self, services: Collection[Service]) -> Store:
        """Return a state that is right for these services, or for all if none is given. Do not keep it across a wait.

        Any other service may be as in the view or as in the store.
        """
        store = self._source.store
        if not self.edition:
            return store
        if self._layered is None or self._layered.revision != store.revision:
            self._layered = store.layered(self._node_changes, {})
            self._unlayered = set(self._by_service)
        missing = self._unlayered.intersection(services or self._unlayered)
        if missing:
            self._unlayered -= missing
            self._layered.add_layer(store, *self._layer(missing))
        return self._layered

    def _layer(self, services: set[Service]) -> tuple[list[Change], dict[int, int]]:
        """Return the changes and the TTLs with which these services differ from the store."""
        changes: list[Change] = []
        ttls_ms: dict[int, int] = {}
        for service in sorted(services):
            for location, difference in self._by_service[service].items():
                changes += difference.key_changes
                changes.append(self.change_at(location))
                ttls_ms |= difference.ttls_ms
        return changes, ttls_ms

    @property
    def locations(self) -> Collection[Location]:
        """The instances that differ from the store."""
        return self._differences.keys()

    def instance(self, namespace: str, service: str, id: str) -> InstanceRecord | None:
        """Return an instance as :attr:`store` has it, without the cost of building that."""
        location = (namespace, service, id)
        difference = self._differences.get(location)
        return self._source.store.instance(*location) if difference is None else difference.instance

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
        store = self._source.store
        shown = {**own, **{entries.location_of(record.spec): record for record in remarked}}
        changed = self._compare(shown)
        has_store_changed = self._has_store_changed
        self._has_store_changed = False

        has_own_differences = not own.keys().isdisjoint(self._differences.keys())
        node_changes = list(_check_changes(store, node_checks)) if has_own_differences else []
        if node_changes != self._node_changes:  # the checks of a node apply to all its services
            self._node_changes = node_changes
            changed = sorted({*changed, *self._differences})
        if not changed:
            return

        knows_better = has_own_differences or has_own_marks
        # If the store has caught up with the view instead, every other server knows as much.
        if self._knows_better and not knows_better and not has_store_changed:
            self._retracted_at_revision = store.revision
        self._knows_better = knows_better
        self._start_edition(changed)

    def _compare(self, shown: dict[Location, Entry | InstanceRecord | None]) -> list[Location]:
        """Bring the differences up to date, and return the instances whose difference has changed."""
        due = self._outdated.union(changed_keys(self._shown, shown))
        self._shown = shown
        self._outdated.clear()
        changed = []
        for location in sorted(due):
            difference = _difference(self._source.store, location, shown[location]) if location in shown else None
            if difference != self._differences.get(location):
                self._set_difference(location, difference)
                changed.append(location)
        return changed

    def _set_difference(self, location: Location, difference: _Difference | None) -> None:
        in_service = self._by_service.setdefault(location[:2], {})
        if difference is None:
            del self._differences[location]
            del in_service[location]
            self._former[location] = self._source.store.revision
        else:
            self._differences[location] = difference
            in_service[location] = difference
            self._former.pop(location, None)

    def _start_edition(self, changed: list[Location]) -> None:
        self._count += 1
        self.edition = self._count if self._differences else 0
        self.changed = changed
        self.changed_services = {location[:2] for location in changed}
        for service in self.changed_services:
            if not self._by_service[service]:
                del self._by_service[service]
                del self.editions[service]
            elif service in self.editions:
                self.editions[service] += 1  # a longer step could lead to the same index
            else:
                self.editions[service] = self._count
        while len(self._former) > FORMER_MAX:
            oldest = next(iter(self._former))
            self.forgotten_revision = self._former.pop(oldest)

        self.was_used = True
        self._layered = None
        for notify in self.listeners:
            notify()

    def change_at(self, location: Location) -> Change:
        """Return the change that makes an instance as the view has it."""
        record = self.instance(*location)
        return Change("delete" if record is None else "put", "instance", *location, record, VIEW_REASON)

    def changes(self) -> list[Change]:
        """Return the changes of instances that lead from the store to the view."""
        return [self.change_at(location) for location in self._differences]

    def reverted_since(self, revision: int) -> list[Change]:
        """Return the changes that take back what the view has shown at ``revision`` or later, and no longer shows.

        They omit an instance that was stored after ``revision``, because the change log has it.
        """
        changes = [self.change_at(location) for location, ended in self._former.items() if ended >= revision]
        return [change for change in changes if change.record is None or change.record.mod_revision <= revision]

    def applied(self, change_set: ChangeSet) -> None:
        """Make the next :meth:`show` compare the instances that a revision has changed."""
        self._has_store_changed = True
        if self._shown:
            self._outdated.update(self._shown.keys() & map(_subject, change_set.changes))

    def replaced(self) -> None:
        """Let go of a store that was replaced, and make the next :meth:`show` compare all instances."""
        self._has_store_changed = True
        self._outdated.update(self._shown)
        self._layered = None


def _subject(change: Change) -> tuple[str, ...]:
    """Return the location of the instance that a change concerns. The result is no location if there is none."""
    for prefix in (catalog_names.SERVICES, catalog_names.CHECKS):  # the keys that `_key_changes` reads
        if change.name.startswith(prefix):
            label_and_id = core_keys.parts(change.name, prefix)[:2]
            return catalog_names.NAMESPACE, *label_and_id
    return change.namespace, change.service, change.name


def _difference(store: Store, location: Location, shown: Entry | InstanceRecord | None) -> _Difference | None:
    """Compare the store with an entry, a remarked instance, or ``None`` for a hidden instance."""
    if isinstance(shown, InstanceRecord):
        return _Difference(shown, shown.mod_revision, [], {})
    entry = shown or Entry()
    stored = store.instance(*location)
    key_changes = list(_key_changes(store, location, entry))
    if not key_changes and _spec(entry.instance) == _spec(stored):
        return None
    ttls_ms = {entry.lease: entry.ttl_ms} if entry.lease else {}
    return _Difference(entry.instance, 0 if stored is None else stored.mod_revision, key_changes, ttls_ms)


def _spec(record: InstanceRecord | None) -> Instance | None:
    return None if record is None else record.spec


def _key_changes(store: Store, location: Location, entry: Entry) -> Iterator[Change]:
    """Yield the changes to the keys in which the Consul API keeps a service and its checks."""
    namespace, label, id = location
    if namespace != catalog_names.NAMESPACE:
        return
    key = core_keys.key(catalog_names.SERVICES, label, id)
    stored = catalog_records.service_at(label, id, store.key(key))
    service = entry.service
    if service is None and stored is None:
        return
    if service is None:
        yield _delete(key)  # readers skip the keys that still point to it
    elif service != stored:
        id_key = catalog_names.service_id_key(service.node, service.id)
        yield _put(key, catalog_records.encode(service), entry.created)
        yield _put(id_key, catalog_records.service_pointer(service), entry.created)

    kept = {check.id for check in entry.checks}
    for check in entries.checks_of(store, label, id):
        if check.id not in kept:
            yield _delete(catalog_records.key_of(check))
    yield from _check_changes(store, entry.checks)


def _check_changes(store: Store, checks: Sequence[CheckRecord]) -> Iterator[Change]:
    for check in checks:
        key = catalog_records.key_of(check)
        stored = catalog_records.check_at(key, store.key(key))
        if stored is not None and stored == replace(check, output=stored.output):
            continue  # as in the store, a new output alone wakes nobody
        yield _put(key, catalog_records.encode(check), check.modify)
        yield _put(core_keys.key(catalog_names.CHECK_IDS, check.node, check.id), key.encode(), check.modify)
        yield _delete(core_keys.key(catalog_names.OUTPUTS, check.label, check.instance, check.id))


def _put(key: str, value: bytes, revision: int) -> Change:
    record = KeyRecord(value=value, lease=0, create_revision=revision, mod_revision=revision, version=1)
    return Change("put", "key", "", "", key, record)


def _delete(key: str) -> Change:
    return Change("delete", "key", "", "", key, None)
