"""The registry as Consul's clients see it: nodes, their services, and the checks of both. Reads only.

A service that was registered by ``/api/v1`` is seen too: on the cluster's node, with one check that says how it is.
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

SERVERS: Final = consul_names.SERVERS
SERVER_PORT: Final = 8300
_NATIVE_STATUS: Final[dict[str, Status]] = {
    "ready": "passing",
    "not_ready": "critical",
    "draining": "critical",
    "maintenance": "critical",
}


class ServiceEntry(msgspec.Struct, frozen=True):
    """An instance of a service with the node it is on.

    Args:
        record: ``None`` for one that was registered by ``/api/v1``.
    """

    node: NodeRecord
    instance: InstanceRecord
    record: ServiceRecord | None

    @property
    def name(self) -> str:
        """The service as its client named it."""
        return self.record.name if self.record else self.instance.spec.service

    @property
    def id(self) -> str:
        """Consul's id of it, one of its kind on its node."""
        spec = self.instance.spec
        return self.record.id if self.record else f"{spec.service}:{spec.id}"

    @property
    def tags(self) -> list[str]:
        """As given."""
        return list(self.record.tags if self.record else self.instance.spec.tags)

    @property
    def meta(self) -> dict[str, str]:
        """As given."""
        return dict(self.record.meta if self.record else self.instance.spec.meta)

    @property
    def port(self) -> int:
        """The first one, 0 for none."""
        ports = self.instance.spec.ports
        return ports[0].port if ports else 0

    @property
    def address(self) -> str:
        """The first one."""
        return self.instance.spec.addresses[0]

    @property
    def weights(self) -> dict[str, int]:
        """Of answers by DNS, while passing and while warning."""
        record, weight = self.record, self.instance.spec.weight
        return (
            {"Passing": record.passing, "Warning": record.warning} if record else {"Passing": weight, "Warning": weight}
        )


class CatalogReader:
    """What one request sees.

    Args:
        members: our nodes.
        address: of the node that the cluster is, for who asks.
        sees: whether who asks may read of a service, by its label, or without one of nodes; ``None``: he may of all.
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
    def for_request(cls, ask: ConsulRequest) -> CatalogReader:
        """What ``ask`` may see."""
        call = ask.call

        def sees(label: str) -> bool:
            """A node shows to whom any service on it may show."""
            return (
                call.can_read(names.NAMESPACE, label) if label else call.access.allows_any_in("read", names.NAMESPACE)
            )

        all_seen = call.access is acl.FULL
        return cls(call.store, call.registry.status().members, local_address(ask), None if all_seen else sees)

    # Nodes

    def agent(self) -> NodeRecord:
        """The node that the cluster is."""
        return NodeRecord(names.NODE, self._address, node_id(names.NODE))

    def servers(self) -> list[NodeRecord]:
        """Our own nodes."""
        return [NodeRecord(one.id, (split_address(one.raft) or ("", 0))[0], node_id(one.id)) for one in self._members]

    def node(self, name: str) -> NodeRecord | None:
        """A node by its name."""
        if name == names.NODE:
            return self.agent()
        found = None if self._hidden("") else self._store.key(names.key(names.NODES, name))
        record = None if found is None else read(found, NodeRecord)
        if record is not None and record.name == name:
            return record
        return next((one for one in self.servers() if one.name == name), None)

    def nodes(self) -> Iterator[NodeRecord]:
        """Yield the current nodes in name order, decoding each only when it is needed."""
        own = {one.name: one for one in (self.agent(), *self.servers())}
        stored = {} if self._hidden("") else dict(self._store.keys(names.NODES))
        unstored = (key for name in own if (key := names.key(names.NODES, name)) not in stored)
        for key in sorted([*stored, *unstored], key=names.unescape):
            node = read(stored[key], NodeRecord) if key in stored else None
            if node is None or names.key(names.NODES, node.name) != key:
                node = own.get(key.removeprefix(names.NODES))
            if node is not None:
                yield node

    def _node_of(self, record: ServiceRecord | None) -> NodeRecord | None:
        name = record.node if record else names.NODE
        if name not in self._nodes:
            node = self.node(name)
            if node is None:
                return None
            self._nodes[name] = node
        return self._nodes[name]

    # Services

    def record(self, instance_id: str, label: str) -> ServiceRecord | None:
        """What Consul's API keeps of an instance of the service ``label``."""
        return service_at(label, instance_id, self._store.key(names.key(names.SERVICES, label, instance_id)))

    def find(self, node: str, id: str) -> ServiceRecord | None:
        """A service that was registered by Consul's API, by its id on its node."""
        instance = names.instance_id(node, id)
        label = self._store.key(names.key(names.SERVICE_IDS, instance))
        if label is None or self._hidden(decode_name(label.value)):
            return None
        return self.record(instance, decode_name(label.value))

    def _hidden(self, label: str) -> bool:
        """Whether a service, or without a label what is of a node, must look to who asks as if it were not there."""
        return self._can_read is not None and not self._can_read(label)

    def entry(self, record: ServiceRecord) -> ServiceEntry | None:
        """The instance that a record is about."""
        there = self._store.instance(names.NAMESPACE, record.label, names.instance_id(record.node, record.id))
        return None if there is None else self._entry(there)

    def entries(self, name: str) -> Iterator[ServiceEntry]:
        """The instances of a service, by its name or its label: those of now, each looked at when its turn comes."""
        label = names.label(name)
        return self._entries(self._instances(label))

    def _instances(self, label: str) -> list[InstanceRecord]:
        if self._hidden(label):
            return []
        there = self._store.instances(names.NAMESPACE, label)
        return [there[id] for id in self._store.instance_ids(names.NAMESPACE, label)]

    def _entries(self, instances: Iterable[InstanceRecord]) -> Iterator[ServiceEntry]:
        return (entry for one in instances if (entry := self._entry(one)) is not None)

    def _entry(self, instance: InstanceRecord) -> ServiceEntry | None:
        spec = instance.spec
        if self._hidden(spec.service):
            return None
        record = self.record(spec.id, spec.service)
        if record is None and self._store.instance(names.NAMESPACE, spec.service, spec.id) is None:
            return None  # it went, with its record, while a long list is made
        node = self._node_of(record)
        return None if node is None else ServiceEntry(node, instance, record)

    def all_entries(self) -> Iterator[ServiceEntry]:
        """Every instance of every service: those of now, each looked at when its turn comes."""
        labels = self._store.services(names.NAMESPACE)
        return self._entries([one for label in labels for one in self._instances(label)])

    def node_entries(self, name: str) -> Iterator[ServiceEntry | None]:
        """Yield the current services of a node, and ``None`` for instances skipped, so that a long scan can pause."""
        if name == names.NODE:
            return (entry if entry.node.name == name else None for entry in self.all_entries())
        sign = b'"node":' + encode(name)  # as every record of it has it; to decode all would take a second
        kept = [found.value for _, found in self._store.keys(names.SERVICES) if sign in found.value]
        records = (record for value in kept if (record := decode(value, ServiceRecord)) is not None)
        entries = (self.entry(record) for record in records if record.node == name)
        return (entry for entry in entries if entry is not None and entry.record is not None)

    # Checks

    def serf_check(self, node: NodeRecord) -> CheckRecord:
        """The check that every node carries: a node is there as long as it is registered."""
        alive = {one.id: one.alive for one in self._members}.get(node.name, True)
        output = "Agent alive and reachable" if alive else "Agent not live or unreachable"
        status: Status = "passing" if alive else "critical"
        return CheckRecord(node.name, "serfHealth", "", node.name, "Serf Health Status", status, output=output)

    def checks_of_node(self, node: NodeRecord) -> list[CheckRecord]:
        """The checks of a node itself, its life first."""
        if node.name not in self._node_checks:
            found = [] if self._hidden("") else self._checks(names.key(names.CHECKS, "", node.name) + "/")
            self._node_checks[node.name] = [self.serf_check(node), *found]
        return self._node_checks[node.name]

    def effective_checks(self, entry: ServiceEntry) -> list[CheckRecord]:
        """The checks that decide how a service is: its own, and those of its node.

        But not those that clients gave to the cluster's node: they are of one host, the services of many.
        """
        node = self.checks_of_node(entry.node)
        return [*self.checks_of(entry), *(node[:1] if entry.node.name == names.NODE else node)]

    def checks_of(self, entry: ServiceEntry) -> list[CheckRecord]:
        """The checks of a service."""
        spec = entry.instance.spec
        found = self.stored_checks(spec.service, spec.id)
        if entry.record is not None and spec.status != "draining":
            return found
        status = _NATIVE_STATUS[spec.status]
        check = f"service:{entry.id}" if entry.record is None else f"_service_drained:{entry.id}"
        native = CheckRecord(
            entry.node.name, check, spec.service, spec.id, f"Service '{entry.name}' check", status,
            output=f"status {spec.status}", service_id=entry.id, service_name=entry.name, kind="ttl",
        )  # fmt: skip
        return [native, *found]

    def stored_checks(self, label: str, instance: str) -> list[CheckRecord]:
        """The checks that are kept of an instance."""
        return self._checks(names.key(names.CHECKS, label, instance) + "/")

    def check_at(self, key: str) -> CheckRecord | None:
        """The check in a key."""
        return check_at(key, self._store.key(key), self._store.key(names.output_key(key)))

    def _checks(self, prefix: str) -> list[CheckRecord]:
        found = (self.check_at(key) for key, _ in self._store.keys(prefix))
        return [one for one in found if one is not None]

    def check(self, node: str, id: str) -> tuple[str, CheckRecord] | None:
        """A check by its id on a node, with its key."""
        where = self._store.key(names.key(names.CHECK_IDS, node, id))
        key = "" if where is None else decode_name(where.value)
        record = self.check_at(key)
        if record is None or (record.node, record.id) != (node, id):
            return None
        return None if self._hidden(record.label) else (key, record)

    def status_of(self, entry: ServiceEntry) -> Status:
        """The worst of a service's checks and its node's."""
        return worst([one.status for one in self.effective_checks(entry)])


def decode_name(value: bytes) -> str:
    """A name that a key holds; nothing is found by what is none."""
    return value.decode("utf-8", "replace")


def service_topics(ask: ConsulRequest, name: str) -> tuple[Topic, ...]:
    """What moves the answer about one service: its instances, its checks, and nodes with theirs."""
    label = names.label(name)
    if not ask.call.can_read(names.NAMESPACE, label):
        return (topics.NOTHING,)
    below = (names.key(prefix, label) + "/" for prefix in (names.SERVICES, names.CHECKS))
    nodes = names.key(names.CHECKS, "") + "/"
    return topics.service(names.NAMESPACE, label), *map(topics.prefix, (*below, nodes, names.NODES))


SERVICE_TOPICS: Final[tuple[Topic, ...]] = (
    topics.namespace(names.NAMESPACE),
    topics.prefix(names.SERVICES),
    topics.prefix(names.NODES),
)
"""What moves the list of services."""
NODE_TOPICS: Final[tuple[Topic, ...]] = (topics.prefix(names.NODES),)
CHECK_TOPICS: Final[tuple[Topic, ...]] = (topics.prefix(names.CHECKS), *SERVICE_TOPICS)


# Objects as Consul shows them


def node_json(node: NodeRecord) -> dict[str, Any]:
    """A node."""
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
    """A service as ``agent``, ``health`` and ``catalog/node`` show it."""
    shown: dict[str, Any] = {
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
        shown["TaggedAddresses"] = entry.record.tagged_addresses
    return shown


def catalog_json(entry: ServiceEntry) -> dict[str, Any]:
    """A service as ``catalog/service`` shows it, with its node."""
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
    """A check."""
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
