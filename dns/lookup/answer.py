"""From a question to the sections of its answer, by the table in DESIGN section 7.

Pure. Sources: Kubernetes DNS-Based Service Discovery 1.1.0; RFC 1034 section 4.3.2; RFC 2308 (negatives); RFC 8020
(empty non-terminals); RFC 8482 (ANY); RFC 2782 (SRV); RFC 9460 (SVCB, HTTPS); RFC 6763
(browsing).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from discovery import limits
from discovery.dns.lookup import consul, dnssd, svcb
from discovery.dns.lookup.records import NXDOMAIN, NODATA, LookupResult, host_records, address_records, additional_addresses
from discovery.dns.protocol import codes, name
from discovery.dns.protocol.name import Kind, Labels, ParsedName
from discovery.dns.protocol.sections import Response, RRSet
from discovery.dns.zone import catalog, reverse
from discovery.dns.zone.catalog import Catalog, Origin
from discovery.dns.zone.instance import rdata, srv_rdata
from discovery.dns.zone.service import DNSSD_PROTOCOLS, VIRTUAL_PRIORITY, VIRTUAL_WEIGHT, ServiceView
from discovery.model import Port

_WITHOUT_RECORDS: Final = frozenset({Kind.EMPTY_NON_TERMINAL, Kind.NAMESPACE, Kind.PROTOCOL, Kind.BROWSE_PROTOCOL, Kind.NONEXISTENT})


def resolve(catalogue: Catalog, labels: Labels, rtype: int) -> Response:
    """The answer for a name in lower-case labels and a type, class IN.

    1. in the zone, or in that with names in Consul's form: by its grammar;
    2. a reverse name: from the registered addresses;
    3. else outside.
    """
    origin = catalogue.origin.enclosing_zone(labels)
    if origin is not None:  # 1
        return _resolve_in_zone(catalogue, origin, labels, rtype)
    if reverse.is_reverse(labels):  # 2
        return _resolve_reverse(catalogue, labels, rtype)
    return _resolve_out_of_zone(catalogue.origin, labels)  # 3


def is_in_zone(origin: Origin, labels: Labels) -> bool:
    """Whether the name is that of a zone of ours or below it."""
    return origin.enclosing_zone(labels) is not None


def _resolve_in_zone(catalogue: Catalog, origin: Origin, labels: Labels, rtype: int) -> Response:
    """Follow aliases as long as they stay in our zones, at most ``CNAME_CHAIN_MAX`` of them.

    A longer chain, or a loop, ends with what was found so far: a resolver that wants to goes on by itself.
    """
    chain: list[RRSet] = []
    owner = None
    while len(chain) < limits.CNAME_CHAIN_MAX:
        found, has_records = _find(catalogue, origin, labels[: -origin.label_count], rtype)
        if found.cname is None:
            return _build_response(catalogue, origin, found, rtype, chain, owner, has_records)
        labels = name.from_text(found.cname)
        target = name.to_wire(labels)
        chain.append(RRSet(codes.CNAME, found.cname_ttl, [rdata(target)], owner))
        owner = target
        inside = catalogue.origin.enclosing_zone(labels)
        if rtype in (codes.CNAME, codes.ANY) or inside is None:
            break
        origin = inside
    return Response(answer=chain)


def _find(catalogue: Catalog, origin: Origin, below: Labels, rtype: int) -> tuple[LookupResult, bool]:
    """What stands at a name below the apex of ``origin``, and whether the name can have records at all."""
    if not below:
        return _apex(catalogue, origin, rtype), True
    if origin is catalogue.origin:
        place = name.parse(below)
        return _LOOKUPS[place.kind](catalogue, place, rtype), place.kind not in _WITHOUT_RECORDS
    if below == name.CONSUL_NS_LABELS:
        return _server_addresses(origin, rtype), True
    found = consul.find(catalogue, below, rtype)
    return found, found is not NODATA


def _build_response(
    catalogue: Catalog, origin: Origin, found: LookupResult, rtype: int, chain: list[RRSet], owner: bytes | None,
    has_records: bool,
) -> Response:  # fmt: skip
    """The answer once no alias is left: records, "no such type" or "no such name"."""
    if found.refused:
        return Response(rcode=codes.REFUSED, authoritative=False, ede=codes.EDE_NOT_SUPPORTED)
    rrset = found.rrset
    if rtype == codes.ANY and found.exists and has_records and (rrset is None or not rrset.data):
        rrset = RRSet(codes.HINFO, origin.settings.ttl, [catalog.HINFO_RFC8482])  # RFC 8482 section 4.2
    if rrset is None or not rrset.data:
        rcode = codes.NOERROR if found.exists else codes.NXDOMAIN  # of the last name: RFC 2308 section 2.1
        view = found.view if not chain else None
        soa = _soa(catalogue, origin, origin.wire)
        return Response(rcode=rcode, answer=chain, authority=[soa], view=view, negative=True)
    rrset.owner = owner
    view = found.view if not chain else None
    return Response(answer=[*chain, rrset], additional=found.additional, view=view)


def _soa(catalogue: Catalog, origin: Origin, apex: bytes | None, ttl: int = catalog.NEGATIVE_TTL_S) -> RRSet:
    return RRSet(codes.SOA, ttl, [origin.soa(catalogue.serial)], apex)


def _apex(catalogue: Catalog, origin: Origin, rtype: int) -> LookupResult:
    ttl = origin.settings.ttl
    if rtype in (codes.SOA, codes.ANY):
        return LookupResult(rrset=_soa(catalogue, origin, None, ttl))
    if rtype == codes.NS:
        return LookupResult(rrset=RRSet(codes.NS, ttl, [rdata(origin.ns)]), additional=_ns_addresses(origin))
    return NODATA


def _ns_addresses(origin: Origin) -> list[RRSet]:
    sets = [(rtype, origin.ns_addresses.of_type(rtype)) for rtype in catalog.ADDRESS_TYPES]
    return [RRSet(rtype, origin.settings.ttl, rotor.select(len(rotor)), origin.ns) for rtype, rotor in sets if rotor]


def _version(catalogue: Catalog, place: ParsedName, rtype: int) -> LookupResult:
    if rtype != codes.TXT:
        return NODATA
    text = bytes((len(catalog.SPEC_VERSION),)) + catalog.SPEC_VERSION
    return LookupResult(rrset=RRSet(codes.TXT, catalog.VERSION_TTL_S, [rdata(text)]))


def _name_server(catalogue: Catalog, place: ParsedName, rtype: int) -> LookupResult:
    return _server_addresses(catalogue.origin, rtype)


def _server_addresses(origin: Origin, rtype: int) -> LookupResult:
    return address_records(origin.settings, origin.ns_addresses, rtype, origin.settings.ttl, None)


def _empty_non_terminal(catalogue: Catalog, place: ParsedName, rtype: int) -> LookupResult:
    return NODATA


def _nonexistent(catalogue: Catalog, place: ParsedName, rtype: int) -> LookupResult:
    return NXDOMAIN


def _namespace(catalogue: Catalog, place: ParsedName, rtype: int) -> LookupResult:
    return NODATA if catalogue.has_namespace(place.namespace) else NXDOMAIN


def _service(catalogue: Catalog, place: ParsedName, rtype: int) -> LookupResult:
    view = catalogue.find(place.namespace, place.service)
    if view is None:
        return NXDOMAIN
    ttl = view.ttl_cap(catalogue.origin.settings.ttl)
    alias = view.external_name()
    if alias is not None:
        return LookupResult(cname=alias, cname_ttl=ttl)
    if rtype == codes.SRV:
        return (
            _virtual_srv(catalogue, view, view.settings.ports if view.settings else ())
            if view.is_virtual()
            else (_headless_srv(catalogue, view, None, None))
        )
    if rtype in svcb.TYPES:
        return svcb.find(view, rtype, None, ttl, catalogue.origin.settings.max_answers)
    addresses = view.virtual if view.is_virtual() else view.addresses
    return address_records(catalogue.origin.settings, addresses, rtype, ttl, view)


def _host(catalogue: Catalog, place: ParsedName, rtype: int) -> LookupResult:
    view = catalogue.find(place.namespace, place.service)
    there = view.hosts.get(place.host) if view is not None else None
    if view is None or there is None:
        return NXDOMAIN
    ttl = view.ttl_cap(catalogue.origin.settings.ttl)
    return host_records(catalogue.origin.settings, there, rtype, ttl, view)


def _protocol(catalogue: Catalog, place: ParsedName, rtype: int) -> LookupResult:
    view = catalogue.find(place.namespace, place.service)
    if view is None:
        return NXDOMAIN
    if view.is_virtual():
        return LookupResult(view=view) if any(_virtual_ports(view, place.protocol, None)) else NXDOMAIN
    return LookupResult(view=view) if place.protocol in view.ports else NXDOMAIN


def _port(catalogue: Catalog, place: ParsedName, rtype: int) -> LookupResult:
    view = catalogue.find(place.namespace, place.service)
    if view is None:
        return NXDOMAIN
    key = (place.protocol, place.port)
    ports = list(_virtual_ports(view, *key)) if view.is_virtual() else ()
    if not ports and (view.is_virtual() or place.port not in view.ports.get(place.protocol, ())):
        return NXDOMAIN
    if rtype == codes.PTR and place.protocol in DNSSD_PROTOCOLS:
        found = dnssd.list_instances(catalogue, (view,), key)
        found.view = view
        return found
    if rtype == codes.SVCB:
        settings = catalogue.origin.settings
        return svcb.find(view, rtype, key, view.ttl_cap(settings.ttl), settings.max_answers)
    if rtype != codes.SRV:
        return LookupResult(view=view)
    return _virtual_srv(catalogue, view, ports) if view.is_virtual() else _headless_srv(catalogue, view, *key)


def _virtual_ports(view: ServiceView, protocol: bytes, port: bytes | None) -> Iterable[Port]:
    for own in view.settings.ports if view.settings is not None else ():
        if own.name and own.protocol.encode() == protocol and port in (None, own.name.encode()):
            yield own


def _virtual_srv(catalogue: Catalog, view: ServiceView, ports: Iterable[Port]) -> LookupResult:
    """One record for each named port; the target is the service itself (section 2.3.2)."""
    origin = catalogue.origin
    ttl = view.ttl_cap(origin.settings.ttl)
    numbers = dict.fromkeys(port.port for port in ports if port.name)
    data = [srv_rdata(VIRTUAL_PRIORITY, VIRTUAL_WEIGHT, number, view.wire) for number in numbers]
    found = [(rtype, view.virtual.of_type(rtype)) for rtype in catalog.ADDRESS_TYPES]
    additional = [RRSet(rtype, ttl, rotor.select(len(rotor)), view.wire) for rtype, rotor in found if rotor]
    return LookupResult(rrset=RRSet(codes.SRV, ttl, data[: origin.settings.max_answers]), additional=additional, view=view)


def _headless_srv(catalogue: Catalog, view: ServiceView, protocol: bytes | None, port: bytes | None) -> LookupResult:
    """One record for each published instance and named port, all or the one asked for (section 2.4.2)."""
    count_max = catalogue.origin.settings.max_answers
    ttl = view.ttl_cap(catalogue.origin.settings.ttl)
    rotor = view.with_named_ports if protocol is None or port is None else view.ports[protocol][port]
    data: list[bytes] = []
    additional: list[RRSet] = []
    for member in rotor.select_by_priority(count_max):
        target = view.target(member)
        owner = bytes((len(target),)) + target + view.wire
        spec = member.spec
        for number in dict.fromkeys(member.port_numbers(protocol, port)):
            data.append(srv_rdata(spec.priority, spec.weight, number, owner))
        additional += additional_addresses(member, ttl, owner)
        if len(data) >= count_max:
            break
    rrset = RRSet(codes.SRV, rotor.ttls.minimum(ttl), data[:count_max])
    return LookupResult(rrset=rrset, additional=additional, view=view)


def _resolve_reverse(catalogue: Catalog, labels: Labels, rtype: int) -> Response:
    """A name under ``in-addr.arpa`` or ``ip6.arpa``.

    1. a reverse zone of ours has an apex with SOA and NS;
    2. a registered address answers, wherever it is;
    3. above a registered address is an empty non-terminal; outside our zones that is not ours to say, as above them;
    4. anything else does not exist: with our SOA inside our zones, without one outside them.
    """
    origin = catalogue.origin
    apex = origin.reverse_zone(labels)
    if labels == apex:  # 1
        found = _apex(catalogue, origin, rtype)
        return _build_reverse_response(catalogue, found, apex)
    prefix = reverse.parse(labels)
    address = prefix.address() if prefix is not None else None
    pointers = catalogue.ptr_names(address) if address is not None else None
    if pointers is not None:  # 2
        found = LookupResult(rrset=_ptr_rrset(catalogue, pointers) if rtype in (codes.PTR, codes.ANY) else None)
        return _build_reverse_response(catalogue, found, apex)
    above = prefix is not None and prefix.bits < prefix.address_bits and catalogue.has_address_below(prefix)
    if above or labels in origin.ancestors:  # 3
        return _build_reverse_response(catalogue, NODATA, apex) if apex is not None else _resolve_out_of_zone(origin, labels)
    answer = _build_reverse_response(catalogue, NXDOMAIN, apex)  # 4
    if apex is None:
        answer.authoritative, answer.ede = False, codes.EDE_NOT_AUTHORITATIVE
    return answer


def _build_reverse_response(catalogue: Catalog, found: LookupResult, apex: Labels | None) -> Response:
    if found.rrset is not None:
        return Response(answer=[found.rrset], additional=found.additional)
    rcode = codes.NOERROR if found.exists else codes.NXDOMAIN
    authority = [_soa(catalogue, catalogue.origin, name.to_wire(apex))] if apex is not None else []
    return Response(rcode=rcode, authority=authority, negative=True)


def _ptr_rrset(catalogue: Catalog, pointers: reverse.PtrNames) -> RRSet:
    origin = catalogue.origin
    ttl = pointers.ttls.minimum(origin.settings.ttl)
    data = []
    for text in pointers.first(limits.DNS_PTR_NAMES_MAX):
        service, namespace = text.split(b".")[-2:]
        view = catalogue.find(namespace, service)
        ttl = view.ttl_cap(ttl) if view is not None else ttl
        data.append(rdata(name.to_wire(catalog.ptr_target(text, origin))))
    return RRSet(codes.PTR, ttl, data)


def _resolve_out_of_zone(origin: Origin, labels: Labels) -> Response:
    """Names that are nobody's here.

    A single label does not exist: every unknown short name ends in one, and REFUSED there costs musl 5 s and turns
    "not found" into "temporary failure" elsewhere. Not so the parents of our zones: they exist, or our zones would
    not (RFC 8020), but what they hold is not ours to say.
    """
    absent = len(labels) == 1 and labels not in origin.ancestors
    rcode = codes.NXDOMAIN if absent else codes.REFUSED
    return Response(rcode=rcode, authoritative=False, ede=codes.EDE_NOT_AUTHORITATIVE)


_LOOKUPS: Final[dict[Kind, Callable[[Catalog, ParsedName, int], LookupResult]]] = {
    Kind.VERSION: _version,
    Kind.NAME_SERVER: _name_server,
    Kind.EMPTY_NON_TERMINAL: _empty_non_terminal,
    Kind.NAMESPACE: _namespace,
    Kind.SERVICE: _service,
    Kind.HOST: _host,
    Kind.PROTOCOL: _protocol,
    Kind.PORT: _port,
    Kind.BROWSE_PROTOCOL: dnssd.find_protocol,
    Kind.BROWSE_TYPE: dnssd.find_type,
    Kind.BROWSE_META: dnssd.find_meta,
    Kind.BROWSE_INSTANCE: dnssd.find_instance,
    Kind.NONEXISTENT: _nonexistent,
}
