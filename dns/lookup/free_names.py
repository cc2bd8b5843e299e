"""Looks up *free names*: aliases and static records, as opposed to the names that the server generates. No I/O.

Both kinds form one tree per zone, in which wildcards match by RFC 4592. A name exists if it has an alias or a static
record, or if such a name or another zone lies below it. An alias without a ready instance gets NXDOMAIN, like the name
of its service, but still hides any wildcard, so the health of one service never sends its clients to another.
"""

from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from discovery.base.naming.static_records import RecordSet
from discovery.base.naming.zones import RESERVED_LABELS, ancestors, forward_zones, is_within
from discovery.dns.lookup.records import NXDOMAIN, LookupResult
from discovery.dns.protocol import codes
from discovery.dns.protocol.name import Kind, Labels, ParsedName, to_wire
from discovery.dns.protocol.sections import Response, RRSet
from discovery.dns.zone.aliases import ServiceKey
from discovery.dns.zone.catalog import Catalog
from discovery.dns.zone.instance import rdata
from discovery.dns.zone.origin import NEGATIVE_TTL_S, Origin, key_of

_PROTOCOLS: Final = frozenset({b"_tcp", b"_udp", b"_sctp"})
_RESERVED: Final = frozenset(label.encode() for label in RESERVED_LABELS)
_NO_SETS: Final[Mapping[int, RecordSet]] = {}

ServiceLookup = Callable[[Catalog, ParsedName, int], LookupResult]


class Match(NamedTuple):
    """The name in the tree that answers for a query name.

    Attributes:
        name: the query name or a wildcard. For ``_PORT._PROTOCOL.ALIAS`` it is the alias.
        static: its static records by type.
        service: the service whose alias it is, unless static addresses override the alias.
        port_labels: the labels ``_PORT._PROTOCOL`` or ``_PROTOCOL`` in front of the alias, if any.
    """

    name: str
    static: Mapping[int, RecordSet]
    service: ServiceKey | None
    port_labels: Labels = ()


def match(catalog: Catalog, origin: Origin, labels: Labels) -> Match | None:
    """Return what answers for a name in the zone ``origin``, or ``None`` if the name does not exist.

    1. A name that exists answers for itself.
    2. ``_PORT._PROTOCOL.NAME`` and ``_PROTOCOL.NAME`` belong to the service that answers for ``NAME``, or else to the
    one whose wildcard matches them.
    3. Any other name is matched by the wildcard directly below its closest existing ancestor.
    """
    name = key_of(labels)
    found = _closest(catalog, origin, name)
    if found is not None and found.name == name:  # 1
        return found
    relative = labels[: len(labels) - origin.label_count]
    if relative[0] in _PROTOCOLS:  # 2
        count = 1
    elif len(relative) > 1 and relative[1] in _PROTOCOLS and relative[0].startswith(b"_"):
        count = 2
    else:
        return found  # 3
    for base in (_closest(catalog, origin, key_of(labels[count:])), found):
        if base is not None and base.service is not None:
            return Match(base.name, _NO_SETS, base.service, labels[:count])
    return found


def locate(catalog: Catalog, labels: Labels) -> Match | None:
    """Like :func:`match`, for any name. Return ``None`` for the names that the server generates."""
    main = catalog.origin
    origin = main.enclosing_zone(labels)
    if origin is None:
        name = key_of(labels)
        return Match(name, main.static.names[name], None) if name in main.static.names else None
    is_free = origin.is_extra or (origin is main and may_exist(catalog, labels[: -main.label_count]))
    return match(catalog, origin, labels) if is_free else None


def may_exist(catalog: Catalog, relative: Labels) -> bool:
    """Return whether a name, given relative to the apex of the main zone, can be a free name that exists."""
    return bool(relative) and relative[-1] not in _RESERVED and relative[-1] in catalog.aliases.top_labels


def _closest(catalog: Catalog, origin: Origin, name: str) -> Match | None:
    """Return the name itself, or the source of synthesis (RFC 4592 section 3.3.1), if that exists."""
    found = _existing(catalog, origin, name)
    if found is not None:
        return found
    encloser = next(ancestor for ancestor in ancestors(name) if _existing(catalog, origin, ancestor))
    return _existing(catalog, origin, f"*.{encloser}")


def _existing(catalog: Catalog, origin: Origin, name: str) -> Match | None:
    main, aliases = catalog.origin, catalog.aliases
    static = main.static.names.get(name)
    service = None if static is not None and main.static.has_address(name) else aliases.owner(name)
    if static is not None or service is not None:
        return Match(name, static or _NO_SETS, service)
    return Match(name, _NO_SETS, None) if _is_apex_or_ancestor(catalog, origin, name) else None


def _is_apex_or_ancestor(catalog: Catalog, origin: Origin, name: str) -> bool:
    main = catalog.origin
    has_below = catalog.aliases.has_below(name) or name in main.zone_parents or main.static.has_below(name)
    return has_below or name == origin.name


def find(
    catalog: Catalog, origin: Origin, labels: Labels, rtype: int, lookup: ServiceLookup
) -> tuple[LookupResult, bool]:
    """Look up a free name. Return the result, and whether the name can own records at all.

    Args:
        lookup: looks up one of a service's own names.
    """
    found = match(catalog, origin, labels)
    if found is None:
        return LookupResult(exists=False, roster=catalog.origin.static_roster, is_free_name=True), False
    if found.service is None or rtype in found.static:
        return _static(catalog.origin, found, rtype), bool(found.static)
    parsed = _service_name(found.service, found.port_labels)
    result = lookup(catalog, parsed, rtype)
    if not result.exists:
        must_exist = bool(found.static) or _is_apex_or_ancestor(catalog, origin, found.name)
        exists = found.name.startswith("*") if found.port_labels else must_exist
        return (_short_lived_nodata(catalog.origin) if exists else NXDOMAIN), bool(found.static)
    if result.roster is not None:
        result.is_free_name = True
    return result, parsed.kind is not Kind.PROTOCOL


def _short_lived_nodata(main: Origin) -> LookupResult:
    """Return NODATA with an additional record. c-ares ignores the SOA of NODATA, and would cache it for an hour."""
    return LookupResult(additional=[RRSet(codes.NS, NEGATIVE_TTL_S, [rdata(main.ns)], main.wire)])


def _service_name(service: ServiceKey, port_labels: Labels) -> ParsedName:
    namespace, name = service[0].encode(), service[1].encode()
    if not port_labels:
        return ParsedName(Kind.SERVICE, namespace, name)
    if len(port_labels) == 1:
        return ParsedName(Kind.PROTOCOL, namespace, name, protocol=port_labels[0][1:])
    return ParsedName(Kind.PORT, namespace, name, protocol=port_labels[1][1:], port=port_labels[0][1:])


def _static(main: Origin, found: Match, rtype: int) -> LookupResult:
    """Return the static records of a name."""
    if (cname := found.static.get(codes.CNAME)) is not None:
        return LookupResult(cname=cname.data[0][2:], cname_ttl=cname.ttl)
    return LookupResult(rrset=static_rrset(main, found.static, rtype), roster=main.static_roster, is_free_name=True)


def static_rrset(main: Origin, sets: Mapping[int, RecordSet], rtype: int) -> RRSet | None:
    """Return the static records of one type in their next rotation, or ``None`` if there are none."""
    records = sets.get(rtype)
    return None if records is None else RRSet(rtype, records.ttl, records.select(main.settings.max_answers))


def fixed_authority(main: Origin, origin: Origin) -> list[RRSet] | None:
    """Return the authority section of a negative response from an extra zone, or ``None`` if its SOA is generated."""
    if not origin.name:
        return []
    soa = _negative_soa(main, origin.name, origin.wire)
    return None if soa is None else [soa]


def _negative_soa(main: Origin, zone: str, apex: bytes) -> RRSet | None:
    """Return the SOA record for a negative response (RFC 2308 section 3), if a zone file defines the zone."""
    soa = main.static.names.get(zone, _NO_SETS).get(codes.SOA)
    return None if soa is None else RRSet(codes.SOA, min(soa.ttl, int.from_bytes(soa.data[0][-4:])), soa.data, apex)


def with_static_reverse(main: Origin, labels: Labels, rtype: int, response: Response) -> Response:
    """Add the static records of a reverse name to the registry's response. Registered PTR records come first."""
    apex = main.reverse_zone(labels)
    if apex is not None and response.authority and (soa := _negative_soa(main, key_of(apex), to_wire(apex))):
        response.authority = [soa]
    sets: Mapping[int, RecordSet] | None = main.static.names.get(key_of(labels))
    if sets is None and apex is not None and response.rcode == codes.NXDOMAIN:
        sets = _reverse_wildcard(main, labels, apex)
    if sets is None:
        return response
    if codes.CNAME in sets:  # as in a classless delegation (RFC 2317)
        if response.rcode == codes.NOERROR and not main.is_ancestor(labels):
            return response  # the address is registered
        rtype = codes.CNAME
    rrset = static_rrset(main, sets, next(iter(sets)) if rtype == codes.ANY else rtype)
    if rrset is None:
        return response if response.rcode == codes.NOERROR else Response(authority=response.authority, negative=True)
    if rrset.rtype == codes.PTR and response.answer and (registered := response.answer[0]).rtype == codes.PTR:
        data = list(dict.fromkeys(registered.data + rrset.data))[: main.settings.max_answers]
        rrset = RRSet(codes.PTR, min(registered.ttl, rrset.ttl), data)
    return Response(answer=[rrset])


def is_delegated(main: Origin, labels: Labels) -> bool:
    """Return whether a forward zone has a reverse name, rather than a local reverse zone around that forward zone."""
    apex, name = key_of(main.reverse_zone(labels) or ()), key_of(labels)
    return any(len(zone) >= len(apex) and is_within(name, zone) for zone in forward_zones(main.settings.forward))


def _reverse_wildcard(main: Origin, labels: Labels, apex: Labels) -> Mapping[int, RecordSet] | None:
    """Return the records of the wildcard below the closest static ancestor of a name in a reverse zone."""
    for start in range(1, len(labels) - len(apex) + 1):
        encloser = key_of(labels[start:])
        if encloser in main.static.names or main.static.has_below(encloser):
            sets = main.static.names.get(f"*.{encloser}")
            return None if sets is None or is_delegated(main, labels) else sets
    return None
