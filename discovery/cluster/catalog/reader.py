"""Read the registry as a Consul catalog: nodes, their services, and the checks of both.

The nodes are the agents, the nodes registered through ``catalog/register``, and one virtual node that lists omit
(:data:`catalog_names.CLUSTER_NODE`). That node has the services that were stored with cluster-wide IDs, and the
instances of the native API (``/api/v1``), each with one synthetic check for its status. A mirrored instance has the
node and checks of its source (:mod:`discovery.base.reserved_keys.mirrored`); :class:`CatalogNodes` lists those nodes.

A *label* is a service's name in the registry.
"""

import functools
import heapq
import itertools
import random
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import msgspec

from discovery.base.config.addresses import parse_ip, split_address
from discovery.base.model import Instance, InstanceRecord
from discovery.base.reserved_keys import catalog_names, core_keys, mirrored
from discovery.base.reserved_keys.agents import LIVENESS_CHECK
from discovery.base.reserved_keys.catalog_names import node_id
from discovery.base.reserved_keys.catalog_records import (
    LIVENESS,
    MAINTENANCE,
    CheckRecord,
    NodeRecord,
    ServiceRecord,
    applicable,
    check_at,
    check_by_id,
    find_node,
    find_service,
    instance_of,
    is_operator_check,
    key_of,
    liveness_check,
    read,
    service_at,
    service_by_id,
)
from discovery.base.traffic import health
from discovery.base.traffic.default_port import consul_port
from discovery.base.traffic.hosts import record_seen_from
from discovery.base.traffic.reach import HOST_ADDRESS, Viewpoint
from discovery.base.traffic.selection import Position
from discovery.cluster.catalog.index import MirrorIndex
from discovery.cluster.raft.protocol.types import MemberStatus
from discovery.cluster.store import Store

SERVER_SERVICE: Final = catalog_names.SERVER_SERVICE  # the name of the service that lists the cluster members
SERVER_PORT: Final = 8300


class ServiceEntry(msgspec.Struct, frozen=True):
    """A service instance and its node.

    Args:
        record: ``None`` if the instance was registered through ``/api/v1``.
        record_revision: the revision of the record's key.
        is_mirrored: a sync has copied the instance. It then has no record.
    """

    node: NodeRecord
    instance: InstanceRecord
    record: ServiceRecord | None
    record_revision: int = 0
    is_mirrored: bool = False

    def seen_from(self, viewpoint: Viewpoint | None) -> ServiceEntry | None:
        """Return the entry with the address that a caller gets, or ``None`` if it is withheld."""
        instance = record_seen_from(viewpoint, self.instance)
        if instance is None:
            return None
        return self if instance is self.instance else msgspec.structs.replace(self, instance=instance)

    @property
    def name(self) -> str:
        """The service name as the client spelled it."""
        return self.record.name if self.record else mirrored.service_name(self.instance.spec)

    @property
    def id(self) -> str:
        """The Consul service ID, which is unique on its node."""
        spec = self.instance.spec
        if self.is_mirrored:
            return mirrored.service_id(spec)
        return self.record.id if self.record else f"{spec.service}:{spec.id}"

    @property
    def tags(self) -> list[str]:
        """The tags as registered."""
        return list(self.record.tags if self.record else self.instance.spec.tags)

    @property
    def meta(self) -> dict[str, str]:
        """The metadata as registered."""
        return dict(self.record.meta if self.record else self.instance.spec.meta)

    @property
    def port(self) -> int:
        """The default port, or 0 if there is none."""
        spec = self.instance.spec
        port = spec.ports[0] if self.record and spec.ports else consul_port(spec)
        return port.port if port else 0

    @property
    def position(self) -> Position:
        """Its host and locality."""
        spec = self.instance.spec
        return Position(spec.agent or self.node.name, spec.locality)

    @property
    def address(self) -> str:
        """The first address, or an empty string if the service inherits that of its node."""
        spec = self.instance.spec
        return "" if spec.inherits_address else spec.addresses[0]

    @property
    def weights(self) -> dict[str, int]:
        """The DNS weights for the statuses passing and warning."""
        record, weight = self.record, self.instance.spec.weight
        return (
            {"Passing": record.passing, "Warning": record.warning} if record else {"Passing": weight, "Warning": weight}
        )


def _at_host_address(cluster_node: NodeRecord, spec: Instance) -> NodeRecord:
    """Give the cluster node the address of a container's host. Its own is the one that the client has called."""
    address = dict(spec.meta).get(HOST_ADDRESS)
    if address is None or parse_ip(address) is None:  # any client can write metadata
        return cluster_node
    return msgspec.structs.replace(cluster_node, address=address)


class CatalogReader:
    """The catalog as one request sees it.

    Args:
        members: the cluster members, or a function that returns them. Few reads need them, and they are costly to list.
        address: the address to report for the cluster node.
        can_read: returns whether the client may read the service with this label, or nodes if the label is empty.
            ``None`` allows everything.
        site: the other site whose mirror to read. It has only mirrored instances, and no stored nodes or members.

    Attributes:
        possible_members: the nodes read so far whose address or liveness would come from Raft if they were members.
    """

    def __init__(
        self,
        store: Store,
        members: Sequence[MemberStatus] | Callable[[], Sequence[MemberStatus]],
        address: str = "127.0.0.1",
        can_read: Callable[[str], bool] | None = None,
        datacenter: str = catalog_names.DATACENTER,
        *,
        site: str = "",
    ) -> None:
        self.datacenter = site or datacenter
        self.site = site
        self._namespace = catalog_names.site_namespace(site)
        self.possible_members: set[str] = set()
        self._can_read = can_read
        self._store = store
        self._member_source = () if site else members
        self._address = address
        self._nodes: dict[str, NodeRecord] = {}
        self._node_checks: dict[str, list[CheckRecord]] = {}

    # Nodes

    @functools.cached_property
    def _members(self) -> dict[str, MemberStatus]:
        source = self._member_source
        return {member.id: member for member in (source() if callable(source) else source)}

    def is_member(self, name: str) -> bool:
        """Return whether a node is a cluster member."""
        return name in self._members

    def _member(self, name: str) -> MemberStatus | None:
        self.possible_members.add(name)
        return self._members.get(name)

    def agent(self) -> NodeRecord:
        """Return the virtual node that represents the whole cluster."""
        return NodeRecord(catalog_names.CLUSTER_NODE, self._address, node_id(catalog_names.CLUSTER_NODE))

    def servers(self) -> list[NodeRecord]:
        """Return the cluster members as nodes."""
        return [self._server(member) for member in self._members.values()]

    def _server(self, member: MemberStatus) -> NodeRecord:
        stored = self._stored_node(member.id)
        if stored is not None and stored.role:
            return stored
        return NodeRecord(member.id, (split_address(member.raft) or ("", 0))[0], node_id(member.id))

    def _stored_node(self, name: str) -> NodeRecord | None:
        return None if self.is_hidden("") else find_node(self._store.key, name)

    def node(self, name: str) -> NodeRecord | None:
        """Find a node by name."""
        if self.site:
            return None
        if name == catalog_names.CLUSTER_NODE:
            return self.agent()
        if (stored := self._stored_node(name)) is not None:
            return stored
        member = self._member(name)
        return None if member is None else self._server(member)

    def nodes(self) -> Iterator[NodeRecord]:
        """Yield the current nodes in name order, decoding each only when it is needed."""
        if self.site:
            return
        cluster_nodes = {member.name: member for member in self.servers()}
        stored = {} if self.is_hidden("") else dict(self._store.keys(core_keys.NODES))
        unstored = (key for name in cluster_nodes if (key := core_keys.key(core_keys.NODES, name)) not in stored)
        for key in sorted([*stored, *unstored], key=core_keys.unescape):
            node = read(stored[key], NodeRecord) if key in stored else None
            if node is None or core_keys.key(core_keys.NODES, node.name) != key:
                node = cluster_nodes.get(key.removeprefix(core_keys.NODES))
            if node is not None:
                yield node

    def _node_of(self, record: ServiceRecord | None) -> NodeRecord | None:
        name = record.node if record else catalog_names.CLUSTER_NODE
        if name not in self._nodes:
            node = self.node(name)
            if node is None:
                return None
            self._nodes[name] = node
        return self._nodes[name]

    # Services

    def record(self, instance_id: str, label: str) -> ServiceRecord | None:
        """Return the Consul record of an instance of the service ``label``."""
        return service_at(
            label, instance_id, self._store.key(core_keys.key(catalog_names.SERVICES, label, instance_id))
        )

    def find(self, node: str, id: str) -> ServiceRecord | None:
        """Find a service registered through the Consul API by its node and service ID."""
        record = find_service(self._store.key, node, id)
        return None if record is None or self.is_hidden(record.label) else record

    def is_hidden(self, label: str) -> bool:
        """Return whether a service must be hidden from the client. An empty label stands for nodes and their checks."""
        return self._can_read is not None and not self._can_read(label)

    def entry(self, record: ServiceRecord) -> ServiceEntry | None:
        """Return the instance that belongs to a service record."""
        return self.entry_at(record.label, instance_of(record))

    def entry_at(self, label: str, instance_id: str) -> ServiceEntry | None:
        """Return an instance of the service ``label``."""
        instance = self._store.instance(self._namespace, label, instance_id)
        return None if instance is None else self._entry(instance)

    def entries(self, name: str) -> Iterator[ServiceEntry]:
        """Return the current instances of a service, by name or label.

        Each record is decoded only when it is needed.
        """
        return self.entries_of(stored_label(self._store, name, self._namespace))

    def entries_of(self, label: str, *, shuffled: bool = False) -> Iterator[ServiceEntry]:
        """Return the current instances of the service with exactly this label."""
        if self.is_hidden(label):
            return iter(())
        by_id = self._store.instances(self._namespace, label)
        instances = [by_id[id] for id in self._store.instance_ids(self._namespace, label)]
        if shuffled:
            random.shuffle(instances)
        return (entry for entry in map(self._entry, instances) if entry is not None)

    def _entry(self, instance: InstanceRecord) -> ServiceEntry | None:
        spec = instance.spec
        if self.is_hidden(spec.service):
            return None
        if self.site:
            return ServiceEntry(mirrored.node(spec).record(), instance, None, is_mirrored=True)
        stored = self._store.key(core_keys.key(catalog_names.SERVICES, spec.service, spec.id))
        record = service_at(spec.service, spec.id, stored)
        if record is None and self._store.instance(catalog_names.NAMESPACE, spec.service, spec.id) is None:
            return None  # deregistered while a long list was being built
        if record is None and spec.mirror is not None:
            return self._mirrored_entry(instance)
        node = self._node_of(record)
        if node is None:
            return None
        if record is None and spec.meta:
            node = _at_host_address(node, spec)
        return ServiceEntry(node, instance, record, stored.mod_revision if stored else 0)

    def _mirrored_entry(self, instance: InstanceRecord) -> ServiceEntry | None:
        """Return a mirrored instance of this datacenter, unless its node and ID are also registered here."""
        spec = instance.spec
        name = mirrored.node_name(spec)
        node = self.agent() if name == catalog_names.CLUSTER_NODE else self._stored_node(name)
        if node is not None and (own := self.find(name, mirrored.service_id(spec))) and own.label == spec.service:
            return None
        return ServiceEntry(node or mirrored.node(spec).record(), instance, None, is_mirrored=True)

    def node_entries(self, name: str) -> Iterator[ServiceEntry | None]:
        """Yield the services of a node other than the cluster node, and ``None`` where a long scan may pause."""
        keys = [key for key, _ in self._store.keys(catalog_names.service_ids_prefix(name))]
        records = (service_by_id(self._store.key, key) for key in keys)
        return (self.entry(record) if record is not None and record.node == name else None for record in records)

    # Checks

    def liveness(self, node: NodeRecord) -> CheckRecord | None:
        """Return the ``serfHealth`` check of a node. Only that of an agent is stored, and external nodes have none."""
        stored = (
            self.check_at(core_keys.key(catalog_names.CHECKS, "", node.name, LIVENESS_CHECK)) if node.role else None
        )
        if stored is not None and stored.kind == LIVENESS:
            return stored
        if node.external or node.left:
            return None
        member = None if node.name == catalog_names.CLUSTER_NODE else self._member(node.name)
        return liveness_check(node.name, alive=member is None or member.alive, kind="")

    def checks_of_node(self, node: NodeRecord) -> list[CheckRecord]:
        """Return the node's own checks. If it has a liveness check, that is the first."""
        if node.name not in self._node_checks:
            checks = [] if self.is_hidden("") else self.stored_checks("", node.name)
            if (liveness := self.liveness(node)) is not None:
                checks = [liveness, *(check for check in checks if check.kind != LIVENESS)]
            self._node_checks[node.name] = checks
        return self._node_checks[node.name]

    def effective_checks(self, entry: ServiceEntry) -> list[CheckRecord]:
        """Return the checks that determine the health of a service: its own and those of its node.

        Checks that clients added to the cluster node do not count. They describe one host, but that node has the
        services of many.
        """
        return [*self.checks_of(entry), *self.node_checks_of(entry)]

    def node_checks_of(self, entry: ServiceEntry) -> Sequence[CheckRecord]:
        """Return the checks of a service's node that count for it."""
        if entry.is_mirrored:
            return mirrored.node(entry.instance.spec).check_records()
        node = self.checks_of_node(entry.node)
        node = node[:1] if entry.node.name == catalog_names.CLUSTER_NODE else node
        return applicable(node, entry.record, braked=self.is_braked(entry.instance.spec))

    def is_braked(self, spec: Instance) -> bool:
        """Return whether the eviction brake keeps an instance whose agent has failed."""
        return spec.local and self._store.key(catalog_names.brake_key(spec.service, spec.id)) is not None

    def checks_of(self, entry: ServiceEntry) -> list[CheckRecord]:
        """Return the checks of a service, including a synthetic one if no other check shows its status.

        A drain or an operator's maintenance gets the ID of Consul's service maintenance. Clients such as Fabio ignore
        any other critical check while a second one passes.
        """
        spec, hold_id = entry.instance.spec, mirrored.SERVICE_MAINTENANCE + entry.id
        checks = mirrored.service_checks(spec) if entry.is_mirrored else self.stored_checks(spec.service, spec.id)
        hold = health.hold_of(spec.status)
        if hold and all(check.id != hold_id for check in checks):
            checks = [msgspec.structs.replace(c, id=hold_id) if is_operator_check(c) else c for c in checks]
        if self._shows_status(entry, checks):
            return checks
        id, name, kind = f"_service_status:{entry.id}", f"Service '{entry.name}' check", "ttl"
        if entry.record is None and not checks:
            id = f"service:{entry.id}"
        elif hold:
            id, name, kind = hold_id, "Service Maintenance Mode", MAINTENANCE
        synthetic = CheckRecord(
            entry.node.name,
            id,
            spec.service,
            spec.id,
            name,
            health.as_check(spec.status, spec.warning),
            output=f"status {spec.status}",
            service_id=entry.id,
            service_name=entry.name,
            kind=kind,
        )
        return [synthetic, *checks]

    def _shows_status(self, entry: ServiceEntry, own: Sequence[CheckRecord]) -> bool:
        """Return whether a Consul client can tell the status of a service from its own checks and its node's."""
        spec = entry.instance.spec
        if entry.is_mirrored:
            return mirrored.checks_explain_status(spec)
        if entry.record is None:
            return False
        if spec.status == "ready":
            return True
        checks = own if spec.status == "draining" or spec.declared else [*own, *self.node_checks_of(entry)]
        if spec.status == "not_ready":
            return any(check.status == "critical" for check in checks)
        return any(check.kind == MAINTENANCE for check in checks)

    def stored_checks(self, label: str, instance: str) -> list[CheckRecord]:
        """Return the stored checks of an instance, or those of the node ``instance`` if ``label`` is empty."""
        stored = self._store.keys(core_keys.key(catalog_names.CHECKS, label, instance) + "/")
        return [check for key, _ in stored if (check := self.check_at(key)) is not None]

    def check_at(self, key: str) -> CheckRecord | None:
        """Return the check stored at a key, with its latest output."""
        return check_at(key, self._store.key(key), self._store.key(catalog_names.output_key(key)))

    def check(self, node: str, id: str) -> tuple[str, CheckRecord] | None:
        """Find a check by node and check ID. Return its key and the check."""
        check = check_by_id(self._store.key, node, id)
        if check is None or self.is_hidden(check.label):
            return None
        return key_of(check), self.check_at(key_of(check)) or check


class CatalogNodes:
    """The nodes that catalog and health reads list: those of the catalog, and those of mirrored instances.

    A name that is in both is one node. It has the local record, and the services and checks of both. Agents and
    sessions use only the reader, so they never depend on a node that is merely mirrored.
    """

    def __init__(self, reader: CatalogReader, mirrors: MirrorIndex) -> None:
        self.reader: Final = reader
        self._mirrors: Final = MirrorIndex() if reader.is_hidden("") else mirrors

    def node(self, name: str) -> NodeRecord | None:
        """Find a node by name."""
        return self.reader.node(name) or self._mirrored(name)

    def listed_node(self, name: str) -> NodeRecord | None:
        """Find one of :meth:`nodes` by name."""
        if name == catalog_names.CLUSTER_NODE:
            return self._mirrored(name)
        return self.node(name)

    def _mirrored(self, name: str) -> NodeRecord | None:
        node = self._mirrors.node(name)
        return None if node is None else node.record()

    def nodes(self) -> Iterator[NodeRecord]:
        """Yield the current nodes in name order."""
        if not self._mirrors:
            return self.reader.nodes()
        others = filter(None, map(self._mirrored, sorted(self._mirrors.names())))
        merged = heapq.merge(self.reader.nodes(), others, key=lambda node: node.name)
        return (next(same) for _, same in itertools.groupby(merged, key=lambda node: node.name))

    def checks(self, node: NodeRecord) -> list[CheckRecord]:
        """Return the checks of a node. A local check hides a mirrored one with its ID."""
        other = self._mirrors.node(node.name)
        if other is None:
            return self.reader.checks_of_node(node)
        own = self.reader.checks_of_node(node) if self.reader.node(node.name) else []
        ids = {check.id for check in own}
        return [*own, *(check for check in other.check_records() if check.id not in ids)]

    def entries(self, name: str) -> Iterator[ServiceEntry | None]:
        """Yield the result of :meth:`CatalogReader.node_entries`, and then the node's mirrored instances."""
        others = itertools.starmap(self.reader.entry_at, sorted(self._mirrors.instances(name)))
        if self.reader.site:
            return others
        return itertools.chain(self.reader.node_entries(name), others)


def stored_label(store: Store, name: str, namespace: str = catalog_names.NAMESPACE) -> str:
    """Return the registry's name for a service: the first candidate that has instances, else the preferred one."""
    labels = catalog_names.labels(name)
    if len(labels) == 1:
        return labels[0]
    return next((label for label in labels if store.counts(namespace, label)[0]), labels[0])
