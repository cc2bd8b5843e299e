"""The zone as the clients on one host and network see it. No I/O."""

from collections.abc import Iterable, Sequence
from ipaddress import ip_address
from typing import Final

from discovery.base import limits
from discovery.dns.zone.audience import Audience
from discovery.dns.zone.catalog import InstanceFilter, has_failover_instances, rosters_by_site
from discovery.dns.zone.origin import Origin
from discovery.dns.zone.ptr_index import relative_name
from discovery.dns.zone.reverse import Prefix, PtrNames
from discovery.dns.zone.service import ServiceRoster, ServiceType, is_published
from discovery.dns.zone.service_addresses import Offers, TableOffers
from discovery.dns.zone.zone import Zone

_ROSTER_INSTANCES: Final = 2  # a roster without instances takes about as much memory as this many


class AudienceRosters:
    """The services that have rosters for audiences, and the approximate number of instances in those rosters."""

    def __init__(self) -> None:
        self.is_full = False
        self._services: Final[set[ServiceRoster]] = set()
        self._instances = 0

    def get(self, service: ServiceRoster, audience: Audience) -> ServiceRoster:
        """Return the roster of a service for an audience, creating it on first use. Raises ``IndexIncomplete``."""
        while (roster := service.for_audience(audience)) is None:
            copied = service.add_audience(audience)
            self._services.add(service)
            # One large service must not fill the table, or every query would index it again.
            self._instances += _ROSTER_INSTANCES + min(copied, limits.DNS_AUDIENCE_INSTANCES_MAX // 8)
            self.is_full = self._instances > limits.DNS_AUDIENCE_INSTANCES_MAX
        return roster

    def clear(self) -> None:
        """Drop all rosters. No query may be in progress, because its response would never be invalidated."""
        while self._services:
            self._services.pop().drop_audiences()
        self._instances = 0
        self.is_full = False


class NetworkCatalog:
    """A :class:`discovery.dns.zone.catalog.Catalog` that shows the zone to one audience.

    Only instances and their addresses are filtered. A withheld instance still has its PTR record and gives its service
    a name. All other data comes directly from the zone. A lookup of a large service can
    raise :class:`discovery.dns.zone.build.IndexIncomplete`.
    """

    def __init__(self, zone: Zone, audience: Audience, rosters: AudienceRosters) -> None:
        self.origin: Origin = zone.origin
        self.aliases = zone.aliases
        self.mirrors = zone.mirrors
        self.offers: Offers | None = None
        if audience.balancer:
            self.offers = TableOffers(zone.service_addresses, audience.balancer)
        self._zone = zone
        self._audience = audience
        self._rosters = rosters

    def _seen(self, roster: ServiceRoster) -> ServiceRoster:
        is_pseudo_service = not roster.namespace
        sees_all = self._audience.viewpoint is None and self._audience.hidden is None
        if sees_all or is_pseudo_service:
            return roster.for_network(self._audience.network)
        if self._audience.viewpoint is not None and self._audience.viewpoint.silent_peers:
            self._zone.set_min_healthy(roster)
        return self._rosters.get(roster, self._audience)

    @property
    def serial(self) -> int:
        """The SOA serial."""
        return self._zone.serial

    def find(self, namespace: bytes, service: bytes) -> ServiceRoster | None:
        """Return the service if its name exists in DNS."""
        roster = self._zone.find(namespace, service)
        return None if roster is None else self._seen(roster)

    def find_mirror(self, namespace: bytes, service: bytes, site: str) -> ServiceRoster | None:
        """Return a service at another site if it has a ready instance there."""
        roster = self._zone.find_mirror(namespace, service, site)
        seen = None if roster is None else self._seen(roster)
        return seen if seen is not None and seen.has_instances() else None

    def find_everywhere(self, namespace: bytes, service: bytes, is_wanted: InstanceFilter) -> dict[str, ServiceRoster]:
        """Return the complete rosters of a service by site."""
        return rosters_by_site(self, namespace, service)

    def has_namespace(self, namespace: bytes) -> bool:
        """Return whether any name exists below ``<namespace>.svc``."""
        return self._zone.has_namespace(namespace)

    def types(self, namespace: bytes) -> Iterable[ServiceType]:
        """Return the DNS-SD service types in a namespace."""
        return self._zone.types(namespace)

    def services_of_type(self, namespace: bytes, key: ServiceType, count_max: int) -> Sequence[ServiceRoster]:
        """Return up to ``count_max`` services that offer a type."""
        return [self._seen(roster) for roster in self._zone.services_of_type(namespace, key, count_max)]

    def ptr_names(self, address: bytes) -> PtrNames | None:
        """Return the PTR targets of an address."""
        return self._zone.ptr_names(address)

    def has_address_below(self, prefix: Prefix) -> bool:
        """Return whether any address within ``prefix`` has a PTR record."""
        return self._zone.has_address_below(prefix)


class CommittedCatalog(NetworkCatalog):
    """The catalog of an audience on another host, in which undelivered instances create no name."""

    def _committed(self, roster: ServiceRoster) -> ServiceRoster:
        """Return the committed instances of a service, including those that are withheld from this audience."""
        return self._rosters.get(roster, Audience(hidden=self._zone.undelivered))

    def _changed_services(self, namespace: bytes) -> list[ServiceRoster]:
        names = [name for parent, name in self._zone.undelivered.by_service if parent.encode() == namespace]
        rosters = [self._zone.find(namespace, name.encode()) for name in names]
        return [roster for roster in rosters if roster is not None]

    def _has_name(self, roster: ServiceRoster) -> bool:
        undelivered = self._zone.undelivered
        if roster.key not in undelivered.by_service:
            return True
        stored = map(undelivered.stored, undelivered.by_service[roster.key].values())
        if any(spec is not None and is_published(spec, roster.settings) for spec in stored):
            return True
        return self._committed(roster).exists() or has_failover_instances(self._zone, roster)

    def find(self, namespace: bytes, service: bytes) -> ServiceRoster | None:
        """Return the service if its name exists in DNS."""
        roster = self._zone.find(namespace, service)
        return self._seen(roster) if roster is not None and self._has_name(roster) else None

    def has_namespace(self, namespace: bytes) -> bool:
        """Return whether any name exists below ``<namespace>.svc``."""
        return any(map(self._has_name, self._zone.services(namespace)))

    def types(self, namespace: bytes) -> Iterable[ServiceType]:
        """Return the DNS-SD service types in a namespace."""
        types = set(self._zone.types(namespace))
        doubtful: set[ServiceType] = set()
        for roster in self._changed_services(namespace):
            doubtful |= roster.types() ^ self._committed(roster).types()
        confirmed = {key for key in doubtful if self.services_of_type(namespace, key, 1)}
        return sorted((types - doubtful) | confirmed)

    def services_of_type(self, namespace: bytes, key: ServiceType, count_max: int) -> Sequence[ServiceRoster]:
        """Return up to ``count_max`` services that offer a type."""
        changed = self._changed_services(namespace)
        served = self._zone.services_of_type(namespace, key, count_max + len(changed))
        lacking = {roster for roster in changed if key not in self._committed(roster).types()}
        offering = [roster for roster in dict.fromkeys([*served, *changed]) if roster not in lacking]
        return [self._seen(roster) for roster in offering[:count_max]]

    def ptr_names(self, address: bytes) -> PtrNames | None:
        """Return the PTR targets of an address."""
        undelivered = self._zone.undelivered
        text = str(ip_address(address))
        specs = undelivered.by_address.get(text, {}).values()
        names = self._zone.ptr_names(address, without=set(map(relative_name, specs))) or PtrNames()
        for spec in specs:
            roster = self._zone.find(spec.namespace.encode(), spec.service.encode())
            committed = undelivered.seen_from(None, spec)
            if roster is None or committed is None or len(names) >= limits.DNS_PTR_NAMES_MAX:
                continue
            if text in committed.addresses and is_published(committed, roster.settings):
                names.add(relative_name(committed).encode(), committed.dns_ttl)
        return names or None

    def has_address_below(self, prefix: Prefix) -> bool:
        """Return whether any address within ``prefix`` has a PTR record."""
        return any(map(self.ptr_names, self._zone.addresses_below(prefix)))
