"""Every record of the zone, for servers that take it over: at each name what an answer of ours holds.

Pure. :func:`service_records` gives the records of one service as of its view, a few at a time, so that whoever walks the
zone can stop between any two. What stands at names of a whole namespace is made of what each service adds to it. Not
capped: where an answer holds so many records at most, here are all.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final

from msgspec.structs import replace

from discovery.dns.lookup import answer, dnssd, svcb
from discovery.dns.lookup.records import additional_addresses
from discovery.dns.protocol import codes, name
from discovery.dns.protocol.name import Kind, Labels, ParsedName
from discovery.dns.protocol.sections import RRSet
from discovery.dns.zone import catalog
from discovery.dns.zone.catalog import Origin, Zone
from discovery.dns.zone.instance import HostGroup, PublishedInstance, rdata, srv_rdata
from discovery.dns.zone.service import DNSSD_PROTOCOLS, ServiceView, ServiceType
from discovery.dns.zone.settings import Settings

CHUNK_RECORDS: Final = 32  # of one set that come in one piece: the longest, bindings of 1.5 KB, still fit one message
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
    """A catalogue of one service."""

    def __init__(self, origin: Origin, view: ServiceView | None = None) -> None:
        super().__init__(origin)
        self._service = view

    def find(self, namespace: bytes, service: bytes) -> ServiceView | None:
        """The service, when it is the one."""
        return self._service


def transfer_origin(zone_text: str, settings: Settings) -> Origin:
    """The zone's origin for its whole content: as many records as there are."""
    return Origin(zone_text, replace(settings, max_answers=_UNLIMITED, consul_zone=""))


def apex_records(origin: Origin) -> Iterator[RRSet]:
    """What is there whatever is registered, but for the SOA."""
    apex = SingleServiceZone(origin)
    for kind, below in ((Kind.APEX, ()), (Kind.NAME_SERVER, name.NS_LABELS), (Kind.VERSION, (b"dns-version",))):
        yield from _resolved(apex, (*below, *origin.labels), kind)


def service_records(origin: Origin, view: ServiceView) -> Iterator[RRSet]:
    """Every record at the names of one service, and what it adds to the lists of its namespace's services.

    Args:
        origin: of :func:`transfer_origin`.
        view: which does not change meanwhile.
    """
    one = SingleServiceZone(origin, view)
    labels = (view.name, view.namespace, b"svc", *origin.labels)
    ttl = view.ttl_cap(origin.settings.ttl)
    if view.external_name() is not None:
        yield from _resolved(one, labels, Kind.SERVICE)
        return
    yield from _hosts(view, ttl)
    if view.is_virtual():
        yield from _virtual(one, view, labels)
    else:
        yield from _headless(one, view, ttl)


def _resolved(one: SingleServiceZone, labels: Labels, kind: Kind) -> Iterator[RRSet]:
    """What the answers at a name hold."""
    owner = name.to_wire(labels)
    for rtype in _TYPES_AT[kind]:
        for rrset in answer.resolve(one, labels, rtype).answer[:1]:
            yield replace(rrset, owner=owner)
            if rrset.rtype == codes.CNAME:
                return


def _hosts(view: ServiceView, ttl: int) -> Iterator[RRSet]:
    """Addresses of instances, by each of their names."""
    for label, there in view.hosts.items():
        owner = _prepend(label, view.wire)
        if isinstance(there, PublishedInstance):
            yield from additional_addresses(there, ttl, owner)
            continue
        for rtype in catalog.ADDRESS_TYPES:
            rotor = there.addresses.of_type(rtype)
            if rotor:
                yield from _chunks(rtype, rotor.ttls.minimum(ttl), owner, rotor.select(_UNLIMITED))


def _virtual(one: SingleServiceZone, view: ServiceView, labels: Labels) -> Iterator[RRSet]:
    yield from _resolved(one, labels, Kind.SERVICE)
    for port in view.settings.ports if view.settings is not None else ():
        if port.name:
            at = (b"_" + port.name.encode(), b"_" + port.protocol.encode(), *labels)
            yield from _resolved(one, at, Kind.PORT)
            key = (port.protocol.encode(), port.name.encode())
            listed = dnssd.virtual_names(view, key) if at[1][1:] in DNSSD_PROTOCOLS else []
            if listed:
                yield from _resolved(one, (view.name, *at), Kind.BROWSE_INSTANCE)
                yield _type_listing(one, view, key, listed)


def _headless(one: SingleServiceZone, view: ServiceView, ttl: int) -> Iterator[RRSet]:
    """One record for each instance, or each of its ports, in every set: in pieces."""
    for rtype in catalog.ADDRESS_TYPES:
        addresses = view.addresses.of_type(rtype)
        if addresses:
            yield from _chunks(rtype, addresses.ttls.minimum(ttl), view.wire, addresses.select(_UNLIMITED))
    named = view.with_named_ports.ttls.minimum(ttl)
    yield from _instance_rrsets(view, view.with_named_ports.select(_UNLIMITED), codes.SRV, named, view.wire, _srv_encoder(None))
    yield from _instance_rrsets(view, view.with_named_ports.select(_UNLIMITED), codes.SVCB, named, view.wire, _svcb_encoder(None))
    for protocol, names in view.ports.items():
        for port, rotor in names.items():
            key, members, least = (protocol, port), rotor.select(_UNLIMITED), rotor.ttls.minimum(ttl)
            owner = _type_name(key, view.wire)
            yield from _instance_rrsets(view, members, codes.SRV, least, owner, _srv_encoder(key))
            yield from _instance_rrsets(view, members, codes.SVCB, least, owner, _svcb_encoder(key))
            if key == svcb.HTTPS_PORT:
                yield from _instance_rrsets(view, members, codes.HTTPS, least, view.wire, _svcb_encoder(key))
            if protocol in DNSSD_PROTOCOLS:
                yield from _dnssd_records(one, view, key, members, least)


def _dnssd_records(one: SingleServiceZone, view: ServiceView, key: ServiceType, members: list[PublishedInstance], ttl: int) -> Iterator[RRSet]:
    """Instances of a type (RFC 6763): the lists that point to them, and what stands at each."""
    pointed = iter([dnssd.listed_name(view, key, member) for member in members])
    while names := list(islice(pointed, CHUNK_RECORDS)):
        listed = _type_listing(one, view, key, names)
        yield replace(listed, owner=_type_name(key, view.wire), ttl=ttl)
        yield listed
    for label in _host_labels(members):
        there = view.hosts[label]
        owner = dnssd.instance_name(view, key, label)
        if not dnssd.is_valid_length(owner):
            continue
        if isinstance(there, HostGroup):
            place = ParsedName(Kind.BROWSE_INSTANCE, view.namespace, view.name, label, *key)
            for rtype in _TYPES_AT[Kind.BROWSE_INSTANCE]:
                found = dnssd.find_instance(one, place, rtype).rrset
                if found is not None:
                    yield from _chunks(rtype, found.ttl, owner, found.data)
        else:
            cap = view.ttl_cap(one.origin.settings.ttl)
            yield from dnssd.instance_records(view, there, key, owner, cap)[:2]


def _host_labels(members: Iterable[PublishedInstance]) -> Iterable[bytes]:
    return dict.fromkeys([label for member in members for label in member.labels])


def _type_listing(one: SingleServiceZone, view: ServiceView, key: ServiceType, names: Iterable[bytes]) -> RRSet:
    """These instances in the list of all of the type in the namespace. Its TTL is that of the zone."""
    domain = name.to_wire((view.namespace, b"svc"))[:-1] + one.origin.wire
    return RRSet(codes.PTR, one.origin.settings.ttl, list(map(rdata, names)), _type_name(key, domain))


def namespace_records(origin: Origin, namespace: bytes, types: Iterable[ServiceType]) -> Iterator[RRSet]:
    """Where browsing of a namespace begins, with the types of services that it has."""
    domain = name.to_wire((namespace, b"svc"))[:-1] + origin.wire
    meta = _prepend(b"_dns-sd", _prepend(b"_udp", domain))
    ttl = origin.settings.ttl
    for label in sorted(dnssd.DOMAIN_LABELS):
        yield RRSet(codes.PTR, ttl, [rdata(domain)], _prepend(label, meta))
    data = [rdata(_type_name(key, domain)) for key in sorted(types)]
    if data:
        yield RRSet(codes.PTR, ttl, data, _prepend(dnssd.TYPES_LABEL, meta))


def _srv_encoder(key: ServiceType | None) -> Callable[[PublishedInstance, bytes], Iterable[bytes]]:
    def of_member(member: PublishedInstance, owner: bytes) -> Iterable[bytes]:
        numbers = dict.fromkeys(member.port_numbers(*(key or (None, None))))
        return [srv_rdata(member.spec.priority, member.spec.weight, number, owner) for number in numbers]

    return of_member


def _svcb_encoder(key: ServiceType | None) -> Callable[[PublishedInstance, bytes], Iterable[bytes]]:
    return lambda member, owner: dict.fromkeys(svcb.instance_rdata(member, key, owner))


def _instance_rrsets(
    view: ServiceView,
    members: list[PublishedInstance],
    rtype: int,
    ttl: int,
    owner: bytes,
    data_of: Callable[[PublishedInstance, bytes], Iterable[bytes]],
) -> Iterator[RRSet]:
    data = (one for member in members for one in data_of(member, _prepend(view.target(member), view.wire)))
    yield from _chunks(rtype, ttl, owner, data)


def _chunks(rtype: int, ttl: int, owner: bytes, data: Iterable[bytes]) -> Iterator[RRSet]:
    rest = iter(data)
    while piece := list(islice(rest, CHUNK_RECORDS)):
        yield RRSet(rtype, ttl, piece, owner)


def _type_name(key: ServiceType, domain: bytes) -> bytes:
    return _prepend(b"_" + key[1], _prepend(b"_" + key[0], domain))


def _prepend(label: bytes, domain: bytes) -> bytes:
    return bytes((len(label),)) + label + domain
