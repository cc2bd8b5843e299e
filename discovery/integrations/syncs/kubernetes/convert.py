"""Convert a Service and its EndpointSlices to the desired state of the registry. No I/O.

The answer mode selects what a service name resolves to:

=============  =========================================================================================
endpoints      the pods, as if every Service were headless (default; needs routes to the pod addresses)
cluster-ip     the cluster IP, or the pods if there is none (needs routes to the Service addresses)
load-balancer  the load balancer's addresses or host name, or the pods if there is none
=============  =========================================================================================

An ExternalName Service becomes an alias in every mode. An instance ID is ``CLUSTER:POD``, so that two clusters do not
collide. Its host name is the same as in Kubernetes: the endpoint's ``hostname``, or else its dashed address (Kubernetes
DNS-Based Service Discovery 1.1.0, section 2.4).
"""

import hashlib
from collections.abc import Iterable, Sequence
from typing import Final, Literal, NamedTuple

from discovery.base import limits, model
from discovery.base.validation import address_rules, number_rules
from discovery.integrations.syncs.engine.model import CLUSTER_META_KEY, REGION_META_KEY, Body, DesiredState
from discovery.integrations.syncs.kubernetes.objects import Endpoint, EndpointPort, EndpointSlice, Ingress, Service

AnswerMode = Literal["endpoints", "cluster-ip", "load-balancer"]
ANSWER_MODES: Final[tuple[AnswerMode, ...]] = ("endpoints", "cluster-ip", "load-balancer")

_NODE_META_KEY: Final = "kubernetes-node"
_ZONE_META_KEY: Final = "kubernetes-zone"
_FAMILIES: Final = ("IPv4", "IPv6")
_PROTOCOLS: Final = ("tcp", "udp", "sctp")
_PREFERENCE: Final = ("not_ready", "draining", "ready")


class _Listing(NamedTuple):
    """A pod as one slice lists it. ``version`` orders the slices by their last write."""

    body: Body
    family: str
    uid: str
    version: int


def desired_state(cluster: str, mode: AnswerMode, service: Service, slices: Iterable[EndpointSlice]) -> DesiredState:
    """Return the desired state of ``service``."""
    if service.is_exported:  # it would return to the registry as a second copy
        return DesiredState()
    slices = [item for item in slices if not item.is_exported]
    spec = service.spec
    if spec.type == "ExternalName":
        return _external(spec.external_name or "")
    warnings: list[str] = []
    ports = _ports(((port.name, port.port, port.protocol) for port in spec.ports or ()), warnings)
    if addresses := list(dict.fromkeys(map(address_rules.canonical_address, _virtual_ips(mode, service)))):
        return DesiredState({"type": "virtual", "virtual_ips": addresses, "ports": ports}, {}, tuple(warnings))
    if mode == "load-balancer" and (name := _balancer_hostname(service)):
        return _external(name)
    instances = _instances(cluster, sorted(slices, key=lambda item: item.key), warnings)
    settings = {"type": "headless", "publish_not_ready": True} if spec.publish_not_ready_addresses else None
    return DesiredState(settings, instances, tuple(dict.fromkeys(warnings)))


def located(desired: DesiredState, region: str) -> DesiredState:
    """Give each instance its node as its host, and with ``region`` its zone.

    An empty host keeps the registry from assuming that the pod runs where the sync does.
    """
    warnings = list(desired.warnings)
    instances = {id: _located(body, region, warnings) for id, body in desired.instances.items()}
    return DesiredState(desired.settings, instances, tuple(dict.fromkeys(warnings)))


def _located(body: Body, region: str, warnings: list[str]) -> Body:
    meta = body["meta"]
    node, zone = meta.get(_NODE_META_KEY, "").lower(), meta.get(_ZONE_META_KEY, "").lower()
    body = {**body, "host": "" if address_rules.host(node) else node}
    if not (region and zone):
        return body
    if not model.is_label(zone):
        warnings.append(f"zone {zone!r} is not a DNS label; its endpoints get only the region as their locality")
    locality = f"{region}/{zone}" if model.is_label(zone) else region
    return {**body, "locality": locality, "meta": {**meta, REGION_META_KEY: region}}


def _external(name: str) -> DesiredState:
    if not name:
        return DesiredState(warnings=("ExternalName Service has no externalName",))
    return DesiredState({"type": "external", "external_name": name.rstrip(".").lower()})


def _virtual_ips(mode: AnswerMode, service: Service) -> list[str]:
    spec = service.spec
    if mode == "cluster-ip":
        addresses = spec.cluster_ips or ((spec.cluster_ip,) if spec.cluster_ip else ())
        return [address for address in addresses if address != "None"]
    if mode == "load-balancer":
        return [ingress.ip for ingress in _ingresses(service) if ingress.ip]
    return []


def _ingresses(service: Service) -> Sequence[Ingress]:
    status = service.status
    return (status.load_balancer.ingress or ()) if status and status.load_balancer else ()


def _balancer_hostname(service: Service) -> str:
    return next((ingress.hostname for ingress in _ingresses(service) if ingress.hostname), "")


def _ports(ports: Iterable[tuple[str | None, int | None, str | None]], warnings: list[str]) -> list[Body]:
    """Convert ports to the API's form. A port whose name the registry would reject loses only the name."""
    bodies: dict[tuple[str | None, str, int], Body] = {}
    for name, port, protocol in ports:
        if port is None:
            continue  # means "all ports", which DNS cannot express
        kind = (protocol or "TCP").lower()
        if kind not in _PROTOCOLS or not 1 <= port <= number_rules.PORT_MAX:
            warnings.append(f"skipping port {port}/{kind}: the number or the protocol is not supported")
            continue
        if name and not model.is_port_label(name):
            warnings.append(f"port name {name!r} is not a valid port name; the port is registered without a name")
            name = None
        named = {"name": name} if name else {}
        bodies[name or None, kind, port] = {**named, "port": port, "protocol": kind}
    if len(bodies) > limits.PORTS_PER_INSTANCE_MAX:
        warnings.append(f"only the first {limits.PORTS_PER_INSTANCE_MAX} of {len(bodies)} ports are registered")
    return list(bodies.values())[: limits.PORTS_PER_INSTANCE_MAX]


def _instances(cluster: str, slices: Sequence[EndpointSlice], warnings: list[str]) -> dict[str, Body]:
    """Return one body per endpoint. A pod that appears in an IPv4 and an IPv6 slice gets both addresses."""
    listings: dict[str, list[_Listing]] = {}
    for endpoint_slice in slices:
        if endpoint_slice.address_type not in _FAMILIES:
            name, address_type = endpoint_slice.metadata.name, endpoint_slice.address_type
            warnings.append(f"skipping EndpointSlice {name}: address type {address_type} is not supported")
            continue
        text = endpoint_slice.metadata.resource_version
        version = int(text) if text.isdecimal() and len(text) < 100 else 0
        for endpoint in endpoint_slice.endpoints or ():
            if endpoint.addresses:
                body = _body(cluster, endpoint, endpoint_slice.ports or (), warnings)
                uid = endpoint.target_ref.uid if endpoint.target_ref else ""
                listing = _Listing(body, endpoint_slice.address_type, uid, version)
                listings.setdefault(instance_id(cluster, endpoint), []).append(listing)
    return {id: _merge(found) if len(found) > 1 else found[0].body for id, found in listings.items()}


def instance_id(cluster: str, endpoint: Endpoint) -> str:
    """Return ``CLUSTER:POD``, with the address if there is no target. An invalid ID is shortened and gets a digest."""
    target = endpoint.target_ref
    name = target.name if target and target.name else endpoint.addresses[0]
    text = f"{cluster}:{name}"
    if model.is_instance_id(text):
        return text
    digest = hashlib.sha256(text.encode()).hexdigest()[:16]
    stem = "".join(c for c in text if c.isascii() and (c.isalnum() or c in "._:-"))
    return f"{stem[: limits.INSTANCE_ID_CHARS_MAX - 17]}-{digest}"


def status(endpoint: Endpoint) -> model.Status:
    """Map the conditions of an endpoint to an instance status."""
    conditions = endpoint.conditions
    if conditions is None or conditions.ready is not False:
        return "ready"
    return "draining" if conditions.terminating and conditions.serving is not False else "not_ready"


def _body(cluster: str, endpoint: Endpoint, ports: Sequence[EndpointPort], warnings: list[str]) -> Body:
    target = endpoint.target_ref
    meta = {
        CLUSTER_META_KEY: cluster,
        "kubernetes-pod": target.name if target and target.kind == "Pod" else "",
        _NODE_META_KEY: endpoint.node_name or "",
        _ZONE_META_KEY: endpoint.zone or "",
    }
    return {
        "addresses": [address_rules.canonical_address(endpoint.addresses[0])],
        "ports": _ports(((port.name, port.port, port.protocol) for port in ports), warnings),
        "status": status(endpoint),
        "meta": {key: value for key, value in meta.items() if value},
        "hostname": endpoint.hostname.lower() if endpoint.hostname else None,
    }


def _merge(listings: Sequence[_Listing]) -> Body:
    """Return the body of a pod that is in several slices: one per address family, or while it moves between slices.

    A StatefulSet's new pod has the name of the old one, which another slice may still list. So the slice that was
    written last decides which pod it is, and the last of each family gives its address and status. An instance has
    one status, so an address whose status is worse is left out.
    """
    newest_first = sorted(listings, key=lambda item: (item.version, _rank(item)), reverse=True)
    uid = next((item.uid for item in newest_first if item.uid), "")
    newest_first = [item for item in newest_first if item.uid in (uid, "")]
    latest = {item.family: item for item in reversed(newest_first)}.values()
    best = max(map(_rank, latest))
    served = [item.body["addresses"] for item in latest if _rank(item) == best]
    current = [item for item in newest_first if item.body["addresses"] in served]
    bodies = [item.body for item in listings if item in current]  # an order that a write to a slice does not change
    ports: dict[tuple[object, str], Body] = {}  # the registry rejects a name with two numbers
    for body in [*bodies, *(item.body for item in reversed(current))]:
        ports |= {(port.get("name", port["port"]), port["protocol"]): port for port in body["ports"]}
    return bodies[0] | {
        "addresses": list(dict.fromkeys(body["addresses"][0] for body in bodies)),
        "ports": list(ports.values())[: limits.PORTS_PER_INSTANCE_MAX],
        "status": _PREFERENCE[best],
    }


def _rank(listing: _Listing) -> int:
    return _PREFERENCE.index(listing.body["status"])
