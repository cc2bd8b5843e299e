"""The zone: the registry's services, indexed for DNS lookups and updated incrementally. No I/O.

Each DNS worker holds a :class:`Zone`, which has one *view* (:class:`ServiceView`) per service. The lookup code depends
only on the :class:`Catalog` protocol, so that the node can also run it on its own store for ``GET /api/v1/resolve``.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Final, Protocol

from msgspec.structs import replace

from discovery.core import consul_names
from discovery.dns.protocol import codes, name
from discovery.dns.protocol.name import Labels
from discovery.dns.zone import reverse
from discovery.dns.zone.instance import Addresses, PublishedInstance, address_rdata, rdata
from discovery.dns.zone.reverse import AddressSet, Prefix, PtrNames
from discovery.dns.zone.rotation import RoundRobin
from discovery.dns.zone.service import ServiceType, ServiceView
from discovery.dns.zone.settings import Settings
from discovery.feed import consul_keys
from discovery.model import Instance, Service

_SOA_TIMES: Final = struct.Struct("!IIIII")
REFRESH_S: Final = 7200
RETRY_S: Final = 1800
EXPIRE_S: Final = 86400
NEGATIVE_TTL_S: Final = 1  # RFC 2308 section 4: how long resolvers may cache a negative response
VERSION_TTL_S: Final = 28800
SPEC_VERSION: Final = b"1.1.0"  # Kubernetes DNS-Based Service Discovery, section 2.2
ADDRESS_TYPES: Final = (codes.A, codes.AAAA)
ADDRESS_SIZES: Final = {codes.A: 2 + 4, codes.AAAA: 2 + 16}  # RDATA with its length prefix
HINFO_RFC8482: Final = rdata(b"\x07RFC8482\x00")
CONSUL_SWITCH: Final = tuple(part.encode() for part in consul_keys.DNS_LOCATIONS[consul_names.SETTINGS])
"""The pseudo-service that exists while the cluster settings enable the Consul zone."""
CONSUL_LABELS: Final = (b"service", b"node", b"addr", b"query", b"dc", *name.CONSUL_NS_LABELS)
"""The labels directly below the apex of the Consul zone, besides the datacenter and those of ``_SERVICE._TAG``."""


class Origin:
    """The parts of a zone that are constant while the server runs: its names, settings and reverse zones.

    Args:
        zone: the zone name in lower case, such as ``cluster.local``.
        settings: the DNS server's settings.
        server: the labels of the name server, relative to the apex.

    Attributes:
        consul: the origin of the Consul zone, if there is one. See :meth:`for_cluster`.
        datacenter: the datacenter's label in the Consul zone.
        forwarded_datacenters: the labels below the automatic Consul zone that have a forward zone. Their names are
            not local.
        ancestors: all proper ancestors of the local zones, except the root.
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
        self.datacenter = settings.datacenter.lower().encode()
        self.forwarded_datacenters: frozenset[bytes] = frozenset()
        self._without_consul = self
        plain = replace(settings, consul_zone="", consul_auto=False)
        if settings.consul_zone:
            self.consul = Origin(settings.consul_zone, plain, name.CONSUL_NS_LABELS)
        elif settings.consul_auto and (forwarded := self._other_datacenters(settings.forward)) is not None:
            self.forwarded_datacenters = forwarded
            self.consul = Origin(consul_names.ZONE, plain, name.CONSUL_NS_LABELS)
            self._without_consul = Origin(zone, plain)
        apexes = (self.labels, *self.reverse_zones, *((self.consul.labels,) if self.consul else ()))
        self.ancestors = frozenset(apex[start:] for apex in apexes for start in range(1, len(apex)))

    def _other_datacenters(self, forward: Iterable[str]) -> frozenset[bytes] | None:
        """Return the labels below ``consul`` that forward zones (``ZONE=ADDRESS``) name.

        Return ``None`` if the main zone lies in ``consul``, or if a forward zone has names that the Consul zone serves.
        """
        apex = consul_names.ZONE.encode()
        zones = [entry.rpartition("=")[0].lower().removesuffix(".") for entry in forward if not entry.startswith("/")]
        names = [f".{zone}".encode().split(b".") for zone in zones]
        labels = frozenset(parts[-2] for parts in names if parts[-1] == apex)
        is_ours = any(label in (b"", self.datacenter, *CONSUL_LABELS) or label.startswith(b"_") for label in labels)
        return None if is_ours or self.labels[-1] == apex else labels

    def for_cluster(self, *, consul_zone: bool) -> Origin:
        """Return the origin to use under the cluster setting ``consul_zone``. A configured zone ignores the setting.

        Until the setting is known, the zone counts as enabled, so that its names are neither forwarded nor refused.
        """
        return self if consul_zone else self._without_consul

    def soa(self, serial: int) -> bytes:
        """Return the SOA RDATA. Its minimum field is the TTL of negative responses (RFC 2308 section 4)."""
        serial &= 0xFFFFFFFF  # RFC 1982: serials wrap
        return rdata(self._soa_names + _SOA_TIMES.pack(serial, REFRESH_S, RETRY_S, EXPIRE_S, NEGATIVE_TTL_S))

    def enclosing_zone(self, labels: Labels) -> Origin | None:
        """Return this zone or the Consul zone if it contains the name, else ``None``."""
        if labels[-self.label_count :] == self.labels:
            return self
        if self.consul is None or (len(labels) > 1 and labels[-2] in self.forwarded_datacenters):
            return None
        return self.consul.enclosing_zone(labels)

    def new_view(self, namespace: str, service: str, network: str | None = None) -> ServiceView:
        """Return an empty view of a service, for clients on ``network``."""
        return ServiceView(namespace, service, self.wire, network)

    def reverse_zone(self, labels: Labels) -> Labels | None:
        """Return the local reverse zone that contains the name, or ``None``."""
        for length in self._reverse_lengths:
            if labels[-length:] in self.reverse_zones:
                return labels[-length:]
        return None


class Catalog(Protocol):
    """The data that DNS lookups read."""

    origin: Origin

    @property
    def serial(self) -> int:
        """The SOA serial."""

    def find(self, namespace: bytes, service: bytes) -> ServiceView | None:
        """Return the service if its name exists in DNS."""

    def has_namespace(self, namespace: bytes) -> bool:
        """Return whether any name exists below ``<namespace>.svc``."""

    def types(self, namespace: bytes) -> Iterable[ServiceType]:
        """Return the DNS-SD service types in a namespace."""

    def services_of_type(self, namespace: bytes, key: ServiceType, count_max: int) -> Sequence[ServiceView]:
        """Return up to ``count_max`` services that offer a type."""

    def ptr_names(self, address: bytes) -> PtrNames | None:
        """Return the PTR targets of an address."""

    def has_address_below(self, prefix: Prefix) -> bool:
        """Return whether any address within ``prefix`` has a PTR record."""


class Zone:
    """A DNS worker's catalog. Changes from the node are applied with the ``put_*`` and ``drop_*`` methods.

    A change of the cluster settings can replace ``origin``. Cached responses are invalid after that.
    """

    def __init__(self, origin: Origin) -> None:
        self._configured = origin
        self.origin = origin.for_cluster(consul_zone=False)
        self.serial = 0
        self._services: dict[tuple[str, str], ServiceView] = {}
        self._names: dict[bytes, dict[bytes, ServiceView]] = {}  # only services that exist in DNS
        self._types: dict[bytes, dict[ServiceType, RoundRobin[ServiceView]]] = {}  # by namespace
        # Keyed by address RDATA. Nearly all addresses have one name and no TTL, which is stored as plain bytes.
        self._ptr_names: dict[bytes, bytes | PtrNames] = {}
        self._addresses = {size: AddressSet() for size in ADDRESS_SIZES.values()}

    def find(self, namespace: bytes, service: bytes) -> ServiceView | None:
        """Return the service if its name exists in DNS."""
        services = self._names.get(namespace)
        return services.get(service) if services is not None else None

    def has_namespace(self, namespace: bytes) -> bool:
        """Return whether any name exists below ``<namespace>.svc``."""
        return namespace in self._names

    def types(self, namespace: bytes) -> Iterable[ServiceType]:
        """Return the DNS-SD service types in a namespace."""
        return self._types.get(namespace, ())

    def services_of_type(self, namespace: bytes, key: ServiceType, count_max: int) -> Sequence[ServiceView]:
        """Return up to ``count_max`` services that offer a type."""
        rotation = self._types.get(namespace, {}).get(key)
        return rotation.select(count_max) if rotation is not None else ()

    def ptr_names(self, address: bytes) -> PtrNames | None:
        """Return the PTR targets of an address."""
        entry = self._ptr_names.get(rdata(address))
        return PtrNames.of(entry) if isinstance(entry, bytes) else entry

    def has_address_below(self, prefix: Prefix) -> bool:
        """Return whether any address within ``prefix`` has a PTR record."""
        shift, size = prefix.address_bits - prefix.bits, prefix.address_bits // 8
        low = prefix.value << shift
        first, last = (rdata(value.to_bytes(size, "big")) for value in (low, low | (1 << shift) - 1))
        return self._addresses[len(first)].any_between(first, last)

    def start_journal(self) -> None:
        """Mark the end of the full sync. Only :class:`discovery.dns.primary.journal.JournaledZone` acts on it."""

    def put_instance(self, spec: Instance) -> None:
        """Add or replace an instance."""
        view = self._view(spec.namespace, spec.service)
        if spec.networks and self.origin.settings.networks:
            view.add_network_views(spec, self.origin.settings.networks)
        old, new = view.put(spec)
        for network_view in view.network_views.values():
            network_view.put(spec, new)
        if old is None or new is None or not old.has_same_ptr(new):
            self._remove_ptr(old)
            self._add_ptr(new)
        self._reindex(view)

    def drop_instance(self, namespace: str, service: str, instance_id: str) -> None:
        """Remove an instance. An unknown one is ignored, because the node may repeat a change after a reconnect."""
        view = self._services.get((namespace, service))
        if view is not None:
            self._remove_ptr(view.drop(instance_id))
            for network_view in view.network_views.values():
                network_view.drop(instance_id)
            self._reindex(view)

    def put_service(self, spec: Service) -> None:
        """Set a service's settings."""
        self._configure(self._view(spec.namespace, spec.name), spec)

    def drop_service(self, namespace: str, service: str) -> None:
        """Remove a service's settings."""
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
        removed, added = view.configure(settings)
        for network_view in view.network_views.values():
            network_view.configure(settings)
        self._update_virtual_ptr(settings, add=True)
        for instance in removed:
            self._remove_ptr(instance)
        for instance in added:
            self._add_ptr(instance)
        self._reindex(view)

    def _reindex(self, view: ServiceView) -> None:
        """Update the indexes by name and by type. A view is indexed by name exactly while its name exists."""
        if not view.namespace and (view.namespace, view.name) == CONSUL_SWITCH:
            self.origin = self._configured.for_cluster(consul_zone=view.exists())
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
        """Index the view under its current service types."""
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

    def _add_ptr(self, instance: PublishedInstance | None) -> None:
        if instance is not None and instance.spec.namespace:  # nodes from Consul's catalog API get no PTR records
            text = relative_name(instance)
            for data in instance.addresses:
                self._add_ptr_name(data, text, instance.spec.dns_ttl)

    def _remove_ptr(self, instance: PublishedInstance | None) -> None:
        if instance is not None and instance.spec.namespace:
            text = relative_name(instance)
            for data in instance.addresses:
                self._remove_ptr_name(data, text, instance.spec.dns_ttl)

    def _update_virtual_ptr(self, settings: Service | None, *, add: bool) -> None:
        if settings is None or settings.type != "virtual":
            return
        change = self._add_ptr_name if add else self._remove_ptr_name
        for address in settings.virtual_ips:
            change(address_rdata(address), f"{settings.name}.{settings.namespace}".encode(), settings.dns_ttl)

    def _add_ptr_name(self, data: bytes, text: bytes, ttl: int | None) -> None:
        entry = self._ptr_names.get(data)
        if entry is None:
            self._addresses[len(data)].add(data)
            if ttl is None:
                self._ptr_names[data] = text
                return
        if not isinstance(entry, PtrNames):
            entry = self._ptr_names[data] = PtrNames.of(entry)
        entry.add(text, ttl)

    def _remove_ptr_name(self, data: bytes, text: bytes, ttl: int | None) -> None:
        entry = self._ptr_names[data]
        if isinstance(entry, PtrNames):
            entry.remove(text, ttl)
            if entry:
                return
        del self._ptr_names[data]
        self._addresses[len(data)].remove(data)


@lru_cache(1024)
def _intern(types: frozenset[ServiceType]) -> frozenset[ServiceType]:
    """Return a shared copy, so that services with the same types use one set."""
    return types


def relative_name(instance: PublishedInstance) -> bytes:
    """Return an instance's name without ``svc`` and the zone, such as ``web-0.web.default``."""
    spec = instance.spec
    return b"%b.%b.%b" % (instance.host, spec.service.encode(), spec.namespace.encode())


def ptr_target(text: bytes, origin: Origin) -> Labels:
    """Return the full name for a result of :func:`relative_name`."""
    return (*text.split(b"."), b"svc", *origin.labels)
