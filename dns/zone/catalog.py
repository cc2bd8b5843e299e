"""The zone as a view of the catalogue: found by name in a few dictionary look-ups, kept up change by change.

Pure. :class:`Zone` is what a DNS worker holds; :class:`Catalog` is all that an answer needs of it, so that the
node can answer ``GET /api/v1/resolve`` from its own store by the same code.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Final, Protocol

from msgspec.structs import replace

from discovery.dns.protocol import codes, name
from discovery.dns.protocol.name import Labels
from discovery.dns.zone import reverse
from discovery.dns.zone.instance import Addresses, PublishedInstance, address_rdata, rdata
from discovery.dns.zone.reverse import AddressSet, PtrNames, Prefix
from discovery.dns.zone.rotation import RoundRobin
from discovery.dns.zone.service import ServiceView, ServiceType
from discovery.dns.zone.settings import Settings
from discovery.model import Instance, Service

_SOA_TIMES: Final = struct.Struct("!IIIII")
REFRESH_S: Final = 7200
RETRY_S: Final = 1800
EXPIRE_S: Final = 86400
NEGATIVE_TTL_S: Final = 1  # RFC 2308 section 4: how long "no such name" may be remembered
VERSION_TTL_S: Final = 28800
SPEC_VERSION: Final = b"1.1.0"  # Kubernetes DNS-Based Service Discovery, section 2.2
ADDRESS_TYPES: Final = (codes.A, codes.AAAA)
ADDRESS_SIZES: Final = {codes.A: 2 + 4, codes.AAAA: 2 + 16}  # of record data with its length
HINFO_RFC8482: Final = rdata(b"\x07RFC8482\x00")


class Origin:
    """What of a zone does not change while a server runs: names, settings, the ends of the known world.

    Args:
        zone: in text, ``cluster.local``; lower case.
        settings: of the server.
        server: labels of the name server below the zone.

    Attributes:
        consul: of the zone with names in Consul's form, if there is one.
    """

    def __init__(self, zone: str, settings: Settings, server: Labels = name.NS_LABELS) -> None:
        self.settings = settings
        self.labels = name.from_text(zone)
        self.label_count = len(self.labels)
        self.wire = name.to_wire(self.labels)
        self.ns = name.to_wire((*server, *self.labels))
        self._soa_names = self.ns + name.to_wire((b"hostmaster", *self.labels))
        self.ns_addresses = Addresses()
        for address in settings.ns_addresses:
            self.ns_addresses.add(address_rdata(address), None)
        self.reverse_zones = reverse.zones(settings.reverse_zones)
        self._reverse_lengths = sorted({len(labels) for labels in self.reverse_zones}, reverse=True)
        self.consul: Origin | None = None
        if settings.consul_zone:
            self.consul = Origin(settings.consul_zone, replace(settings, consul_zone=""), name.CONSUL_NS_LABELS)
        apexes = (self.labels, *self.reverse_zones, *((self.consul.labels,) if self.consul else ()))
        self.ancestors = frozenset(apex[at:] for apex in apexes for at in range(1, len(apex)))

    def soa(self, serial: int) -> bytes:
        """SOA record data, the least TTL of negative answers as minimum (RFC 2308 section 4)."""
        serial &= 0xFFFFFFFF  # RFC 1982: serials wrap
        return rdata(self._soa_names + _SOA_TIMES.pack(serial, REFRESH_S, RETRY_S, EXPIRE_S, NEGATIVE_TTL_S))

    def enclosing_zone(self, labels: Labels) -> Origin | None:
        """The zone, this or that in Consul's form, that a name is the apex of or below."""
        if labels[-self.label_count :] == self.labels:
            return self
        return None if self.consul is None else self.consul.enclosing_zone(labels)

    def new_view(self, namespace: str, service: str, network: str | None = None) -> ServiceView:
        """An empty view of a service; ``network``: of the clients it is for."""
        return ServiceView(namespace, service, self.wire, network, index_tags=self.consul is not None)

    def reverse_zone(self, labels: Labels) -> Labels | None:
        """The reverse zone of ours that the name stands in."""
        for length in self._reverse_lengths:
            if labels[-length:] in self.reverse_zones:
                return labels[-length:]
        return None


class Catalog(Protocol):
    """What an answer needs to know."""

    origin: Origin

    @property
    def serial(self) -> int:
        """Of the SOA."""

    def find(self, namespace: bytes, service: bytes) -> ServiceView | None:
        """The service, when its name exists in DNS."""

    def has_namespace(self, namespace: bytes) -> bool:
        """Whether any name exists below ``<namespace>.svc``."""

    def types(self, namespace: bytes) -> Iterable[ServiceType]:
        """The types of services in a namespace."""

    def services_of_type(self, namespace: bytes, key: ServiceType, count_max: int) -> Sequence[ServiceView]:
        """Services of a type, at most ``count_max``."""

    def ptr_names(self, address: bytes) -> PtrNames | None:
        """The names of an address."""

    def has_address_below(self, prefix: Prefix) -> bool:
        """Whether any address below ``prefix`` has a name."""


class Zone:
    """The catalogue of a DNS worker: put and drop are what the feed says; reading never waits."""

    def __init__(self, origin: Origin) -> None:
        self.origin = origin
        self.serial = 0
        self._services: dict[tuple[str, str], ServiceView] = {}
        self._names: dict[bytes, dict[bytes, ServiceView]] = {}  # only services that exist in DNS
        self._types: dict[bytes, dict[ServiceType, RoundRobin[ServiceView]]] = {}  # by namespace
        self._ptr_names: dict[bytes, bytes | PtrNames] = {}  # by record data; nearly all have one name, without a TTL
        self._addresses = {size: AddressSet() for size in ADDRESS_SIZES.values()}

    def find(self, namespace: bytes, service: bytes) -> ServiceView | None:
        """The service, when its name exists in DNS."""
        services = self._names.get(namespace)
        return services.get(service) if services is not None else None

    def has_namespace(self, namespace: bytes) -> bool:
        """Whether any name exists below ``<namespace>.svc``."""
        return namespace in self._names

    def types(self, namespace: bytes) -> Iterable[ServiceType]:
        """The types of services in a namespace."""
        return self._types.get(namespace, ())

    def services_of_type(self, namespace: bytes, key: ServiceType, count_max: int) -> Sequence[ServiceView]:
        """Services of a type, at most ``count_max``."""
        rotor = self._types.get(namespace, {}).get(key)
        return rotor.select(count_max) if rotor is not None else ()

    def ptr_names(self, address: bytes) -> PtrNames | None:
        """The names of an address."""
        there = self._ptr_names.get(rdata(address))
        return PtrNames.of(there) if isinstance(there, bytes) else there

    def has_address_below(self, prefix: Prefix) -> bool:
        """Whether any address below ``prefix`` has a name."""
        shift, size = prefix.address_bits - prefix.bits, prefix.address_bits // 8
        low = prefix.value << shift
        first, last = (rdata(value.to_bytes(size, "big")) for value in (low, low | (1 << shift) - 1))
        return self._addresses[len(first)].any_between(first, last)

    def start_journal(self) -> None:
        """The zone is whole; what comes now are changes. Nothing is remembered of them, see ``journal.py``."""

    def put_instance(self, spec: Instance) -> None:
        """An instance was registered or changed."""
        view = self._view(spec.namespace, spec.service)
        if spec.networks and self.origin.settings.networks:
            view.add_network_views(spec, self.origin.settings.networks)
        old, new = view.put(spec)
        for apart in view.network_views.values():
            apart.put(spec, new)
        if old is None or new is None or not old.has_same_ptr(new):
            self._remove_ptr(old)
            self._add_ptr(new)
        self._reindex(view)

    def drop_instance(self, namespace: str, service: str, instance_id: str) -> None:
        """An instance went; one that is not here is no error (a change may come twice after a resume)."""
        view = self._services.get((namespace, service))
        if view is not None:
            self._remove_ptr(view.drop(instance_id))
            for apart in view.network_views.values():
                apart.drop(instance_id)
            self._reindex(view)

    def put_service(self, spec: Service) -> None:
        """Settings of a service were put."""
        self._configure(self._view(spec.namespace, spec.name), spec)

    def drop_service(self, namespace: str, service: str) -> None:
        """Settings of a service went."""
        view = self._services.get((namespace, service))
        if view is not None:
            self._configure(view, None)

    def _view(self, namespace: str, service: str) -> ServiceView:
        view = self._services.get((namespace, service))
        if view is None:
            view = self._services[namespace, service] = self.origin.new_view(namespace, service)
        return view

    def _configure(self, view: ServiceView, settings: Service | None) -> None:
        self._update_virtual_ptr(view.settings, add=False)
        gone, come = view.configure(settings)
        for apart in view.network_views.values():
            apart.configure(settings)
        self._update_virtual_ptr(settings, add=True)
        for member in gone:
            self._remove_ptr(member)
        for member in come:
            self._add_ptr(member)
        self._reindex(view)

    def _reindex(self, view: ServiceView) -> None:
        """Let the view be found by name exactly while its name exists, and by type."""
        if view.types_changed:
            self._reindex_types(view)
        if view.exists():
            self._names.setdefault(view.namespace, {})[view.name] = view
            return
        services = self._names.get(view.namespace)
        if services is not None and services.pop(view.name, None) is not None and not services:
            del self._names[view.namespace]
        if view.is_empty():
            self._services.pop((view.namespace.decode(), view.name.decode()), None)

    def _reindex_types(self, view: ServiceView) -> None:
        """List the view under the types it has now."""
        view.types_changed = False
        before, view.indexed_types = view.indexed_types, _intern(view.types())
        types = self._types.setdefault(view.namespace, {})
        for key in sorted(before - view.indexed_types):
            types[key].remove(view, None)
            if not types[key]:
                del types[key]
        for key in sorted(view.indexed_types - before):
            if key not in types:
                types[key] = RoundRobin()
            types[key].add(view, None)
        if not types:
            del self._types[view.namespace]

    def _add_ptr(self, member: PublishedInstance | None) -> None:
        if member is not None and member.spec.namespace:  # an address is not named after a node of Consul's API
            text = relative_name(member)
            for data in member.addresses:
                self._add_ptr_name(data, text, member.spec.dns_ttl)

    def _remove_ptr(self, member: PublishedInstance | None) -> None:
        if member is not None and member.spec.namespace:
            text = relative_name(member)
            for data in member.addresses:
                self._remove_ptr_name(data, text, member.spec.dns_ttl)

    def _update_virtual_ptr(self, settings: Service | None, *, add: bool) -> None:
        if settings is None or settings.type != "virtual":
            return
        change = self._add_ptr_name if add else self._remove_ptr_name
        for address in settings.virtual_ips:
            change(address_rdata(address), f"{settings.name}.{settings.namespace}".encode(), settings.dns_ttl)

    def _add_ptr_name(self, data: bytes, text: bytes, ttl: int | None) -> None:
        there = self._ptr_names.get(data)
        if there is None:
            self._addresses[len(data)].add(data)
            if ttl is None:
                self._ptr_names[data] = text
                return
        if not isinstance(there, PtrNames):
            there = self._ptr_names[data] = PtrNames.of(there)
        there.add(text, ttl)

    def _remove_ptr_name(self, data: bytes, text: bytes, ttl: int | None) -> None:
        there = self._ptr_names[data]
        if isinstance(there, PtrNames):
            there.remove(text, ttl)
            if there:
                return
        del self._ptr_names[data]
        self._addresses[len(data)].remove(data)


@lru_cache(1024)
def _intern(types: frozenset[ServiceType]) -> frozenset[ServiceType]:
    """One copy for all services that offer the same."""
    return types


def relative_name(member: PublishedInstance) -> bytes:
    """An instance's name without the zone and ``svc``: ``web-0.web.default``."""
    spec = member.spec
    return b"%b.%b.%b" % (member.host, spec.service.encode(), spec.namespace.encode())


def ptr_target(text: bytes, origin: Origin) -> Labels:
    """The whole name behind a pointer's text."""
    return (*text.split(b"."), b"svc", *origin.labels)
