"""Read-only view of the registry as a Consul catalog: nodes, their services, and the checks of both.

Consul clients see the whole cluster as one virtual node (:data:`names.CLUSTER_NODE`), also called the agent node. An
instance registered through the native API (``/api/v1``) appears on that node, with one synthetic check for its status.
A *label* is a service's name in the registry. A *topic* is a part of the state that a blocking query can wait on.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

import msgspec

from discovery.api.consul.protocol import names
from discovery.api.consul.protocol.names import node_id
from discovery.api.consul.protocol.records import (
    CheckRecord,
    NodeRecord,
    ServiceRecord,
    Status,
    check_at,
    decode,
    encode,
    read,
    service_at,
    worst,
)
from discovery.api.consul.protocol.request import DATACENTER, ConsulRequest, local_address
from discovery.config.validation import split_address
from discovery.core import acl, consul_names
from discovery.model import InstanceRecord
from discovery.raft.protocol.types import MemberStatus
from discovery.registry import topics
from discovery.registry.topics import Topic
from discovery.store import Store

SERVER_SERVICE: Final = consul_names.SERVER_SERVICE  # the name of the service that lists the cluster members
SERVER_PORT: Final = 8300
_NATIVE_STATUS: Final[dict[str, Status]] = {
    "ready": "passing",
    "not_ready": "critical",
    "draining": "critical",
    "maintenance": "critical",
}


class ServiceEntry(msgspec.Struct, frozen=True):
    """A service instance and its node.

    Args:
        record: ``None`` if the instance was registered through ``/api/v1``.
    """

    node: NodeRecord
    instance: InstanceRecord
    record: ServiceRecord | None

    @property
    def name(self) -> str:
        """The service name as the client spelled it."""
        return self.record.name if self.record else self.instance.spec.service

    @property
    def id(self) -> str:
        """The Consul service ID, which is unique on its node."""
        spec = self.instance.spec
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
        """The first port, or 0 if there is none."""
        ports = self.instance.spec.ports
        return ports[0].port if ports else 0

    @property
    def address(self) -> str:
        """The first address."""
        return self.instance.spec.addresses[0]

    @property
    def weights(self) -> dict[str, int]:
        """The DNS weights for the statuses passing and warning."""
        record, weight = self.record, self.instance.spec.weight
        return (
            {"Passing": record.passing, "Warning": record.warning} if record else {"Passing": weight, "Warning": weight}
        )


class CatalogReader:
    """The catalog as one request sees it.

    Args:
        members: the cluster members.
        address: the address to report for the agent node.
        can_read: returns whether the client may read the service with this label, or nodes if the label is empty.
            ``None`` allows everything.
    """

    def __init__(
        self,
        store: Store,
        members: Sequence[MemberStatus],
        address: str = "127.0.0.1",
        can_read: Callable[[str], bool] | None = None,
    ) -> None:
        self._can_read = can_read
        self._store = store
        self._members = members
        self._address = address
        self._nodes: dict[str, NodeRecord] = {}
        self._node_checks: dict[str, list[CheckRecord]] = {}

    @classmethod
    def for_request(cls, request: ConsulRequest) -> CatalogReader:
        """Return a reader limited to the permissions of the request."""
        call = request.call

        def can_read(label: str) -> bool:
            """Allow nodes to any client that may read some service in the namespace."""
            return (
                call.can_read(names.NAMESPACE, label) if label else call.access.allows_any_in("read", names.NAMESPACE)
            )

        unrestricted = call.access is acl.FULL
        return cls(
            call.store, call.registry.status().members, local_address(request), None if unrestricted else can_read
        )

    # Nodes

    def agent(self) -> NodeRecord:
        """Return the virtual node that represents the whole cluster."""
        return NodeRecord(names.CLUSTER_NODE, self._address, node_id(names.CLUSTER_NODE))

    def servers(self) -> list[NodeRecord]:
        """Return the cluster members as nodes."""
        return [
            NodeRecord(member.id, (split_address(member.raft) or ("", 0))[0], node_id(member.id))
            for member in self._members
        ]

    def node(self, name: str) -> NodeRecord | None:
        """Find a node by name."""
        if name == names.CLUSTER_NODE:
            return self.agent()
        stored = None if self._hidden("") else self._store.key(names.key(names.NODES, name))
        record = None if stored is None else read(stored, NodeRecord)
        if record is not None and record.name == name:
            return record
        return next((server for server in self.servers() if server.name == name), None)

    def nodes(self) -> Iterator[NodeRecord]:
        """Yield the current nodes in name order, decoding each only when it is needed."""
        cluster_nodes = {member.name: member for member in (self.agent(), *self.servers())}
        stored = {} if self._hidden("") else dict(self._store.keys(names.NODES))
        unstored = (key for name in cluster_nodes if (key := names.key(names.NODES, name)) not in stored)
        for key in sorted([*stored, *unstored], key=names.unescape):
            node = read(stored[key], NodeRecord) if key in stored else None
            if node is None or names.key(names.NODES, node.name) != key:
                node = cluster_nodes.get(key.removeprefix(names.NODES))
            if node is not None:
                yield node

    def _node_of(self, record: ServiceRecord | None) -> NodeRecord | None:
        name = record.node if record else names.CLUSTER_NODE
        if name not in self._nodes:
            node = self.node(name)
            if node is None:
                return None
            self._nodes[name] = node
        return self._nodes[name]

    # Services

    def record(self, instance_id: str, label: str) -> ServiceRecord | None:
        """Return the Consul record of an instance of the service ``label``."""
        return service_at(label, instance_id, self._store.key(names.key(names.SERVICES, label, instance_id)))

    def find(self, node: str, id: str) -> ServiceRecord | None:
        """Find a service registered through the Consul API by its node and service ID."""
        instance = names.instance_id(node, id)
        label = self._store.key(names.key(names.SERVICE_IDS, instance))
        if label is None or self._hidden(decode_name(label.value)):
            return None
        return self.record(instance, decode_name(label.value))

    def _hidden(self, label: str) -> bool:
        """Return whether a service must be hidden from the client. An empty label stands for nodes and their checks."""
        return self._can_read is not None and not self._can_read(label)

    def entry(self, record: ServiceRecord) -> ServiceEntry | None:
        """Return the instance that belongs to a service record."""
        instance = self._store.instance(names.NAMESPACE, record.label, names.instance_id(record.node, record.id))
        return None if instance is None else self._entry(instance)

    def entries(self, name: str) -> Iterator[ServiceEntry]:
        """Return the current instances of a service, by name or label.

        Each record is decoded only when it is needed.
        """
        label = names.label(name)
        return self._entries(self._instances(label))

    def _instances(self, label: str) -> list[InstanceRecord]:
        if self._hidden(label):
            return []
        instances = self._store.instances(names.NAMESPACE, label)
        return [instances[id] for id in self._store.instance_ids(names.NAMESPACE, label)]

    def _entries(self, instances: Iterable[InstanceRecord]) -> Iterator[ServiceEntry]:
        return (entry for instance in instances if (entry := self._entry(instance)) is not None)

    def _entry(self, instance: InstanceRecord) -> ServiceEntry | None:
        spec = instance.spec
        if self._hidden(spec.service):
            return None
        record = self.record(spec.id, spec.service)
        if record is None and self._store.instance(names.NAMESPACE, spec.service, spec.id) is None:
            return None  # deregistered while a long list was being built
        node = self._node_of(record)
        return None if node is None else ServiceEntry(node, instance, record)

    def all_entries(self) -> Iterator[ServiceEntry]:
        """Return the current instances of all services. Each record is decoded only when it is needed."""
        labels = self._store.services(names.NAMESPACE)
        return self._entries([instance for label in labels for instance in self._instances(label)])

    def node_entries(self, name: str) -> Iterator[ServiceEntry | None]:
        """Yield the current services of a node, and ``None`` for instances skipped, so that a long scan can pause."""
        if name == names.CLUSTER_NODE:
            return (entry if entry.node.name == name else None for entry in self.all_entries())
        needle = b'"node":' + encode(name)  # decoding every record would take a second, so search the JSON first
        values = [stored.value for _, stored in self._store.keys(names.SERVICES) if needle in stored.value]
        records = (record for value in values if (record := decode(value, ServiceRecord)) is not None)
        entries = (self.entry(record) for record in records if record.node == name)
        return (entry for entry in entries if entry is not None and entry.record is not None)

    # Checks

    def serf_check(self, node: NodeRecord) -> CheckRecord:
        """Return the ``serfHealth`` check that every node has. It fails only for an unreachable cluster member."""
        alive = {member.id: member.alive for member in self._members}.get(node.name, True)
        output = "Agent alive and reachable" if alive else "Agent not live or unreachable"
        status: Status = "passing" if alive else "critical"
        return CheckRecord(node.name, "serfHealth", "", node.name, "Serf Health Status", status, output=output)

    def checks_of_node(self, node: NodeRecord) -> list[CheckRecord]:
        """Return the node's own checks, with ``serfHealth`` first."""
        if node.name not in self._node_checks:
            checks = [] if self._hidden("") else self._checks(names.key(names.CHECKS, "", node.name) + "/")
            self._node_checks[node.name] = [self.serf_check(node), *checks]
        return self._node_checks[node.name]

    def effective_checks(self, entry: ServiceEntry) -> list[CheckRecord]:
        """Return the checks that determine the health of a service: its own and those of its node.

        Checks that clients added to the agent node do not count. They describe one host, but that node has the services
        of many.
        """
        node = self.checks_of_node(entry.node)
        return [*self.checks_of(entry), *(node[:1] if entry.node.name == names.CLUSTER_NODE else node)]

    def checks_of(self, entry: ServiceEntry) -> list[CheckRecord]:
        """Return the checks of a service, including a synthetic one if it is draining or is a native instance."""
        spec = entry.instance.spec
        stored = self.stored_checks(spec.service, spec.id)
        if entry.record is not None and spec.status != "draining":
            return stored
        status = _NATIVE_STATUS[spec.status]
        check = f"service:{entry.id}" if entry.record is None else f"_service_drained:{entry.id}"
        native = CheckRecord(
            entry.node.name, check, spec.service, spec.id, f"Service '{entry.name}' check", status,
            output=f"status {spec.status}", service_id=entry.id, service_name=entry.name, kind="ttl",
        )  # fmt: skip
        return [native, *stored]

    def stored_checks(self, label: str, instance: str) -> list[CheckRecord]:
        """Return the stored checks of an instance."""
        return self._checks(names.key(names.CHECKS, label, instance) + "/")

    def check_at(self, key: str) -> CheckRecord | None:
        """Return the check stored at a key, with its latest output."""
        return check_at(key, self._store.key(key), self._store.key(names.output_key(key)))

    def _checks(self, prefix: str) -> list[CheckRecord]:
        checks = (self.check_at(key) for key, _ in self._store.keys(prefix))
        return [check for check in checks if check is not None]

    def check(self, node: str, id: str) -> tuple[str, CheckRecord] | None:
        """Find a check by node and check ID. Return its key and the check."""
        pointer = self._store.key(names.key(names.CHECK_IDS, node, id))
        key = "" if pointer is None else decode_name(pointer.value)
        record = self.check_at(key)
        if record is None or (record.node, record.id) != (node, id):
            return None
        return None if self._hidden(record.label) else (key, record)

    def status_of(self, entry: ServiceEntry) -> Status:
        """Return the worst status among the checks of a service and of its node."""
        return worst([check.status for check in self.effective_checks(entry)])


def decode_name(value: bytes) -> str:
    """Decode a name stored in a key. Invalid UTF-8 yields a name that matches nothing."""
    return value.decode("utf-8", "replace")


def service_topics(request: ConsulRequest, name: str) -> tuple[Topic, ...]:
    """Return the topics that affect a query for one service: its instances and checks, and nodes with their checks."""
    label = names.label(name)
    if not request.call.can_read(names.NAMESPACE, label):
        return (topics.NOTHING,)
    prefixes = (names.key(prefix, label) + "/" for prefix in (names.SERVICES, names.CHECKS))
    nodes = names.key(names.CHECKS, "") + "/"
    return topics.service(names.NAMESPACE, label), *map(topics.prefix, (*prefixes, nodes, names.NODES))


SERVICE_TOPICS: Final[tuple[Topic, ...]] = (
    topics.namespace(names.NAMESPACE),
    topics.prefix(names.SERVICES),
    topics.prefix(names.NODES),
)
"""The topics that affect the list of services."""
NODE_TOPICS: Final[tuple[Topic, ...]] = (topics.prefix(names.NODES),)
CHECK_TOPICS: Final[tuple[Topic, ...]] = (topics.prefix(names.CHECKS), *SERVICE_TOPICS)


# Consul's JSON representations


def node_json(node: NodeRecord) -> dict[str, Any]:
    """Format a node as Consul does."""
    tagged = node.tagged_addresses or {"lan": node.address, "wan": node.address}
    return {
        "ID": node.id,
        "Node": node.name,
        "Address": node.address,
        "Datacenter": DATACENTER,
        "TaggedAddresses": tagged,
        "Meta": node.meta,
        "CreateIndex": node.create,
        "ModifyIndex": node.modify,
    }


def service_json(entry: ServiceEntry) -> dict[str, Any]:
    """Format a service for ``agent``, ``health`` and ``catalog/node``."""
    fields: dict[str, Any] = {
        "ID": entry.id,
        "Service": entry.name,
        "Tags": entry.tags,
        "Address": entry.address,
        "Meta": entry.meta,
        "Port": entry.port,
        "Weights": entry.weights,
        "EnableTagOverride": bool(entry.record and entry.record.enable_tag_override),
        "CreateIndex": entry.instance.create_revision,
        "ModifyIndex": entry.instance.mod_revision,
    }
    if entry.record is not None and entry.record.tagged_addresses:
        fields["TaggedAddresses"] = entry.record.tagged_addresses
    return fields


def catalog_json(entry: ServiceEntry) -> dict[str, Any]:
    """Format a service together with its node for ``catalog/service``."""
    node, service = node_json(entry.node), service_json(entry)
    head = {name: node[name] for name in ("ID", "Node", "Address", "Datacenter", "TaggedAddresses")}
    return {
        **head,
        "NodeMeta": node["Meta"],
        "ServiceID": service["ID"],
        "ServiceName": service["Service"],
        "ServiceTags": service["Tags"],
        "ServiceAddress": service["Address"],
        "ServiceTaggedAddresses": service.get("TaggedAddresses", {}),
        "ServiceWeights": service["Weights"],
        "ServiceMeta": service["Meta"],
        "ServicePort": service["Port"],
        "ServiceEnableTagOverride": service["EnableTagOverride"],
        "CreateIndex": service["CreateIndex"],
        "ModifyIndex": service["ModifyIndex"],
    }


def check_json(check: CheckRecord, tags: Sequence[str] = ()) -> dict[str, Any]:
    """Format a check as Consul does. ``tags`` are those of its service."""
    return {
        "Node": check.node,
        "CheckID": check.id,
        "Name": check.name,
        "Status": check.status,
        "Notes": check.notes,
        "Output": check.output,
        "ServiceID": check.service_id,
        "ServiceName": check.service_name,
        "ServiceTags": list(tags),
        "Type": check.kind,
        "Definition": check.definition,
        "CreateIndex": check.create,
        "ModifyIndex": check.modify,
    }
