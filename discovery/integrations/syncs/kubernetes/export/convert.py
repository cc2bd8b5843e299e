"""Convert a service of the registry to the content of its Kubernetes objects. No I/O.

A service becomes a ClusterIP Service without a selector, and EndpointSlices. A split adds the same for each tag, and a
route. The name of every object but the main Service ends with a digest, so that services do not compete for names.
"""

import hashlib
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from discovery.base import limits, model
from discovery.integrations.syncs.engine.model import Body
from discovery.integrations.syncs.kubernetes.export import readiness
from discovery.integrations.syncs.kubernetes.export.instances import (
    HTTP_PROTOCOLS,
    NAME_CHARS_MAX,
    PROTOCOL_META,
    ExportedSettings,
    Instance,
    Port,
    family,
    label,
)
from discovery.integrations.syncs.kubernetes.export.readiness import Offer
from discovery.integrations.syncs.kubernetes.objects import Resource

DUAL_STACK: Final = "PreferDualStack"
"""The policy that gives a Service a cluster IP of each family that the cluster has."""
_DIGEST_CHARS: Final = 8
_PORT_MAX: Final = 65535
_APP_PROTOCOLS: Final = {"http": "http", "https": "https", "http2": "kubernetes.io/h2c", "grpc": "kubernetes.io/h2c"}
_STATUS_ORDER: Final = ("ready", "draining", "not_ready", "maintenance")
_TARGET_PORT: Final = re.compile(r"(?=.{1,15}$)(?=.*[a-z])[a-z0-9]+(-[a-z0-9]+)*")
"""The names that Kubernetes accepts as a ``targetPort`` (RFC 6335, section 5.1)."""


class Wanted(NamedTuple):
    """An object without its metadata. ``services`` are those that it refers to, starting with its parent."""

    resource: Resource
    name: str
    content: Body
    services: tuple[str, ...] = ()


def digest(*parts: object) -> str:
    """Return a digest in hexadecimal digits."""
    return hashlib.sha256("\0".join(map(str, parts)).encode()).hexdigest()


def is_valid_name(service: str) -> bool:
    """Return whether Kubernetes accepts a name for a Service: an RFC 1035 label."""
    return model.is_label(service) and service[0].isalpha()


def derived_name(service: str, part: str) -> str:
    """Return the name for a tag or port of a service. It is valid whatever they are, and no other pair has it."""
    stem = label(f"{service}-{part}", NAME_CHARS_MAX - _DIGEST_CHARS - 1)
    return f"{stem}-{digest(service, part)[:_DIGEST_CHARS]}"


def defer_renames(instances: Sequence[Instance], chosen: Sequence[Port]) -> list[Instance]:
    """Keep the old name of a port for as long as an instance has it. The new name would need another number."""
    in_use, known = {port.name for instance in instances for port in instance.ports}, {port.name for port in chosen}
    if in_use <= known:
        return list(instances)

    def with_old_names(instance: Instance) -> Instance:
        lacking = in_use - {port.name for port in instance.ports}
        old = {port[1:]: port for port in chosen if port.name in lacking}
        ports = [port if port.name in known else old.pop(port[1:], port) for port in instance.ports]
        return instance._replace(ports=tuple(sorted(ports)))

    return list(map(with_old_names, instances))


def choose_ports(instances: Sequence[Instance], chosen: Sequence[Port]) -> tuple[list[Port], list[Port]]:
    """Return the ports of the Service, and the numbers to remember.

    A port keeps its ``chosen`` number. A new one gets the commonest number of its instances, or the next that is free.
    A port that no instance has is remembered until its number is needed.
    """
    counts = Counter(port for instance in instances for port in instance.ports)
    offered = {port[:2] for port in counts}
    ports: dict[str, Port] = {}
    taken: set[tuple[str, int]] = set()
    kept = [port for port in chosen if port[:2] in offered or not offered]
    for port in [*kept, *sorted(counts, key=lambda port: (-counts[port], port))]:
        if port.name not in ports and len(ports) < limits.KUBERNETES_EXPORT_PORTS_MAX:
            number = port.number
            while (port.protocol, number) in taken:
                number = number % _PORT_MAX + 1
            ports[port.name] = port._replace(number=number)
            taken.add((port.protocol, number))
    absent = [port for port in chosen if port.name not in ports and port[1:] not in taken]
    return sorted(ports.values()), sorted([*ports.values(), *absent][: limits.KUBERNETES_EXPORT_PORTS_MAX])


def objects(
    name: str, settings: ExportedSettings, instances: Sequence[Instance], ports: Sequence[Port], routes: Resource | None
) -> Iterator[Wanted]:
    """Yield the objects of a service, starting with its main Service. ``routes`` is the resource for a split."""
    protocols = _app_protocols(instances, ports)
    yield _service(name, instances, ports, protocols)
    yield from _slices(name, readiness.offers(settings, instances, ports), protocols)

    weights = {}
    for tag, share in settings.split:
        backend = derived_name(name, tag)
        offers = list(readiness.offers(settings, instances, ports, tag))
        yield _service(backend, [instance for instance in instances if tag in instance.tags], ports, protocols)
        yield from _slices(backend, offers, protocols)
        ready_ports = {offer.port.name for offer in offers if offer.status == "ready"}
        if share and ready_ports:
            weights[backend] = share, ready_ports
    if routes == "trafficsplits" and weights:
        spec = {"service": name, "backends": [{"service": to, "weight": share} for to, (share, _) in weights.items()]}
        yield Wanted(routes, name, {"spec": spec}, (name, *weights))
    for port in ports if routes == "httproutes" else ():
        shares = {to: share for to, (share, names) in weights.items() if port.name in names}
        if shares and port.application in HTTP_PROTOCOLS:
            yield _http_route(name, port, shares)


def _http_route(name: str, port: Port, shares: Mapping[str, int]) -> Wanted:
    """Return a route with the defaults that the API server would add, so that it equals the stored one."""
    target = {"group": "", "kind": "Service", "port": port.number}
    rule = {
        "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
        "backendRefs": [{**target, "name": to, "weight": share} for to, share in shares.items()],
    }
    spec = {"parentRefs": [{**target, "name": name}], "hostnames": None, "rules": [rule]}
    return Wanted("httproutes", derived_name(name, port.name), {"spec": spec}, (name, *shares))


def _app_protocols(instances: Sequence[Instance], ports: Sequence[Port]) -> dict[str, str]:
    """Return the ``appProtocol`` of each port that gets one. Gateways reject one that they do not know.

    Without it, a mesh waits for the client's first bytes, so a protocol in which the server speaks first hangs.
    """
    plain = {port.name for instance in instances if instance.is_plain_tcp for port in instance.ports}
    protocols = {port.name: "tcp" for port in ports if port.name in plain and port.protocol == "TCP"}
    named = {port.name: _APP_PROTOCOLS[port.application] for port in ports if port.application in _APP_PROTOCOLS}
    return protocols | named


def _service(name: str, instances: Sequence[Instance], ports: Sequence[Port], protocols: Mapping[str, str]) -> Wanted:
    spec: Body = {
        "type": "ClusterIP",
        "ports": [{**_port(port, protocols), "targetPort": _target_port(port)} for port in ports],
        "internalTrafficPolicy": "Cluster",
        **dict.fromkeys(("externalName", "externalIPs", "publishNotReadyAddresses")),
    }
    families = {family(address) for instance in instances for address in instance.addresses}
    if len(families) == 1:  # kube-proxy rejects connections to a cluster IP of the other family
        spec |= {"ipFamilyPolicy": "SingleStack", "ipFamilies": list(families)}
    elif families:
        spec["ipFamilyPolicy"] = DUAL_STACK
    return Wanted("services", name, {"spec": spec})


def _target_port(port: Port) -> str:
    """Return a name. Given a number, Istio's ambient mode would dial it even on an endpoint that has another port."""
    if _TARGET_PORT.fullmatch(port.name):
        return port.name
    return f"port-{digest(port.name)[:_DIGEST_CHARS]}"


def _slices(name: str, offers: Iterable[Offer], protocols: Mapping[str, str]) -> Iterator[Wanted]:
    """Yield a slice of any size for each family and port."""
    for (address_type, port), statuses in sorted(_statuses(offers).items()):
        endpoints = [_endpoint(address, status) for address, status in sorted(statuses.items())]
        content = {"addressType": address_type, "ports": [_port(port, protocols)], "endpoints": endpoints}
        # Other input for the digest, even without the empty part, would rename the slices that Kubernetes has.
        suffix = digest(name, address_type, "", tuple(port))[: 2 * _DIGEST_CHARS]
        yield Wanted("endpointslices", f"{name}-{suffix}", content, (name,))


def _statuses(offers: Iterable[Offer]) -> dict[tuple[str, Port], dict[str, str]]:
    """Return the best status of each address, by family and port.

    Istio keeps one endpoint per address and port name, whatever its health. An unready one is therefore left out if
    there is a ready one.
    """
    ready: set[tuple[str, str]] = set()
    groups: dict[tuple[str, Port], dict[str, str]] = {}
    for address, port, status, _ in sorted(offers, key=lambda offer: _STATUS_ORDER.index(offer.status)):
        if status == "ready":
            ready.add((address, port.name))
        elif (address, port.name) in ready:
            continue
        groups.setdefault((family(address), port), {}).setdefault(address, status)
    return groups


def _port(port: Port, protocols: Mapping[str, str]) -> Body:
    known = {"appProtocol": protocols[port.name]} if port.name in protocols else {}
    return {"name": port.name, "protocol": port.protocol, "port": port.number, **known}


def _endpoint(address: str, status: str) -> Body:
    """Return an endpoint. A drain hides failing checks, so a draining one must not be kube-proxy's last resort."""
    conditions = {"ready": status == "ready", "serving": status == "ready", "terminating": status == "draining"}
    return {"addresses": [address], "conditions": conditions}


def warnings(
    settings: ExportedSettings, instances: Sequence[Instance], ports: Sequence[Port], routes: Resource | None
) -> Iterator[str]:
    """Yield what the consumers of the objects will miss."""
    usable = [instance for instance in instances if instance.addresses]
    ready = [offer for offer in readiness.offers(settings, instances, ports) if offer.status == "ready"]
    if not ready and any(instance.status == "ready" for instance in usable):
        yield "pods reach no instance, because those that its policy selects are not ready or cannot be exported"

    counts = Counter((offer.address, offer.port.name) for offer in ready)
    if shared := [address for (address, _), count in counts.items() if count > 1]:
        yield f"several instances have the address {min(shared)}, and Istio uses only one of them"
    weights: dict[str, set[int]] = defaultdict(set)
    for offer in ready:
        weights[offer.port.name].add(offer.weight)
    if any(len(each) > 1 for each in weights.values()):
        yield "its instances have different weights, but get equal shares from pods; use a split instead"

    if len({port.name for instance in usable for port in instance.ports}) > len(ports):
        yield f"only {len(ports)} of its ports fit a Service"
    plain = [port.name for port in ports if port.application not in HTTP_PROTOCOLS]
    if settings.split and routes == "httproutes" and plain:
        yield (
            f"its split does not apply to the port {plain[0]}; an HTTPRoute needs a port named http, http2 or grpc, "
            f"or an unnamed one and the metadata {PROTOCOL_META}=http"
        )
