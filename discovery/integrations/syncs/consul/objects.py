"""The parts of Consul's responses that the sync uses. No I/O.

The output of a check and the indexes of a node are left out, so that a change of those alone has no effect.
"""

from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from discovery.base.reserved_keys import catalog_names
from discovery.base.traffic import health

SYNC_META_KEY: Final = "discovery-sync"
"""Marks the nodes and services that a sync has written to Consul. The value is its name."""
NODE_META_KEY: Final = "discovery-node"
"""On such a node, the name of the registry's node that it stands for."""


class _Object(msgspec.Struct, frozen=True, gc=False, rename="pascal"):
    """Consul sends ``null`` for an empty list or map."""


class Weights(_Object, frozen=True):
    """The SRV weights of a service by status."""

    passing: int = 1
    warning: int = 1


class TaggedAddress(_Object, frozen=True):
    """A further address of a service."""

    address: str = ""
    port: int = 0


class NamedPort(_Object, frozen=True):
    """One of several ports of a service. Consul has them from version 1.22."""

    port: int
    name: str = ""
    default: bool = False


class Node(_Object, frozen=True):
    """A node. ``peer_name`` is set if it was imported from another cluster."""

    node: str
    address: str = ""
    tagged_addresses: dict[str, str] | None = None
    meta: dict[str, str] | None = None
    locality: dict[str, str] | None = None
    peer_name: str = ""

    @property
    def sync(self) -> str:
        """The name of the sync that wrote the node, or empty."""
        return (self.meta or {}).get(SYNC_META_KEY, "")


class Service(_Object, frozen=True):
    """A service instance.

    Args:
        kind: empty, except for the proxies and gateways of the service mesh.
        mirror: the sync that has mirrored it. Only the registry's own Consul API sends this.
    """

    id: str = msgspec.field(name="ID")
    service: str
    kind: str = ""
    address: str = ""
    port: int = 0
    ports: tuple[NamedPort, ...] | None = None
    tags: tuple[str, ...] | None = None
    meta: dict[str, str] | None = None
    weights: Weights | None = None
    tagged_addresses: dict[str, TaggedAddress] | None = None
    locality: dict[str, str] | None = None
    socket_path: str = ""
    enable_tag_override: bool = False
    mirror: str = ""
    modify_index: int = 0

    @property
    def default_port(self) -> int:
        """Its only port, the default one of several, or 0."""
        ports = sorted(self.ports or (), key=lambda item: not item.default)
        return self.port or (ports[0].port if ports else 0)

    @property
    def is_ordinary(self) -> bool:
        """Whether it is neither part of the mesh nor one of Consul's servers."""
        return self.kind in ("", "typical") and self.service.lower() != catalog_names.SERVER_SERVICE


class Check(_Object, frozen=True):
    """The result of a check. ``service_id`` is empty for a node check."""

    check_id: str = msgspec.field(name="CheckID")
    name: str = ""
    status: str = "critical"
    notes: str = ""
    service_id: str = msgspec.field(name="ServiceID", default="")
    modify_index: int = 0

    @property
    def known_status(self) -> health.CheckStatus:
        """Its status. Consul accepts any text, and treats an unknown one like ``warning``."""
        return "passing" if self.status == "passing" else "critical" if self.status == "critical" else "warning"


class HealthEntry(_Object, frozen=True):
    """An instance with its node and the checks of both, as in ``/v1/health/service``."""

    node: Node
    service: Service
    checks: tuple[Check, ...] | None = None

    @property
    def path(self) -> str:
        """The text that identifies the instance in the catalog."""
        return f"{self.node.node}/{self.service.id}"

    @property
    def status(self) -> health.CheckStatus:
        """The worst status of its checks."""
        return worst(self.checks or ())


class NodeDump(Node, frozen=True, kw_only=True):
    """A node with all its services and checks. Both are required, so that a new format never looks like no services."""

    services: tuple[Service, ...] | None
    checks: tuple[Check, ...] | None

    def entries(self) -> Iterator[HealthEntry]:
        """Yield the instances of the node."""
        node = Node(self.node, self.address, self.tagged_addresses, self.meta, self.locality, self.peer_name)
        checks: dict[str, list[Check]] = {}
        for check in self.checks or ():
            checks.setdefault(check.service_id, []).append(check)
        for service in self.services or ():
            yield HealthEntry(node, service, (*checks.get("", ()), *checks.get(service.id, ())))


class NodeVersion(Node, frozen=True):
    """An item of ``/v1/catalog/nodes``."""

    modify_index: int = 0


class Summary(_Object, frozen=True):
    """The numbers of a service's instances and checks. Without ``instance_count``, ``nodes`` has one per instance."""

    name: str
    nodes: tuple[str, ...] | None
    checks_passing: int
    checks_warning: int
    checks_critical: int
    instance_count: int = 0
    peer_name: str = ""


def worst(checks: Iterable[Check]) -> health.CheckStatus:
    """Return the worst status of some checks, or ``passing`` if there are none."""
    return health.worst(check.known_status for check in checks)


DUMP_PATH: Final = "/v1/internal/ui/nodes"
"""The only route that returns the whole catalog with its health. Consul's web UI uses it."""
DUMP: Final = msgspec.json.Decoder(list[NodeDump])
SUMMARIES_PATH: Final = "/v1/internal/ui/services"
SUMMARIES: Final = msgspec.json.Decoder(list[Summary])
HEALTH: Final = msgspec.json.Decoder(list[HealthEntry])
NODES: Final = msgspec.json.Decoder(list[NodeVersion])
