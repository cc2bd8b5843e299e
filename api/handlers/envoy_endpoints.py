"""Convert a service to Envoy endpoints (EDS), for both REST (:mod:`.envoy`) and gRPC (:mod:`discovery.api.xds`).

Source: envoy.config.endpoint.v3 in its JSON form. Resources are named as in DNS: ``web.default`` or
``web.default.svc.cluster.local``, and ``_http._tcp.web.default`` to select one of several ports.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec

from discovery import model
from discovery.api.request.pagination import in_slices
from discovery.api.schema import codec
from discovery.model import Instance, InstanceRecord, Port, Status
from discovery.store import Store

TYPE: Final = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"
_HEALTH: Final[dict[Status, str]] = {
    "ready": "HEALTHY",
    "not_ready": "UNHEALTHY",
    "draining": "DRAINING",
    "maintenance": "UNHEALTHY",
}
_DEFAULT_PORT_NAME: Final = "http"
_PRIORITIES_MAX: Final = 128  # per cluster; Envoy rejects the entire response if there are more


class ResourceName(msgspec.Struct, frozen=True):
    """A parsed resource name. ``port`` and ``protocol`` are ``None`` if it selects no port."""

    namespace: str
    service: str
    port: str | None = None
    protocol: str | None = None


def parse(field: str, name: str, zone: str) -> ResourceName:
    """Parse ``[_port._proto.]service.namespace[.svc[.zone]]``. Raises InvalidInput."""
    short = name.lower().removesuffix(".").removesuffix(f".{zone}").removesuffix(".svc")
    labels = short.split(".")
    port = protocol = None
    if len(labels) == 4 and labels[0].startswith("_") and labels[1] in ("_tcp", "_udp", "_sctp"):
        port, protocol = labels[0][1:], labels[1][1:]
        labels = labels[2:]
    if len(labels) != 2 or not all(map(model.is_name, labels)) or (port is not None and not model.is_port_label(port)):
        codec.reject(field, f"must be SERVICE.NAMESPACE[.svc.{zone}], optionally prefixed with _PORT._tcp.", name)
    return ResourceName(labels[1], labels[0], port, protocol)


async def assignment(
    store: Store,
    name: str,
    resource: ResourceName,
    convert: Callable[[dict[str, Any]], object] = lambda endpoint: endpoint,
) -> dict[str, Any]:
    """Return a ClusterLoadAssignment with one endpoint group per priority, numbered from 0 without gaps.

    Priorities beyond Envoy's limit share the last group. The result reflects the state at the time of the call,
    although a large service yields to the event loop between endpoints. ``convert`` is applied to each endpoint.
    """
    by_id = store.instances(resource.namespace, resource.service)
    records = [by_id[id] for id in store.instance_ids(resource.namespace, resource.service)]
    settings = store.service(resource.namespace, resource.service)
    publish_not_ready = settings is not None and settings.spec.publish_not_ready
    by_priority: dict[int, list[object]] = {}
    async for record in in_slices(records):
        by_priority.setdefault(record.spec.priority, []).extend(
            map(convert, _endpoints(record, resource, publish_not_ready))
        )
    groups: dict[int, list[object]] = {}
    for rank, priority in enumerate(sorted(value for value, members in by_priority.items() if members)):
        groups.setdefault(min(rank, _PRIORITIES_MAX - 1), []).extend(by_priority[priority])
    endpoint_groups = [{"priority": rank, "lb_endpoints": endpoints} for rank, endpoints in groups.items()]
    return {"@type": TYPE, "cluster_name": name, "endpoints": endpoint_groups}


def _endpoints(record: InstanceRecord, resource: ResourceName, publish_not_ready: bool) -> list[dict[str, Any]]:
    port = _port(record.spec.ports, resource)
    # EDS carries only IP addresses. Envoy would reject the entire response if it contained a host name.
    if port is None or model.host_name(record.spec) is not None:
        return []
    health = "HEALTHY" if publish_not_ready and record.spec.status == "not_ready" else _HEALTH[record.spec.status]
    return [_endpoint(record.spec, address, port, health) for address in record.spec.addresses]


def _port(ports: Sequence[Port], resource: ResourceName) -> Port | None:
    """Return the requested port. The default is the TCP port named ``http``, else the first TCP port."""
    if resource.port is not None:
        return next((port for port in ports if (port.name, port.protocol) == (resource.port, resource.protocol)), None)
    tcp_ports = [port for port in ports if port.protocol == "tcp"]
    return next((port for port in tcp_ports if port.name == _DEFAULT_PORT_NAME), tcp_ports[0] if tcp_ports else None)


def _endpoint(spec: Instance, address: str, port: Port, health: str) -> dict[str, Any]:
    socket_address = {
        "address": address,
        "port_value": port.port,
        "protocol": "TCP" if port.protocol == "tcp" else "UDP",
    }
    return {
        "endpoint": {"address": {"socket_address": socket_address}, "hostname": spec.hostname or ""},
        "health_status": health,
        "load_balancing_weight": max(1, spec.weight),  # Envoy rejects 0, which in SRV means "rarely"
    }
