"""What DNS lookups read. No I/O.

They depend only on the :class:`Catalog` protocol. A worker runs them on its zone, and the node on its store for
``GET /api/v1/resolve``.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final, Protocol

from discovery.base.model import Instance
from discovery.base.reserved_keys import catalog_names, core_keys
from discovery.cluster.feed import catalog_keys
from discovery.dns.protocol import codes
from discovery.dns.protocol.name import Labels
from discovery.dns.zone.aliases import Aliases
from discovery.dns.zone.instance import rdata
from discovery.dns.zone.mirrors import Mirrors, may_fail_over
from discovery.dns.zone.origin import Origin
from discovery.dns.zone.reverse import Prefix, PtrNames
from discovery.dns.zone.service import ServiceRoster, ServiceType
from discovery.dns.zone.service_addresses import Offers

InstanceFilter = Callable[[Instance], bool]
VERSION_TTL_S: Final = 28800
SPEC_VERSION: Final = b"1.1.0"  # Kubernetes DNS-Based Service Discovery, section 2.2
ADDRESS_TYPES: Final = (codes.A, codes.AAAA)
ADDRESS_SIZES: Final = {codes.A: 2 + 4, codes.AAAA: 2 + 16}  # RDATA with its length prefix
HINFO_RFC8482: Final = rdata(b"\x07RFC8482\x00")
_CONSUL_NAMESPACE: Final = catalog_names.NAMESPACE.encode()
CONSUL_NODES: Final = tuple(part.encode() for part in catalog_keys.DNS_LOCATIONS[core_keys.NODES])
"""The roster whose instances are the Consul nodes."""
CONSUL_SWITCH: Final = tuple(part.encode() for part in catalog_keys.DNS_LOCATIONS[core_keys.SETTINGS])
"""The roster that a node's catalog has while the cluster settings enable the Consul zone."""


class Catalog(Protocol):
    """The data that DNS lookups read."""

    origin: Origin
    offers: Offers | None
    """The service addresses, if the catalog's clients get them."""

    @property
    def aliases(self) -> Aliases:
        """The aliases that the local zones allow."""

    @property
    def mirrors(self) -> Mirrors:
        """The other sites, and the mirrored Consul nodes."""

    @property
    def serial(self) -> int:
        """The SOA serial."""

    def find(self, namespace: bytes, service: bytes) -> ServiceRoster | None:
        """Return the local service if its name exists in DNS, if only because a failover site has instances."""

    def find_mirror(self, namespace: bytes, service: bytes, site: str) -> ServiceRoster | None:
        """Return a service at another site if it has a ready instance there."""

    def find_everywhere(self, namespace: bytes, service: bytes, is_wanted: InstanceFilter) -> dict[str, ServiceRoster]:
        """Like :func:`rosters_by_site`. A roster may be reduced to enough wanted instances for one answer."""

    def has_namespace(self, namespace: bytes) -> bool:
        """Return whether any name exists below ``<namespace>.svc``."""

    def types(self, namespace: bytes) -> Iterable[ServiceType]:
        """Return the DNS-SD service types in a namespace."""

    def services_of_type(self, namespace: bytes, key: ServiceType, count_max: int) -> Sequence[ServiceRoster]:
        """Return up to ``count_max`` services that offer a type."""

    def ptr_names(self, address: bytes) -> PtrNames | None:
        """Return the PTR targets of an address."""

    def has_address_below(self, prefix: Prefix) -> bool:
        """Return whether any address within ``prefix`` has a PTR record."""


def stored_label(namespace: bytes, service: bytes) -> bytes:
    """Return the label under which the Consul API stores a service. Outside its namespace, return ``service``."""
    return (
        catalog_names.label(service.decode("utf-8", "replace")).encode() if namespace == _CONSUL_NAMESPACE else service
    )


def has_namespace(catalog: Catalog, namespace: bytes) -> bool:
    """Return whether any name exists below ``<namespace>.svc``, if only that of a service address."""
    return catalog.has_namespace(namespace) or (catalog.offers is not None and catalog.offers.has_namespace(namespace))


def find_at(catalog: Catalog, namespace: bytes, service: bytes, site: str) -> ServiceRoster | None:
    """Return a service at this site or at another, if it has a published instance there."""
    is_local = site == catalog.origin.site
    roster = catalog.find(namespace, service) if is_local else catalog.find_mirror(namespace, service, site)
    return roster if roster is not None and roster.has_instances() else None


def rosters_by_site(catalog: Catalog, namespace: bytes, service: bytes) -> dict[str, ServiceRoster]:
    """Return the rosters of a service that have a published instance, including the local one, sorted by site."""
    names = sorted({catalog.origin.site, *catalog.mirrors.sites(namespace, service)})
    return {site: roster for site in names if (roster := find_at(catalog, namespace, service, site)) is not None}


def has_failover_instances(catalog: Catalog, local: ServiceRoster) -> bool:
    """Return whether a site in the failover list of a service has a ready instance of it."""
    key = local.namespace, local.name
    listed = (site for site in catalog.mirrors.sites(*key) if may_fail_over(local.failover, site))
    return any(catalog.find_mirror(*key, site) is not None for site in listed)


def ptr_target(text: bytes, origin: Origin) -> Labels:
    """Return the full name for a result of :func:`discovery.dns.zone.ptr_index.relative_name`."""
    return (*text.split(b"."), b"svc", *origin.labels)
