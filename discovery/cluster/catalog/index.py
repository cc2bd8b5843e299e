"""The ``X-Consul-Index`` of each service and node, and of the lists of all of them.

The store's own indexes are too coarse for these queries. It does not know which nodes a service runs on, and the index
of a key prefix follows the compaction floor, because a deletion may have left the change log. :class:`CatalogIndex`
therefore reads every revision and notes what it affects. The same notes invalidate :mod:`.cache` and :mod:`.scans`.

The notes are kept in memory, and rebuilt from the change log when the state is loaded. Anything that has not changed
since the start of that log has that revision as its index. A *label* is a service's name in the registry.

Queries for another site use the store's indexes. Here, its changes only update the cache and its :class:`MirrorIndex`.
"""

import itertools
import weakref
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Final

from discovery.base import limits
from discovery.base.model import Change, ChangeSet, Instance, InstanceRecord, KeyRecord
from discovery.base.naming import sites
from discovery.base.reserved_keys import agents, catalog_names, core_keys, mirrored, sync_keys
from discovery.base.reserved_keys.catalog_records import (
    NodeRecord,
    ServiceRecord,
    instance_of,
    node_named,
    pointer_target,
    service_at,
    service_pointer,
)
from discovery.base.reserved_keys.core_keys import decode
from discovery.base.reserved_keys.mirrored import MirroredNode
from discovery.cluster.catalog.cache import CatalogCache, cache_key
from discovery.cluster.catalog.scans import NODE, Scans, Subject
from discovery.cluster.registry import topics
from discovery.cluster.registry.topics import Topic, index_of
from discovery.cluster.registry.waiters import ChangeNotifier, affects_catalog
from discovery.cluster.store import Store
from discovery.cluster.store.tables.catalog import mirrored_node

_KIND: Final = "consul"
_ON_CLUSTER_NODE: Final = f'"node":"{catalog_names.CLUSTER_NODE}"'.encode()  # faster than decoding every record
_SITE_PREFIX: Final = sites.mirror_namespace(catalog_names.NAMESPACE, "")
ALL_NODES: Final[Topic] = (_KIND, "nodes")
ALL_SERVICES: Final[Topic] = (_KIND, "services")
ALL_CHECKS: Final[Topic] = (_KIND, "checks")
ABSENT_SERVICE: Final[Topic] = (_KIND, "absent")
"""A topic with the index of a service that never existed. It replaces one that the client may not read."""

Location = tuple[str, str]
"""The service and the ID of an instance."""


def service_topic(label: str) -> Topic:
    """Return the topic for a service: its instances, their checks, and their nodes with the checks of those."""
    return (_KIND, "service", label)


def node_topics(name: str, fallback: Topic) -> tuple[Topic, ...]:
    """Return the topics for a node with its services, and the checks of both.

    Only the key of its service ID shows which node a removed service was on. If those keys do not start with the name
    of the node, as for the cluster node, the query must also wait on ``fallback``.
    """
    is_named = (
        name != catalog_names.CLUSTER_NODE
        and catalog_names.service_ids_prefix(name) == f"{catalog_names.SERVICE_IDS}{name}."
    )
    own = (_KIND, "node", name)
    return (own,) if is_named else (own, fallback)


class _LastChanges:
    """The revisions at which services, or nodes, last changed.

    Args:
        start: the index of a name that has no recorded change.
        exists: returns whether the current state has a service or node of this name.
    """

    def __init__(self, start: int, exists: Callable[[str], bool]) -> None:
        self._exists = exists
        self._start = start
        self.absent = start  # the index of a name that does not exist, and whose removal is not recorded
        self._existing: dict[str, int] = {}
        self._removed: dict[str, int] = {}  # oldest first

    def index(self, name: str) -> int:
        revision = self._existing.get(name) or self._removed.get(name)
        return revision or (self._start if self._exists(name) else self.absent)

    def record(self, name: str, revision: int) -> None:
        self._removed.pop(name, None)
        if self._exists(name):
            self._existing[name] = revision
            return
        self._existing.pop(name, None)
        self._removed[name] = revision
        if len(self._removed) > limits.CONSUL_REMOVED_NAMES_MAX:
            for oldest in list(itertools.islice(self._removed, len(self._removed) // 2)):
                self.absent = max(self.absent, self._removed.pop(oldest))


class _Node:
    """The instances of a node, and how many of them give each description of it."""

    __slots__ = ("_descriptions", "instances")

    def __init__(self) -> None:
        self.instances: Final[dict[Location, Instance]] = {}
        self._descriptions: Counter[MirroredNode] | None = None

    @property
    def descriptions(self) -> Counter[MirroredNode]:
        """The counts. They are computed on first use, so that loading a state does not pay for all nodes at once."""
        if self._descriptions is None:
            self._descriptions = Counter(map(mirrored.node, self.instances.values()))
        return self._descriptions


class MirrorIndex:
    """The mirrored instances of one namespace, by Consul node. :class:`CatalogIndex` keeps it current.

    The store has no keys for these nodes, and a change does not show which node an instance had before.

    Attributes:
        is_loaded: it has all instances. That of another site is filled when a client first reads its nodes.
    """

    def __init__(self) -> None:
        self.is_loaded = False
        self._nodes: Final[dict[str, _Node]] = {}
        self._node_of: Final[dict[Location, _Node]] = {}

    @classmethod
    def copy_of(cls, nodes: Mapping[str, Mapping[Location, Instance]]) -> MirrorIndex:
        """Return a loaded index. This cannot pause, so it does no work in Python for each instance."""
        index = cls()
        for name, instances in nodes.items():
            node = index._node(name)
            node.instances.update(instances)
            index._node_of.update(dict.fromkeys(instances, node))
        index.is_loaded = True
        return index

    def _node(self, name: str) -> _Node:
        return self._nodes.get(name) or self._nodes.setdefault(name, _Node())

    def __bool__(self) -> bool:
        return bool(self._nodes)

    def names(self) -> Collection[str]:
        """Return a live view of the node names."""
        return self._nodes.keys()

    def node(self, name: str) -> MirroredNode | None:
        """Find a node by name."""
        return min(self._nodes[name].descriptions) if name in self._nodes else None

    def instances(self, name: str) -> Collection[Location]:
        """Return a live view of the instances on a node, in no particular order."""
        return self._nodes[name].instances.keys() if name in self._nodes else ()

    def update(self, location: Location, spec: Instance | None) -> tuple[set[str], bool]:
        """Store an instance, or remove it if ``spec`` is ``None``.

        Returns:
            The nodes that it was or is on, and whether the description of one of them may have changed.
        """
        counts: dict[MirroredNode, int] = {}  # before the change
        if (node := self._node_of.pop(location, None)) is not None:
            old = mirrored.node(node.instances[location])
            counts[old] = node.descriptions[old]
            node.descriptions[old] -= 1
            del node.instances[location]
        if spec is not None:
            new = mirrored.node(spec)
            node = self._node_of[location] = self._node(new.name)
            counts.setdefault(new, node.descriptions[new])
            node.descriptions[new] += 1
            node.instances[location] = spec
        is_changed = not all(counts.values())
        for description in counts:
            node = self._nodes[description.name]
            if not node.descriptions[description]:
                is_changed = True
                del node.descriptions[description]
                if not node.instances:
                    del self._nodes[description.name]
        return {description.name for description in counts}, is_changed


class CatalogIndex:
    """The source of the Consul catalog's topics on one node. Create it with :meth:`attach`."""

    def __init__(self, store: Callable[[], Store], notifier: ChangeNotifier) -> None:
        self._store: Final = store
        self._notifier: Final = notifier
        self._cache: Final = CatalogCache()
        self._scans: Final = Scans()
        self._revision = 0  # the last one that was read
        self._nodes_due: Final[dict[str, int]] = {}  # the index that their services still need; 0 for a new output
        self._records_due: Final[dict[str, int]] = {}  # the same for mirrored instances, which ignore local checks
        self._unindexed: Final[dict[str, set[tuple[str, str]]]] = {}  # by node, the instances without a service ID key
        self._cluster_wide: set[str] | None = None  # the service keys for cluster_wide(), once it was called
        self._reset(store())
        self._catch_up()

    @classmethod
    def attach(cls, store: Callable[[], Store], notifier: ChangeNotifier) -> None:
        """Start following the changes that ``notifier`` reports. ``store`` returns the current state."""
        if _KIND not in notifier.derived:
            index = notifier.derived[_KIND] = cls(store, notifier)
            notifier.listeners.append(index)

    @classmethod
    def of(cls, notifier: ChangeNotifier) -> CatalogIndex:
        """Return the index that is attached to ``notifier``."""
        index = notifier.derived[_KIND]
        assert isinstance(index, cls)
        return index

    @property
    def cache(self) -> CatalogCache:
        """The cache, which matches the current state."""
        self._catch_up()
        return self._cache

    @property
    def scans(self) -> Scans:
        """The saved scans, in which all changes up to the current state are marked."""
        self._catch_up()
        return self._scans

    def subjects_on(self, node: str) -> list[Subject]:
        """Return a node, the instances that show its checks, and possibly some of similar nodes."""
        return [(NODE, node), *_instances_on(self._store(), node), *self._unindexed.get(node, ())]

    def cluster_wide(self) -> list[Location]:
        """Return the instances that are still stored with a cluster-wide ID, and possibly some others."""
        self._catch_up()
        store = self._store()
        if self._cluster_wide is None:
            keys = store.keys(catalog_names.SERVICES)
        else:
            keys = [(key, record) for key in self._cluster_wide if (record := store.key(key)) is not None]
        self._cluster_wide = {key for key, record in keys if _ON_CLUSTER_NODE in record.value}
        found = (core_keys.parts(key, catalog_names.SERVICES) for key in sorted(self._cluster_wide))
        return [(parts[0], parts[1]) for parts in found if len(parts) == 2]

    def mirrors(self, namespace: str) -> MirrorIndex:
        """Return the mirrored instances of this datacenter or of another site. The caller must load the latter."""
        self._catch_up()
        return self._mirrors[namespace] if namespace in self._mirrors else self._add_site(namespace)

    def _add_site(self, namespace: str) -> MirrorIndex:
        for unused in [name for name, index in self._mirrors.items() if index.is_loaded and not index]:
            if unused != catalog_names.NAMESPACE:
                del self._mirrors[unused]
                self._scans.drop_namespace(unused)
        return self._mirrors.setdefault(namespace, MirrorIndex())

    def index(self, topic: Topic) -> int:
        """Return the revision of the topic's last change."""
        self._catch_up()
        if topic[1] == "service":
            return self._services.index(topic[2])
        if topic[1] == "node":
            return max(self._nodes.index(topic[2]), self._unplaced)
        return self._services.absent if topic == ABSENT_SERVICE else self._lists[topic]

    def track(self, record: ServiceRecord) -> None:
        """Make changes to a node reach this service of it, even if its service ID key was deleted or edited by hand."""
        pointer = self._store().key(catalog_names.service_id_key(record.node, record.id))
        if pointer is None or pointer.value != service_pointer(record):
            self._unindexed.setdefault(record.node, set()).add((record.label, instance_of(record)))

    def applied(self, change_set: ChangeSet) -> None:
        """Note what a revision affects, and wake the queries that wait for it."""
        if change_set.revision == self._revision + 1 and not affects_catalog(change_set):
            self._revision += 1
        else:
            self._catch_up()

    def replaced(self) -> None:
        """Rebuild the notes for a new state."""
        self._catch_up()

    def _catch_up(self) -> None:
        """Read the new revisions from the change log. An edge applies several before it reports the first."""
        store = self._store()
        if self._followed() is not store or self._history != store.history:
            self._reset(store)
        if self._revision == store.revision:
            return
        was_reset = self._revision < store.floor
        if was_reset:
            self._reset(store)
        for change_set in store.changes_since(self._revision):
            if _edits_service_ids(change_set):  # a lost key does not show which service it belonged to
                self._reset(store, change_set.revision)
                was_reset = True
            self._read(store, change_set)
        self._revision = store.revision
        while self._nodes_due:  # once for each node, however often the log mentions it
            self._mark_services_on(store, *self._nodes_due.popitem())
        if was_reset:
            self._notifier.recheck()

    def _reset(self, store: Store, revision: int = 0) -> None:
        """Forget all notes. Everything then has ``revision`` as its index, or else the start of the change log."""
        start, current = revision or index_of(store, topics.NOTHING), self._store
        self._followed = weakref.ref(store)
        self._history = store.history
        self._revision = start
        self._lists = dict.fromkeys((ALL_NODES, ALL_SERVICES, ALL_CHECKS), start)
        self._services = _LastChanges(start, lambda label: current().counts(catalog_names.NAMESPACE, label)[0] > 0)
        local = MirrorIndex.copy_of(store.mirrored_nodes)
        self._mirrors = {catalog_names.NAMESPACE: local}
        self._nodes = _LastChanges(start, lambda name: name in local.names() or bool(_stored_node(current(), name)))
        # The log does not show which node a mirrored instance had before a change, so older changes count for all.
        self._unplaced_until = store.revision if local or store.keys(sync_keys.ALL, None, 1) else 0
        self._unplaced = 0
        self._cluster_wide = None
        self._cache.clear()
        self._scans.clear()

    # What a change affects. The store may be ahead of the change. A service that has moved or vanished since then
    # has a later change, so the resulting indexes are the same.

    def _read(self, store: Store, change_set: ChangeSet) -> None:
        revision = change_set.revision
        instances: set[tuple[str, str]] = set()
        for change in change_set.changes:
            if change.resource == "key":
                self._key_changed(store, change, revision, instances)
            elif change.namespace == catalog_names.NAMESPACE:
                instances.add((change.service, change.name))
                self._mark_lists(revision, ALL_SERVICES)
                if change.resource == "instance":
                    self._mirror_changed(change, revision)
            elif change.namespace.startswith(_SITE_PREFIX):
                self._site_changed(change)
        for label in {label for label, _ in instances}:
            self._mark_service(label, revision)
        for label, id in instances:
            self._instance_changed(store, label, id, revision)

    def _mirror_changed(self, change: Change, revision: int) -> None:
        """Mark the nodes that an instance has or had as a mirror."""
        if revision <= self._unplaced_until:  # the index has this change already
            self._unplaced = revision
            self._mark_lists(revision, ALL_NODES, ALL_CHECKS)
            return
        record, mirrors = change.record, self._mirrors[catalog_names.NAMESPACE]
        spec = record.spec if isinstance(record, InstanceRecord) and mirrored_node(record.spec) else None
        if spec is None and not mirrors:
            return
        nodes, is_changed = mirrors.update((change.service, change.name), spec)
        for node in nodes:
            self._scans.mark(catalog_names.NAMESPACE, (NODE, node))
            self._mark_node(node, revision)
        if nodes:
            self._mark_lists(revision, ALL_CHECKS, *([ALL_NODES] if is_changed else []))

    def _site_changed(self, change: Change) -> None:
        key = cache_key(change.service, sites.split(change.namespace)[1])
        self._cache.drop_instance(key, change.name)
        self._cache.drop_tag_lists(key)
        if (mirrors := self._mirrors.get(change.namespace)) is not None:
            spec = change.record.spec if isinstance(change.record, InstanceRecord) else None
            nodes, _ = mirrors.update((change.service, change.name), spec)
            self._scans.mark(change.namespace, (change.service, change.name))
            for node in nodes:
                self._scans.mark(change.namespace, (NODE, node))

    def _key_changed(self, store: Store, change: Change, revision: int, instances: set[tuple[str, str]]) -> None:
        """Note what a key affects. Add the label and ID of its instance, if it has one, to ``instances``."""
        key = change.name
        folder = key[: key.find("/", len(core_keys.ALL)) + 1]
        if folder == catalog_names.SERVICE_IDS and change.record is None:
            self._service_left(store, key.removeprefix(folder), revision)
        if folder not in (
            catalog_names.SERVICES,
            catalog_names.CHECKS,
            catalog_names.OUTPUTS,
            core_keys.NODES,
            core_keys.ALIVE,
        ):
            return
        match folder, core_keys.parts(key, folder):
            case catalog_names.SERVICES, [label, id]:
                instances.add((label, id))
                self._mark_lists(revision, ALL_SERVICES)
                for scan in self._scans.values():
                    scan.mark_mirrors(label)
            case catalog_names.CHECKS, ["", node, _]:
                self._node_changed(node, node_named(node, _stored_node(store, node)), revision)
                self._mark_lists(revision, ALL_CHECKS)
            case catalog_names.CHECKS, [label, id, _]:
                instances.add((label, id))
                self._mark_lists(revision, ALL_CHECKS)
            case catalog_names.OUTPUTS, ["", node, _]:  # a new output is visible at once, but changes no index
                self._nodes_due.setdefault(node, 0)
            case catalog_names.OUTPUTS, [label, id, _]:
                self._invalidate(label, id)
            case core_keys.ALIVE, [label, id, agents.LIVENESS_CHECK] if label:  # the brake hides its agent's failure
                instances.add((label, id))
            case core_keys.NODES, [node]:
                self._node_record_changed(node, change, revision)

    def _invalidate(self, label: str, id: str) -> None:
        if label in self._cache.services.entries:  # these tests save two calls in most registrations
            self._cache.drop_instance(label, id)
        if self._scans:
            self._scans.mark(catalog_names.NAMESPACE, (label, id))

    def _instance_changed(self, store: Store, label: str, id: str, revision: int) -> None:
        self._invalidate(label, id)
        stored = store.key(core_keys.key(catalog_names.SERVICES, label, id))
        record = None if stored is None else decode(stored.value, ServiceRecord)
        if stored is not None and record is not None:
            self._mark_node(record.node, revision)
            if record.node == catalog_names.CLUSTER_NODE and self._cluster_wide is not None:
                self._cluster_wide.add(core_keys.key(catalog_names.SERVICES, label, id))
            if stored.mod_revision >= revision:
                self._cache.drop_mirrors(label, record.node, record.id)
        if stored is None or record is None or not _is_new(store, stored, label, id, revision):
            self._mark_lists(revision, ALL_CHECKS)

    def _service_left(self, store: Store, service_id: str, revision: int) -> None:
        """Mark the node from which a service was removed. ``service_id`` starts with its name and a dot."""
        for name in itertools.accumulate(service_id.split(".")[:-1], "{}.{}".format):
            if _stored_node(store, name) is not None:
                self._mark_node(name, revision)

    def _node_record_changed(self, name: str, change: Change, revision: int) -> None:
        node = node_named(name, change.record if isinstance(change.record, KeyRecord) else None)
        self._node_changed(name, node, revision)
        self._records_due[name] = revision
        self._mark_lists(revision, ALL_NODES)
        is_empty = node is not None and node.external and node.create == revision  # a new node has nothing to list
        if not is_empty or name in self._mirrors[catalog_names.NAMESPACE].names():
            self._mark_lists(revision, ALL_SERVICES, ALL_CHECKS)

    def _node_changed(self, name: str, node: NodeRecord | None, revision: int) -> None:
        self._mark_node(name, revision)
        self._nodes_due[name] = revision
        if name != catalog_names.CLUSTER_NODE and (node is None or not (node.external or node.role == "edge")):
            self._mark_service(catalog_names.SERVER_SERVICE, revision)  # it may be a member, or have been one

    def _mark_services_on(self, store: Store, node: str, revision: int) -> None:
        self._invalidate(NODE, node)
        for label, id in itertools.chain(_instances_on(store, node), self._unindexed.get(node, ())):
            self._invalidate(label, id)
            if revision and revision > self._services.index(label) and _is_on(store, label, id, node):
                self._mark_service(label, revision)
        for label, id in self._mirrors[catalog_names.NAMESPACE].instances(node) if node in self._records_due else ():
            self._invalidate(label, id)
            self._mark_service(label, max(self._records_due[node], self._services.index(label)))
        self._records_due.pop(node, None)
        if node in self._unindexed and _stored_node(store, node) is None:
            del self._unindexed[node]

    def _mark_service(self, label: str, revision: int) -> None:
        self._cache.drop_tag_lists(label)
        self._services.record(label, revision)
        self._notifier.wake(service_topic(label), revision)

    def _mark_node(self, name: str, revision: int) -> None:
        if name != catalog_names.CLUSTER_NODE:
            self._nodes.record(name, revision)
            self._notifier.wake((_KIND, "node", name), revision)

    def _mark_lists(self, revision: int, *changed: Topic) -> None:
        for topic in changed:
            if self._lists[topic] != revision:
                self._lists[topic] = revision
                self._notifier.wake(topic, revision)


def _stored_node(store: Store, name: str) -> KeyRecord | None:
    return store.key(core_keys.key(core_keys.NODES, name))


def _edits_service_ids(change_set: ChangeSet) -> bool:
    """Return whether a revision deletes or overwrites service ID keys without changing as many service records."""
    excess = 0
    for change in change_set.changes:
        if change.name.startswith(catalog_names.SERVICES):
            excess -= 1
        elif change.name.startswith(catalog_names.SERVICE_IDS):
            excess += not isinstance(change.record, KeyRecord) or change.record.create_revision != change_set.revision
    return excess > 0


def _is_new(store: Store, stored: KeyRecord, label: str, id: str, revision: int) -> bool:
    """Return whether a revision created a Consul service that has no synthetic check, but only those with keys."""
    instance = store.instance(catalog_names.NAMESPACE, label, id)
    if instance is None or instance.spec.status == "draining" or instance.spec.declared:
        return False
    if store.may_have_idle(catalog_names.NAMESPACE, label):  # it may start or end the synthetic check of any instance
        return False
    return instance.create_revision == stored.create_revision == revision


def _instances_on(store: Store, node: str) -> Iterator[tuple[str, str]]:
    """Yield the label and ID of the instances that show a node and its checks, and possibly some of similar nodes.

    No instance shows the stored records of the cluster node.
    """
    for key, pointer in (
        () if node == catalog_names.CLUSTER_NODE else store.keys(catalog_names.service_ids_prefix(node))
    ):
        yield pointer_target(key, pointer)


def _is_on(store: Store, label: str, id: str, node: str) -> bool:
    record = service_at(label, id, store.key(core_keys.key(catalog_names.SERVICES, label, id)))
    return record is not None and record.node == node
