"""Client networks: maps a source address to a network, and filters the zone for that network. No I/O.

A network is a named set of CIDR ranges. The ranges are configured per node, because 172.17.0.0/16 is a different
network on every host. Instance addresses refer to networks by name.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from discovery.dns.zone.catalog import InstanceFilter, Origin, Zone, views_by_site
from discovery.dns.zone.reverse import Prefix, PtrNames
from discovery.dns.zone.service import ServiceType, ServiceView

_MAPPED: Final = bytes(10) + b"\xff\xff"  # the prefix of IPv4-mapped addresses (RFC 4291 section 2.5.5.2)
_Table = list[tuple[int, dict[int, str]]]  # (host bits, network by prefix), longest prefix first


class Networks:
    """Finds the network of an address.

    Args:
        ranges: the CIDR ranges of each network. No range may appear in two networks.
    """

    def __init__(self, ranges: Mapping[str, Iterable[str]]) -> None:
        self.names: Final = tuple(ranges)
        by_size: dict[int, dict[int, dict[int, str]]] = {4: {}, 16: {}}
        for network, texts in ranges.items():
            for text in texts:
                cidr = ipaddress.ip_network(text, strict=False)
                host_bits = cidr.max_prefixlen - cidr.prefixlen
                values = by_size[cidr.max_prefixlen // 8].setdefault(host_bits, {})
                values[int(cidr.network_address) >> host_bits] = network
        self._tables: dict[int, _Table] = {size: sorted(tables.items()) for size, tables in by_size.items()}

    def match(self, client: bytes) -> str | None:
        """Return the client's network by longest prefix match, or ``None``.

        Args:
            client: an address of 4 or 16 bytes, or ``b""`` if it is unknown.
        """
        if client.startswith(_MAPPED) and len(client) == 16:
            client = client[len(_MAPPED) :]
        value = int.from_bytes(client, "big")
        for host_bits, values in self._tables.get(len(client), ()):
            network = values.get(value >> host_bits)
            if network is not None:
                return network
        return None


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
