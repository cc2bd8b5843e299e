"""Enumerates all records of the zone for transfers. No I/O.

Each name gets the same records as in a query response, except that ``max_answers`` does not apply, and that a
selection policy applies only as far as it is the same for all clients. An alias becomes a CNAME. A secondary
cannot rotate a CNAME or hold other records beside it, so a name that has only aliases gets one fixed CNAME and no SRV.
:func:`service_records` takes a *roster* (one service, indexed for lookups) and yields small RRsets, so that the caller
can pause between any two. The DNS-SD lists of a namespace are assembled from what each service contributes.
"""

from collections import Counter
from collections.abc import Generator, Iterable, Iterator, Mapping
from itertools import compress, islice
from typing import Final

from msgspec.structs import replace

from discovery.base.model import Service
from discovery.base.naming.zones import is_within
from discovery.base.traffic import marks, selection
from discovery.dns.lookup import dnssd, svcb
from discovery.dns.lookup.answer import resolve
from discovery.dns.lookup.records import additional_addresses
from discovery.dns.protocol import codes, name
from discovery.dns.protocol.name import Kind, Labels, ParsedName
from discovery.dns.protocol.sections import RRSet
from discovery.dns.zone.catalog import ADDRESS_TYPES
from discovery.dns.zone.instance import Addresses, HostGroup, PublishedInstance, rdata
from discovery.dns.zone.origin import Origin
from discovery.dns.zone.service import DNSSD_PROTOCOLS, ServiceRoster, ServiceType
from discovery.dns.zone.settings import DnsSettings
from discovery.dns.zone.zone import Zone

CHUNK_RECORDS: Final = 32  # records per yielded RRset; 32 of the largest (SVCB, 1.5 KB) still fit in one message
_STEP_INSTANCES: Final = 256
_UNLIMITED: Final = 2**31
_TYPES_AT: Final = {
    Kind.SERVICE: (codes.A, codes.AAAA, codes.SRV, codes.SVCB, codes.HTTPS),
    Kind.PORT: (codes.SRV, codes.SVCB, codes.PTR),
    Kind.BROWSE_INSTANCE: (codes.SRV, codes.TXT),
    Kind.APEX: (codes.NS,),
    Kind.VERSION: (codes.TXT,),
    Kind.NAME_SERVER: (codes.A, codes.AAAA),
}


class SingleServiceZone(Zone):
    """A catalog that holds a single service."""

    def __init__(self, origin: Origin, roster: ServiceRoster | None = None) -> None:
        super().__init__(origin)
        self._service = roster

    def find(self, namespace: bytes, service: bytes) -> ServiceRoster | None:
        """Return the single service, whatever the arguments."""
        return self._service


def transfer_origin(zone_text: str, settings: DnsSettings) -> Origin:
    """Return the origin to use for transfers, which has no limit on records per RRset and only the main zone."""
    plain = replace(settings, max_answers=_UNLIMITED, consul_zone="", consul_auto=False, extra_zones=())
    return Origin(zone_text, plain)


def apex_records(origin: Origin) -> Iterator[RRSet]:
    """Yield the records that do not depend on registrations, except the SOA."""
    apex = SingleServiceZone(origin)
    for kind, below in ((Kind.APEX, ()), (Kind.NAME_SERVER, name.NS_LABELS), (Kind.VERSION, (b"dns-version",))):
        yield from _resolved(apex, (*below, *origin.labels), kind)


def service_records(origin: Origin, roster: ServiceRoster, loops: Mapping[bytes, Addresses]) -> Iterator[RRSet | None]:
    """Yield all records of one service, including its entries in the namespace's DNS-SD lists. ``None`` is a pause.

    Args:
        origin: the result of :func:`transfer_origin`.
        roster: must not change during the iteration.
        loops: by owner, what replaces a CNAME that is in a loop (:mod:`discovery.integrations.dns_primary.loops`).
    """
    zone = SingleServiceZone(origin, roster)
    labels = (roster.name, roster.namespace, b"svc", *origin.labels)
    ttl = roster.ttl_cap(origin.settings)
    yield from _alias_records(origin, roster, ttl)
    if (target := roster.external_name()) is not None:
        if roster.wire not in loops:
            yield RRSet(codes.CNAME, ttl, [rdata(name.to_wire(name.from_text(target)))], roster.wire)
        return
    yield from _hosts(roster, ttl, loops)
    if roster.is_virtual():
        yield from _virtual(zone, roster, labels)
    else:
        yield from _headless(zone, roster, ttl, loops)


def cnames(roster: ServiceRoster) -> Iterator[tuple[bytes, bytes, list[PublishedInstance]] | None]:
    """Yield the owner, target and instances of the CNAMEs of a service and its hosts. ``None`` is a pause."""
    if (external := roster.external_name()) is not None:
        yield roster.wire, name.to_wire(name.from_text(external)), []
        return
    for label, host in roster.hosts.items():
        if isinstance(host, HostGroup) and (target := cname_target(host.addresses)) is not None:
            yield _prepend(label, roster.wire), target, list(host.instances)
        else:
            yield None
    if not roster.is_virtual() and (target := cname_target((yield from _selected_addresses(roster)))) is not None:
        yield roster.wire, target, (yield from _selected(roster, list(roster.published.values())))


def cname_target(addresses: Addresses) -> bytes | None:
    """Return the target of a name that is a CNAME. It depends only on the set of host names."""
    return min(addresses.aliases.best()) if addresses.is_alias() else None


def transferred_aliases(origin: Origin, settings: Service | None) -> list[str]:
    """Return the aliases of a service that are in the main zone."""
    aliases = () if settings is None else settings.aliases
    return [alias for alias in aliases if is_within(alias, origin.name) and origin.zones.alias_rule(alias) is None]


def _alias_records(origin: Origin, roster: ServiceRoster, ttl: int) -> Iterator[RRSet]:
    """Yield a CNAME at each alias in the main zone, and at its TCP and UDP port names unless it is a wildcard."""
    for alias in transferred_aliases(origin, roster.settings):
        owner = name.to_wire(name.from_text(alias))
        yield RRSet(codes.CNAME, ttl, [rdata(roster.wire)], owner)
        for key in () if alias.startswith("*") or roster.external_name() is not None else sorted(roster.types()):
            port_owner, target = dnssd.type_name(key, owner), dnssd.type_name(key, roster.wire)
            if max(len(port_owner), len(target)) <= name.NAME_BYTES_MAX:
                yield RRSet(codes.CNAME, ttl, [rdata(target)], port_owner)


def _resolved(zone: SingleServiceZone, labels: Labels, kind: Kind) -> Iterator[RRSet]:
    """Yield the records at one name by resolving each type that it can have."""
    owner = name.to_wire(labels)
    for rtype in _TYPES_AT[kind]:
        for rrset in resolve(zone, labels, rtype).answer[:1]:
            yield replace(rrset, owner=owner)


def _hosts(roster: ServiceRoster, ttl: int, loops: Mapping[bytes, Addresses]) -> Iterator[RRSet]:
    """Yield the address records or the CNAME at each instance hostname and unique label."""
    for label, host in roster.hosts.items():
        owner = _prepend(label, roster.wire)
        if isinstance(host, PublishedInstance):
            yield from additional_addresses(host, ttl, owner)
        else:
            yield from _addresses(host.addresses, ttl, owner, loops)


def _addresses(addresses: Addresses, ttl: int, owner: bytes, loops: Mapping[bytes, Addresses]) -> Iterator[RRSet]:
    """Yield the A and AAAA records or the CNAME of a name."""
    if owner in loops:
        addresses, ttl = loops[owner], addresses.aliases.ttls.minimum(ttl)
    if (target := cname_target(addresses)) is not None:
        yield RRSet(codes.CNAME, addresses.aliases.ttls.minimum(ttl), [rdata(target)], owner)
    for rtype in ADDRESS_TYPES:
        rotation = addresses.of_type(rtype)
        if rotation:
            yield from chunks(rtype, rotation.ttls.minimum(ttl), owner, rotation.select(_UNLIMITED))


def _virtual(zone: SingleServiceZone, roster: ServiceRoster, labels: Labels) -> Iterator[RRSet]:
    yield from _resolved(zone, labels, Kind.SERVICE)
    for port in roster.settings.ports if roster.settings is not None else ():
        if port.name:
            port_labels = (b"_" + port.name.encode(), b"_" + port.protocol.encode(), *labels)
            yield from _resolved(zone, port_labels, Kind.PORT)
            key = (port.protocol.encode(), port.name.encode())
            names = dnssd.virtual_names(roster, key) if port_labels[1][1:] in DNSSD_PROTOCOLS else []
            if names:
                yield from _resolved(zone, (roster.name, *port_labels), Kind.BROWSE_INSTANCE)
                yield _type_listing(zone, roster, key, names)


def _headless(
    zone: SingleServiceZone, roster: ServiceRoster, ttl: int, loops: Mapping[bytes, Addresses]
) -> Iterator[RRSet | None]:
    """Yield the RRsets of a headless service in chunks. They have a record per instance, or per instance and port."""
    addresses = yield from _selected_addresses(roster)
    yield from _addresses(addresses, ttl, roster.wire, loops)
    is_alias = addresses.is_alias()
    if not is_alias:
        for rtype, members in ((codes.SRV, roster.with_ports), (codes.SVCB, roster.with_named_ports)):
            chosen = yield from _selected(roster, members.select(_UNLIMITED))
            yield from _instance_rrsets(roster, chosen, rtype, members.ttls.minimum(ttl), roster.wire, None)
    for protocol, names in roster.ports.items():
        for port, rotation in names.items():
            key, instances, port_ttl = (protocol, port), rotation.select(_UNLIMITED), rotation.ttls.minimum(ttl)
            owner = dnssd.type_name(key, roster.wire)
            chosen = yield from _selected(roster, instances)
            yield from _instance_rrsets(roster, chosen, codes.SRV, port_ttl, owner, key)
            yield from _instance_rrsets(roster, chosen, codes.SVCB, port_ttl, owner, key)
            if key == svcb.HTTPS_PORT and not is_alias:
                yield from _instance_rrsets(roster, chosen, codes.HTTPS, port_ttl, roster.wire, key)
            if protocol in DNSSD_PROTOCOLS:
                yield from _dnssd_records(zone, roster, key, instances, port_ttl)


def _selected(
    roster: ServiceRoster, candidates: list[PublishedInstance]
) -> Generator[None, None, list[PublishedInstance]]:
    """Return the candidates that the policy selects for a client without a position, in all groups together."""
    policy = roster.policy
    if policy is None and not roster.has_mixed_weights():
        return candidates
    position = selection.Position()
    profiles: list[selection.Profile] = []
    counts: Counter[selection.Profile] = Counter()
    for start in range(0, len(candidates), _STEP_INSTANCES):
        # A secondary could not drop the marks when it loses its primary.
        specs = [marks.unmarked(item.spec) for item in candidates[start : start + _STEP_INSTANCES]]
        step = [selection.profile(spec, policy, position) for spec in specs]
        profiles += step
        counts.update(step)
        yield
    selected = {key for group in selection.decide(counts, policy, position).groups for key in group.profiles}
    return list(compress(candidates, map(selected.__contains__, profiles)))


def _selected_addresses(roster: ServiceRoster) -> Generator[None, None, Addresses]:
    """Return the addresses of the instances that :func:`_selected` chooses among all."""
    if roster.policy is None and not roster.has_mixed_weights():
        return roster.addresses
    addresses = Addresses()
    for number, instance in enumerate((yield from _selected(roster, list(roster.published.values()))), 1):
        addresses.add_instance(instance)
        if not number % _STEP_INSTANCES:
            yield
    return addresses


def _dnssd_records(
    zone: SingleServiceZone, roster: ServiceRoster, key: ServiceType, instances: list[PublishedInstance], ttl: int
) -> Iterator[RRSet]:
    """Yield the DNS-SD records of one service type (RFC 6763): the PTR lists, then each instance's SRV and TXT."""
    ptr_targets = iter([dnssd.listed_name(roster, key, instance) for instance in instances])
    while names := list(islice(ptr_targets, CHUNK_RECORDS)):
        listing = _type_listing(zone, roster, key, names)
        yield replace(listing, owner=dnssd.type_name(key, roster.wire), ttl=ttl)
        yield listing
    for label in dict.fromkeys([label for instance in instances for label in instance.labels]):
        host = roster.hosts[label]
        owner = dnssd.instance_name(roster, key, label)
        if not dnssd.is_valid_length(owner):
            continue
        if isinstance(host, HostGroup):
            parsed = ParsedName(Kind.BROWSE_INSTANCE, roster.namespace, roster.name, label, *key)
            for rtype in _TYPES_AT[Kind.BROWSE_INSTANCE]:
                rrset = dnssd.find_instance(zone, parsed, rtype).rrset
                if rrset is not None:
                    yield from chunks(rtype, rrset.ttl, owner, rrset.data)
        else:
            cap = roster.ttl_cap(zone.origin.settings)
            srv, txt, *_ = dnssd.instance_records(roster, host, key, owner, cap, zone.origin.settings.txt_meta)
            yield srv
            yield txt


def _type_listing(zone: SingleServiceZone, roster: ServiceRoster, key: ServiceType, names: Iterable[bytes]) -> RRSet:
    """Return PTR records that list ``names`` under their type in the namespace. They use the zone's TTL."""
    domain = dnssd.browsing_domain(zone.origin, roster.namespace)
    return RRSet(codes.PTR, zone.origin.settings.ttl, list(map(rdata, names)), dnssd.type_name(key, domain))


def namespace_records(origin: Origin, namespace: bytes, types: Iterable[ServiceType]) -> Iterator[RRSet]:
    """Yield a namespace's DNS-SD enumeration records: its browsing domains and its service types."""
    domain = dnssd.browsing_domain(origin, namespace)
    meta = _prepend(b"_dns-sd", _prepend(b"_udp", domain))
    ttl = origin.settings.ttl
    for label in sorted(dnssd.DOMAIN_LABELS):
        yield RRSet(codes.PTR, ttl, [rdata(domain)], _prepend(label, meta))
    data = [rdata(dnssd.type_name(key, domain)) for key in sorted(types)]
    if data:
        yield RRSet(codes.PTR, ttl, data, _prepend(dnssd.TYPES_LABEL, meta))


def _instance_rrsets(
    roster: ServiceRoster,
    instances: list[PublishedInstance],
    rtype: int,
    ttl: int,
    owner: bytes,
    key: ServiceType | None,
) -> Iterator[RRSet]:
    """Yield the SRV, SVCB or HTTPS records of instances, for the port ``key`` or for all ports."""
    encode = roster.srv_data if rtype == codes.SRV else svcb.svcb_data
    data: Iterator[bytes] = (item for each in instances for item in encode(each, key, roster.target_name(each)))
    if roster.addresses.aliases:  # instances with the same alias and port make one record
        data = _distinct(data)
    yield from chunks(rtype, ttl, owner, data)


def _distinct(data: Iterable[bytes]) -> Iterator[bytes]:
    seen: set[bytes] = set()
    for item in data:
        if item not in seen:
            seen.add(item)
            yield item


def chunks(rtype: int, ttl: int, owner: bytes, data: Iterable[bytes]) -> Iterator[RRSet]:
    """Yield the records of one name and type as RRsets of at most ``CHUNK_RECORDS``."""
    remaining = iter(data)
    while chunk := list(islice(remaining, CHUNK_RECORDS)):
        yield RRSet(rtype, ttl, chunk, owner)


def _prepend(label: bytes, domain: bytes) -> bytes:
    return bytes((len(label),)) + label + domain
