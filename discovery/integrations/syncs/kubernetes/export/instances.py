"""Read what the export needs of an instance, and of the settings of its service, from the API. No I/O."""

import ipaddress
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from discovery.base.access import mesh
from discovery.base.reserved_keys import catalog_names
from discovery.base.traffic import selection
from discovery.integrations.syncs.engine.model import CLUSTER_META_KEY

NAME_CHARS_MAX: Final = 63
HTTP_PROTOCOLS: Final = ("http", "http2", "grpc")
PROTOCOL_META: Final = "protocol"


class Port(NamedTuple):
    """A port, with the name and the protocol that it has in Kubernetes."""

    name: str
    protocol: str
    number: int

    @property
    def application(self) -> str:
        """The protocol that the name of a TCP port suggests. As in Istio, ``http-admin`` starts with it."""
        return self.name.partition("-")[0] if self.protocol == "TCP" else ""


class Instance(NamedTuple):
    """The exportable part of an instance. It is a :class:`discovery.base.traffic.selection.Candidate`.

    Args:
        addresses: at most one per family. Without any, it is not exported, but it may still be the primary.
        notes: what was left out.
        spelling: the name of its service in the Consul API, if that is known.
        is_plain_tcp: its metadata says that a mesh must not look for HTTP on its ports.
    """

    addresses: tuple[str, ...]
    ports: tuple[Port, ...]
    status: str
    tags: frozenset[str] = frozenset()
    priority: int = 0
    weight: int = 1
    suspect: str = ""
    agent: str = ""
    locality: str = ""
    notes: tuple[str, ...] = ()
    spelling: str = ""
    is_plain_tcp: bool = False


class ExportedSettings(NamedTuple):
    """The settings that the export uses. ``split`` has each tag with its share in hundredths of a percent."""

    type: str = "headless"
    split: tuple[tuple[str, int], ...] = ()
    min_healthy_ppm: int | None = None  # None stands for the cluster's default
    use_priority: bool = False
    publish_not_ready: bool = False


def read_settings(view: Mapping[str, Any]) -> ExportedSettings:
    """Convert the settings of a service."""
    min_healthy = view.get("min_healthy")
    return ExportedSettings(
        view["type"],
        split=tuple((tag, round(share * 100)) for tag, share in view.get("split", {}).items()),
        min_healthy_ppm=None if min_healthy is None else round(min_healthy * selection.KEEP_ALL_PPM),
        use_priority=view.get("use_priority", False),
        publish_not_ready=view.get("publish_not_ready", False),
    )


def read_instance(view: Mapping[str, Any]) -> Instance:
    """Convert an instance."""
    candidate = Instance(
        addresses=(),
        ports=(),
        status=view["status"],
        tags=frozenset(view["tags"]),
        priority=view["priority"],
        weight=view["weight"],
        suspect=view.get("suspect", ""),
        agent=view.get("host", ""),
    )
    meta = view["meta"]
    if CLUSTER_META_KEY in meta:  # it came from Kubernetes, to which it must not return
        return candidate

    notes: list[str] = []
    addresses = _addresses(view, notes)
    protocol = meta.get(PROTOCOL_META, "").lower()
    ports = _ports(_with_protocol(view["ports"], protocol), notes)
    if not ports:
        notes.append("skipping instances that have no port, or only those of a sidecar")
    origin = view.get("mirror") or view.get("consul") or {}
    return candidate._replace(
        addresses=addresses if ports else (),
        ports=ports,
        notes=tuple(notes),
        spelling=origin.get("name") or meta.get(catalog_names.SPELLING_META, ""),
        is_plain_tcp=protocol == "tcp",
    )


def _addresses(view: Mapping[str, Any], notes: list[str]) -> tuple[str, ...]:
    """Return one address of each family, preferably one that is not limited to a network."""
    networks = dict(zip(view["addresses"], view.get("networks") or (), strict=False))
    addresses: dict[str, str] = {}
    for address in sorted(view["addresses"], key=lambda address: networks.get(address) is not None):
        if reason := _rejection(address):
            notes.append(f"skipping the address {address}, which is {reason}; register one that pods can reach")
        else:
            addresses.setdefault(family(address), address)
    return tuple(addresses.values())


def _with_protocol(ports: Sequence[Mapping[str, Any]], protocol: str) -> Sequence[Mapping[str, Any]]:
    """Name the first unnamed TCP port after an HTTP protocol. The ``Port`` of a Consul service has no name."""
    if protocol not in HTTP_PROTOCOLS or any(port["name"] == protocol for port in ports):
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
        name = label(stem, NAME_CHARS_MAX - len(suffix)) + suffix
        if ports.setdefault(name, port := Port(name, protocol.upper(), number)) != port:
            notes.append(f"skipping the port {stem}/{protocol}, because another is also exported as {name}; rename it")
    return tuple(sorted(ports.values()))


def label(text: str, chars_max: int) -> str:
    """Turn any text into a DNS label, or into an empty string."""
    return re.sub("[^a-z0-9]", "-", text.lower())[:chars_max].strip("-")
