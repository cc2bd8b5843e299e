"""The service catalog: namespaces, services and instances, with the last change of each.

Each of them has an *index*: the revision of its last change, including deletion. An existing entry stores its own
index. A deleted entry has a tombstone while the deletion is in the change log; after that, its index is the compaction
floor. A re-created entry may still have a tombstone, so existing entries take precedence.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, Final

import msgspec

from discovery.base.mappings import add_counts
from discovery.base.model import Change, Handover, Instance, InstanceRecord, Mirror, Service, ServiceRecord, in_force
from discovery.base.naming import sites
from discovery.base.naming.zones import AliasIndex
from discovery.base.reserved_keys import catalog_names
from discovery.base.traffic.marks import host_of
from discovery.cluster.store.canonical import canonical_checks
from discovery.cluster.store.tables.instance_index import InstanceIndex, Names, terms_of

_UNSORTED_MAX: Final = 64  # with more changes between two reads, all names are sorted again
_encode: Final = msgspec.msgpack.Encoder().encode


def instance_size(spec: Instance) -> int:
    """Return the bytes that an instance counts for in quotas. Changing the result requires a new feature level.

    Status, weight and flags are left out, so that a health change never needs capacity.
    """
    checks = None if spec.checks is None else canonical_checks(spec.checks)
    fields = (
        spec.namespace,
        spec.service,
        spec.id,
        spec.addresses,
        spec.ports,
        spec.hostname,
        spec.tags,
        spec.meta,
        spec.networks,
        checks,
    )
    size = len(_encode(fields)) + len(spec.node) + len(spec.host) + len(spec.locality)
    return size if spec.mirror is None else size + mirror_size(spec.mirror)


def mirror_size(origin: Mirror) -> int:
    """Return the bytes that the origin of an instance counts for. The statuses of its checks are left out."""
    checks = [(check.id, check.name) for check in origin.checks]
    return len(
        _encode((origin.sync, origin.node, origin.node_address, origin.node_meta, origin.id, origin.name, checks))
    )


def settings_size(spec: Service) -> int:
    """Return the bytes that service settings count for in quotas. Changing the result requires a new feature level."""
    basic = _encode((spec.namespace, spec.name, spec.virtual_ips, spec.ports, spec.external_name))
    return len(basic) + routing_size(spec)


def routing_size(spec: Service) -> int:
    """Return the size of a service's aliases, split tags, failover sites and callers.

    The shares are left out, so that shifting traffic between tags never needs capacity.
    """
    tags = [tag for tag, _ in spec.policy.split] if spec.policy else ()
    names = (*spec.aliases, *tags, *spec.failover, *spec.allow_from)
    return len(_encode(names)) if names else 0


class ServiceState(msgspec.Struct, gc=False):
    """A service that has settings, instances or both.

    Args:
        record: its settings, or ``None``.
        ready: number of instances with status ``ready``.
        changed: revision of the last change to the settings or to any instance.
        order: the sorted instance IDs as of the last read, if they are cached.
        unsorted: the IDs that were added or removed since.
    """

    namespace: str
    name: str
    record: ServiceRecord | None
    instances: dict[str, InstanceRecord]
    ready: int = 0
    changed: int = 0
    order: list[str] | None = None
    unsorted: tuple[str, ...] = ()


class NamespaceState(msgspec.Struct, gc=False):
    """A namespace that has services.

    ``order`` and ``unsorted`` cache their names, as for a service's IDs. ``populated`` counts those with instances.
    """

    name: str
    services: dict[str, ServiceState]
    changed: int = 0
    order: list[str] | None = None
    unsorted: tuple[str, ...] = ()
    populated: int = 0


class Catalog:
    """All services in all namespaces. A read is O(size of the result), and a change is O(1).

    Attributes:
        local: for each agent, the namespace, service and ID of the instances that fail with it.
        hosted: the same for the instances that its marks apply to.
        suspects: the same for all instances that have a mark.
        impaired: the same for those that are not ready, or have a warning or a mark.
        weightless: the number of instances with weight 0, by namespace and service.
        by_term: the instances by address, by certain metadata, and by the host names that ``hosted`` lacks.
        configured: the namespace and name of the services that have settings, as an ordered set.
        with_callers: those of them that have ``allow_from``.
        active_hosts: the ``active_host`` that is in force, of those that have one.
        handovers: those of them that are between the steps of a promotion.
        aliases: the service of each alias. It is derived from the settings, so snapshots do not contain it.
        mirrors: for each namespace that is mirrored, its mirror namespaces by site, in sorted order.
        mirrored_nodes: for each node in the source of a sync, its instances in Consul's namespace by service and ID.
    """

    __slots__ = (
        "active_hosts",
        "aliases",
        "by_term",
        "bytes",
        "changed",
        "configured",
        "handovers",
        "hosted",
        "impaired",
        "instances",
        "local",
        "mirrored_nodes",
        "mirrors",
        "namespaces",
        "services",
        "suspects",
        "tombstones",
        "weightless",
        "with_callers",
    )

    def __init__(self) -> None:
        self.namespaces: dict[str, NamespaceState] = {}
        self.tombstones: dict[tuple[str, ...], int] = {}
        self.local: dict[str, set[tuple[str, str, str]]] = {}
        self.hosted: dict[str, set[tuple[str, str, str]]] = {}
        self.suspects: set[tuple[str, str, str]] = set()
        self.impaired: set[Names] = set()
        self.weightless: dict[tuple[str, str], int] = {}
        self.by_term = InstanceIndex()
        self.configured: dict[tuple[str, str], None] = {}
        self.active_hosts: dict[tuple[str, str], str] = {}
        self.handovers: set[tuple[str, str]] = set()
        self.with_callers: set[tuple[str, str]] = set()
        self.aliases = AliasIndex()
        self.mirrors: dict[str, dict[str, NamespaceState]] = {}
        self.mirrored_nodes: dict[str, dict[tuple[str, str], Instance]] = {}
        self.changed = 0
        self.instances = 0
        self.services = 0
        self.bytes = 0

    def find(self, namespace: str, service: str) -> ServiceState | None:
        """Return the service's state, or ``None`` if it has neither settings nor instances."""
        state = self.namespaces.get(namespace)
        return None if state is None else state.services.get(service)

    def instance(self, namespace: str, service: str, instance_id: str) -> InstanceRecord | None:
        """Return the instance's record, or ``None``."""
        state = self.find(namespace, service)
        return None if state is None else state.instances.get(instance_id)

    def records(self, names: Sequence[tuple[str, str, str, Any]]) -> list[InstanceRecord | None]:
        """Look up many instances by the first three fields of each tuple. This is the hot path of heartbeat batches."""
        namespaces = self.namespaces
        try:
            return [namespaces[namespace].services[service].instances[id] for namespace, service, id, _ in names]
        except KeyError:
            return [self.instance(namespace, service, id) for namespace, service, id, _ in names]

    def all_services(self) -> Iterator[ServiceState]:
        """Yield every service, in no particular order."""
        for namespace in self.namespaces.values():
            yield from namespace.services.values()

    def service_size(self, namespace: str, service: str) -> int | None:
        """Return the bytes of a service's settings: 0 if it has none, ``None`` if the service does not exist."""
        state = self.find(namespace, service)
        if state is None:
            return None
        return 0 if state.record is None else settings_size(state.record.spec)

    def put_instance(self, record: InstanceRecord) -> tuple[int | None, int]:
        """Add or replace an instance at ``record.mod_revision``. Return its size before (``None``: new) and after."""
        spec = record.spec
        state = self._touch(spec.namespace, spec.service, record.mod_revision)
        old = state.instances.get(spec.id)
        if old is None:
            self.instances += 1
            if not state.instances:
                self.namespaces[spec.namespace].populated += 1
            if state.order is not None:
                _note_name(state, spec.id)
        elif old.spec.status == "ready":
            state.ready -= 1
        if spec.status == "ready":
            state.ready += 1
        if old is not None:
            self.unindex_instance(old.spec)
        self.index_instance(spec)
        if old is not None and old.spec.mirror is not None:
            self._unindex_mirrored(old.spec)
        if spec.mirror is not None:
            self.index_mirrored(spec)
        state.instances[spec.id] = record
        before, after = None if old is None else instance_size(old.spec), instance_size(spec)
        self.bytes += after - (before or 0)
        return before, after

    def amend_instance(self, record: InstanceRecord) -> None:
        """Replace a stored record with one that differs in nothing that a reader sees."""
        spec = record.spec
        self.namespaces[spec.namespace].services[spec.service].instances[spec.id] = record

    def remove_instance(self, record: InstanceRecord, revision: int) -> int:
        """Remove an existing instance and return its size."""
        spec = record.spec
        state = self._touch(spec.namespace, spec.service, revision)
        del state.instances[spec.id]
        self.unindex_instance(spec)
        if spec.mirror is not None:
            self._unindex_mirrored(spec)
        if state.order is not None:
            _note_name(state, spec.id)
        self.instances -= 1
        if not state.instances:
            self.namespaces[spec.namespace].populated -= 1
        if spec.status == "ready":
            state.ready -= 1
        self.tombstones[(state.namespace, state.name, spec.id)] = revision
        if sites.SEPARATOR in state.namespace:
            self.tombstones[_any_site(state.namespace, state.name)] = revision
        if not state.instances and state.record is None:
            self._remove_empty_service(state, revision)
        size = instance_size(spec)
        self.bytes -= size
        return size

    def index_instance(self, spec: Instance) -> None:
        """Add an instance to the indexes from ``local`` to ``by_term``, where it belongs."""
        names = (spec.namespace, spec.service, spec.id)
        if spec.local:
            self.local.setdefault(spec.node, set()).add(names)
        if host := host_of(spec):
            self.hosted.setdefault(host, set()).add(names)
        if spec.marks:
            self.suspects.add(names)
        if spec.is_impaired:
            self.impaired.add(names)
        if not spec.weight:
            add_counts(self.weightless, [names[:2]], 1)
        self.by_term.add(terms_of(spec, host), names, spec)

    def unindex_instance(self, spec: Instance) -> None:
        """Undo :meth:`index_instance`."""
        names = (spec.namespace, spec.service, spec.id)
        if spec.local:
            _remove(self.local, spec.node, names)
        if host := host_of(spec):
            _remove(self.hosted, host, names)
        if spec.marks:
            self.suspects.remove(names)
        self.impaired.discard(names)
        if not spec.weight:
            add_counts(self.weightless, [names[:2]], -1)
        self.by_term.discard(terms_of(spec, host), names)

    def names_at(self, *places: str) -> set[Names]:
        """Return the instances that have one of these addresses or lower-case host names."""
        found: set[Names] = set()
        for place in places:
            found.update(self.hosted.get(place, ()), self.by_term.find(place))
        return found

    def instances_at(self, *places: str) -> list[InstanceRecord]:
        """Return the records of :meth:`names_at`, sorted by namespace, service and ID."""
        return self._sorted_records(self.names_at(*places))

    def on_host(self, host: str) -> list[InstanceRecord]:
        """Return the instances that an agent's marks apply to, sorted by namespace, service and ID."""
        return self._sorted_records(self.hosted.get(host, ()))

    def marked(self) -> list[InstanceRecord]:
        """Return the suspect instances, sorted by namespace, service and ID."""
        return self._sorted_records(self.suspects)

    def _sorted_records(self, instances: Iterable[Names]) -> list[InstanceRecord]:
        records = [self.instance(*names) for names in sorted(instances)]
        return [record for record in records if record is not None]

    def index_mirrored(self, spec: Instance) -> None:
        """Record the node of a mirrored instance, if it has one."""
        if node := mirrored_node(spec):
            self.mirrored_nodes.setdefault(node, {})[spec.service, spec.id] = spec

    def _unindex_mirrored(self, spec: Instance) -> None:
        if node := mirrored_node(spec):
            del self.mirrored_nodes[node][spec.service, spec.id]
            if not self.mirrored_nodes[node]:
                del self.mirrored_nodes[node]

    def put_service(self, record: ServiceRecord) -> None:
        """Add or replace a service's settings."""
        spec = record.spec
        self.bytes += settings_size(spec) - (self.service_size(spec.namespace, spec.name) or 0)
        state = self._touch(spec.namespace, spec.name, record.mod_revision)
        self._unindex_settings(state)
        self.index_settings(spec)
        state.record = record

    def index_settings(self, spec: Service) -> None:
        """Record the service as configured, and as the owner of its aliases."""
        owner = (spec.namespace, spec.name)
        self.configured[owner] = None
        if spec.allow_from:
            self.with_callers.add(owner)
        if (active_host := in_force(spec.active_host)) is not None:
            self.active_hosts[owner] = active_host
        if Handover.of(spec.active_host):
            self.handovers.add(owner)
        for alias in spec.aliases:
            self.aliases.add(alias, owner)

    def _unindex_settings(self, state: ServiceState) -> None:
        self.with_callers.discard((state.namespace, state.name))
        self.active_hosts.pop((state.namespace, state.name), None)
        self.handovers.discard((state.namespace, state.name))
        for alias in () if state.record is None else state.record.spec.aliases:
            self.aliases.remove(alias, (state.namespace, state.name))

    def mark_changed(self, namespace: str, service: str, revision: int) -> ServiceRecord | None:
        """Advance the index of a service that has settings, and return them. Does nothing for other services."""
        state = self.find(namespace, service)
        return None if state is None or state.record is None else self._touch(namespace, service, revision).record

    def remove_service(self, namespace: str, service: str, revision: int) -> None:
        """Remove the settings of a service that has them."""
        state = self._touch(namespace, service, revision)
        self.bytes -= self.service_size(namespace, service) or 0
        self._unindex_settings(state)
        del self.configured[namespace, service]
        state.record = None
        if not state.instances:
            self._remove_empty_service(state, revision)

    def _touch(self, namespace: str, service: str, revision: int) -> ServiceState:
        """Return the service's state, creating it if necessary. Set its index and those of its parents."""
        parent = self.namespaces.get(namespace)
        if parent is None:
            parent = self.add_namespace(namespace)
        state = parent.services.get(service)
        if state is None:
            state = parent.services[service] = ServiceState(parent.name, service, None, {})
            if parent.order is not None:
                _note_name(parent, service)
            self.services += 1
        self.changed = parent.changed = state.changed = revision
        return state

    def add_namespace(self, namespace: str, changed: int = 0) -> NamespaceState:
        """Add a namespace that has no services yet."""
        state = self.namespaces[namespace] = NamespaceState(namespace, {}, changed)
        name, site = sites.split(namespace)
        if site:
            self.mirrors[name] = dict(sorted({**self.mirrors.get(name, {}), site: state}.items()))
        return state

    def _remove_namespace(self, namespace: str) -> None:
        del self.namespaces[namespace]
        name, site = sites.split(namespace)
        if site:
            del self.mirrors[name][site]
            if not self.mirrors[name]:
                del self.mirrors[name]

    def _remove_empty_service(self, state: ServiceState, revision: int) -> None:
        parent = self.namespaces[state.namespace]
        del parent.services[state.name]
        if parent.order is not None:
            _note_name(parent, state.name)
        self.services -= 1
        self.tombstones[(state.namespace, state.name)] = revision
        if not parent.services:
            self._remove_namespace(state.namespace)
            self.tombstones[(state.namespace,)] = revision

    def service_names(self, namespace: str) -> list[str]:
        """Return the namespace's sorted service names. The caller must not modify the list."""
        state = self.namespaces.get(namespace)
        if state is None:
            return []
        return _sorted_names(state, state.services)

    def instance_ids(self, namespace: str, service: str) -> list[str]:
        """Return the service's sorted instance IDs. The caller must not modify the list."""
        state = self.find(namespace, service)
        if state is None:
            return []
        return _sorted_names(state, state.instances)

    def index(self, floor: int, *names: str) -> int:
        """Return the index of a namespace, service or instance, identified by one, two or three names."""
        live = self._live_index(*names)
        return self.tombstones.get(names, floor) if live is None else live

    def mirrors_index(self, floor: int, namespace: str, service: str) -> int:
        """Return the revision of the last change to a service's mirrors at any site, and at least the floor."""
        states = (parent.services.get(service) for parent in self.mirrors.get(namespace, {}).values())
        removed = self.tombstones.get(_any_site(namespace, service), floor)
        return max(floor, removed, *(state.changed for state in states if state is not None))

    def _live_index(self, namespace: str, service: str | None = None, instance_id: str | None = None) -> int | None:
        parent = self.namespaces.get(namespace)
        if parent is None or service is None:
            return None if parent is None else parent.changed
        state = parent.services.get(service)
        if state is None or instance_id is None:
            return None if state is None else state.changed
        record = state.instances.get(instance_id)
        return None if record is None else record.mod_revision

    def prune_tombstones(self, changes: Iterable[Change], floor: int) -> None:
        """Drop the tombstones at or below ``floor`` for ``changes``, which have just left the change log."""
        for change in changes:
            if change.kind == "delete" and change.resource != "key":
                for key in _tombstone_keys(change):
                    if self.tombstones.get(key, floor + 1) <= floor:
                        del self.tombstones[key]

    def restore_tombstones(self, changes: Iterable[Change], revision: int) -> None:
        """Rebuild tombstones from the change log after loading a snapshot. Call this in revision order."""
        for change in changes:
            if change.kind == "delete" and change.resource != "key":
                for key in _tombstone_keys(change):
                    self.tombstones[key] = revision


def _note_name(state: ServiceState | NamespaceState, name: str) -> None:
    """Record that a name was added or removed since ``order`` was cached."""
    state.unsorted += (name,)
    if len(state.unsorted) > _UNSORTED_MAX:
        state.order = None
        state.unsorted = ()


def _sorted_names(state: ServiceState | NamespaceState, names: Collection[str]) -> list[str]:
    """Bring ``order`` up to date with ``names``, and return it."""
    if state.order is None:
        state.order = sorted(names)
    elif state.unsorted:
        order = state.order.copy()  # a paused reader may still use the old list
        for name in state.unsorted:
            position = bisect_left(order, name)
            if position < len(order) and order[position] == name:
                del order[position]
            if name in names:
                order.insert(position, name)
        state.order = order
        state.unsorted = ()
    return state.order


def _remove(by_agent: dict[str, set[tuple[str, str, str]]], agent: str, names: tuple[str, str, str]) -> None:
    by_agent[agent].remove(names)
    if not by_agent[agent]:
        del by_agent[agent]


def mirrored_node(spec: Instance) -> str:
    """Return the node of a mirrored instance in Consul's namespace, or an empty string.

    The cluster node does not count: reads of that node scan all instances.
    """
    if spec.mirror is None or spec.namespace != catalog_names.NAMESPACE:
        return ""
    node = spec.mirror.node or spec.host
    return "" if node == catalog_names.CLUSTER_NODE else node


def _any_site(namespace: str, service: str) -> tuple[str, str]:
    """Return the key of the tombstone that a service's mirrors share. It outlives their namespaces."""
    return sites.mirror_namespace(sites.split(namespace)[0], sites.ANY), service


def _tombstone_keys(change: Change) -> tuple[tuple[Any, ...], ...]:
    service = (change.namespace, change.service)
    instance = (*service, change.name)
    if sites.is_mirror(change.namespace):
        return (change.namespace,), service, instance, _any_site(*service)
    return ((change.namespace,), service, instance) if change.resource == "instance" else ((change.namespace,), service)
