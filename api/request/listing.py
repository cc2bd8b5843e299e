"""The instances that match a search, counted and sorted by urgency, as the web UI lists them. No I/O.

A listing scans its part of the registry once, and then follows the change log. A *place* is a text by which a service
or a row sorts. It ends with a space and the name.
"""

import re
from bisect import bisect_left, bisect_right, insort
from collections import Counter
from collections.abc import Iterator
from typing import Final

import msgspec

from discovery.api.request.search import Row, Search, State, row_of, state_of
from discovery.base.access import mesh
from discovery.base.access.acl import Access, AccessTarget
from discovery.base.mappings import add_counts
from discovery.base.model import OWN_SERVICE, Event, Instance, InstanceRecord
from discovery.base.naming import sites
from discovery.base.reserved_keys import catalog_names, core_keys
from discovery.base.reserved_keys.catalog_records import service_at
from discovery.cluster.store import Store
from discovery.cluster.store.tables.instance_index import Names

Failures = dict[tuple[str, str], dict[str, Event]]
"""The events of failed instances, by namespace and service, and then by ID."""
Steps = Iterator[None]
"""Work in steps, between which the caller may pause and the store may change."""

STEP_ROWS: Final = 100  # take about a millisecond to examine or to sort
_ROW_BYTES: Final = 160
_SERVICE_BYTES: Final = 600
_REVISION_MAX: Final = 2**64
_NUMBER: Final = re.compile(r"\d+")


class Counts(msgspec.Struct, gc=False):
    """The number of instances by state. The ``passing`` ones and those with a ``warning`` are ready."""

    passing: int = 0
    warning: int = 0
    critical: int = 0
    drained: int = 0
    failed: int = 0

    def add(self, state: State, step: int) -> None:
        """Change the number of one state."""
        setattr(self, state, getattr(self, state) + step)

    def urgency(self) -> int:
        """Return how much attention a service with these counts needs, from 0 for the most."""
        if self.critical or self.failed:
            has_ready = self.passing or self.warning
            return 1 if has_ready else 0
        return 2 if self.warning else 3


class ListedService(msgspec.Struct, gc=False):
    """A service with its matching rows by ID. ``order`` has their places, once they are too many to sort on demand."""

    namespace: str
    name: str
    counts: Counts = msgspec.field(default_factory=Counts)
    rows: dict[str, Row] = {}
    order: list[str] | None = None
    place: str = ""

    def put(self, id: str, row: Row | None) -> Row | None:
        """Add, replace or remove a row, and return the former one."""
        old = self.rows.pop(id, None)
        if old is not None and self.order is not None:
            del self.order[bisect_left(self.order, _row_place(old))]
        if row is not None:
            self.rows[id] = row
            if self.order is not None:
                insort(self.order, _row_place(row))
            elif len(self.rows) > STEP_ROWS:
                self.order = sorted(map(_row_place, self.rows.values()))
        return old

    def rows_after(self, after: str, ids: set[str] | None = None) -> Iterator[tuple[str, Row]]:
        """Yield the rows after a place, each with its own. ``ids`` selects some of them."""
        if ids is None:
            order = self.order or sorted(map(_row_place, self.rows.values()))
        else:
            order = sorted(_row_place(self.rows[id]) for id in ids if id in self.rows)
        for position in range(bisect_right(order, after), len(order)):
            yield order[position], self.rows[name_in(order[position])]


def _natural(name: str) -> str:
    """Return the end of a place, by which web-2 sorts before web-10."""
    padded = _NUMBER.sub(lambda number: f"{len(number[0]):03}{number[0]}", name.lower())
    return f"{padded} {name}"


def _row_place(row: Row) -> str:
    """Put the failures first, from the newest, and then the critical instances."""
    if isinstance(row, Event):
        return f"0{_REVISION_MAX - row.revision:020}{_natural(row.id)}"
    rank = 1 if state_of(row) == "critical" else 2
    return f"{rank}{_natural(row.spec.id)}"


def name_in(place: str) -> str:
    """Return the ID or the ``NAMESPACE/SERVICE`` at the end of a place."""
    _, _, name = place.rpartition(" ")
    return name


def host_named_by(spec: Instance) -> str:
    """Return the host under which the web UI lists an instance, or "" if its addresses decide."""
    if (spec.namespace, spec.service) == OWN_SERVICE:
        return spec.id
    if spec.mirror is not None and spec.mirror.node:
        return spec.mirror.node
    return spec.agent


def consul_name(store: Store, namespace: str, service: str) -> str:
    """Return the name under which a service was registered through the Consul API, or ""."""
    if namespace != catalog_names.NAMESPACE:
        return ""
    for key, stored in store.keys(f"{catalog_names.SERVICES}{service}/", None, 1):
        id = core_keys.parts(key, catalog_names.SERVICES)[-1]
        if record := service_at(service, id, stored):
            return record.name
    return ""


def _consul_id(store: Store, service: str, id: str) -> str:
    record = service_at(service, id, store.key(core_keys.key(catalog_names.SERVICES, service, id)))
    return "" if record is None else record.id.lower()


class HostTally:
    """The instances of this site by the host that they name, or else by address."""

    def __init__(self) -> None:
        self.named: Final = Counter[str]()
        self.addressed: Final = Counter[str]()
        self.critical_named: Final = Counter[str]()
        self.critical_addressed: Final = Counter[str]()

    def count(self, row: InstanceRecord, step: int) -> None:
        """Count an instance as added (1) or removed (-1)."""
        spec = row.spec
        if sites.is_mirror(spec.namespace):  # another site may use the same names and addresses
            return
        host = host_named_by(spec)
        keys = (host,) if host else spec.addresses
        add_counts(self.named if host else self.addressed, keys, step)
        if state_of(row) == "critical":
            add_counts(self.critical_named if host else self.critical_addressed, keys, step)


class ServiceTally:
    """The tags and the kinds of ports in one service.

    Attributes:
        meshed: the instances with a mesh port, by status.
        bare: the IDs of the instances without a mesh port.
        mixed: the IDs of those with both mesh ports and plain ports.
    """

    def __init__(self) -> None:
        self.tags: Final = Counter[str]()
        self.meshed: Final = Counter[str]()
        self.bare: Final = Counter[str]()
        self.mixed: Final = Counter[str]()

    def count(self, row: InstanceRecord, step: int) -> None:
        """Count an instance as added (1) or removed (-1)."""
        spec = row.spec
        add_counts(self.tags, spec.tags, step)
        names = [port.name or "" for port in spec.ports if port.name != mesh.METRICS_PORT]
        in_mesh = [name.startswith(mesh.PORT_PREFIX) for name in names]
        if not any(in_mesh):
            add_counts(self.bare, [spec.id], step)
            return
        add_counts(self.meshed, [spec.status], step)
        if not all(in_mesh):
            add_counts(self.mixed, [spec.id], step)


class Listing:
    """The services and rows that match a search.

    Args:
        scope: nothing, a namespace, or a namespace and a service.
        access: only the services that it may read are listed.

    Attributes:
        services: by ``NAMESPACE/SERVICE``.
        tally: further counts, which a search does not keep.
    """

    def __init__(self, scope: tuple[str, ...], search: Search, access: Access) -> None:
        self.services: Final[dict[str, ListedService]] = {}
        self.totals: Final = Counts()
        self.tally: Final = ServiceTally() if len(scope) > 1 else HostTally()
        self._scope: Final = scope
        self._search: Final = search
        self._access: Final = access
        self._order: Final[list[str]] = []
        self._other_names: Final[dict[str, str]] = {}  # under which the rows of a service were searched
        self._failures: Failures = {}
        self._suspects: set[Names] = set()
        self._in_view: set[Names] = set()
        self._revision = -1

    @property
    def size(self) -> int:
        """The estimated memory, in bytes."""
        rows: int = sum(msgspec.structs.astuple(self.totals))
        entries = rows + len(self._suspects) + sum(map(len, self._failures.values())) + len(self._other_names)
        return _ROW_BYTES * entries + _SERVICE_BYTES * len(self.services)

    def services_from(self, start: str) -> Iterator[ListedService]:
        """Yield the services from a place on: by urgency, then by site, then by name."""
        for position in range(bisect_left(self._order, start), len(self._order)):
            yield self.services[name_in(self._order[position])]

    def can_follow(self, store: Store) -> bool:
        """Return whether the change log has all that the listing lacks. Otherwise only a new one can be refreshed."""
        return self._revision >= store.floor

    def refresh(
        self, store: Store, failures: Failures, suspects: set[Names], view: Store, in_view: set[Names]
    ) -> Steps:
        """Catch up with the state. What changes between two steps is included by the next refresh at the latest.

        Args:
            failures: the rows for instances that are not registered.
            suspects: those whose marks have outlasted a reload. Time adds to them, which the change log does not show.
            view: what the client reads, which differs from ``store`` in the instances ``in_view``.
        """
        revision = store.revision
        changed = list(self._in_view)  # the last refresh took these rows from the view
        changed += self._suspects ^ suspects
        former = self._failures
        is_new = not self.can_follow(store)
        change_sets = [] if is_new else store.changes_since(self._revision)
        self._failures = failures
        self._suspects = suspects
        self._in_view = in_view
        self._revision = -1  # if the caller gives up halfway, the listing must not be used again
        if is_new:
            yield from self._scan(store)

        for names in former.keys() | failures.keys():
            before = former.get(names, {})
            after = failures.get(names, {})
            changed += [(*names, id) for id in before | after if before.get(id) is not after.get(id)]
            yield
        for change_set in change_sets:
            changes = change_set.changes
            changed += [(each.namespace, each.service, each.name) for each in changes if each.resource != "key"]
            yield

        for namespace, service, id in dict.fromkeys(changed):
            yield from self._update(store, namespace, service, [id])
        for namespace, service, id in in_view:
            yield from self._update(view, namespace, service, [id])
        self._revision = revision

    def _scan(self, store: Store) -> Steps:
        for namespace in self._scope[:1] or store.namespaces():
            for service in self._scope[1:] or store.services(namespace):
                yield from self._update(store, namespace, service, list(store.instances(namespace, service)))

    def _update(self, store: Store, namespace: str, name: str, ids: list[str]) -> Steps:
        """Examine a service and some of its instances again."""
        yield
        is_in_scope = (namespace, name)[: len(self._scope)] == self._scope
        if not (is_in_scope and self._access.allows("read", AccessTarget(namespace, name))):
            return
        key = f"{namespace}/{name}"
        service = self.services.get(key) or ListedService(namespace, name)
        settings = store.service(namespace, name)
        instances = store.instances(namespace, name)
        failed = self._failures.get((namespace, name), {})

        # A word in one of the service's names matches all its rows.
        search = self._search
        original_name = ""
        if search.words:
            original_name = consul_name(store, namespace, name)
            aliases = () if settings is None else settings.spec.aliases
            other_names = " ".join([original_name.lower(), *aliases])
            search = search.without(f"{key} {other_names}")
            searched_names = self._other_names.pop(key, "")
            if searched_names != other_names:  # any row may now match differently
                ids = [*instances, *failed, *(service.rows.keys() - instances.keys())]
            if other_names:
                self._other_names[key] = other_names

        for number, id in enumerate(ids, 1):
            row = instances.get(id) or failed.get(id)
            if self._suspects and isinstance(row, InstanceRecord):
                row = row_of(row, self._suspects)
            wanted = search.without(_consul_id(store, name, id)) if original_name else search
            if row is not None and wanted.matches(row):
                self._put(service, id, row)
            elif id in service.rows:
                self._put(service, id, None)
            if number % STEP_ROWS == 0:
                yield
        matches_by_name = settings is not None and not search
        self._place(key, service, is_listed=bool(service.rows) or matches_by_name)

    def _put(self, service: ListedService, id: str, row: Row | None) -> None:
        old = service.put(id, row)
        if old is not None:
            self._count(service, old, -1)
        if row is not None:
            self._count(service, row, 1)

    def _count(self, service: ListedService, row: Row, step: int) -> None:
        state = state_of(row)
        service.counts.add(state, step)
        self.totals.add(state, step)
        if isinstance(row, InstanceRecord) and not self._search:
            self.tally.count(row, step)

    def _place(self, key: str, service: ListedService, *, is_listed: bool) -> None:
        if self.services.pop(key, None) is not None:
            del self._order[bisect_left(self._order, service.place)]
        if is_listed:
            _, site = sites.split(service.namespace)
            service.place = f"{service.counts.urgency()}{site} {_natural(key)}"
            self.services[key] = service
            insort(self._order, service.place)
