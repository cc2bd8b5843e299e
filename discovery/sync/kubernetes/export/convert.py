"""Convert a service of the registry to the content of its Kubernetes objects. No I/O.

A service becomes a ClusterIP Service without a selector, and EndpointSlices. A split adds the same for each tag, and a
route. The name of every object but the main Service ends with a digest, so that services do not compete for names.
"""

from __future__ import annotations

import hashlib
import ipaddress
import itertools
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from discovery import limits, model
from discovery.access import mesh
from discovery.reserved_keys import consul_names
from discovery.sync.engine.model import CLUSTER_META_KEY, Body
from discovery.sync.kubernetes.objects import Resource
from discovery.traffic import selection
from discovery.traffic.selection import Profile

DUAL_STACK: Final = "PreferDualStack"
"""The policy that gives a Service a cluster IP of each family that the cluster has."""
_NAME_CHARS_MAX: Final = 63
_DIGEST_CHARS: Final = 8
_PORT_MAX: Final = 65535
_HTTP_PROTOCOLS: Final = ("http", "http2", "grpc")
_APP_PROTOCOLS: Final = {"http": "http", "https": "https", "http2": "kubernetes.io/h2c", "grpc": "kubernetes.io/h2c"}
_PROTOCOL_META: Final = "protocol"
_STATUS_ORDER: Final = ("ready", "draining", "not_ready", "maintenance")


class Port(NamedTuple):
    """A port, with the name and the protocol that it has in Kubernetes."""

    name: str
    protocol: str
    number: int

    @property
    def application(self) -> str:
        """The protocol that the name of a TCP port suggests. As in Istio, ``http-admin`` starts with it."""
        return self.name.partition("-")[0] if self.protocol == "TCP" else ""


_UNMARKED: Final = Profile(tags=(), priority=0, distance=0)


class Instance(NamedTuple):
    """The exportable part of an instance: at most one address per family. ``notes`` say what was left out.

    ``spelling`` is the name of its service in the Consul API, if that is known.
    """

    addresses: tuple[str, ...]
    ports: tuple[Port, ...]
    status: str
    tags: frozenset[str] = frozenset()
    notes: tuple[str, ...] = ()
    spelling: str = ""
    profile: Profile = _UNMARKED


class ExportedSettings(NamedTuple):
    """The settings that the export uses. ``split`` has each tag with its share in hundredths of a percent."""

    type: str = "headless"
    split: tuple[tuple[str, int], ...] = ()
    min_healthy_ppm: int | None = None  # None stands for the cluster's default


class _Offer(NamedTuple):
    """One port at one address of an instance."""

    address: str
    port: Port
    status: str


class Wanted(NamedTuple):
    """An object without its metadata. ``services`` are those that it refers to, starting with its parent."""

    resource: Resource
    name: str
    content: Body
    services: tuple[str, ...] = ()


def settings(view: Mapping[str, Any]) -> ExportedSettings:
    """Convert the settings of a service from the API."""
    split = tuple((tag, round(share * 100)) for tag, share in view.get("split", {}).items())
    min_healthy = view.get("min_healthy")
    min_healthy_ppm = None if min_healthy is None else round(min_healthy * selection.KEEP_ALL_PPM)
    return ExportedSettings(view["type"], split, min_healthy_ppm)


def instance(view: Mapping[str, Any]) -> Instance | None:
    """Convert an instance from the API. Return ``None`` if it came from Kubernetes, to which it must not return."""
    if CLUSTER_META_KEY in view["meta"]:
        return None
    notes: list[str] = []
    networks = dict(zip(view["addresses"], view.get("networks") or (), strict=False))
    addresses: dict[bool, str] = {}
    for address in sorted(view["addresses"], key=lambda address: networks.get(address) is not None):
        if reason := _rejection(address):
            notes.append(f"skipping the address {address}, which is {reason}; register one that pods can reach")
        else:
            addresses.setdefault(":" in address, address)
    ports = _ports(_with_protocol(view["ports"], view["meta"].get(_PROTOCOL_META, "").lower()), notes)
    if not ports:
        notes.append("skipping instances that have no port, or only those of a sidecar")
    usable = tuple(addresses.values()) if ports else ()
    origin = view.get("mirror") or view.get("consul") or {}
    spelling = origin.get("name") or view["meta"].get(consul_names.SPELLING_META, "")
    tags = frozenset(view["tags"])
    return Instance(usable, ports, view["status"], tags, tuple(notes), spelling, _profile(view))


def _profile(view: Mapping[str, Any]) -> Profile:
    """Return what the rule for suspects reads. Slices have neither priorities nor weights."""
    suspect = view.get("suspect", "")
    silent_host = view.get("host", "") if suspect == "host" else ""
    return _UNMARKED._replace(is_suspect=bool(suspect), is_refusing=suspect == "port", silent_host=silent_host)


def _with_protocol(ports: Sequence[Mapping[str, Any]], protocol: str) -> Sequence[Mapping[str, Any]]:
    """Name the first unnamed TCP port after an HTTP protocol. The ``Port`` of a Consul service has no name."""
    if protocol not in _HTTP_PROTOCOLS or any(port["name"] == protocol for port in ports):
        return ports
    first = next((port for port in ports if not port["name"] and port["protocol"] == "tcp"), None)
    return [{**port, "name": protocol} if port is first else port for port in ports]


def family(address: str) -> str:
    """Return the family of an IP address, as Kubernetes spells it."""
    return "IPv6" if ":" in address else "IPv4"


def _rejection(text: str) -> str:
    """Return why an address cannot be an endpoint, or an empty string."""
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        return "a host name"
    if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped:
        return "IPv4-mapped"
    kinds = {"loopback": address.is_loopback, "link-local": address.is_link_local, "multicast": address.is_multicast}
    return "unspecified" if address.is_unspecified else next((kind for kind, holds in kinds.items() if holds), "")


def _ports(views: Sequence[Mapping[str, Any]], notes: list[str]) -> tuple[Port, ...]:
    """Name the ports. Kubernetes demands DNS labels that are unique across protocols."""
    ports: dict[str, Port] = {}
    named = {(view["protocol"], view["port"]) for view in views if view["name"]}
    views = [view for view in views if view["name"] or (view["protocol"], view["port"]) not in named]
    unnamed = Counter(view["protocol"] for view in views if not view["name"])
    for view in views:
        given, protocol, number = view["name"] or "", view["protocol"], view["port"]
        if given.startswith(mesh.PORT_PREFIX) or given == mesh.METRICS_PORT:
            continue
        suffix = "" if protocol == "tcp" or given.endswith(protocol) else f"-{protocol}"
        stem = given or ("default" if unnamed[protocol] == 1 else f"port-{number}")
        name = _label(stem, _NAME_CHARS_MAX - len(suffix)) + suffix
        if ports.setdefault(name, port := Port(name, protocol.upper(), number)) != port:
            notes.append(f"skipping the port {stem}/{protocol}, because another is also exported as {name}; rename it")
    return tuple(sorted(ports.values()))


def _label(text: str, chars_max: int) -> str:
    return re.sub("[^a-z0-9]", "-", text.lower())[:chars_max].strip("-")


def _digest(*parts: object) -> str:
    return hashlib.sha256("\0".join(map(str, parts)).encode()).hexdigest()


def is_valid_name(service: str) -> bool:
    """Return whether Kubernetes accepts a name for a Service: an RFC 1035 label."""
    return model.is_label(service) and service[0].isalpha()


def derived_name(service: str, part: str) -> str:
    """Return the name for a tag or port of a service. It is valid whatever they are, and no other pair has it."""
    stem = _label(f"{service}-{part}", _NAME_CHARS_MAX - _DIGEST_CHARS - 1)
    return f"{stem}-{_digest(service, part)[:_DIGEST_CHARS]}"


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
    name: str,
    settings: ExportedSettings,
    instances: Sequence[Instance],
    ports: Sequence[Port],
    routes: Resource | None,
    is_legacy: bool,
) -> Iterator[Wanted]:
    """Yield the objects of a service.

    Args:
        routes: the cluster's resource for a split.
        is_legacy: yield the slices of 0.9.0, instead of one of any size for each port.
    """
    yield from _service(name, settings, instances, ports, is_legacy)
    served = _tags_with_traffic(settings, instances)
    weights = {}
    for tag, share in settings.split:
        tagged = [instance for instance in instances if tag in instance.tags]
        yield from _service(derived_name(name, tag), settings, tagged, ports, is_legacy)
        if tag in served:
            weights[derived_name(name, tag)] = share, {p.name for i in tagged if i.status == "ready" for p in i.ports}
    if routes == "trafficsplits" and weights:
        spec = {"service": name, "backends": [{"service": to, "weight": share} for to, (share, _) in weights.items()]}
        yield Wanted(routes, name, {"spec": spec}, (name, *weights))
    for port in ports if routes == "httproutes" else ():
        shares = {to: share for to, (share, names) in weights.items() if port.name in names}
        if shares and port.application in _HTTP_PROTOCOLS:
            yield _http_route(name, port, shares)


def _tags_with_traffic(settings: ExportedSettings, instances: Sequence[Instance]) -> set[str]:
    counts: Counter[Profile] = Counter()
    for instance in instances:
        tags = tuple(tag for tag, share in settings.split if share and tag in instance.tags)
        if tags and instance.status == "ready":
            counts[instance.profile._replace(tags=tags)] += 1
    return selection.tags_with_traffic(counts, settings.min_healthy_ppm or 0)


def _http_route(name: str, port: Port, shares: Mapping[str, int]) -> Wanted:
    """Return a route with the defaults that the API server would add, so that it equals the stored one."""
    target = {"group": "", "kind": "Service", "port": port.number}
    rule = {
        "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
        "backendRefs": [{**target, "name": to, "weight": share} for to, share in shares.items()],
    }
    spec = {"parentRefs": [{**target, "name": name}], "hostnames": None, "rules": [rule]}
    return Wanted("httproutes", derived_name(name, port.name), {"spec": spec}, (name, *shares))


def _service(
    name: str, settings: ExportedSettings, instances: Sequence[Instance], ports: Sequence[Port], is_legacy: bool
) -> Iterator[Wanted]:
    spec: Body = {
        "type": "ClusterIP",
        "ports": [{**_port(port), "targetPort": port.number} for port in ports],
        "internalTrafficPolicy": "Cluster",
        **dict.fromkeys(("externalName", "externalIPs", "publishNotReadyAddresses")),
    }
    families = {family(address) for instance in instances for address in instance.addresses}
    if len(families) == 1:  # kube-proxy rejects connections to a cluster IP of the other family
        spec |= {"ipFamilyPolicy": "SingleStack", "ipFamilies": list(families)}
    elif families:
        spec["ipFamilyPolicy"] = DUAL_STACK
    yield Wanted("services", name, {"spec": spec})
    if is_legacy:
        yield from _legacy_slices(name, instances)
    else:
        offers = _offers(instances, ports, settings.min_healthy_ppm or 0)
        for (address_type, port), statuses in sorted(_statuses(offers).items()):
            yield _slice(name, address_type, [port], statuses)


def _slice(name: str, address_type: str, ports: Sequence[Port], statuses: Mapping[str, str], part: str = "") -> Wanted:
    endpoints = [_endpoint(address, status) for address, status in sorted(statuses.items())]
    content = {"addressType": address_type, "ports": list(map(_port, ports)), "endpoints": endpoints}
    digest = _digest(name, address_type, part, *map(tuple, ports))[: 2 * _DIGEST_CHARS]
    return Wanted("endpointslices", f"{name}-{digest}", content, (name,))


def _legacy_slices(name: str, instances: Sequence[Instance]) -> Iterator[Wanted]:
    """Yield slices that have all ports of their instances. A replica of 0.9.0 reverts any difference from its own."""
    groups: dict[tuple[str, tuple[Port, ...]], dict[str, str]] = {}
    for instance in sorted(instances, key=_status_rank):
        for address in instance.addresses:
            groups.setdefault((family(address), instance.ports), {}).setdefault(address, instance.status)
    for (address_type, ports), statuses in sorted(groups.items()):
        for part, addresses in _halve(list(statuses)):
            yield _slice(name, address_type, ports, {address: statuses[address] for address in addresses}, part)


def _halve(addresses: Sequence[str], part: str = "") -> Iterator[tuple[str, Sequence[str]]]:
    """Halve a list by the bits of a digest until each part fits a slice."""
    if len(addresses) > limits.KUBERNETES_SLICE_ENDPOINTS_MAX:
        bits = {address: int(_digest(address), 16) >> len(part) & 1 for address in addresses}
        for bit in (0, 1):
            yield from _halve([address for address in addresses if bits[address] == bit], f"{part}{bit}")
    elif addresses:
        yield part, addresses


def _status_rank(item: Instance | _Offer) -> int:
    return _STATUS_ORDER.index(item.status)


def _offers(instances: Sequence[Instance], ports: Sequence[Port], min_healthy_ppm: int) -> Iterator[_Offer]:
    """Yield the ports with a name in ``ports``. A suspect is not ready where the selection rule would hide it."""
    exported = {port.name for port in ports}
    # kube-proxy chooses among the endpoints with one family and port name, so only those can replace each other.
    pools: dict[tuple[str, str], list[tuple[_Offer, Profile]]] = defaultdict(list)
    for instance in instances:
        for address, port in itertools.product(instance.addresses, instance.ports):
            if port.name in exported:
                offer = _Offer(address, port, instance.status)
                pools[family(address), port.name].append((offer, instance.profile))

    for pool in pools.values():
        ready = Counter(profile for offer, profile in pool if offer.status == "ready")
        hidden = selection.hidden(ready, min_healthy_ppm)
        for offer, profile in pool:
            if profile in hidden and offer.status == "ready":
                yield offer._replace(status="not_ready")
            else:
                yield offer


def _statuses(offers: Iterable[_Offer]) -> dict[tuple[str, Port], dict[str, str]]:
    """Return the best status of each address, by family and port.

    Istio keeps one endpoint per address and port name, whatever its health. An unready one is therefore left out if
    there is a ready one.
    """
    ready: set[tuple[str, str]] = set()
    groups: dict[tuple[str, Port], dict[str, str]] = {}
    for address, port, status in sorted(offers, key=_status_rank):
        if status == "ready":
            ready.add((address, port.name))
        elif (address, port.name) in ready:
            continue
        groups.setdefault((family(address), port), {}).setdefault(address, status)
    return groups


def _port(port: Port) -> Body:
    """Return a port. Gateways reject an ``appProtocol`` that they do not know, and meshes detect a missing one."""
    known = {"appProtocol": _APP_PROTOCOLS[port.application]} if port.application in _APP_PROTOCOLS else {}
    return {"name": port.name, "protocol": port.protocol, "port": port.number, **known}


def _endpoint(address: str, status: str) -> Body:
    """Return an endpoint. A drain hides failing checks, so a draining one must not be kube-proxy's last resort."""
    conditions = {"ready": status == "ready", "serving": status == "ready", "terminating": status == "draining"}
    return {"addresses": [address], "conditions": conditions}


def warnings(
    settings: ExportedSettings, instances: Sequence[Instance], ports: Sequence[Port], routes: Resource | None
) -> Iterator[str]:
    """Yield what the consumers of the objects will miss."""
    counts = Counter(address for instance in instances for address in instance.addresses)
    if shared := [address for address, count in counts.items() if count > 1]:
        yield f"several instances have the address {min(shared)}, and Istio uses only one of them"
    if len({port.name for instance in instances for port in instance.ports}) > len(ports):
        yield f"only {len(ports)} of its ports fit a Service"
    plain = [port.name for port in ports if port.application not in _HTTP_PROTOCOLS]
    if settings.split and routes == "httproutes" and plain:
        yield (
            f"its split does not apply to the port {plain[0]}; an HTTPRoute needs a port named http, http2 or grpc, "
            f"or an unnamed one and the metadata {_PROTOCOL_META}=http"
        )
