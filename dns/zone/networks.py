"""The zone as the clients on one host and network see it. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from discovery import limits
from discovery.dns.zone.audience import Audience
from discovery.dns.zone.catalog import InstanceFilter, Origin, Zone, views_by_site
from discovery.dns.zone.reverse import Prefix, PtrNames
from discovery.dns.zone.service import ServiceType, ServiceView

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
    a name, unless it is undelivered. All other data comes directly from the zone. A lookup of a large service can
    raise :class:`discovery.dns.zone.build.IndexIncomplete`.
    """

    def __init__(self, zone: Zone, audience: Audience, views: AudienceViews) -> None:
        self.origin: Origin = zone.origin
        self.aliases = zone.aliases
        self.mirrors = zone.mirrors
        self._zone = zone
        self._audience = audience
        self._views = views

    def _seen(self, view: ServiceView) -> ServiceView:
        is_pseudo_service = not view.namespace
        sees_all = self._audience.viewpoint is None and not self._audience.only_committed
        if sees_all or is_pseudo_service:
            return view.for_network(self._audience.network)
        return self._views.get(view, self._audience)

    @property
    def serial(self) -> int:
        """The SOA serial."""
        return self._zone.serial

    def find(self, namespace: bytes, service: bytes) -> ServiceView | None:
        """Return the service if its name exists in DNS."""
        view = self._zone.find(namespace, service)
        if view is None:
            return None
        seen = self._seen(view)
        may_lack_name = self._audience.only_committed and not seen.exists() and not view.failover
        if may_lack_name and self._zone.is_undelivered(view):
            return None
        return seen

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
        if self._audience.only_committed:
            return self._zone.committed_ptr_names(address)
        return self._zone.ptr_names(address)

    def has_address_below(self, prefix: Prefix) -> bool:
        """Return whether any address within ``prefix`` has a PTR record."""
        return self._zone.has_address_below(prefix)
