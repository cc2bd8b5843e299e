"""Work out what a typed name refers to. No I/O."""

import contextlib
import difflib
import ipaddress
import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace
from typing import Final, Literal
from urllib.parse import urlsplit

from discovery.base.access import mesh
from discovery.base.model import OWN_SERVICE
from discovery.base.naming import sites
from discovery.base.naming.private_names import SHORT_NAMES_DOMAIN
from discovery.base.reserved_keys import catalog_names
from discovery.base.syntax import inputs
from discovery.dns.protocol import name as dns_name
lazy from discovery.api.schema.responses.resolve import Resolved

Kind = Literal["service", "node", "query", "static", "other", "outside"]
"""``static`` has static records. ``other`` is any further name in our zones, such as a reverse name or the apex."""

DEFAULT_ZONE: Final = "cluster.local"
SIMILARITY_MIN: Final = 0.65
SIMILAR_MAX: Final = 5
_HOST: Final = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*://(?:[^/@]*@)?([^/:?#]+).*|([^/:]+):[0-9]+")
_CONSUL_KINDS: Final = ("service", "node", "query", "addr")
_PROTOCOLS: Final = ("_tcp", "_udp", "_sctp")
_CLUSTERSET_SUFFIX: Final = f".svc.{sites.CLUSTERSET_ZONE}"
_SITE: Final = "_site"
_TAG: Final = dns_name.TAG_LABEL.decode()


@dataclass(frozen=True)
class Target:
    """The meaning of a name.

    Args:
        name: the fully qualified name to query, without the final dot.
        typed: the name as typed, if a resolver's search list could complete it to ``name``.
        subject: the name of the Consul node or prepared query.
        host: the DNS label of one instance.
        instance: the ID of one instance.
        consul_zone, datacenter: the zone of a Consul name, and the datacenter that it names, if any.
        zone: the extra zone or the cluster set's zone that contains the name, if any.
        site: the site in a ``_site`` name, or that of one instance in the cluster set.
    """

    kind: Kind
    name: str
    types: tuple[str, ...] = ("A", "AAAA")
    typed: str = ""
    namespace: str = ""
    service: str = ""
    subject: str = ""
    host: str = ""
    instance: str = ""
    port: str = ""
    protocol: str = ""
    tags: tuple[str, ...] = ()
    consul_zone: str = ""
    datacenter: str = ""
    zone: str = ""
    site: str = ""

    @property
    def in_clusterset(self) -> bool:
        """Whether the name is that of a service at all sites, or of one of its instances."""
        return self.kind == "service" and self.name.endswith(_CLUSTERSET_SUFFIX)

    @property
    def path(self) -> str:
        """The service as ``NAMESPACE/SERVICE``."""
        return f"{self.namespace}/{self.service}"

    def mentions(self, tag: str) -> bool:
        """Return whether the name asks for a tag. One with dots takes several labels of a tag name."""
        return f".{tag.lower()}." in f".{'.'.join(self.tags).lower()}."


def host_of(text: str) -> str:
    """Return the host of a URL or of ``HOST:PORT``, and any other text without surrounding whitespace."""
    match = _HOST.fullmatch(text.strip())
    return (match[1] or match[2]) if match else text.strip()


def port_of(text: str) -> int:
    """Return the port of a URL or of ``HOST:PORT``, or 0 if it has none. Raises ValueError for an invalid one."""
    text = text.strip()
    if not _HOST.fullmatch(text):
        return 0
    return urlsplit(text if "://" in text else f"//{text}").port or 0


def with_service(target: Target, service: str) -> Target:
    """Return the same name for another service of the namespace."""
    prefix, _, suffix = target.name.rpartition(f"{target.service}.{target.namespace}.svc.")
    return replace(target, service=service, name=f"{prefix}{service}.{target.namespace}.svc.{suffix}", typed="")


def with_mesh_port(target: Target) -> Target:
    """Return the name that a sidecar uses for the name of a plain port."""
    if not target.port or target.port.startswith(mesh.PORT_PREFIX):
        return target
    port = mesh.PORT_PREFIX + target.port
    return replace(target, port=port, name=target.name.replace(f"_{target.port}.", f"_{port}.", 1), typed="")


def similar(name: str, candidates: Iterable[str]) -> list[str]:
    """Return the candidates that ``name`` could be a misspelling of, best first."""
    return difflib.get_close_matches(name, list(candidates), SIMILAR_MAX, SIMILARITY_MIN)


def consul_zone_candidates(text: str) -> list[str]:
    """Return the zones in which ``text`` would be a Consul name, with or without a datacenter."""
    labels = inputs.name(text).split(".")
    start = next((index + 1 for index, label in enumerate(labels) if index and label in (*_CONSUL_KINDS, "_tcp")), None)
    return [] if start is None else [".".join(labels[index:]) for index in range(start, len(labels))][:3]


def parse(text: str, *, namespace: str, zone: str, namespaces: Collection[str], consul_zone: str) -> Target:
    """Interpret a name. ``namespace`` completes a single label. ``namespaces`` tell short names from others."""
    with contextlib.suppress(ValueError):
        return Target("other", ipaddress.ip_address(text).reverse_pointer, ("PTR",))
    if "/" in text:
        space, service, instance = (*text.split("/", 2), "")[:3]
        return of_service(space, service, zone, instance)

    name = inputs.name(text)
    if sites.is_mirror(namespace) and "." not in name:
        return _in_clusterset([name, sites.split(namespace)[0]])
    if name.endswith((".in-addr.arpa", ".ip6.arpa")):
        return Target("other", name, ("PTR",))
    if name.endswith(f".svc.{zone}"):
        return _in_main_zone(name.removesuffix(f".svc.{zone}").split("."), zone)
    if name.endswith(f".{SHORT_NAMES_DOMAIN}"):
        return _in_main_zone([*name.removesuffix(f".{SHORT_NAMES_DOMAIN}").split("."), "default"], zone)
    if name.endswith(_CLUSTERSET_SUFFIX):
        return _in_clusterset(name.removesuffix(_CLUSTERSET_SUFFIX).split("."))
    if name == zone or name.endswith(f".{zone}"):
        return Target("other", name, ("A", "AAAA", "SOA", "TXT"))
    if name.endswith(f".{consul_zone}"):
        return _in_consul_zone(name, consul_zone)
    labels = name.split(".")
    if text.endswith(".") and len(labels) > 1:
        return Target("outside", name)
    if len(labels) > 1 and labels[-1] in _CONSUL_KINDS and labels[-1] not in namespaces:
        return replace(_in_consul_zone(f"{name}.{consul_zone}", consul_zone), typed=name)
    relative = _complete(labels, namespace, namespaces)
    return Target("outside", name) if relative is None else replace(_in_main_zone(relative, zone), typed=name)


def of_service(namespace: str, service: str, zone: str, instance: str = "") -> Target:
    """Return the name of a service, or of one of its instances."""
    namespace, site = sites.split(inputs.name(namespace))
    if site:  # a mirror namespace has no name of its own
        return replace(_in_clusterset([inputs.name(service), namespace]), instance=instance, site=instance and site)
    return replace(_in_main_zone([inputs.name(service), namespace], zone), instance=instance)


def _complete(labels: list[str], namespace: str, namespaces: Collection[str]) -> list[str] | None:
    """Return the labels of a short name up to its namespace, or ``None`` if it is not a short name."""
    if len(labels) > 2 and labels[-1] == "svc":
        return labels[:-1]
    if len(labels) == 1 or labels[-2] in (*_PROTOCOLS, _TAG):
        return [*labels, namespace]
    known = {*namespaces, namespace}
    is_typo = len(labels[-1]) > len("com") and similar(labels[-1], known)  # short top-level domains resemble anything
    return labels if labels[-1] in known or is_typo else None


def _in_main_zone(labels: list[str], zone: str) -> Target:
    """Interpret ``SERVICE.NAMESPACE`` after ``[HOST.][_PORT._PROTOCOL.]`` or ``[_PORT._PROTOCOL.]TAGS._tag.``.

    The prefix of another site is ``[HOST.]SITE._site.``.
    """
    name = ".".join([*labels, "svc", zone])
    if len(labels) < 2 or labels[-2] in _PROTOCOLS:
        return Target("other", name, ("PTR",) if len(labels) > 1 else ("A", "AAAA"))
    *prefix, service, namespace = labels
    target = Target("service", name, namespace=namespace, service=service)
    if len(prefix) > 1 and prefix[-1] == _SITE:
        return replace(target, host=".".join(prefix[:-2]), site=prefix[-2])
    parsed = dns_name.parse(tuple(label.encode() for label in (*labels, "svc")))
    if parsed.kind in (dns_name.Kind.TAGGED_SERVICE, dns_name.Kind.TAGGED_PORT):
        target = replace(target, tags=tuple(tag.decode() for tag in parsed.tags))
        return _with_port(target, prefix[:2]) if parsed.port else target
    if _TAG in prefix:
        return Target("other", name)
    target = _with_port(target, prefix[-2:])
    return replace(target, host=".".join(prefix[:-2] if target.port else prefix))


def _in_clusterset(labels: list[str]) -> Target:
    """Interpret a name as in the main zone, except that an instance is ``HOST.SITE``."""
    target = _in_main_zone(labels, sites.CLUSTERSET_ZONE)
    host, dot, site = target.host.rpartition(".")
    if target.kind != "service" or target.tags or target.site or (target.host and not dot):
        return Target("other", target.name)
    return replace(target, host=host, site=site, zone=sites.CLUSTERSET_ZONE)


def _with_port(target: Target, labels: list[str]) -> Target:
    """Return the target for the SRV records of a port if the labels are ``_PORT._PROTOCOL``."""
    if len(labels) != 2 or not all(label.startswith("_") for label in labels):
        return target
    return replace(target, types=("SRV",), port=labels[0][1:], protocol=labels[1][1:])


def may_be_free_form(text: str, parsed: Target, zone: str) -> bool:
    """Return whether the name as typed could be an alias, have static records or be in an extra zone."""
    name = inputs.name(text)
    is_reserved = name.endswith(f".svc.{zone}") or parsed.in_clusterset or (parsed.consul_zone and not parsed.typed)
    return not ("/" in text or is_reserved)


def free_form(text: str, parsed: Target, response: Resolved, main_zone: str) -> Target:
    """Interpret a name by the ``source`` and ``zone`` in the response to ``GET /resolve``."""
    source = response.source
    zone = (response.zone or "").removesuffix(".")
    name = parsed.name if parsed.types == ("PTR",) else inputs.name(text)
    extra_zone = "" if zone == main_zone else zone
    if source and source.kind == "alias":
        namespace, service = source.namespace or "", source.service or ""
        alias = Target("service", name, namespace=namespace, service=service, zone=extra_zone)
        labels = name.split(".")[:2]
        return _with_port(alias, labels) if labels[-1] in _PROTOCOLS and source.name != name else alias
    if source:
        return Target("static", name, ("PTR",) if parsed.types == ("PTR",) else ("A", "AAAA"), zone=extra_zone)
    if extra_zone and (parsed.kind == "outside" or parsed.typed):
        return Target("other", name, ("A", "AAAA", "SOA"), zone=extra_zone)
    return parsed


def _in_consul_zone(name: str, zone: str) -> Target:
    labels = name.removesuffix(f".{zone}").split(".")
    datacenter = ""
    if len(labels) > 3 and labels[-1] == "dc" and _is_consul_kind(labels[-3]):
        labels.pop()
    if len(labels) > 2 and not _is_consul_kind(labels[-1]) and _is_consul_kind(labels[-2]):
        datacenter = labels.pop()
    target = Target("other", name, consul_zone=zone, datacenter=datacenter)
    if len(labels) > 3 and labels[-1] == "port":
        labels, target = labels[:-2], replace(target, types=("SRV",), port=labels[-2], protocol="tcp")
    kind = "service" if labels[-1].startswith("_") else labels.pop()
    if not labels or kind not in (("service",) if target.port else ("service", "node", "query")):
        return target
    if kind == "node":
        return replace(target, kind="node", subject=".".join(labels))
    subject = labels[-1]
    tag = ".".join(labels[:-1])
    if len(labels) == 2 and all(label.startswith("_") for label in labels):  # RFC 2782
        subject = labels[0][1:]
        tag = "" if labels[1] == "_tcp" else labels[1][1:]
        target = replace(target, types=("SRV",))
    elif kind == "query":
        subject = ".".join(labels)
    if kind == "query":
        return replace(target, kind="query", subject=subject)
    return with_consul_service(replace(target, kind="service", tags=(tag,) if tag else ()), subject)


def _is_consul_kind(label: str) -> bool:
    return label in (*_CONSUL_KINDS, "port") or label.startswith("_")


def with_consul_service(target: Target, name: str) -> Target:
    """Return the target with the service that has this name in the Consul API."""
    namespace, service = (
        OWN_SERVICE if name == catalog_names.SERVER_SERVICE else (catalog_names.NAMESPACE, name.lower())
    )
    return replace(target, namespace=namespace, service=service)
