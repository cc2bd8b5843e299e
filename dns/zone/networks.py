"""The zone as the clients on one network see it. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from discovery.dns.zone.catalog import InstanceFilter, Origin, Zone, views_by_site
from discovery.dns.zone.reverse import Prefix, PtrNames
from discovery.dns.zone.service import ServiceType, ServiceView


class NetworkCatalog:
    """A :class:`discovery.dns.zone.catalog.Catalog` that shows the zone to clients on one network.

    Only addresses are filtered. All other data, including PTR records, comes directly from the zone. A lookup of a
    large service can raise :class:`discovery.dns.zone.build.IndexIncomplete`.
    """

    def __init__(self, zone: Zone, network: str) -> None:
        self.origin: Origin = zone.origin
        self.aliases = zone.aliases
        self.mirrors = zone.mirrors
        self._zone = zone
        self._network = network

    @property
    def serial(self) -> int:
        """The SOA serial."""
        return self._zone.serial

    def find(self, namespace: bytes, service: bytes) -> ServiceView | None:
        """Return the service if its name exists in DNS."""
        view = self._zone.find(namespace, service)
        return view if view is None or not view.network_views else view.for_network(self._network)

    def find_mirror(self, namespace: bytes, service: bytes, site: str) -> ServiceView | None:
        """Return a service at another site if it has a ready instance there."""
        view = self._zone.find_mirror(namespace, service, site)
        return None if view is None else view.for_network(self._network)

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
        return [view.for_network(self._network) for view in self._zone.services_of_type(namespace, key, count_max)]

    def ptr_names(self, address: bytes) -> PtrNames | None:
        """Return the PTR targets of an address."""
        return self._zone.ptr_names(address)

    def has_address_below(self, prefix: Prefix) -> bool:
        """Return whether any address within ``prefix`` has a PTR record."""
        return self._zone.has_address_below(prefix)
