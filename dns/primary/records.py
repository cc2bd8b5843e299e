"""Every record of the zone, for servers that take it over: at each name what an answer of ours holds.

Pure. :func:`of_service` gives the records of one service as of its view, a few at a time, so that whoever walks the
zone can stop between any two. What stands at names of a whole namespace is made of what each service adds to it. Not
capped: where an answer holds so many records at most, here are all.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final

from msgspec.structs import replace

from discovery.dns.lookup import answer, dnssd, svcb
from discovery.dns.lookup.records import targets
from discovery.dns.protocol import codes, name
from discovery.dns.protocol.name import Kind, Labels, Place
from discovery.dns.protocol.sections import RRSet
from discovery.dns.zone import catalog
from discovery.dns.zone.catalog import Origin, Zone
from discovery.dns.zone.instance import Crowd, Member, rdata, srv
from discovery.dns.zone.service import BROWSED, ServiceView, Type
from discovery.dns.zone.settings import Settings

RECORDS: Final = 32  # of one set that come in one piece: the longest, bindings of 1.5 KB, still fit one message
_ALL: Final = 2**31
_TYPES_AT: Final = {
    Kind.SERVICE: (codes.A, codes.AAAA, codes.SRV, codes.SVCB, codes.HTTPS),
    Kind.PORT: (codes.SRV, codes.SVCB, codes.PTR),
    Kind.BROWSE_INSTANCE: (codes.SRV, codes.TXT),
    Kind.APEX: (codes.NS,),
    Kind.VERSION: (codes.TXT,),
    Kind.NAME_SERVER: (codes.A, codes.AAAA),
}


class One(Zone):
    """A catalogue of one service."""

    def __init__(self, origin: Origin, view: ServiceView | None = None) -> None:
        super().__init__(origin)
        self._one = view

    def find(self, namespace: bytes, service: bytes) -> ServiceView | None:
        """The service, when it is the one."""
        return self._one


def whole(zone_text: str, settings: Settings) -> Origin:
    """The zone's origin for its whole content: as many records as there are."""
    return Origin(zone_text, replace(settings, max_answers=_ALL, consul_zone=""))


def of_apex(origin: Origin) -> Iterator[RRSet]:
    """What is there whatever is registered, but for the SOA."""
    apex = One(origin)
    for kind, below in ((Kind.APEX, ()), (Kind.NAME_SERVER, name.NS_LABELS), (Kind.VERSION, (b"dns-version",))):
        yield from _resolved(apex, (*below, *origin.labels), kind)


def of_service(origin: Origin, view: ServiceView) -> Iterator[RRSet]:
    """Every record at the names of one service, and what it adds to the lists of its namespace's services.

    Args:
        origin: of :func:`whole`.
        view: which does not change meanwhile.
    """
    one = One(origin, view)
    labels = (view.name, view.namespace, b"svc", *origin.labels)
    ttl = view.ttl_cap(origin.settings.ttl)
    if view.external() is not None:
        yield from _resolved(one, labels, Kind.SERVICE)
        return
    yield from _hosts(view, ttl)
    if view.is_virtual():
        yield from _virtual(one, view, labels)
    else:
        yield from _headless(one, view, ttl)


def _resolved(one: One, labels: Labels, kind: Kind) -> Iterator[RRSet]:
    """What the answers at a name hold."""
    owner = name.wire(labels)
    for rtype in _TYPES_AT[kind]:
        for rrset in answer.resolve(one, labels, rtype).answer[:1]:
            yield replace(rrset, owner=owner)
            if rrset.rtype == codes.CNAME:
                return


def _hosts(view: ServiceView, ttl: int) -> Iterator[RRSet]:
    """Addresses of instances, by each of their names."""
    for label, there in view.hosts.items():
        owner = _below(label, view.wire)
        if isinstance(there, Member):
            yield from targets(there, ttl, owner)
            continue
        for rtype in catalog.ADDRESS_TYPES:
            rotor = there.addresses.of(rtype)
            if rotor:
                yield from _pieces(rtype, rotor.ttls.least(ttl), owner, rotor.deal(_ALL))


def _virtual(one: One, view: ServiceView, labels: Labels) -> Iterator[RRSet]:
    yield from _resolved(one, labels, Kind.SERVICE)
    for port in view.settings.ports if view.settings is not None else ():
        if port.name:
            at = (b"_" + port.name.encode(), b"_" + port.protocol.encode(), *labels)
            yield from _resolved(one, at, Kind.PORT)
            key = (port.protocol.encode(), port.name.encode())
            listed = dnssd.own(view, key) if at[1][1:] in BROWSED else []
            if listed:
                yield from _resolved(one, (view.name, *at), Kind.BROWSE_INSTANCE)
                yield _listed(one, view, key, listed)


def _headless(one: One, view: ServiceView, ttl: int) -> Iterator[RRSet]:
    """One record for each instance, or each of its ports, in every set: in pieces."""
    for rtype in catalog.ADDRESS_TYPES:
        addresses = view.addresses.of(rtype)
        if addresses:
            yield from _pieces(rtype, addresses.ttls.least(ttl), view.wire, addresses.deal(_ALL))
    named = view.named.ttls.least(ttl)
    yield from _of_members(view, view.named.deal(_ALL), codes.SRV, named, view.wire, _srv(None))
    yield from _of_members(view, view.named.deal(_ALL), codes.SVCB, named, view.wire, _bindings(None))
    for protocol, names in view.ports.items():
        for port, rotor in names.items():
            key, members, least = (protocol, port), rotor.deal(_ALL), rotor.ttls.least(ttl)
            owner = _type(key, view.wire)
            yield from _of_members(view, members, codes.SRV, least, owner, _srv(key))
            yield from _of_members(view, members, codes.SVCB, least, owner, _bindings(key))
            if key == svcb.HTTPS_PORT:
                yield from _of_members(view, members, codes.HTTPS, least, view.wire, _bindings(key))
            if protocol in BROWSED:
                yield from _browsed(one, view, key, members, least)


def _browsed(one: One, view: ServiceView, key: Type, members: list[Member], ttl: int) -> Iterator[RRSet]:
    """Instances of a type (RFC 6763): the lists that point to them, and what stands at each."""
    pointed = iter([dnssd.name_of(view, key, member) for member in members])
    while names := list(islice(pointed, RECORDS)):
        listed = _listed(one, view, key, names)
        yield replace(listed, owner=_type(key, view.wire), ttl=ttl)
        yield listed
    for label in _labels(members):
        there = view.hosts[label]
        owner = dnssd.owner_of(view, key, label)
        if not dnssd.is_name(owner):
            continue
        if isinstance(there, Crowd):
            place = Place(Kind.BROWSE_INSTANCE, view.namespace, view.name, label, *key)
            for rtype in _TYPES_AT[Kind.BROWSE_INSTANCE]:
                found = dnssd.instance(one, place, rtype).rrset
                if found is not None:
                    yield from _pieces(rtype, found.ttl, owner, found.data)
        else:
            cap = view.ttl_cap(one.origin.settings.ttl)
            yield from dnssd.records_of(view, there, key, owner, cap)[:2]


def _labels(members: Iterable[Member]) -> Iterable[bytes]:
    return dict.fromkeys([label for member in members for label in member.hosts])


def _listed(one: One, view: ServiceView, key: Type, names: Iterable[bytes]) -> RRSet:
    """These instances in the list of all of the type in the namespace. Its TTL is that of the zone."""
    domain = name.wire((view.namespace, b"svc"))[:-1] + one.origin.wire
    return RRSet(codes.PTR, one.origin.settings.ttl, list(map(rdata, names)), _type(key, domain))


def of_namespace(origin: Origin, namespace: bytes, types: Iterable[Type]) -> Iterator[RRSet]:
    """Where browsing of a namespace begins, with the types of services that it has."""
    domain = name.wire((namespace, b"svc"))[:-1] + origin.wire
    meta = _below(b"_dns-sd", _below(b"_udp", domain))
    ttl = origin.settings.ttl
    for label in sorted(dnssd.DOMAIN_LABELS):
        yield RRSet(codes.PTR, ttl, [rdata(domain)], _below(label, meta))
    data = [rdata(_type(key, domain)) for key in sorted(types)]
    if data:
        yield RRSet(codes.PTR, ttl, data, _below(dnssd.TYPES_LABEL, meta))


def _srv(key: Type | None) -> Callable[[Member, bytes], Iterable[bytes]]:
    def of_member(member: Member, owner: bytes) -> Iterable[bytes]:
        numbers = dict.fromkeys(member.numbers(*(key or (None, None))))
        return [srv(member.spec.priority, member.spec.weight, number, owner) for number in numbers]

    return of_member


def _bindings(key: Type | None) -> Callable[[Member, bytes], Iterable[bytes]]:
    return lambda member, owner: dict.fromkeys(svcb.of_member(member, key, owner))


def _of_members(
    view: ServiceView,
    members: list[Member],
    rtype: int,
    ttl: int,
    owner: bytes,
    data_of: Callable[[Member, bytes], Iterable[bytes]],
) -> Iterator[RRSet]:
    data = (one for member in members for one in data_of(member, _below(view.target(member), view.wire)))
    yield from _pieces(rtype, ttl, owner, data)


def _pieces(rtype: int, ttl: int, owner: bytes, data: Iterable[bytes]) -> Iterator[RRSet]:
    rest = iter(data)
    while piece := list(islice(rest, RECORDS)):
        yield RRSet(rtype, ttl, piece, owner)


def _type(key: Type, domain: bytes) -> bytes:
    return _below(b"_" + key[1], _below(b"_" + key[0], domain))


def _below(label: bytes, domain: bytes) -> bytes:
    return bytes((len(label),)) + label + domain
