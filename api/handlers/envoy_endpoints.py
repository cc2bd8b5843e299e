"""A service as Envoy's endpoints: what EDS tells, by REST (:mod:`.envoy`) and by stream (:mod:`.xds`) alike.

Source: envoy.config.endpoint.v3 in its JSON form. A resource is named as in DNS: ``web.default``,
``web.default.svc.cluster.local``, and with a port where there are several: ``_http._tcp.web.default``.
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
_PRIORITIES_MAX: Final = 128  # of a cluster: Envoy refuses the whole response for one more


class ResourceName(msgspec.Struct, frozen=True):
    """A resource name taken apart; ``port`` and ``protocol`` are ``None`` where it names no port."""

    namespace: str
    service: str
    port: str | None = None
    protocol: str | None = None


def parse(field: str, name: str, zone: str) -> ResourceName:
    """A resource name: ``[_port._proto.]service.namespace[.svc[.zone]]``.

    Raises:
        InvalidInput: it is none.
    """
    short = name.lower().removesuffix(".").removesuffix(f".{zone}").removesuffix(".svc")
    labels = short.split(".")
    port = protocol = None
    if len(labels) == 4 and labels[0].startswith("_") and labels[1] in ("_tcp", "_udp", "_sctp"):
        port, protocol = labels[0][1:], labels[1][1:]
        labels = labels[2:]
    if len(labels) != 2 or not all(map(model.is_label, labels)) or (port is not None and not model.is_port_name(port)):
        codec.reject(field, f"must be SERVICE.NAMESPACE[.svc.{zone}], with _PORT._tcp. before it for one port", name)
    return ResourceName(labels[1], labels[0], port, protocol)


async def assignment(
    store: Store,
    name: str,
    resource: ResourceName,
    convert: Callable[[dict[str, Any]], object] = lambda endpoint: endpoint,
) -> dict[str, Any]:
    """A ClusterLoadAssignment: one group of endpoints a priority, numbered from 0 without gaps as Envoy wants it.

    Priorities beyond those that it takes share the last one. It is of the moment of the call; of a large service other
    work gets its turn between the endpoints, each of which ``shown`` may make something else of.
    """
    there = store.instances(resource.namespace, resource.service)
    records = [there[id] for id in store.instance_ids(resource.namespace, resource.service)]
    settings = store.service(resource.namespace, resource.service)
    publish = settings is not None and settings.spec.publish_not_ready
    found: dict[int, list[object]] = {}
    async for record in in_slices(records):
        found.setdefault(record.spec.priority, []).extend(map(convert, _endpoints(record, resource, publish)))
    groups: dict[int, list[object]] = {}
    for rank, priority in enumerate(sorted(one for one, many in found.items() if many)):
        groups.setdefault(min(rank, _PRIORITIES_MAX - 1), []).extend(found[priority])
    told = [{"priority": rank, "lb_endpoints": endpoints} for rank, endpoints in groups.items()]
    return {"@type": TYPE, "cluster_name": name, "endpoints": told}


def _endpoints(record: InstanceRecord, wanted: ResourceName, publish: bool) -> list[dict[str, Any]]:
    port = _port(record.spec.ports, wanted)
    if port is None:
        return []
    health = "HEALTHY" if publish and record.spec.status == "not_ready" else _HEALTH[record.spec.status]
    return [_endpoint(record.spec, address, port, health) for address in record.spec.addresses]


def _port(ports: Sequence[Port], wanted: ResourceName) -> Port | None:
    """The port that is named; else the one named ``http``, else the first of TCP."""
    if wanted.port is not None:
        return next((one for one in ports if (one.name, one.protocol) == (wanted.port, wanted.protocol)), None)
    usable = [one for one in ports if one.protocol == "tcp"]
    return next((one for one in usable if one.name == _DEFAULT_PORT_NAME), usable[0] if usable else None)


def _endpoint(spec: Instance, address: str, port: Port, health: str) -> dict[str, Any]:
    where = {"address": address, "port_value": port.port, "protocol": "TCP" if port.protocol == "tcp" else "UDP"}
    return {
        "endpoint": {"address": {"socket_address": where}, "hostname": spec.hostname or ""},
        "health_status": health,
        "load_balancing_weight": max(1, spec.weight),  # Envoy refuses 0, which for SRV means "hardly ever"
    }
