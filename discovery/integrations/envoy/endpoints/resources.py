"""Parse Envoy resource names, and convert a service to Envoy endpoints (EDS). No I/O.

Source: envoy.config.endpoint.v3 in its JSON form. Resources are named as in DNS: ``web.default`` or
``web.default.svc.cluster.local``, and ``_http._tcp.web.default`` to select one of several ports. The endpoints are
those that DNS returns for the name. The prefix ``_instances.`` selects the instances behind a virtual service,
``_ipv6.`` makes IPv6 the first address of a dual-stack endpoint, and ``_proxyless.`` selects the form that gRPC needs.
"""

import re
from collections.abc import Iterator, Sequence
from typing import Any, Final

import msgspec

from discovery.api.schema import codec
from discovery.base import model
from discovery.base.model import InstanceRecord, Port, Service, Status
from discovery.base.service_settings import changed
from discovery.base.traffic.default_port import default_tcp_port
from discovery.base.traffic.health import is_published
from discovery.base.traffic.hosts import seen_from
from discovery.base.traffic.networks import routed_addresses
from discovery.base.traffic.reach import Viewpoint
from discovery.base.traffic.socket_owners import Owners, Rank, dual_stack_groups
from discovery.integrations.envoy.endpoints.groups import digest

TYPE: Final = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"
_HEALTH_RANKS: Final = {"HEALTHY": 0, "DRAINING": 1, "UNHEALTHY": 2}
_PREFIXES: Final = ("_instances", "_ipv6", "_proxyless")
_SPLIT_LABEL: Final = re.compile("_split-[0-9a-f]{16}")
_PROTOCOL_LABELS: Final = ("_tcp", "_udp", "_sctp")
_PROXYLESS_PORT_NAME: Final = "grpc"

Endpoint = tuple[Sequence[str], int, dict[str, Any]]
"""The addresses and the port of an endpoint, and its LbEndpoint.

An endpoint with additional addresses needs a locality that is named after them. Envoy identifies an endpoint by
its first address and ignores changes to the others, but it replaces an endpoint whose locality changes.
"""


class ResourceName(msgspec.Struct, frozen=True):
    """A parsed resource name.

    Args:
        port, protocol: ``None`` if it selects no port.
        instances: whether it selects the instances even of a virtual service.
        ipv6: whether IPv6 comes first. Envoy uses only the first address for health checks and for UDP.
        proxyless: whether the client is gRPC, which accepts only weighted localities.
        split: the :func:`split_prefix` of the tag whose instances come first, or an empty string.
        viewpoint: that of the client's host. It is not part of the name, but the addresses depend on it.
    """

    namespace: str
    service: str
    port: str | None = None
    protocol: str | None = None
    instances: bool = False
    ipv6: bool = False
    proxyless: bool = False
    split: str = ""
    viewpoint: Viewpoint | None = None


def split_prefix(tag: str) -> str:
    """Return the prefix of the resource that gets a tag's share of gRPC calls. The tag itself may not be a label."""
    return f"_split-{digest(tag.encode()):016x}."


def parse(field: str, name: str, zone: str) -> ResourceName:
    """Parse ``[_proxyless.[_split-DIGEST.]][_instances.][_ipv6.][_port._proto.]service.namespace[.svc[.zone]]``.

    Raises InvalidInput.
    """
    short = name.lower().removesuffix(".").removesuffix(f".{zone}").removesuffix(".svc")
    labels = short.split(".")
    split = ""
    if len(labels) > 3 and labels[0] == "_proxyless" and _SPLIT_LABEL.fullmatch(labels[1]):
        split = f"{labels.pop(1)}."
    prefixes = set()
    while (
        len(labels) > 2 and labels[0] in _PREFIXES and labels[0] not in prefixes and labels[1] not in _PROTOCOL_LABELS
    ):
        prefixes.add(labels.pop(0))
    port = protocol = None
    if len(labels) == 4 and labels[0].startswith("_") and labels[1] in _PROTOCOL_LABELS:
        port, protocol = labels[0][1:], labels[1][1:]
        labels = labels[2:]
    if len(labels) != 2 or not all(map(model.is_name, labels)) or (port is not None and not model.is_port_label(port)):
        codec.reject(field, f"must be SERVICE.NAMESPACE[.svc.{zone}], optionally prefixed with _PORT._tcp.", name)
    instances, ipv6, proxyless = (prefix in prefixes for prefix in _PREFIXES)
    return ResourceName(labels[1], labels[0], port, protocol, instances, ipv6, proxyless, split)


class Selector:
    """The rules that turn a service with these settings into the endpoints of a resource.

    Args:
        is_mirror: the instances are those of another site, to which ``publish_not_ready`` does not apply.

    Attributes:
        is_virtual: the endpoints are the virtual IPs. As in DNS, they do not depend on the instances.
        is_proxyless: the client is gRPC.
        split: as in :class:`ResourceName`.
        policy: the selection policy, unless the endpoints are the virtual IPs.
    """

    def __init__(self, resource: ResourceName, settings: Service | None, *, is_mirror: bool = False) -> None:
        self._resource: Final = resource
        self._settings: Final = settings
        is_lenient = settings is not None and settings.publish_not_ready and not is_mirror
        self._health: Final = {status: _health_status(status, is_lenient) for status in model.STATUSES}
        # Virtual IPs without any port cannot be endpoints. An external service has neither ports nor instances.
        self.is_virtual: Final = bool(
            settings and settings.type == "virtual" and settings.ports and not resource.instances
        )
        self.is_proxyless: Final = resource.proxyless
        self.split: Final = resource.split
        # A limit on DNS answers alone must not change the layout of the endpoints.
        self.policy: Final = None if settings is None or self.is_virtual else changed(settings, max_addresses=0).policy

    def virtual_endpoints(self) -> Iterator[Endpoint]:
        """Yield the virtual IPs as healthy endpoints, if the resource selects them."""
        if self.is_virtual and self._settings and (port := _port(self._settings.ports, self._resource)):
            for addresses in dual_stack_groups(self._settings.virtual_ips, self._resource.ipv6):
                yield _endpoint(addresses, port, "HEALTHY")

    def is_published(self, record: InstanceRecord) -> bool:
        """Return whether the endpoints of an instance are healthy."""
        return self._health[record.spec.status] == "HEALTHY"

    def rank(self, record: InstanceRecord) -> Rank:
        """Rank by health, priority and weight. Then prefer more addresses, which keeps a dual-stack server together.

        Among equally healthy instances a mirrored one is first: it keeps its share until its sync removes it.
        """
        spec = record.spec
        health = _HEALTH_RANKS[self._health[spec.status]]
        return health, spec.mirror is None, spec.priority, -spec.weight, -len(self._addresses(record))

    def sockets(self, record: InstanceRecord) -> tuple[str, ...]:
        """Return a key for each address and port that :meth:`claim` claims."""
        port = self._instance_port(record)
        if port is None:
            return ()
        return tuple([socket_key(address, port.port) for address in self._addresses(record)])

    def claim(self, owners: Owners, record: InstanceRecord) -> None:
        """Claim the addresses of an instance. Envoy ignores all occurrences of an address and port but the first."""
        if (port := self._instance_port(record)) is not None:
            owners.claim(record, self._addresses(record), port.port)

    def endpoints(self, owners: Owners, record: InstanceRecord) -> Iterator[Endpoint]:
        """Yield the endpoints of the addresses that an instance owns. Call this after all claims."""
        spec = record.spec
        if (port := self._instance_port(record)) is not None:
            owned = owners.owned(record, self._addresses(record), port.port)
            for addresses in dual_stack_groups(owned, self._resource.ipv6):
                yield _endpoint(addresses, port, self._health[spec.status], spec.weight, spec.hostname)

    def seen(self, record: InstanceRecord) -> model.Instance | None:
        """Return an instance with the addresses and marks that it has for the client, or ``None`` if it is withheld."""
        viewpoint = self._resource.viewpoint
        return record.spec if viewpoint is None else seen_from(viewpoint, record.spec)

    def _addresses(self, record: InstanceRecord) -> tuple[str, ...]:
        if record.spec.is_inactive:  # in its panic mode, Envoy would call even an unhealthy endpoint
            return ()
        spec = self.seen(record)
        return () if spec is None else routed_addresses(spec)

    def _instance_port(self, record: InstanceRecord) -> Port | None:
        # EDS carries only IP addresses. Envoy would reject the entire response if it contained a host name.
        return _port(record.spec.ports, self._resource) if model.host_name(record.spec) is None else None


def socket_key(address: str, port: int) -> str:
    """Return the key of an address and port."""
    return f"{address} {port}"


def _port(ports: Sequence[Port], resource: ResourceName) -> Port | None:
    """Return the requested port. The default is the TCP port named ``http``, else the first TCP port.

    For a gRPC client, the TCP port named ``grpc`` comes before these.
    """
    if resource.port is not None:
        return next((port for port in ports if (port.name, port.protocol) == (resource.port, resource.protocol)), None)
    if resource.proxyless:
        for port in ports:
            if (port.name, port.protocol) == (_PROXYLESS_PORT_NAME, "tcp"):
                return port
    return default_tcp_port(ports)


def _endpoint(
    addresses: Sequence[str], port: Port, health: str, weight: int = 1, hostname: str | None = None
) -> Endpoint:
    endpoint: dict[str, Any] = {"address": _address(addresses[0], port), "hostname": hostname or ""}
    if len(addresses) > 1:
        endpoint["additional_addresses"] = [{"address": _address(address, port)} for address in addresses[1:]]
    weight = weight or 1  # Envoy rejects 0, so the policy's layout gives such an endpoint a later priority
    return addresses, port.port, {"endpoint": endpoint, "health_status": health, "load_balancing_weight": weight}


def _address(address: str, port: Port) -> dict[str, Any]:
    protocol = "TCP" if port.protocol == "tcp" else "UDP"
    return {"socket_address": {"address": address, "port_value": port.port, "protocol": protocol}}


def _health_status(status: Status, publish_not_ready: bool) -> str:
    """Return Envoy's name for a status."""
    return "HEALTHY" if is_published(status, publish_not_ready) else "DRAINING" if status == "draining" else "UNHEALTHY"
