"""The zone as the clients on one host and network see it. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from ipaddress import ip_address
from typing import Final

from discovery import limits
from discovery.dns.zone.audience import Audience
from discovery.dns.zone.catalog import InstanceFilter, Origin, Zone, has_failover_instances, views_by_site
from discovery.dns.zone.ptr_index import relative_name
from discovery.dns.zone.reverse import Prefix, PtrNames
from discovery.dns.zone.service import ServiceType, ServiceView, is_published
from discovery.dns.zone.service_addresses import Offers, TableOffers

_VIEW_INSTANCES: Final = 2  # a view without instances takes about as much memory as this many


class AudienceViews:
    """The services that have views for audiences, and the approximate number of instances in those views."""

    def __init__(self) -> None:
        self.is_full = False
        self._services: Final[set[ServiceView]] = set()
        self._instances = 0

    def get(self, service: ServiceView, audience: Audience) -> ServiceView:
        """Return the view of a service for an audience, creating it on first use. Raises ``IndexIncomplete``."""
        while (view := service.for_audience(audience)) is None:
            copied = service.add_audience(audience)
            self._services.add(service)
            # One large service must not fill the table, or every query would index it again.
            self._instances += _VIEW_INSTANCES + min(copied, limits.DNS_AUDIENCE_INSTANCES_MAX // 8)
            self.is_full = self._instances > limits.DNS_AUDIENCE_INSTANCES_MAX
        return view

    def clear(self) -> None:
        """Drop all views. No query may be in progress, because its response would never be invalidated."""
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

    def __init__(self, zone: Zone, audience: Audience, views: AudienceViews) -> None:
        self.origin: Origin = zone.origin
        self.aliases = zone.aliases
        self.mirrors = zone.mirrors
        self.offers: Offers | None = None
        if audience.balancer:
            self.offers = TableOffers(zone.service_addresses, audience.balancer)
        self._zone = zone
        self._audience = audience
        self._views = views

    def _seen(self, view: ServiceView) -> ServiceView:
        is_pseudo_service = not view.namespace
        sees_all = self._audience.viewpoint is None and self._audience.hidden is None
        if sees_all or is_pseudo_service:
            return view.for_network(self._audience.network)
        if self._audience.viewpoint is not None and self._audience.viewpoint.silent_peers:
            self._zone.set_min_healthy(view)
        return self._views.get(view, self._audience)

    @property
    def serial(self) -> int:
        """The SOA serial."""
        return self._zone.serial

    def find(self, namespace: bytes, service: bytes) -> ServiceView | None:
        """Return the service if its name exists in DNS."""
        view = self._zone.find(namespace, service)
        return None if view is None else self._seen(view)

    def find_mirror(self, namespace: bytes, service: bytes, site: str) -> ServiceView | None:
        """Return a service at another site if it has a ready instance there."""
        view = self._zone.find_mirror(namespace, service, site)
        seen = None if view is None else self._seen(view)
        return seen if seen is not None and seen.has_instances() else None

    def find_everywhere(self, namespace: bytes, service: bytes, is_wanted: InstanceFilter) -> dict[str, ServiceView]:
        """Return the complete views of a service by site."""
        return views_by_site(self, namespace, service)

    def has_namespace(self, namespace: bytes) -> bool:
        """Return whether any name exists below ``<namespace>.svc``."""
        return self._zone.has_namespace(namespace)

    def types(self, namespace: bytes) -> Iterable[ServiceType]:
        """Return the DNS-SD service types in a namespace."""
        return self._zone.types(namespace)

    def services_of_type(self, namespace: bytes, key: ServiceType, count_max: int) -> Sequence[ServiceView]:
        """Return up to ``count_max`` services that offer a type."""
        return [self._seen(view) for view in self._zone.services_of_type(namespace, key, count_max)]

    def ptr_names(self, address: bytes) -> PtrNames | None:
        """Return the PTR targets of an address."""
        return self._zone.ptr_names(address)

    def has_address_below(self, prefix: Prefix) -> bool:
        """Return whether any address within ``prefix`` has a PTR record."""
        return self._zone.has_address_below(prefix)


class CommittedCatalog(NetworkCatalog):
    """The catalog of an audience on another host, in which undelivered instances create no name."""

    def _committed(self, view: ServiceView) -> ServiceView:
        """Return the committed instances of a service, including those that are withheld from this audience."""
        return self._views.get(view, Audience(hidden=self._zone.undelivered))

    def _changed_services(self, namespace: bytes) -> list[ServiceView]:
        names = [name for parent, name in self._zone.undelivered.by_service if parent.encode() == namespace]
        views = [self._zone.find(namespace, name.encode()) for name in names]
        return [view for view in views if view is not None]

    def _has_name(self, view: ServiceView) -> bool:
        undelivered = self._zone.undelivered
        if view.key not in undelivered.by_service:
            return True
        stored = map(undelivered.stored, undelivered.by_service[view.key].values())
        if any(spec is not None and is_published(spec, view.settings) for spec in stored):
            return True
        return self._committed(view).exists() or has_failover_instances(self._zone, view)

    def find(self, namespace: bytes, service: bytes) -> ServiceView | None:
        """Return the service if its name exists in DNS."""
        view = self._zone.find(namespace, service)
        return self._seen(view) if view is not None and self._has_name(view) else None

    def has_namespace(self, namespace: bytes) -> bool:
        """Return whether any name exists below ``<namespace>.svc``."""
        return any(map(self._has_name, self._zone.services(namespace)))

    def types(self, namespace: bytes) -> Iterable[ServiceType]:
        """Return the DNS-SD service types in a namespace."""
        types = set(self._zone.types(namespace))
        doubtful: set[ServiceType] = set()
        for view in self._changed_services(namespace):
            doubtful |= view.types() ^ self._committed(view).types()
        confirmed = {key for key in doubtful if self.services_of_type(namespace, key, 1)}
        return sorted((types - doubtful) | confirmed)

    def services_of_type(self, namespace: bytes, key: ServiceType, count_max: int) -> Sequence[ServiceView]:
        """Return up to ``count_max`` services that offer a type."""
        changed = self._changed_services(namespace)
        served = self._zone.services_of_type(namespace, key, count_max + len(changed))
        lacking = {view for view in changed if key not in self._committed(view).types()}
        offering = [view for view in dict.fromkeys([*served, *changed]) if view not in lacking]
        return [self._seen(view) for view in offering[:count_max]]

    def ptr_names(self, address: bytes) -> PtrNames | None:
        """Return the PTR targets of an address."""
        undelivered = self._zone.undelivered
        text = str(ip_address(address))
        specs = undelivered.by_address.get(text, {}).values()
        names = self._zone.ptr_names(address, without=set(map(relative_name, specs))) or PtrNames()
        for spec in specs:
            view = self._zone.find(spec.namespace.encode(), spec.service.encode())
            committed = undelivered.seen_from(None, spec)
            if view is None or committed is None or len(names) >= limits.DNS_PTR_NAMES_MAX:
                continue
            if text in committed.addresses and is_published(committed, view.settings):
                names.add(relative_name(committed).encode(), committed.dns_ttl)
        return names or None

    def has_address_below(self, prefix: Prefix) -> bool:
        """Return whether any address within ``prefix`` has a PTR record."""
        return any(map(self.ptr_names, self._zone.addresses_below(prefix)))
