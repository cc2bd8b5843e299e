"""DNS-Based Service Discovery (DNS-SD, RFC 6763) for the registered services. No I/O.

Each namespace is a browsing domain. ``_services._dns-sd._udp.<namespace>.svc`` lists its service types, and
``_http._tcp.<namespace>.svc`` lists the instances of one type. An instance is named
``web-0._http._tcp.web.<namespace>.svc`` and has an SRV record and a TXT record with its public ``meta``. Each service
is thus a domain of its own, so instances of different services cannot collide.

These names have two more labels than instance hostnames. A name longer than 255 octets (RFC 1035) must never be sent,
because it would make the entire message or zone transfer unreadable.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from discovery.dns.lookup.public_meta import public_meta
from discovery.dns.lookup.records import NODATA, NXDOMAIN, LookupResult, additional_addresses
from discovery.dns.protocol import codes, name
from discovery.dns.protocol.name import ParsedName
from discovery.dns.protocol.sections import RRSet
from discovery.dns.zone.catalog import Catalog
from discovery.dns.zone.instance import HostGroup, PublishedInstance, rdata, srv_rdata
from discovery.dns.zone.origin import Origin
from discovery.dns.zone.service import VIRTUAL_PRIORITY, VIRTUAL_WEIGHT, ServiceRoster, ServiceType

TYPES_LABEL: Final = b"_services"
DOMAIN_LABELS: Final = frozenset({b"b", b"lb"})  # section 11: domain enumeration
ADDITIONAL_MAX: Final = 8  # instances with records in the additional section; more would not fit in a datagram
TXT_BYTES_MAX: Final = 1300  # section 6.2
_PAIR_BYTES_MAX: Final = 255  # of a character string (RFC 1035 section 3.3)


def find_protocol(catalog: Catalog, parsed: ParsedName, rtype: int) -> LookupResult:
    """Look up ``_tcp.<namespace>.svc``, an empty non-terminal that exists while any name below it does."""
    if parsed.protocol == b"udp" and catalog.has_namespace(parsed.namespace):
        return NODATA
    exists = any(type_protocol == parsed.protocol for type_protocol, _ in catalog.types(parsed.namespace))
    return NODATA if exists else NXDOMAIN


def find_type(catalog: Catalog, parsed: ParsedName, rtype: int) -> LookupResult:
    """Look up ``_http._tcp.<namespace>.svc``, which lists the instances of that type in all services."""
    key = (parsed.protocol, parsed.port)
    if key == (b"udp", b"dns-sd"):
        return NODATA if catalog.has_namespace(parsed.namespace) else NXDOMAIN
    services = catalog.services_of_type(parsed.namespace, key, catalog.origin.settings.max_answers)
    if not services:
        return NXDOMAIN
    return list_instances(catalog, services, key) if rtype == codes.PTR else NODATA


def find_meta(catalog: Catalog, parsed: ParsedName, rtype: int) -> LookupResult:
    """Look up a name below ``_dns-sd._udp.<namespace>.svc``.

    ``_services`` lists the service types (section 9). ``b`` and ``lb`` point to the domain itself.
    """
    if not catalog.has_namespace(parsed.namespace) or parsed.host not in (TYPES_LABEL, *DOMAIN_LABELS):
        return NXDOMAIN
    if rtype != codes.PTR:
        return NODATA
    settings = catalog.origin.settings
    domain = browsing_domain(catalog.origin, parsed.namespace)
    if parsed.host in DOMAIN_LABELS:
        return LookupResult(rrset=RRSet(codes.PTR, settings.ttl, [rdata(domain)]))
    types = list(catalog.types(parsed.namespace))[: settings.max_answers]
    return LookupResult(rrset=RRSet(codes.PTR, settings.ttl, [rdata(type_name(key, domain)) for key in types]))


def list_instances(catalog: Catalog, services: Sequence[ServiceRoster], key: ServiceType) -> LookupResult:
    """Return PTR records for the instances of a type in ``services``, up to ``max_answers``.

    The result has no ``roster``, so it is not cached. A caller that looks up a single service may set it.
    """
    settings = catalog.origin.settings
    rrset = RRSet(codes.PTR, settings.ttl, [])
    result = LookupResult(rrset=rrset)
    for roster in services:
        ttl = roster.ttl_cap(settings)
        remaining = settings.max_answers - len(rrset.data)
        instances = _select_instances(roster, key, remaining)
        if instances:
            ttl = roster.ports[key[0]][key[1]].ttls.minimum(ttl)
        owners = (
            [listed_name(roster, key, instance) for instance in instances] if instances else virtual_names(roster, key)
        )
        rrset.ttl = min(rrset.ttl, ttl)
        rrset.data += map(rdata, owners)
        for instance, owner in zip(instances, owners, strict=False):
            if len(result.additional) < ADDITIONAL_MAX * 4:  # up to 4 RRsets per instance: SRV, TXT, A, AAAA
                result.additional += instance_records(roster, instance, key, owner, ttl, settings.txt_meta)
        if len(rrset.data) >= settings.max_answers:
            break
        if instances and len(services) > 1:
            roster.keep_if_sparse(len(instances))
    return result


def find_instance(catalog: Catalog, parsed: ParsedName, rtype: int) -> LookupResult:
    """Look up ``web-0._http._tcp.web.<namespace>.svc``: the SRV and TXT of an instance or a virtual service."""
    roster = catalog.find(parsed.namespace, parsed.service)
    key = (parsed.protocol, parsed.port)
    if roster is None or key not in roster.types():
        return NXDOMAIN
    ttl = roster.ttl_cap(catalog.origin.settings)
    if roster.is_virtual():
        return _virtual(roster, key, rtype, ttl) if parsed.host == roster.name else NXDOMAIN
    host = roster.hosts.get(parsed.host)
    instances = list(host.instances) if isinstance(host, HostGroup) else [] if host is None else [host]
    instances = sorted(
        (candidate for candidate in instances if any(candidate.port_numbers(*key))),
        key=lambda candidate: candidate.spec.id,
    )
    if not instances:
        return NXDOMAIN
    result = LookupResult(roster=roster)
    for instance in instances:
        for rrset in instance_records(roster, instance, key, None, ttl, catalog.origin.settings.txt_meta):
            if rrset.owner is not None:
                result.additional.append(rrset)
            elif rrset.rtype == rtype and result.rrset is None:
                result.rrset = rrset
            elif rrset.rtype == rtype == codes.SRV and result.rrset is not None:
                result.rrset.data += rrset.data
                result.rrset.ttl = min(result.rrset.ttl, rrset.ttl)
    if rtype != codes.SRV:
        result.additional = []
    elif result.rrset is not None:
        result.rrset.data = list(dict.fromkeys(result.rrset.data))  # instances can have the same alias and port
    return result


def instance_records(
    roster: ServiceRoster,
    instance: PublishedInstance,
    key: ServiceType,
    owner: bytes | None,
    ttl_cap: int,
    txt_meta: str,
) -> list[RRSet]:
    """Return the SRV and TXT records of an instance at ``owner``, followed by its address records."""
    spec = instance.spec
    ttl = ttl_cap if spec.dns_ttl is None else min(spec.dns_ttl, ttl_cap)
    target = roster.target_name(instance)
    data = list(roster.srv_data(instance, key, target))
    text = RRSet(codes.TXT, ttl, [rdata(txt_rdata(public_meta(spec.meta, txt_meta)))], owner)
    return [RRSet(codes.SRV, ttl, data, owner), text, *additional_addresses(instance, ttl_cap, target)]


def _virtual(roster: ServiceRoster, key: ServiceType, rtype: int, ttl: int) -> LookupResult:
    if rtype == codes.TXT:
        return LookupResult(rrset=RRSet(codes.TXT, ttl, [rdata(txt_rdata(()))]), roster=roster)
    if rtype != codes.SRV:
        return LookupResult(roster=roster)
    data = [srv_rdata(VIRTUAL_PRIORITY, VIRTUAL_WEIGHT, number, roster.wire) for number in roster.virtual_ports(key)]
    return LookupResult(rrset=RRSet(codes.SRV, ttl, data), roster=roster)


def _select_instances(roster: ServiceRoster, key: ServiceType, count_max: int) -> list[PublishedInstance]:
    rotation = None if roster.is_virtual() else roster.ports.get(key[0], {}).get(key[1])
    return rotation.select_by_priority(count_max) if rotation is not None else []


def browsing_domain(origin: Origin, namespace: bytes) -> bytes:
    """Return the wire name of a namespace."""
    return name.to_wire((namespace, b"svc"))[:-1] + origin.wire


def type_name(key: ServiceType, domain: bytes) -> bytes:
    """Return the wire name ``_PORT._PROTOCOL`` below the wire name ``domain``."""
    protocol, port = key
    return b"%c_%b%c_%b%b" % (len(port) + 1, port, len(protocol) + 1, protocol, domain)


def instance_name(roster: ServiceRoster, key: ServiceType, label: bytes) -> bytes:
    """Return the wire form of a service instance name (section 4.1)."""
    return bytes((len(label),)) + label + type_name(key, roster.wire)


def listed_name(roster: ServiceRoster, key: ServiceType, instance: PublishedInstance) -> bytes:
    """Return the name under which an instance is listed. Use its short unique label if the hostname is too long."""
    owner = instance_name(roster, key, roster.target(instance))
    return owner if is_valid_length(owner) else instance_name(roster, key, instance.unique_label)


def virtual_names(roster: ServiceRoster, key: ServiceType) -> list[bytes]:
    """Return the DNS-SD instance name of a virtual service, which is listed as a single instance named after itself.

    The result is empty if that name is too long.
    """
    return list(filter(is_valid_length, [instance_name(roster, key, roster.name)]))


def is_valid_length(wire: bytes) -> bool:
    """Return whether a wire name has at most 255 octets."""
    return len(wire) <= name.NAME_BYTES_MAX


def txt_rdata(pairs: Iterable[tuple[str, str]]) -> bytes:
    """Encode ``meta`` as TXT RDATA, with one ``key=value`` string per pair (section 6.3), as many as fit.

    Pairs that are too long, or whose key is not printable ASCII without ``=`` (section 6.4), are skipped. If no pair
    remains, the RDATA is one empty string (section 6.1).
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
