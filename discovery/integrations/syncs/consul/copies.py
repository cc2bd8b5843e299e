"""Plan the transactions that copy the registry's own instances to Consul. No I/O.

The copies of the node ``web1`` are on the node ``web1-discovery``. No Consul agent has that name, so none removes them.
Each has one check with its status. Every write is conditional on the indexes that were read.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from discovery.base.reserved_keys import catalog_names
from discovery.integrations.syncs.consul import convert
from discovery.integrations.syncs.consul.convert import CopiedServices
from discovery.integrations.syncs.consul.objects import (
    NODE_META_KEY,
    SYNC_META_KEY,
    Check,
    HealthEntry,
    Node,
    NodeDump,
    NodeVersion,
    Service,
    Weights,
)

DEFAULT_NAME: Final = "consul"
_PLACEHOLDER_ADDRESS: Final = "127.0.0.1"  # for a node that is not a host; each service has its own address
_META_KEY: Final = re.compile(r"(?!consul-)[A-Za-z0-9_-]{1,128}")
_META_PAIRS_MAX: Final = 64
_META_VALUE_BYTES_MAX: Final = 512

Operation = dict[str, Any]
Place = tuple[str, str]
"""The node and the service ID of a copy."""


class Copy(NamedTuple):
    """An instance as it is written to Consul, without indexes."""

    node: Node
    service: Service
    status: str


class Change(NamedTuple):
    """The operations that write or delete one copy."""

    action: str
    target: str
    operations: list[Operation]


class NodeChanges(NamedTuple):
    """Changes on one node. A transaction starts with :func:`write_node`, which fails if the node has been replaced."""

    node: Node
    changes: list[Change]


def node_name(node: str, sync: str) -> str:
    """Return the name of the node that holds the copies from a node of the registry."""
    return f"{node}-discovery".lower() + ("" if sync == DEFAULT_NAME else f"-{sync}")


def stale_node(sync: str) -> Node:
    """Return the node that exists while the sync cannot read the registry."""
    return Node(f"discovery-stale-{sync}", _PLACEHOLDER_ADDRESS, meta={SYNC_META_KEY: sync})


def check_id(service_id: str) -> str:
    """Return the ID of the check of a copy."""
    return f"discovery:{service_id}"


def desired(entries: Iterable[HealthEntry], selection: CopiedServices, sync: str) -> dict[Place, Copy]:
    """Return the copies of the registry's instances. An instance that came from any Consul gets none."""
    own = (e for e in entries if not e.service.mirror.startswith("consul/") and selection.includes(e.service))
    return {(copy.node.node, copy.service.id): copy for copy in (_copy(entry, sync) for entry in own)}


def _copy(entry: HealthEntry, sync: str) -> Copy:
    source, service = entry.node, entry.service
    is_host = source.node != catalog_names.CLUSTER_NODE
    marks = {SYNC_META_KEY: sync, "external-source": "discovery"}
    node = Node(
        node_name(source.node, sync),
        (is_host and source.address) or _PLACEHOLDER_ADDRESS,
        meta=_meta(source.meta if is_host else None, {**marks, NODE_META_KEY: source.node}),
    )
    weights = service.weights or Weights()
    service = replace(
        service,
        address=service.address or source.address,
        meta=_meta(service.meta, marks),
        weights=replace(weights, passing=max(1, weights.passing)),
    )
    return Copy(node, _comparable(service), entry.status)


def _meta(meta: Mapping[str, str] | None, marks: Mapping[str, str]) -> dict[str, str]:
    """Return the marks, and as many of the other pairs as Consul accepts."""
    pairs = sorted((meta or {}).items())
    valid = [(key, text) for key, text in pairs if _META_KEY.fullmatch(key) and _fits(text) and key not in marks]
    return {**dict(valid[: _META_PAIRS_MAX - len(marks)]), **marks}


def _fits(text: str) -> bool:
    return len(text.encode()) <= _META_VALUE_BYTES_MAX


def _comparable(service: Service) -> Service:
    """Return only the fields that a transaction stores, in the form in which Consul returns them."""
    return Service(
        service.id,
        service.service,
        address=service.address,
        port=service.port,
        tags=service.tags or None,
        meta=service.meta,
        weights=service.weights,
    )


class Catalog:
    """The entries that one sync has written to Consul.

    Args:
        nodes: all nodes of Consul.
        dump: the contents of at least the sync's own nodes, read after ``nodes``.

    Attributes:
        copies: by the service's name in the registry.
        indexes: the index of each of the sync's nodes.
    """

    def __init__(self, sync: str, nodes: Sequence[NodeVersion], dump: Sequence[NodeDump]) -> None:
        self.copies: dict[str, dict[Place, Copy]] = {}
        self.indexes = {node.node: node.modify_index for node in nodes if node.sync == sync}
        self._foreign_nodes = {node.node.lower() for node in nodes if node.sync != sync}
        self._foreign_services: set[Place] = set()
        self._entries: dict[Place, HealthEntry] = {}
        self._dump = [node for node in dump if node.sync == sync and node.node in self.indexes]
        for entry in (entry for node in self._dump for entry in node.entries()):
            place = entry.node.node, entry.service.id
            if (entry.service.meta or {}).get(SYNC_META_KEY) != sync:
                self._foreign_services.add(place)
                continue
            self._entries[place] = entry
            meta = _meta(entry.node.meta, {})  # without consul-version, which Consul adds to its response
            node, check = Node(entry.node.node, entry.node.address, meta=meta), self._check(place)
            copy = Copy(node, _comparable(entry.service), check.status if check else "")
            self.copies.setdefault(convert.label(entry.service.service), {})[place] = copy

    def _check(self, place: Place) -> Check | None:
        checks = self._entries[place].checks or () if place in self._entries else ()
        return next((check for check in checks if check.check_id == check_id(place[1])), None)

    def is_foreign(self, node: str) -> bool:
        """Return whether another client has a node of this name."""
        return node in self._foreign_nodes

    def plan(self, services: Mapping[str, Mapping[Place, Copy]]) -> tuple[list[NodeChanges], list[str]]:
        """Return the changes that give these services the desired copies, and the conflicts. Deletions come last."""
        wanted = {place: copy for copies in services.values() for place, copy in copies.items()}
        actual = {place: copy for label in services for place, copy in self.copies.get(label, {}).items()}
        puts: dict[str, NodeChanges] = {}
        deletions: dict[str, NodeChanges] = {}
        conflicts = set()
        for place, copy in wanted.items():
            if self.is_foreign(place[0]):
                conflicts.add(f"the Consul node {place[0]} belongs to another client; remove it or change --name")
            elif place in self._foreign_services:
                conflicts.add(f"the Consul service {'/'.join(place)} belongs to another client; remove it")
            elif actual.get(place) != copy:
                puts.setdefault(place[0], NodeChanges(copy.node, [])).changes.append(self._put(place, copy))
        for place in sorted(actual.keys() - wanted.keys()):
            node = puts[place[0]].node if place[0] in puts else actual[place].node
            deletions.setdefault(place[0], NodeChanges(node, [])).changes.append(self._delete(place))
        return [*puts.values(), *deletions.values()], sorted(conflicts)

    def _put(self, place: Place, copy: Copy) -> Change:
        entry, previous = self._entries.get(place), self._check(place)
        service = replace(copy.service, modify_index=entry.service.modify_index if entry else 0)
        fields = {name: value for name, value in msgspec.to_builtins(service).items() if value}
        check = {
            "Node": place[0],
            "CheckID": check_id(place[1]),
            "Name": "Status in discovery",
            "Status": copy.status,
            "ServiceID": place[1],
            "ModifyIndex": previous.modify_index if previous else 0,
        }
        operations: list[Operation] = [
            {"Service": {"Verb": "cas", "Node": place[0], "Service": fields}},
            {"Check": {"Verb": "cas", "Check": check}},
        ]
        return Change("consul-register", "/".join(place), operations)

    def _delete(self, place: Place) -> Change:
        service = self._entries[place].service
        fields = {"ID": service.id, "Service": service.service, "ModifyIndex": service.modify_index}
        operation = {"Service": {"Verb": "delete-cas", "Node": place[0], "Service": fields}}
        return Change("consul-deregister", "/".join(place), [operation])

    def unused_nodes(self) -> Iterator[Change]:
        """Yield the deletion of each of the sync's nodes that has no service and no check."""
        for node in self._dump:
            if not node.services and not node.checks:
                fields = {"Node": node.node, "Address": node.address, "ModifyIndex": self.indexes[node.node]}
                yield Change("consul-delete-node", node.node, [{"Node": {"Verb": "delete-cas", "Node": fields}}])


def write_node(node: Node, index: int) -> Operation:
    """Return the operation that creates or updates a node, if it has this index. An unchanged node keeps its index."""
    fields = {"Node": node.node, "Address": node.address, "Meta": node.meta, "ModifyIndex": index}
    return {"Node": {"Verb": "cas", "Node": fields}}
