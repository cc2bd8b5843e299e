"""Networks of clients: who asks from where, and the zone as it looks from there.

Pure. A network is a name for ranges of addresses (CIDR). Each node is told its own: 172.17.0.0/16 is another network on
every host, and only the node knows from where its questions come. Addresses of instances are on a network by its name.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from discovery.dns.zone.catalog import Origin, Zone
from discovery.dns.zone.reverse import PtrNames, Prefix
from discovery.dns.zone.service import ServiceView, ServiceType

_MAPPED: Final = bytes(10) + b"\xff\xff"  # IPv4 addresses as IPv6 (RFC 4291 section 2.5.5.2)
_Table = list[tuple[int, dict[int, str]]]  # bits behind the prefix, networks by prefix; the longest prefix first


class Networks:
    """Tells the network of an address.

    Args:
        ranges: of each network, in CIDR text; no range in two networks.
    """

    def __init__(self, ranges: Mapping[str, Iterable[str]]) -> None:
        self.names: Final = tuple(ranges)
        found: dict[int, dict[int, dict[int, str]]] = {4: {}, 16: {}}
        for network, texts in ranges.items():
            for text in texts:
                part = ipaddress.ip_network(text, strict=False)
                behind = part.max_prefixlen - part.prefixlen
                values = found[part.max_prefixlen // 8].setdefault(behind, {})
                values[int(part.network_address) >> behind] = network
        self._tables: dict[int, _Table] = {size: sorted(tables.items()) for size, tables in found.items()}

    def match(self, client: bytes) -> str | None:
        """The network of a client by the longest prefix, ``None``: none that we know.

        Args:
            client: 4 or 16 bytes of its address; ``b""``: unknown.
        """
        if client.startswith(_MAPPED) and len(client) == 16:
            client = client[len(_MAPPED) :]
        value = int.from_bytes(client, "big")
        for behind, values in self._tables.get(len(client), ()):
            network = values.get(value >> behind)
            if network is not None:
                return network
        return None


class NetworkCatalog:
    """A :class:`discovery.dns.zone.catalog.Catalog`: a zone as clients on ``network`` see it.

    What has no addresses, or the same for everybody, is the zone's own; so are reverse names: an address has its name
    wherever one asks.
    """

    def __init__(self, zone: Zone, network: str) -> None:
        self.origin: Origin = zone.origin
        self._zone = zone
        self._network = network

    @property
    def serial(self) -> int:
        """Of the SOA."""
        return self._zone.serial

    def find(self, namespace: bytes, service: bytes) -> ServiceView | None:
        """The service, when its name exists in DNS."""
        view = self._zone.find(namespace, service)
        return view if view is None or not view.network_views else view.network_views.get(self._network, view)

    def has_namespace(self, namespace: bytes) -> bool:
        """Whether any name exists below ``<namespace>.svc``."""
        return self._zone.has_namespace(namespace)

    def types(self, namespace: bytes) -> Iterable[ServiceType]:
        """The types of services in a namespace."""
        return self._zone.types(namespace)

    def services_of_type(self, namespace: bytes, key: ServiceType, count_max: int) -> Sequence[ServiceView]:
        """Services of a type, at most ``count_max``."""
        return [view.network_views.get(self._network, view) for view in self._zone.services_of_type(namespace, key, count_max)]

    def ptr_names(self, address: bytes) -> PtrNames | None:
        """The names of an address."""
        return self._zone.ptr_names(address)

    def has_address_below(self, prefix: Prefix) -> bool:
        """Whether any address below ``prefix`` has a name."""
        return self._zone.has_address_below(prefix)
