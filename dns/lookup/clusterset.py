"""The zone ``clusterset.local``, in which a service has the instances of all sites. No I/O.

Source: Kubernetes DNS-Based Multicluster Service Discovery 1.0.0 (KEP-1645), section 2.4. Every service is headless
here, and the site is the cluster ID. The names below ``NAMESPACE.svc`` are::

    SERVICE   _PORT._PROTOCOL.SERVICE   HOSTNAME.SITE.SERVICE

An answer is merged from the rosters of the sites, so the zone stores no instances. Selection policies do not apply.
Suspects are left out if other instances of this site can take their traffic.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from discovery.base.model import host_name
from discovery.dns.lookup.records import (
    NODATA,
    NXDOMAIN,
    LookupResult,
    additional_addresses,
    address_records,
    host_records,
)
from discovery.dns.protocol import codes, name
from discovery.dns.protocol.name import Labels
from discovery.dns.protocol.sections import RRSet
from discovery.dns.zone.catalog import ADDRESS_TYPES, Catalog, InstanceFilter, find_at
from discovery.dns.zone.instance import Addresses, PublishedInstance
from discovery.dns.zone.mirrors import AllSites, fitting_target
from discovery.dns.zone.origin import Origin
from discovery.dns.zone.priority import PriorityRoundRobin
from discovery.dns.zone.rotation import stride
from discovery.dns.zone.service import ServiceRoster
from discovery.dns.zone.tag_index import Criteria, InstanceGroup

SPEC_VERSION: Final = b"1.0.0"
_HAS_RECORD: Final[Mapping[int, InstanceFilter]] = {
    codes.A: lambda spec: host_name(spec) is None and any(":" not in address for address in spec.addresses),
    codes.AAAA: lambda spec: any(":" in address for address in spec.addresses),
    codes.SRV: lambda spec: bool(spec.ports),
}


def find(catalog: Catalog, origin: Origin, labels: Labels, rtype: int) -> LookupResult:
    """Look up a name below ``svc``. ``labels`` are those in front of ``svc``, and there must be at least one."""
    if len(labels) == 1:
        return NODATA if catalog.has_namespace(labels[0]) or catalog.mirrors.has_namespace(labels[0]) else NXDOMAIN
    service = _Service(catalog, origin, labels[-1], labels[-2])
    match labels[:-2]:
        case ():
            return service.find(rtype)
        case (port, protocol) if port.startswith(b"_") and protocol.startswith(b"_"):
            return service.find_port((protocol[1:], port[1:]), rtype)
        case (host, site):
            roster = service.at(site.decode("latin-1"))
            if roster is None or host not in roster.hosts:
                return NXDOMAIN
            return host_records(origin.settings, roster.hosts[host], rtype, roster.ttl_cap(origin.settings), roster)
        case (label,):  # a site has no records of its own (section 2.4.4)
            is_protocol = label.startswith(b"_") and service.has_protocol(label[1:])
            return NODATA if is_protocol or service.at(label.decode("latin-1")) is not None else NXDOMAIN
    return NXDOMAIN


def _has_port(protocol: bytes, port: bytes | None) -> InstanceFilter:
    """Return a filter for the instances that have a named port. ``None`` stands for any name."""
    kind, label = protocol.decode("latin-1"), None if port is None else port.decode("latin-1")
    return lambda spec: any(each.protocol == kind and each.name and label in (None, each.name) for each in spec.ports)


class _Service:
    """One service at all sites, for one query."""

    def __init__(self, catalog: Catalog, origin: Origin, namespace: bytes, service: bytes) -> None:
        self._catalog, self._origin, self._key = catalog, origin, (namespace, service)
        is_mirrored = bool(catalog.mirrors.sites(namespace, service))
        self._state: AllSites | None = catalog.mirrors.combined(namespace, service) if is_mirrored else None

    def at(self, site: str) -> ServiceRoster | None:
        """Return the roster of a site if it has a published instance."""
        return find_at(self._catalog, *self._key, site)

    def has_protocol(self, protocol: bytes) -> bool:
        """Return whether an instance has a named port with this protocol."""
        rosters = self._catalog.find_everywhere(*self._key, _has_port(protocol, None))
        return any(protocol in roster.ports for roster in rosters.values())

    def find(self, rtype: int) -> LookupResult:
        """Look up the service's own name."""
        rosters = self._catalog.find_everywhere(*self._key, _HAS_RECORD.get(rtype, lambda _: False))
        if not rosters:
            return NXDOMAIN
        if rtype == codes.SRV and (
            sets := {site: roster.with_ports for site, roster in rosters.items() if roster.with_ports}
        ):
            return self._srv(rosters, sets, None)
        settings, ttl = self._origin.settings, self._ttl_cap(rosters)
        addresses = [self._addresses(site, roster, rtype) for site, roster in rosters.items()]
        if all(records.is_alias() for records in addresses):
            turn = self._next_turn(rtype) % len(rosters)
            return address_records(settings, addresses[turn], rtype, ttl, list(rosters.values())[turn])
        families = [records.of_type(rtype) for records in addresses] if rtype in ADDRESS_TYPES else []
        rotations = [rotation for rotation in families if rotation]
        if not rotations:
            return LookupResult(roster=self._dependency(rosters))
        data = list(dict.fromkeys(data for _, data in self._merge(rotations, rtype, PriorityRoundRobin.select)))
        ttl = min(rotation.ttls.minimum(ttl) for rotation in rotations)
        return LookupResult(rrset=RRSet(rtype, ttl, data), roster=self._dependency(rosters))

    def find_port(self, key: tuple[bytes, bytes], rtype: int) -> LookupResult:
        """Look up the name of a port, given its protocol and name."""
        rosters = self._catalog.find_everywhere(*self._key, _has_port(*key))
        sets = {
            site: having for site, roster in rosters.items() if (having := roster.ports.get(key[0], {}).get(key[1]))
        }
        if not sets:
            return NXDOMAIN
        return self._srv(rosters, sets, key) if rtype == codes.SRV else LookupResult(roster=self._dependency(rosters))

    def _serving(self, site: str, roster: ServiceRoster, criteria: Criteria, rtype: int) -> InstanceGroup | None:
        """Return the instances of one site that get traffic, or ``None`` if all do. Each site has its own policy."""
        policy = roster.policy if site == self._origin.site else None
        return roster.matching(criteria, rtype, policy) if roster.leaves_out(policy) else None

    def _addresses(self, site: str, roster: ServiceRoster, rtype: int) -> Addresses:
        """Return the addresses of the instances of one site that get traffic."""
        group = self._serving(site, roster, Criteria(), rtype)
        return roster.addresses if group is None else group.addresses

    def _targets(
        self,
        site: str,
        roster: ServiceRoster,
        having: PriorityRoundRobin[PublishedInstance],
        key: tuple[bytes, bytes] | None,
    ) -> PriorityRoundRobin[PublishedInstance]:
        """Return the instances of one site that have a port and get traffic."""
        group = self._serving(site, roster, Criteria(port=key or ()), codes.SRV)
        return having if group is None else group.instances

    def _srv(
        self,
        rosters: Mapping[str, ServiceRoster],
        sets: Mapping[str, PriorityRoundRobin[PublishedInstance]],
        key: tuple[bytes, bytes] | None,
    ) -> LookupResult:
        """Return the SRV records of the instances in ``sets``, for the port ``key`` or for all ports."""
        sets = {site: self._targets(site, rosters[site], having, key) for site, having in sets.items()}
        sites, ttl_cap, count_max = list(sets), self._ttl_cap(rosters), self._origin.settings.max_answers
        below = (self._key[1], self._key[0], b"svc", *self._origin.labels)
        domains = [name.to_wire((site.encode(), *below)) for site in sites]
        chosen = self._merge(list(sets.values()), codes.SRV, PriorityRoundRobin.select_by_priority)
        data: dict[bytes, None] = {}
        additional: list[RRSet] = []
        for index, instance in sorted(chosen, key=lambda item: item[1].spec.priority):
            target = fitting_target(rosters[sites[index]], instance, domains[index])
            data |= rosters[sites[index]].srv_data(instance, key, target)
            additional += additional_addresses(instance, ttl_cap, target)
            if len(data) >= count_max:
                break
        ttl = min(having.ttls.minimum(ttl_cap) for having in sets.values())
        rrset = RRSet(codes.SRV, ttl, list(data)[:count_max])
        return LookupResult(rrset=rrset, additional=additional, roster=self._dependency(rosters))

    def _merge[T](
        self, sets: Sequence[PriorityRoundRobin[T]], rtype: int, select: Callable[[PriorityRoundRobin[T], int], list[T]]
    ) -> list[tuple[int, T]]:
        """Return the items of the next answer, each with the index of its set.

        If not all fit, each set contributes in proportion to its size, so the work does not depend on those sizes.
        """
        count_max, total = self._origin.settings.max_answers, sum(map(len, sets))
        if len(sets) == 1:
            return [(0, item) for item in select(sets[0], count_max)]
        parts = [
            part.elements if total <= count_max else select(part, -(-count_max * len(part) // total)) for part in sets
        ]
        merged = [(index, item) for index, part in enumerate(parts) for item in part]
        start = self._next_turn(rtype) * stride(len(merged)) % len(merged)
        return [*merged[start:], *merged[:start]][:count_max]

    def _next_turn(self, rtype: int) -> int:
        # Any client can choose the type, so the other types share one counter.
        return 0 if self._state is None else self._state.next_turn(rtype if rtype in (*ADDRESS_TYPES, codes.SRV) else 0)

    def _ttl_cap(self, rosters: Mapping[str, ServiceRoster]) -> int:
        return next(iter(rosters.values())).ttl_cap(self._origin.settings)  # all have the TTL of the local service

    def _dependency(self, rosters: Mapping[str, ServiceRoster]) -> ServiceRoster:
        """Return the roster that reports every change that affects the answer."""
        return rosters[self._origin.site] if self._state is None else self._state.roster
