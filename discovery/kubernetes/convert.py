"""From a Service and its EndpointSlices to what the registry shall hold of it. Pure.

Where a name leads (``answer``):

=============  =========================================================================================
endpoints      to the pods: every Service is headless (default; needs routes to the pods' addresses)
cluster-ip     to the cluster IP, to the pods where there is none (needs routes to the Service addresses)
load-balancer  to the load balancer's addresses, or its name, to the pods where there is none
=============  =========================================================================================

A Service of type ExternalName is a name for another name in all of them. An endpoint's id is ``CLUSTER:POD``, so that
two clusters keep apart and its host name is that of Kubernetes: its ``hostname``, else its dashed address (Kubernetes
DNS-Based Service Discovery 1.1.0, section 2.4).
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, Literal

import msgspec

from discovery import limits, model
from discovery.core import validation
from discovery.kubernetes.objects import Endpoint, EndpointPort, EndpointSlice, Ingress, Service

AnswerMode = Literal["endpoints", "cluster-ip", "load-balancer"]
ANSWER_MODES: Final[tuple[AnswerMode, ...]] = ("endpoints", "cluster-ip", "load-balancer")
Body = dict[str, Any]

CLUSTER_META_KEY: Final = "kubernetes-cluster"
"""The ``meta`` key by which the registrations of a cluster are known again."""
_FAMILIES: Final = ("IPv4", "IPv6")


class DesiredState(msgspec.Struct, frozen=True):
    """What the registry shall hold of one Service.

    Args:
        settings: body of the service's settings, ``None`` when it needs none.
        instances: bodies by instance id, without lease.
        oddities: what could not be taken over, for people.
    """

    settings: Body | None = None
    instances: dict[str, Body] = {}
    warnings: tuple[str, ...] = ()


def desired_state(cluster: str, answer: AnswerMode, service: Service, slices: Iterable[EndpointSlice]) -> DesiredState:
    """What the registry shall hold of ``service``."""
    spec = service.spec
    if spec.type == "ExternalName":
        return _external(spec.external_name or "")
    oddities: list[str] = []
    ports = _ports(((port.name, port.port, port.protocol) for port in spec.ports or ()), oddities)
    if addresses := _virtual_ips(answer, service):
        return DesiredState({"type": "virtual", "virtual_ips": addresses, "ports": ports}, {}, tuple(oddities))
    if answer == "load-balancer" and (name := _balancer_hostname(service)):
        return _external(name)
    instances = _instances(cluster, sorted(slices, key=lambda one: one.key), oddities)
    settings = {"type": "headless", "publish_not_ready": True} if spec.publish_not_ready_addresses else None
    return DesiredState(settings, instances, tuple(dict.fromkeys(oddities)))


def _external(name: str) -> DesiredState:
    if not name:
        return DesiredState(warnings=("an ExternalName without a name",))
    return DesiredState({"type": "external", "external_name": name.rstrip(".").lower()})


def _virtual_ips(answer: AnswerMode, service: Service) -> list[str]:
    spec = service.spec
    if answer == "cluster-ip":
        given = spec.cluster_ips or ((spec.cluster_ip,) if spec.cluster_ip else ())
        return [address for address in given if address != "None"]
    if answer == "load-balancer":
        return [way.ip for way in _ingresses(service) if way.ip]
    return []


def _ingresses(service: Service) -> Sequence[Ingress]:
    status = service.status
    return (status.load_balancer.ingress or ()) if status and status.load_balancer else ()


def _balancer_hostname(service: Service) -> str:
    return next((way.hostname for way in _ingresses(service) if way.hostname), "")


def _ports(given: Iterable[tuple[str | None, int | None, str | None]], oddities: list[str]) -> list[Body]:
    """Ports as the API takes them; a name that is no service name (RFC 6335) is left out, the port stays."""
    found: dict[tuple[str | None, str, int], Body] = {}
    for name, port, protocol in given:
        if port is None:
            continue  # "all ports", which DNS cannot say
        kind = (protocol or "TCP").lower()
        if name and not model.is_port_name(name):
            oddities.append(f"port name {name!r} is no RFC 6335 service name; the port has no SRV record")
            name = None
        named = {"name": name} if name else {}
        found[name or None, kind, port] = {**named, "port": port, "protocol": kind}
    return list(found.values())[: limits.PORTS_PER_INSTANCE_MAX]


def _instances(cluster: str, slices: Sequence[EndpointSlice], oddities: list[str]) -> dict[str, Body]:
    """One body an endpoint; a pod that stands in slices of both families has both addresses."""
    found: dict[str, Body] = {}
    for one in slices:
        if one.address_type not in _FAMILIES:
            oddities.append(f"EndpointSlice {one.metadata.name} holds {one.address_type}, no addresses")
            continue
        for endpoint in one.endpoints or ():
            if endpoint.addresses:
                name = instance_id(cluster, endpoint)
                body = _body(cluster, endpoint, one.ports or (), oddities)
                found[name] = _merge(found[name], body) if name in found else body
    return found


def instance_id(cluster: str, endpoint: Endpoint) -> str:
    """``CLUSTER:POD``, or the address where no object is named; too long a name ends in its digest."""
    target = endpoint.target_ref
    name = target.name if target and target.name else endpoint.addresses[0]
    text = f"{cluster}:{name}"
    if model.is_instance_id(text):
        return text
    digest = hashlib.sha256(text.encode()).hexdigest()[:16]
    kept = "".join(c for c in text if c.isascii() and (c.isalnum() or c in "._:-"))
    return f"{kept[: limits.INSTANCE_ID_CHARS_MAX - 17]}-{digest}"


def status(endpoint: Endpoint) -> model.Status:
    """Ready in DNS, on its way out, or not ready (EndpointSlice: conditions)."""
    conditions = endpoint.conditions
    if conditions is None or conditions.ready is not False:
        return "ready"
    return "draining" if conditions.terminating and conditions.serving is not False else "not_ready"


def _body(cluster: str, endpoint: Endpoint, ports: Sequence[EndpointPort], oddities: list[str]) -> Body:
    target = endpoint.target_ref
    told = {
        CLUSTER_META_KEY: cluster,
        "kubernetes-pod": target.name if target and target.kind == "Pod" else "",
        "kubernetes-node": endpoint.node_name or "",
        "kubernetes-zone": endpoint.zone or "",
    }
    return {
        "addresses": [validation.canonical_address(endpoint.addresses[0])],
        "ports": _ports(((port.name, port.port, port.protocol) for port in ports), oddities),
        "status": status(endpoint),
        "meta": {key: value for key, value in told.items() if value},
        "hostname": endpoint.hostname.lower() if endpoint.hostname else None,
    }


def _merge(one: Body, other: Body) -> Body:
    """The same pod in two slices: of two families, or on its way from one slice to another."""
    ports = [*one["ports"], *(port for port in other["ports"] if port not in one["ports"])]
    ready = "ready" if "ready" in (one["status"], other["status"]) else one["status"]
    addresses = list(dict.fromkeys([*one["addresses"], *other["addresses"]]))
    return {**other, **one, "addresses": addresses, "ports": ports, "status": ready}


def registered_body(view: Mapping[str, Any]) -> Body:
    """An instance as the API shows it, in the form of :attr:`DesiredState.instances`: equal when nothing is to be written."""
    ports = [{key: value for key, value in port.items() if value is not None} for port in view["ports"]]
    return {
        "addresses": list(view["addresses"]),
        "ports": ports,
        "status": view["status"],
        "meta": dict(view["meta"]),
        "hostname": view["hostname"],
    }
