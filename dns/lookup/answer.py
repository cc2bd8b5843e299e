"""Resolves a name and type to the sections of a response. No I/O.

The *main zone* has Kubernetes-style names, and the optional *Consul zone* has Consul's. A *roster* is one service,
indexed for lookups. A service resolves to its instances (headless), to its own IPs (virtual) or to a CNAME (external).
A caller whose host balances service addresses gets that of a headless service in place of its instances' addresses.
A name whose instances all have host names as their addresses is a CNAME too. If tags or a selection policy choose
among the instances, :mod:`discovery.dns.lookup.selected` builds the records. If there is no local candidate,
:mod:`discovery.dns.lookup.failover` repeats the lookup in the rosters of other sites.

``docs/reference/dns.md`` lists the names and records. Sources: Kubernetes DNS-Based Service Discovery 1.1.0, RFC 1034
section 4.3.2, RFC 2308 (negative responses), RFC 8020 (empty non-terminals), RFC 8482 (ANY), RFC 2782 (SRV), RFC 9460
(SVCB and HTTPS) and RFC 6763 (DNS-SD).
"""

from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from discovery.base import limits
from discovery.dns import mounted
from discovery.dns.lookup import clusterset, cname_chain, dnssd, failover, free_names, selected, svcb
from discovery.dns.lookup.records import (
    NODATA,
    NXDOMAIN,
    LookupResult,
    address_records,
    all_addresses,
    external_cname,
    host_records,
    port_records,
)
from discovery.dns.protocol import codes, name
from discovery.dns.protocol.name import Kind, Labels, ParsedName
from discovery.dns.protocol.sections import Response, RRSet
from discovery.dns.zone import reverse
from discovery.dns.zone.build import IndexIncomplete
from discovery.dns.zone.catalog import (
    ADDRESS_TYPES,
    HINFO_RFC8482,
    SPEC_VERSION,
    VERSION_TTL_S,
    Catalog,
    has_failover_instances,
    has_namespace,
    ptr_target,
    stored_label,
)
from discovery.dns.zone.instance import address_rdata, rdata, srv_rdata
from discovery.dns.zone.mirrors import SiteRoster, may_fail_over
from discovery.dns.zone.origin import NEGATIVE_TTL_S, Origin
from discovery.dns.zone.service import DNSSD_PROTOCOLS, VIRTUAL_PRIORITY, VIRTUAL_WEIGHT, ServiceRoster
from discovery.dns.zone.service_addresses import NO_OFFER

_WITHOUT_RECORDS: Final = frozenset(
    {
        Kind.EMPTY_NON_TERMINAL,
        Kind.NAMESPACE,
        Kind.PROTOCOL,
        Kind.TAG_ROOT,
        Kind.TAGGED_PROTOCOL,
        Kind.SITE_ROOT,
        Kind.BROWSE_PROTOCOL,
        Kind.NONEXISTENT,
    }
)


def resolve(catalog: Catalog, labels: Labels, rtype: int) -> Response:
    """Like :func:`try_resolve`, but complete the indexes that the lookup needs, however long that takes."""
    while True:
        try:
            return try_resolve(catalog, labels, rtype)
        except IndexIncomplete as error:
            while not error.build.is_done:
                error.build.step()


def try_resolve(catalog: Catalog, labels: Labels, rtype: int) -> Response:
    """Return the response to a class IN query, or raise :class:`IndexIncomplete`. ``labels`` must be in lower case.

    1. A name in a local zone is resolved by that zone's grammar, or as an alias or static record.
    2. A reverse name is resolved from the registered addresses.
    3. For any other name this server is not authoritative.
    """
    origin = catalog.origin.enclosing_zone(labels)
    if origin is not None:  # 1
        return _resolve_in_zone(catalog, origin, labels, rtype)
    if reverse.is_reverse(labels):  # 2
        return _resolve_reverse_chain(catalog, labels, rtype)
    return _resolve_out_of_zone(catalog.origin, labels)  # 3


def depends_on_copy(response: Response) -> bool:
    """Return whether a response is about a name that this server is responsible for."""
    return response.ede != codes.EDE_NOT_AUTHORITATIVE


def not_ready() -> Response:
    """Return the response of a server without a usable copy. It makes a resolver ask its next server."""
    return Response(rcode=codes.SERVFAIL, authoritative=False, ede=codes.EDE_NOT_READY)


def is_in_zone(origin: Origin, labels: Labels) -> bool:
    """Return whether the name is static, or in a local zone other than a reverse zone."""
    return origin.enclosing_zone(labels) is not None


def _resolve_in_zone(catalog: Catalog, origin: Origin, labels: Labels, rtype: int) -> Response:
    """Resolve a name, following CNAMEs within the local zones. A chain without an end gets SERVFAIL.

    The response has up to ``CNAME_CHAIN_MAX`` CNAMEs. A resolver can continue from there.
    """
    result, has_records = _find(catalog, origin, labels, rtype)
    if result.cname is None:
        return _build_response(catalog, origin, result, rtype, chain=[], owner=None, has_records=has_records)

    links = cname_chain.follow(catalog, cname_chain.Link(labels, origin, result, has_records), rtype, _find)
    if links is None:
        return Response(rcode=codes.SERVFAIL, authoritative=False, ede=codes.EDE_OTHER)
    chain: list[RRSet] = []
    owner = None
    links_max = 1 if rtype in (codes.CNAME, codes.ANY) else limits.CNAME_CHAIN_MAX  # the CNAME itself answers these
    for link in links[:links_max]:
        if link.result.cname is None:
            return _build_response(catalog, link.origin, link.result, rtype, chain, owner, link.has_records)
        chain.append(RRSet(codes.CNAME, link.result.cname_ttl, [rdata(link.result.cname)], owner))
        owner = link.result.cname
    return Response(answer=chain)


def _find(catalog: Catalog, origin: Origin, labels: Labels, rtype: int) -> tuple[LookupResult, bool]:
    """Look up a name in its zone. Return the result, and whether the name can own records at all."""
    if origin.is_extra:
        return _find_in_extra_zone(catalog, origin, labels, rtype)
    relative = labels[: -origin.label_count]
    if not relative:
        return _apex(catalog, origin, rtype), True

    if origin is catalog.origin:
        parsed = name.parse(relative)
        if parsed is name.NONEXISTENT and free_names.may_exist(catalog, relative):
            return free_names.find(catalog, origin, labels, rtype, _lookup)
        result = _LOOKUPS[parsed.kind](catalog, parsed, rtype)
        if result is NXDOMAIN and b"_" in parsed.service:
            result = _under_consul_name(catalog, parsed, rtype)
        is_partial_tag = parsed.tags and result is NODATA
        return result, parsed.kind not in _WITHOUT_RECORDS and not is_partial_tag

    if origin is catalog.origin.clusterset:
        result = _find_in_clusterset(catalog, origin, relative, rtype)
        return result, result is not NODATA

    # Only the Consul zone is left.
    if relative == name.CONSUL_NS_LABELS:
        return _server_addresses(origin, rtype), True
    result = _find_in_consul_zone(catalog, origin, relative, rtype)
    return result, result is not NODATA


def _find_nothing(catalog: Catalog, zone: Origin, relative: Labels, rtype: int) -> LookupResult:
    return NXDOMAIN


_find_in_consul_zone: Final = mounted.function("find_in_consul_zone", _find_nothing)


def _find_in_clusterset(catalog: Catalog, origin: Origin, relative: Labels, rtype: int) -> LookupResult:
    if len(relative) > 1 and relative[-1] == b"svc":
        return clusterset.find(catalog, origin, relative[:-1], rtype)
    kind = name.parse(relative).kind
    if kind is Kind.VERSION:
        return _version_record(clusterset.SPEC_VERSION) if rtype == codes.TXT else LookupResult()
    if kind is Kind.NAME_SERVER:
        return _server_addresses(origin, rtype)
    return NODATA if kind is Kind.EMPTY_NON_TERMINAL else NXDOMAIN


def _find_in_extra_zone(catalog: Catalog, origin: Origin, labels: Labels, rtype: int) -> tuple[LookupResult, bool]:
    """Like :func:`_find`. The apex has generated SOA and NS records, unless a zone file has them."""
    if labels == origin.labels and rtype in (codes.SOA, codes.NS, codes.ANY):
        if rtype == codes.ANY:
            rtype = codes.SOA
        if rtype not in catalog.origin.static.names.get(origin.name, ()):
            return _apex(catalog, origin, rtype), True
    return free_names.find(catalog, origin, labels, rtype, _lookup)


def _lookup(catalog: Catalog, parsed: ParsedName, rtype: int) -> LookupResult:
    return _LOOKUPS[parsed.kind](catalog, parsed, rtype)


def _under_consul_name(catalog: Catalog, parsed: ParsedName, rtype: int) -> LookupResult:
    """Look up a name in the service that the Consul API registered as ``parsed.service``, which has another label.

    A service with exactly that name takes precedence. It can appear at any time, so the result is not cached.
    """
    label = stored_label(parsed.namespace, parsed.service)
    if label == parsed.service or catalog.find(parsed.namespace, parsed.service) is not None:
        return NXDOMAIN
    result = _LOOKUPS[parsed.kind](catalog, replace(parsed, service=label), rtype)
    result.roster = None
    return result


def _build_response(
    catalog: Catalog,
    origin: Origin,
    result: LookupResult,
    rtype: int,
    chain: list[RRSet],
    owner: bytes | None,
    has_records: bool,
) -> Response:
    """Build the response for the last name of a CNAME chain: records, NODATA or NXDOMAIN."""
    if result.refused:
        return Response(rcode=codes.REFUSED, authoritative=False, ede=codes.EDE_NOT_SUPPORTED)
    roster = None if chain else result.roster  # a chain depends on more than one roster, so it is not cached
    rrset = result.rrset
    if rtype == codes.ANY and result.exists and has_records and (rrset is None or not rrset.data):
        rrset = RRSet(codes.HINFO, origin.settings.ttl, [HINFO_RFC8482])  # RFC 8482 section 4.2

    if rrset is None or not rrset.data:
        rcode = codes.NOERROR if result.exists else codes.NXDOMAIN  # RFC 2308 section 2.1: refers to the last name
        fixed = free_names.fixed_authority(catalog.origin, origin) if origin.is_extra else None
        authority = [_soa(catalog, origin, origin.wire)] if fixed is None else fixed
        extra = result.additional if rrset is None else []
        response = Response(rcode, chain, authority, extra, roster=roster, negative=fixed is None)
    else:
        rrset.owner = owner
        response = Response(answer=[*chain, rrset], additional=result.additional, roster=roster)
    response.is_free_name = result.is_free_name
    response.is_provisional = result.is_provisional
    return response


def _soa(catalog: Catalog, origin: Origin, apex: bytes | None, ttl: int = NEGATIVE_TTL_S) -> RRSet:
    return RRSet(codes.SOA, ttl, [origin.soa(catalog.serial)], apex)


def _apex(catalog: Catalog, origin: Origin, rtype: int) -> LookupResult:
    ttl = origin.settings.ttl
    if rtype in (codes.SOA, codes.ANY):
        return LookupResult(rrset=_soa(catalog, origin, None, ttl))
    if rtype == codes.NS:
        additional = all_addresses(origin.ns_addresses, ttl, origin.ns)
        return LookupResult(rrset=RRSet(codes.NS, ttl, [rdata(origin.ns)]), additional=additional)
    return NODATA


def _version(catalog: Catalog, parsed: ParsedName, rtype: int) -> LookupResult:
    return _version_record(SPEC_VERSION) if rtype == codes.TXT else NODATA


def _version_record(version: bytes) -> LookupResult:
    return LookupResult(rrset=RRSet(codes.TXT, VERSION_TTL_S, [rdata(bytes((len(version),)) + version)]))


def _name_server(catalog: Catalog, parsed: ParsedName, rtype: int) -> LookupResult:
    return _server_addresses(catalog.origin, rtype)


def _server_addresses(origin: Origin, rtype: int) -> LookupResult:
    return address_records(origin.settings, origin.ns_addresses, rtype, origin.settings.ttl, None)


def _empty_non_terminal(catalog: Catalog, parsed: ParsedName, rtype: int) -> LookupResult:
    return NODATA


def _nonexistent(catalog: Catalog, parsed: ParsedName, rtype: int) -> LookupResult:
    return NXDOMAIN


def _namespace(catalog: Catalog, parsed: ParsedName, rtype: int) -> LookupResult:
    return NODATA if has_namespace(catalog, parsed.namespace) else NXDOMAIN


def _with_service_address(catalog: Catalog, parsed: ParsedName, rtype: int) -> LookupResult:
    """Look up the name of a service. With a service address, it exists even without instances."""
    offer = NO_OFFER if catalog.offers is None else catalog.offers.find(parsed.namespace, parsed.service)
    if offer.roster is None or rtype not in ADDRESS_TYPES:
        result = _with_failover(catalog, parsed, rtype)
        if offer.roster is not None and not result.exists:
            result = LookupResult(roster=offer.roster)
    elif rtype == codes.A:
        ttl = offer.roster.ttl_cap(catalog.origin.settings)
        result = LookupResult(rrset=RRSet(codes.A, ttl, [address_rdata(offer.address)]), roster=offer.roster)
    else:
        result = LookupResult(roster=offer.roster)
    return replace(result, roster=None, is_provisional=True) if offer.is_provisional and rtype == codes.A else result


def _with_failover(catalog: Catalog, parsed: ParsedName, rtype: int) -> LookupResult:
    """Look up a name that selects instances. For a virtual or external service, only tag queries do."""
    roster = catalog.find(parsed.namespace, parsed.service)
    if roster is None:
        return NXDOMAIN
    lookup = _ROSTER_LOOKUPS[parsed.kind]
    settings = roster.settings
    if settings is not None and roster.failover and (parsed.tags or settings.type == "headless"):
        return failover.find(catalog, roster, lambda source: lookup(catalog, source, parsed, rtype))
    return lookup(catalog, roster, parsed, rtype)


def _service(catalog: Catalog, roster: ServiceRoster, parsed: ParsedName, rtype: int) -> LookupResult:
    ttl = roster.ttl_cap(catalog.origin.settings)
    alias = roster.external_name()
    if alias is not None:
        return external_cname(alias, ttl)
    if roster.selects() and not roster.is_virtual():
        pool = roster.selector(catalog.origin).pool(())
        if pool:
            return selected.service(catalog.origin.settings, roster, pool, rtype)

    addresses = roster.virtual if roster.is_virtual() else roster.addresses
    if rtype == codes.SRV and (roster.with_ports or not addresses.is_alias()):
        return _virtual_srv(catalog, roster, None) if roster.is_virtual() else _headless_srv(catalog, roster, None)
    if rtype in svcb.TYPES and not addresses.is_alias():
        return svcb.find(roster, rtype, None, ttl, catalog.origin.settings.max_answers)
    return address_records(catalog.origin.settings, addresses, rtype, ttl, roster)


def _host(catalog: Catalog, parsed: ParsedName, rtype: int) -> LookupResult:
    return _host_in(catalog, catalog.find(parsed.namespace, parsed.service), parsed, rtype)


def _site(catalog: Catalog, parsed: ParsedName, rtype: int) -> LookupResult:
    """Look up ``_site`` or a name below it. They exist for the sites in the failover list, and hold the SRV targets."""
    local = catalog.find(parsed.namespace, parsed.service)
    site = parsed.site.decode("latin-1")
    if local is None:
        return NXDOMAIN
    if parsed.kind is Kind.SITE_ROOT:
        return NODATA if has_failover_instances(catalog, local) else NXDOMAIN
    if not may_fail_over(local.failover, site):
        return NXDOMAIN
    roster = catalog.find_mirror(parsed.namespace, parsed.service, site)
    if roster is None or parsed.kind is Kind.SITE_HOST:
        return _host_in(catalog, roster, parsed, rtype)
    return _service(catalog, roster, parsed, rtype)


def _host_in(catalog: Catalog, roster: ServiceRoster | None, parsed: ParsedName, rtype: int) -> LookupResult:
    host = roster.hosts.get(parsed.host) if roster is not None else None
    if roster is None or host is None:
        return NXDOMAIN
    ttl = roster.ttl_cap(catalog.origin.settings)
    return host_records(catalog.origin.settings, host, rtype, ttl, roster)


def _protocol(catalog: Catalog, roster: ServiceRoster, parsed: ParsedName, rtype: int) -> LookupResult:
    if roster.settings is not None and roster.is_virtual():
        protocols = {port.protocol.encode() for port in roster.settings.ports if port.name}
        return LookupResult(roster=roster) if parsed.protocol in protocols else NXDOMAIN
    return LookupResult(roster=roster) if parsed.protocol in roster.ports else NXDOMAIN


def _port(catalog: Catalog, roster: ServiceRoster, parsed: ParsedName, rtype: int) -> LookupResult:
    key = (parsed.protocol, parsed.port)
    exists = roster.virtual_ports(key) if roster.is_virtual() else parsed.port in roster.ports.get(parsed.protocol, ())
    if not exists:
        return NXDOMAIN
    if rtype == codes.PTR and parsed.protocol in DNSSD_PROTOCOLS and not isinstance(roster, SiteRoster):
        result = dnssd.list_instances(catalog, (roster,), key)
        result.roster = roster
        return result
    if roster.selects() and not roster.is_virtual():
        pool = roster.selector(catalog.origin).pool(())
        if pool:
            return selected.port(catalog.origin.settings, roster, pool, rtype, key)

    if rtype == codes.SVCB:
        settings = catalog.origin.settings
        return svcb.find(roster, rtype, key, roster.ttl_cap(settings), settings.max_answers)
    if rtype != codes.SRV:
        return LookupResult(roster=roster)
    return _virtual_srv(catalog, roster, key) if roster.is_virtual() else _headless_srv(catalog, roster, key)


def _tagged(catalog: Catalog, roster: ServiceRoster, parsed: ParsedName, rtype: int) -> LookupResult:
    """Look up ``_tag`` or a name below it. These names list instances, even for a virtual service."""
    if parsed.kind is Kind.TAG_ROOT:
        return LookupResult(roster=roster)
    selector = roster.selector(catalog.origin)
    settings = catalog.origin.settings
    pool = selector.pool(parsed.tags)
    if pool is None:
        is_empty_non_terminal = parsed.kind is Kind.TAGGED_SERVICE and selector.has_name_below(parsed.tags)
        return NODATA if is_empty_non_terminal else NXDOMAIN
    if parsed.kind is Kind.TAGGED_SERVICE:
        return selected.service(settings, roster, pool, rtype)
    if parsed.kind is Kind.TAGGED_PROTOCOL:
        has_protocol = any(protocol == parsed.protocol for protocol, _ in pool.ports())
        return LookupResult(roster=roster) if has_protocol else NXDOMAIN
    key = (parsed.protocol, parsed.port)
    return selected.port(settings, roster, pool, rtype, key) if key in pool.ports() else NXDOMAIN


def _virtual_srv(catalog: Catalog, roster: ServiceRoster, key: tuple[bytes, bytes] | None) -> LookupResult:
    """Return one SRV record per named port, with the service as its target (Kubernetes specification 2.3.2).

    ``key`` is the protocol and name of one port, or ``None`` for all. If no port has a name, the unnamed ones are used.
    """
    origin = catalog.origin
    ttl = roster.ttl_cap(origin.settings)
    ports = roster.settings.ports if roster.settings is not None else ()
    numbers = roster.virtual_ports(key) or dict.fromkeys(port.port for port in ports)
    data = [srv_rdata(VIRTUAL_PRIORITY, VIRTUAL_WEIGHT, number, roster.wire) for number in numbers]
    additional = all_addresses(roster.virtual, ttl, roster.wire)
    return LookupResult(
        rrset=RRSet(codes.SRV, ttl, data[: origin.settings.max_answers]), additional=additional, roster=roster
    )


def _headless_srv(catalog: Catalog, roster: ServiceRoster, key: tuple[bytes, bytes] | None) -> LookupResult:
    """Return one SRV record per published instance and named port (Kubernetes specification 2.4.2).

    ``key`` is the protocol and name of one port. If it is ``None``, all named ports are included, and the unnamed
    ports of each instance that has no named one.
    """
    count_max = catalog.origin.settings.max_answers
    ttl = roster.ttl_cap(catalog.origin.settings)
    if key is None:
        rotation = roster.with_ports
    else:
        protocol, port_name = key
        rotation = roster.ports[protocol][port_name]
    instances = rotation.select_by_priority(count_max)
    data, additional = port_records(roster, instances, key, ttl, count_max, roster.srv_data)
    return LookupResult(rrset=RRSet(codes.SRV, rotation.ttls.minimum(ttl), data), additional=additional, roster=roster)


def _resolve_reverse_chain(catalog: Catalog, labels: Labels, rtype: int, depth: int = 0) -> Response:
    """Resolve a reverse name from the registry and the static records, and follow a local CNAME (RFC 2317)."""
    main = catalog.origin
    response = _resolve_reverse(catalog, labels, rtype)
    if not main.static.names:
        return response
    response = free_names.with_static_reverse(main, labels, rtype, response)
    is_cname = response.answer and response.answer[0].rtype == codes.CNAME
    if not is_cname or rtype in (codes.CNAME, codes.ANY):
        return response
    if depth == limits.CNAME_CHAIN_MAX:
        return Response(rcode=codes.SERVFAIL, authoritative=False)

    cname = response.answer[0]
    owner = cname.data[0][2:]  # without RDLENGTH
    target = name.from_wire(owner)
    zone = main.enclosing_zone(target)
    if zone is not None:
        rest = _resolve_in_zone(catalog, zone, target, rtype)
    elif reverse.is_reverse(target):
        rest = _resolve_reverse_chain(catalog, target, rtype, depth + 1)
        is_elsewhere = free_names.is_delegated(main, target) or not rest.authority
        is_negative = not rest.answer and rest.rcode != codes.SERVFAIL
        if is_negative and is_elsewhere:  # this server cannot deny the target
            return response
    else:
        return response

    if rest.rcode not in (codes.NOERROR, codes.NXDOMAIN):
        return rest
    for rrset in rest.answer:
        rrset.owner = rrset.owner or owner
    return Response(rest.rcode, [*response.answer, *rest.answer], rest.authority)


def _resolve_reverse(catalog: Catalog, labels: Labels, rtype: int) -> Response:
    """Resolve a name under ``in-addr.arpa`` or ``ip6.arpa``.

    1. The apex of a local reverse zone has SOA and NS records.
    2. A registered address has PTR records, even outside the local reverse zones.
    3. An ancestor of a registered address is an empty non-terminal. Outside the local reverse zones, and for their
    ancestors, this server is not authoritative.
    4. Any other name gets NXDOMAIN, with an SOA only inside a local reverse zone.
    """
    origin = catalog.origin
    apex = origin.reverse_zone(labels)
    if labels == apex:  # 1
        result = _apex(catalog, origin, rtype)
        return _build_reverse_response(catalog, result, apex)

    prefix = reverse.parse(labels)
    address = prefix.address() if prefix is not None else None
    ptr_names = catalog.ptr_names(address) if address is not None else None
    if ptr_names is not None:  # 2
        result = LookupResult(rrset=_ptr_rrset(catalog, ptr_names) if rtype in (codes.PTR, codes.ANY) else None)
        return _build_reverse_response(catalog, result, apex)

    is_ancestor = prefix is not None and prefix.bits < prefix.address_bits and catalog.has_address_below(prefix)
    if is_ancestor or origin.is_ancestor(labels):  # 3
        if apex is None:
            return _resolve_out_of_zone(origin, labels)
        return _build_reverse_response(catalog, NODATA, apex)

    response = _build_reverse_response(catalog, NXDOMAIN, apex)  # 4
    if apex is None:
        response.authoritative = False
        response.ede = codes.EDE_NOT_AUTHORITATIVE
    return response


def _build_reverse_response(catalog: Catalog, result: LookupResult, apex: Labels | None) -> Response:
    if result.rrset is not None:
        return Response(answer=[result.rrset], additional=result.additional)
    rcode = codes.NOERROR if result.exists else codes.NXDOMAIN
    authority = [_soa(catalog, catalog.origin, name.to_wire(apex))] if apex is not None else []
    return Response(rcode=rcode, authority=authority, negative=True)


def _ptr_rrset(catalog: Catalog, ptr_names: reverse.PtrNames) -> RRSet:
    origin = catalog.origin
    ttl = ptr_names.ttls.minimum(origin.settings.ttl)
    data = []
    for text in ptr_names.first(limits.DNS_PTR_NAMES_MAX):
        service, namespace = text.split(b".")[-2:]
        roster = catalog.find(namespace, service)
        if roster is not None:
            ttl = min(ttl, roster.ttl_cap(origin.settings))
        data.append(rdata(name.to_wire(ptr_target(text, origin))))
    return RRSet(codes.PTR, ttl, data)


def _resolve_out_of_zone(origin: Origin, labels: Labels) -> Response:
    """Return the response for a name outside all local zones: REFUSED, or NXDOMAIN for a single label.

    A stub resolver tries the bare short name after its search list. REFUSED for that name delays musl by 5 s, and makes
    other resolvers report a temporary failure instead of "not found". A single label that is an ancestor of a local
    zone still gets REFUSED, because NXDOMAIN would deny everything below it (RFC 8020).
    """
    is_nxdomain = len(labels) == 1 and not origin.is_ancestor(labels)
    rcode = codes.NXDOMAIN if is_nxdomain else codes.REFUSED
    return Response(rcode=rcode, authoritative=False, ede=codes.EDE_NOT_AUTHORITATIVE)


_ROSTER_LOOKUPS: Final[dict[Kind, Callable[[Catalog, ServiceRoster, ParsedName, int], LookupResult]]] = {
    Kind.SERVICE: _service,
    Kind.PROTOCOL: _protocol,
    Kind.PORT: _port,
    **dict.fromkeys((Kind.TAG_ROOT, Kind.TAGGED_SERVICE, Kind.TAGGED_PROTOCOL, Kind.TAGGED_PORT), _tagged),
}
_LOOKUPS: Final[dict[Kind, Callable[[Catalog, ParsedName, int], LookupResult]]] = {
    Kind.VERSION: _version,
    Kind.NAME_SERVER: _name_server,
    Kind.EMPTY_NON_TERMINAL: _empty_non_terminal,
    Kind.NAMESPACE: _namespace,
    Kind.HOST: _host,
    **dict.fromkeys(_ROSTER_LOOKUPS, _with_failover),
    Kind.SERVICE: _with_service_address,
    **dict.fromkeys((Kind.SITE_ROOT, Kind.SITE, Kind.SITE_HOST), _site),
    Kind.BROWSE_PROTOCOL: dnssd.find_protocol,
    Kind.BROWSE_TYPE: dnssd.find_type,
    Kind.BROWSE_META: dnssd.find_meta,
    Kind.BROWSE_INSTANCE: dnssd.find_instance,
    Kind.NONEXISTENT: _nonexistent,
}
