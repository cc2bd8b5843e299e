"""The zone as the callers in a named environment see it: ``db.shop`` is their own ``db.staging--shop``. No I/O."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from discovery.base.traffic.container_names import Environment
from discovery.dns.zone.catalog import Catalog, InstanceFilter
from discovery.dns.zone.reverse import Prefix, PtrNames
from discovery.dns.zone.service import ServiceRoster, ServiceType
from discovery.dns.zone.service_addresses import Offer, Offers


class _EnvironmentOffers(NamedTuple):
    offers: Offers
    environment: Environment

    def find(self, namespace: bytes, service: bytes) -> Offer:
        return self.offers.find(self.environment.namespace_of(namespace, service), service)

    def has_namespace(self, namespace: bytes) -> bool:
        return any(map(self.offers.has_namespace, (namespace, self.environment.own_namespace(namespace))))


class EnvironmentCatalog:
    """A :class:`Catalog` that looks up the names of an environment's containers in that environment's namespaces."""

    def __init__(self, catalog: Catalog, environment: Environment) -> None:
        self.origin = catalog.origin
        self.aliases = catalog.aliases
        self.mirrors = catalog.mirrors
        self.offers: Offers | None = None
        if catalog.offers is not None:
            self.offers = _EnvironmentOffers(catalog.offers, environment)
        self._catalog = catalog
        self._environment = environment
        self._meant = environment.namespace_of

    @property
    def serial(self) -> int:
        """The SOA serial."""
        return self._catalog.serial

    def find(self, namespace: bytes, service: bytes) -> ServiceRoster | None:
        """Return the service if its name exists in DNS."""
        return self._catalog.find(self._meant(namespace, service), service)

    def find_mirror(self, namespace: bytes, service: bytes, site: str) -> ServiceRoster | None:
        """Return a service at another site if it has a ready instance there."""
        return self._catalog.find_mirror(self._meant(namespace, service), service, site)

    def find_everywhere(self, namespace: bytes, service: bytes, is_wanted: InstanceFilter) -> dict[str, ServiceRoster]:
        """Return the rosters of a service by site."""
        return self._catalog.find_everywhere(self._meant(namespace, service), service, is_wanted)

    def has_namespace(self, namespace: bytes) -> bool:
        """Return whether any name exists below ``<namespace>.svc``."""
        return any(map(self._catalog.has_namespace, (namespace, self._environment.own_namespace(namespace))))

    def types(self, namespace: bytes) -> Iterable[ServiceType]:
        """Return the DNS-SD service types in a namespace."""
        return self._catalog.types(self._meant(namespace))

    def services_of_type(self, namespace: bytes, key: ServiceType, count_max: int) -> Sequence[ServiceRoster]:
        """Return up to ``count_max`` services that offer a type."""
        return self._catalog.services_of_type(self._meant(namespace), key, count_max)

    def ptr_names(self, address: bytes) -> PtrNames | None:
        """Return the PTR targets of an address."""
        return self._catalog.ptr_names(address)

    def has_address_below(self, prefix: Prefix) -> bool:
        """Return whether any address within ``prefix`` has a PTR record."""
        return self._catalog.has_address_below(prefix)


def seen_in(environment: Environment | None, catalog: Catalog) -> Catalog:
    """Return a catalog for the callers of an environment, or of none."""
    return catalog if environment is None else EnvironmentCatalog(catalog, environment)
