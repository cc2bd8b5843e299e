"""Browsing: DNS-based service discovery (RFC 6763) over what is registered.

Pure. A namespace is a domain to browse: ``_services._dns-sd._udp.<namespace>.svc`` lists the types of services in it,
``_http._tcp.<namespace>.svc`` the instances of one type, each as ``web-0._http._tcp.web.<namespace>.svc``: there are
its SRV, and ``meta`` as TXT. So every service is a domain of its own, where two instances never share a label.

These names have two labels more than those of instances. None may be said that is too long (RFC 1035: 255 octets): a
client could not read the whole message, nor another server the zone.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from discovery.dns.lookup.records import NXDOMAIN, NODATA, LookupResult, additional_addresses
from discovery.dns.protocol import codes, name
from discovery.dns.protocol.name import ParsedName
from discovery.dns.protocol.sections import RRSet
from discovery.dns.zone.catalog import Catalog
from discovery.dns.zone.instance import HostGroup, PublishedInstance, rdata, srv_rdata
from discovery.dns.zone.service import VIRTUAL_PRIORITY, VIRTUAL_WEIGHT, ServiceView, ServiceType

TYPES_LABEL: Final = b"_services"
DOMAIN_LABELS: Final = frozenset({b"b", b"lb"})  # section 11: domains to browse
ADDITIONAL_MAX: Final = 8  # instances whose records come along; all of them would not fit a datagram
TXT_BYTES_MAX: Final = 1300  # section 6.2
_PAIR_BYTES_MAX: Final = 255  # of a character string (RFC 1035 section 3.3)


def find_protocol(catalogue: Catalog, place: ParsedName, rtype: int) -> LookupResult:
    """``_tcp.<namespace>.svc``: there as long as anything is below it."""
    if place.protocol == b"udp" and catalogue.has_namespace(place.namespace):
        return NODATA
    found = any(own == place.protocol for own, _ in catalogue.types(place.namespace))
    return NODATA if found else NXDOMAIN


def find_type(catalogue: Catalog, place: ParsedName, rtype: int) -> LookupResult:
    """``_http._tcp.<namespace>.svc``: its instances, of all services."""
    key = (place.protocol, place.port)
    if key == (b"udp", b"dns-sd"):
        return NODATA if catalogue.has_namespace(place.namespace) else NXDOMAIN
    services = catalogue.services_of_type(place.namespace, key, catalogue.origin.settings.max_answers)
    if not services:
        return NXDOMAIN
    return list_instances(catalogue, services, key) if rtype == codes.PTR else NODATA


def find_meta(catalogue: Catalog, place: ParsedName, rtype: int) -> LookupResult:
    """``_services._dns-sd._udp.<namespace>.svc``: the types (section 9); ``b`` and ``lb``: the domain itself."""
    if not catalogue.has_namespace(place.namespace) or place.host not in (TYPES_LABEL, *DOMAIN_LABELS):
        return NXDOMAIN
    if rtype != codes.PTR:
        return NODATA
    settings = catalogue.origin.settings
    domain = name.to_wire((place.namespace, b"svc"))[:-1] + catalogue.origin.wire
    if place.host in DOMAIN_LABELS:
        return LookupResult(rrset=RRSet(codes.PTR, settings.ttl, [rdata(domain)]))
    types = list(catalogue.types(place.namespace))[: settings.max_answers]
    return LookupResult(rrset=RRSet(codes.PTR, settings.ttl, [rdata(_type_labels(key) + domain) for key in types]))


def list_instances(catalogue: Catalog, services: Sequence[ServiceView], key: ServiceType) -> LookupResult:
    """The instances of a type in these services, one after the other as long as they fit an answer.

    Whoever asks of one service alone sets ``view``: only then the answer is made of nothing else.
    """
    settings = catalogue.origin.settings
    rrset = RRSet(codes.PTR, settings.ttl, [])
    found = LookupResult(rrset=rrset)
    for view in services:
        ttl = view.ttl_cap(settings.ttl)
        left = settings.max_answers - len(rrset.data)
        members = _select_instances(view, key, left)
        if members:
            ttl = view.ports[key[0]][key[1]].ttls.minimum(ttl)
        owners = [listed_name(view, key, member) for member in members] if members else virtual_names(view, key)
        rrset.ttl = min(rrset.ttl, ttl)
        rrset.data += map(rdata, owners)
        for member, owner in zip(members, owners, strict=False):
            if len(found.additional) < ADDITIONAL_MAX * 4:
                found.additional += instance_records(view, member, key, owner, ttl)
        if len(rrset.data) >= settings.max_answers:
            break
    return found


def find_instance(catalogue: Catalog, place: ParsedName, rtype: int) -> LookupResult:
    """``web-0._http._tcp.web.<namespace>.svc``: SRV and TXT of one instance, or of a virtual service."""
    view = catalogue.find(place.namespace, place.service)
    key = (place.protocol, place.port)
    if view is None or key not in view.types():
        return NXDOMAIN
    ttl = view.ttl_cap(catalogue.origin.settings.ttl)
    if view.is_virtual():
        return _virtual(view, key, rtype, ttl) if place.host == view.name else NXDOMAIN
    there = view.hosts.get(place.host)
    members = list(there.instances) if isinstance(there, HostGroup) else [] if there is None else [there]
    members = sorted((one for one in members if any(one.port_numbers(*key))), key=lambda one: one.spec.id)
    if not members:
        return NXDOMAIN
    found = LookupResult(view=view)
    for member in members:
        for rrset in instance_records(view, member, key, None, ttl):
            if rrset.owner is not None:
                found.additional.append(rrset)
            elif rrset.rtype == rtype and found.rrset is None:
                found.rrset = rrset
            elif rrset.rtype == rtype == codes.SRV and found.rrset is not None:
                found.rrset.data += rrset.data
                found.rrset.ttl = min(found.rrset.ttl, rrset.ttl)
    if rtype != codes.SRV:
        found.additional = []
    return found


def instance_records(view: ServiceView, member: PublishedInstance, key: ServiceType, owner: bytes | None, ttl_cap: int) -> list[RRSet]:
    """SRV and TXT of an instance under ``owner``, and its addresses."""
    spec = member.spec
    ttl = ttl_cap if spec.dns_ttl is None else min(spec.dns_ttl, ttl_cap)
    label = view.target(member)
    target = bytes((len(label),)) + label + view.wire
    data = [srv_rdata(spec.priority, spec.weight, number, target) for number in dict.fromkeys(member.port_numbers(*key))]
    text = RRSet(codes.TXT, ttl, [rdata(txt_rdata(spec.meta))], owner)
    return [RRSet(codes.SRV, ttl, data, owner), text, *additional_addresses(member, ttl_cap, target)]


def _virtual(view: ServiceView, key: ServiceType, rtype: int, ttl: int) -> LookupResult:
    ports = view.settings.ports if view.settings is not None else ()
    numbers = [own.port for own in ports if own.name and (own.protocol.encode(), own.name.encode()) == key]
    if rtype == codes.TXT:
        return LookupResult(rrset=RRSet(codes.TXT, ttl, [rdata(txt_rdata(()))]), view=view)
    if rtype != codes.SRV:
        return LookupResult(view=view)
    data = [srv_rdata(VIRTUAL_PRIORITY, VIRTUAL_WEIGHT, number, view.wire) for number in dict.fromkeys(numbers)]
    return LookupResult(rrset=RRSet(codes.SRV, ttl, data), view=view)


def _select_instances(view: ServiceView, key: ServiceType, count_max: int) -> list[PublishedInstance]:
    rotor = None if view.is_virtual() else view.ports.get(key[0], {}).get(key[1])
    return rotor.select_by_priority(count_max) if rotor is not None else []


def _type_labels(key: ServiceType) -> bytes:
    protocol_name, port = key
    return b"".join([bytes((len(label) + 1,)) + b"_" + label for label in (port, protocol_name)])


def instance_name(view: ServiceView, key: ServiceType, label: bytes) -> bytes:
    """The name of an instance of a type of service."""
    return bytes((len(label),)) + label + _type_labels(key) + view.wire


def listed_name(view: ServiceView, key: ServiceType, member: PublishedInstance) -> bytes:
    """The name that lists have of an instance: with its unique label, which is short, where another is too long."""
    owner = instance_name(view, key, view.target(member))
    return owner if is_valid_length(owner) else instance_name(view, key, member.unique_label)


def virtual_names(view: ServiceView, key: ServiceType) -> list[bytes]:
    """A virtual service is an instance of itself, unless its name is too long for that."""
    return list(filter(is_valid_length, [instance_name(view, key, view.name)]))


def is_valid_length(wire: bytes) -> bool:
    """Whether a name is no longer than names may be."""
    return len(wire) <= name.NAME_BYTES_MAX


def txt_rdata(pairs: Iterable[tuple[str, str]]) -> bytes:
    """TXT record data of ``meta``: ``key=value`` each (section 6.3), as many as fit; none: one empty string (6.1).

    A key must be printable ASCII without ``=`` (section 6.4); pairs with another key, or too long, are left out.
    """
    data = b""
    for key, value in pairs:
        pair = f"{key}={value}".encode()
        if not key or "=" in key or not (key.isascii() and key.isprintable()) or len(pair) > _PAIR_BYTES_MAX:
            continue
        if len(data) + 1 + len(pair) > TXT_BYTES_MAX:
            break
        data += bytes((len(pair),)) + pair
    return data or b"\0"
