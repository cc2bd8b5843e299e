"""Convert a service to Envoy endpoints (EDS), for both REST (:mod:`.envoy`) and gRPC (:mod:`discovery.api.xds`).

Source: envoy.config.endpoint.v3 in its JSON form. Resources are named as in DNS: ``web.default`` or
``web.default.svc.cluster.local``, and ``_http._tcp.web.default`` to select one of several ports. The endpoints are
those that DNS returns for the name. The prefix ``_instances.`` selects the instances behind a virtual service, and
``_ipv6.`` makes IPv6 the first address of a dual-stack endpoint.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

import msgspec

from discovery import model
from discovery.api.handlers.endpoints import Owners, Rank, dual_stack_groups
from discovery.api.request.pagination import in_slices
from discovery.api.schema import codec
from discovery.model import InstanceRecord, Port, Service, Status
from discovery.store import Store

TYPE: Final = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"
_HEALTH: Final[dict[Status, str]] = {
    "ready": "HEALTHY",
    "not_ready": "UNHEALTHY",
    "draining": "DRAINING",
    "maintenance": "UNHEALTHY",
}
_HEALTH_RANKS: Final = {"HEALTHY": 0, "DRAINING": 1, "UNHEALTHY": 2}
_PREFIXES: Final = ("_instances", "_ipv6")
_PROTOCOL_LABELS: Final = ("_tcp", "_udp", "_sctp")
_DEFAULT_PORT_NAME: Final = "http"
_PRIORITIES_MAX: Final = 128  # per cluster; Envoy rejects the entire response if there are more
Convert = Callable[[dict[str, Any]], object]


class ResourceName(msgspec.Struct, frozen=True):
    """A parsed resource name.

    Args:
        port, protocol: ``None`` if it selects no port.
        instances: whether it selects the instances even of a virtual service.
        ipv6: whether IPv6 comes first. Envoy uses only the first address for health checks and for UDP.
    """

    namespace: str
    service: str
    port: str | None = None
    protocol: str | None = None
    instances: bool = False
    ipv6: bool = False


class _Groups:
    """The endpoint groups (LocalityLbEndpoints) of one assignment.

    The endpoints of a priority share a group, except those with additional addresses. Envoy identifies an endpoint by
    its first address and ignores changes to the others, but it replaces an endpoint whose locality changes. Such an
    endpoint therefore has a locality that is named after its additional addresses.
    """

    def __init__(self, convert: Convert) -> None:
        self._convert: Final = convert
        self._by_priority: Final[dict[int, dict[str, list[object]]]] = defaultdict(lambda: defaultdict(list))

    def add(self, priority: int, addresses: Sequence[str], endpoint: dict[str, Any]) -> None:
        """Add the endpoint that has these addresses."""
        self._by_priority[priority][",".join(addresses[1:])].append(self._convert(endpoint))

    async def ranked(self) -> list[dict[str, Any]]:
        """Return the groups, with priorities from 0 without gaps. Priorities beyond Envoy's limit share the last."""
        tiers = [self._by_priority[priority] for priority in sorted(self._by_priority)]
        async for tier in in_slices(tiers[_PRIORITIES_MAX:]):
            for locality, endpoints in tier.items():
                tiers[_PRIORITIES_MAX - 1][locality].extend(endpoints)
        groups = []
        for rank, tier in enumerate(tiers[:_PRIORITIES_MAX]):
            async for locality, endpoints in in_slices(tier.items()):
                group = {"priority": rank, "lb_endpoints": endpoints}
                if locality:
                    group["locality"] = {"sub_zone": locality}
                groups.append(group)
        return groups


def parse(field: str, name: str, zone: str) -> ResourceName:
    """Parse ``[_instances.][_ipv6.][_port._proto.]service.namespace[.svc[.zone]]``. Raises InvalidInput."""
    short = name.lower().removesuffix(".").removesuffix(f".{zone}").removesuffix(".svc")
    labels = short.split(".")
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
    return ResourceName(labels[1], labels[0], port, protocol, "_instances" in prefixes, "_ipv6" in prefixes)


async def assignment(
    store: Store,
    name: str,
    resource: ResourceName,
    convert: Convert = lambda endpoint: endpoint,
) -> dict[str, Any]:
    """Return a ClusterLoadAssignment.

    The result reflects the state at the time of the call, although a large service yields to the event loop between
    endpoints. ``convert`` is applied to each endpoint.
    """
    record = store.service(resource.namespace, resource.service)
    settings = None if record is None else record.spec
    groups = _Groups(convert)
    # Virtual IPs without any port cannot be endpoints. An external service has neither ports nor instances.
    if settings is not None and settings.type == "virtual" and settings.ports and not resource.instances:
        _add_virtual_ips(groups, settings, resource)
    else:
        await _add_instances(groups, store, resource, bool(settings and settings.publish_not_ready))
    return {"@type": TYPE, "cluster_name": name, "endpoints": await groups.ranked()}


def _add_virtual_ips(groups: _Groups, settings: Service, resource: ResourceName) -> None:
    """Add the virtual IPs as healthy endpoints. As in DNS, they do not depend on the instances."""
    if port := _port(settings.ports, resource):
        for addresses in dual_stack_groups(settings.virtual_ips, resource.ipv6):
            groups.add(0, addresses, _endpoint(addresses, port, "HEALTHY"))


async def _add_instances(groups: _Groups, store: Store, resource: ResourceName, publish_not_ready: bool) -> None:
    """Add each address and port of the instances once, because Envoy ignores all occurrences but the first."""
    by_id = store.instances(resource.namespace, resource.service)
    records = [by_id[id] for id in store.instance_ids(resource.namespace, resource.service)]
    health = (_HEALTH | {"not_ready": "HEALTHY"}) if publish_not_ready else _HEALTH
    owners = Owners(partial(_rank, health))
    ports: list[Port | None] = []
    async for record in in_slices(records):
        # EDS carries only IP addresses. Envoy would reject the entire response if it contained a host name.
        port = _port(record.spec.ports, resource) if model.host_name(record.spec) is None else None
        ports.append(port)
        if port is not None:
            owners.claim(record, record.spec.addresses, port.port)
    async for record, port in in_slices(zip(records, ports, strict=True)):
        if port is None:
            continue
        spec = record.spec
        for addresses in dual_stack_groups(owners.owned(record, spec.addresses, port.port), resource.ipv6):
            endpoint = _endpoint(addresses, port, health[spec.status], spec.weight, spec.hostname)
            groups.add(spec.priority, addresses, endpoint)


def _rank(health: Mapping[Status, str], record: InstanceRecord) -> Rank:
    """Rank by health, priority and weight. Then prefer more addresses, which keeps a dual-stack server in one piece."""
    spec = record.spec
    return _HEALTH_RANKS[health[spec.status]], spec.priority, -spec.weight, -len(spec.addresses)


def _port(ports: Sequence[Port], resource: ResourceName) -> Port | None:
    """Return the requested port. The default is the TCP port named ``http``, else the first TCP port."""
    if resource.port is not None:
        return next((port for port in ports if (port.name, port.protocol) == (resource.port, resource.protocol)), None)
    first = None
    for port in ports:
        if port.protocol == "tcp":
            if port.name == _DEFAULT_PORT_NAME:
                return port
            first = first or port
    return first


def _endpoint(
    addresses: Sequence[str], port: Port, health: str, weight: int = 1, hostname: str | None = None
) -> dict[str, Any]:
    endpoint: dict[str, Any] = {"address": _address(addresses[0], port), "hostname": hostname or ""}
    if len(addresses) > 1:
        endpoint["additional_addresses"] = [{"address": _address(address, port)} for address in addresses[1:]]
    return {
        "endpoint": endpoint,
        "health_status": health,
        "load_balancing_weight": weight or 1,  # Envoy rejects 0, which in SRV means "rarely"
    }


def _address(address: str, port: Port) -> dict[str, Any]:
    protocol = "TCP" if port.protocol == "tcp" else "UDP"
    return {"socket_address": {"address": address, "port_value": port.port, "protocol": protocol}}
