"""The DNS view of one service: its published instances, their names and their records. No I/O.

An instance is *published* if it appears in DNS: it is ready, or it is not ready and the service sets
``publish_not_ready``. All indexes are updated incrementally, in a few microseconds per change.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from types import MappingProxyType
from typing import Final

from msgspec.structs import replace

from discovery.dns.protocol import name
from discovery.dns.zone.instance import (
    NO_ADDRESSES,
    Addresses,
    Dependency,
    HostGroup,
    PublishedInstance,
    address_rdata,
    intern_ports,
    visible_addresses,
)
from discovery.dns.zone.priority import PriorityRoundRobin
from discovery.dns.zone.tag_index import TagIndex
from discovery.model import Instance, Service

ServiceType = tuple[bytes, bytes]
"""A DNS-SD service type: protocol and port name (RFC 6763 section 7)."""
DNSSD_PROTOCOLS: Final = frozenset({b"tcp", b"udp"})  # RFC 6763 section 4.1.2 allows no others
OnChange = Callable[["ServiceView", "frozenset[Dependency] | None"], None]
_NO_NETWORK_VIEWS: Final[Mapping[str, ServiceView]] = MappingProxyType({})  # shared by most services
VIRTUAL_PRIORITY: Final = 0
VIRTUAL_WEIGHT: Final = 1  # the default weight of an instance


class ServiceView:
    """A service's settings and instances, indexed for lookups.

    The response cache sets ``on_change``. It is called on every change to the published data, before the next query is
    served. Its argument is the set of dependencies that may be affected, or ``None`` for all.

    If clients on some networks see different addresses, ``network_views`` holds a view for each such network
    (:meth:`add_network_views`). The caller must apply every change to those views too.
    """

    __slots__ = (
        "_network",
        "_text_names",
        "addresses",
        "hosts",
        "indexed_types",
        "name",
        "namespace",
        "network_views",
        "on_change",
        "ports",
        "published",
        "settings",
        "tag_index",
        "types_changed",
        "unpublished",
        "virtual",
        "wire",
        "with_named_ports",
        "with_ports",
    )  # fmt: skip

    def __init__(self, namespace: str, service: str, zone: bytes, network: str | None = None) -> None:
        """Create an empty view for clients on ``network``, or for all clients if that is ``None``."""
        self._network = network
        self._text_names = (namespace, service)
        self.namespace = namespace.encode()
        self.name = service.encode()
        self.wire = name.to_wire((self.name, self.namespace, b"svc"))[:-1] + zone
        self.settings: Service | None = None
        self.on_change: OnChange | None = None
        self.published: dict[str, PublishedInstance] = {}
        self.unpublished: dict[str, Instance] = {}
        self.addresses = Addresses()  # of all published instances
        self.virtual = NO_ADDRESSES  # the service's virtual IPs
        self.with_named_ports: PriorityRoundRobin[PublishedInstance] = PriorityRoundRobin()
        self.with_ports = self.with_named_ports  # the same object until an instance has only unnamed ports
        self.ports: dict[bytes, dict[bytes, PriorityRoundRobin[PublishedInstance]]] = {}  # by protocol and port name
        self.hosts: dict[bytes, PublishedInstance | HostGroup] = {}
        self.tag_index: TagIndex | None = None  # see index()
        self.network_views: Mapping[str, ServiceView] = _NO_NETWORK_VIEWS
        self.types_changed = True  # whether ``types()`` may differ from ``indexed_types``
        self.indexed_types: frozenset[ServiceType] = frozenset()  # maintained by the zone

    def types(self) -> frozenset[ServiceType]:
        """Return the DNS-SD service types: the named ports of the instances, or of a virtual service itself."""
        if self.is_virtual():
            ports = self.settings.ports if self.settings is not None else ()
            keys = [(port.protocol.encode(), port.name.encode()) for port in ports if port.name]
        else:
            keys = [(protocol, port) for protocol, names in self.ports.items() for port in names]
        return frozenset([key for key in keys if key[0] in DNSSD_PROTOCOLS])

    def index(self) -> TagIndex:
        """Return the index that the Consul zone uses. It is built on first use, so other services do not pay for it."""
        if self.tag_index is None:
            self.tag_index = TagIndex(self.published.values())
        return self.tag_index

    def external_name(self) -> str | None:
        """Return the CNAME target of an external service, else ``None``."""
        settings = self.settings
        return settings.external_name if settings is not None and settings.type == "external" else None

    def is_virtual(self) -> bool:
        """Return whether the service has virtual IPs."""
        return self.settings is not None and self.settings.type == "virtual"

    def exists(self) -> bool:
        """Return whether the name exists. A headless service needs a published instance (Kubernetes spec 2.4.1)."""
        return bool(self.published) or (self.settings is not None and self.settings.type != "headless")

    def is_empty(self) -> bool:
        """Return whether the view has no settings and no instances, and can be discarded."""
        return self.settings is None and not self.published and not self.unpublished

    def ttl_cap(self, cap: int) -> int:
        """Return the maximum TTL in seconds: the lower of ``cap`` and the service's own TTL."""
        service_ttl = self.settings.dns_ttl if self.settings is not None else None
        return cap if service_ttl is None else min(cap, service_ttl)

    def _notify_change(self, old: PublishedInstance | None, new: PublishedInstance | None) -> None:
        """Call ``on_change`` with the parts of the service that a change of one instance affects.

        The first instance creates the service's name and the last one removes it, so those changes affect all parts.
        So does any change next to an alias, because it can turn the name into a CNAME.
        """
        callback = self.on_change
        if callback is None:
            return
        old_parts, new_parts = (set() if instance is None else instance.dependencies() for instance in (old, new))
        affects_all = len(self.published) <= (old is not None) and (old is None or new is None)
        has_alias = self.addresses.aliases or (new is not None and new.alias)
        callback(self, None if affects_all or has_alias else frozenset(old_parts | new_parts))

    def configure(self, settings: Service | None) -> tuple[list[PublishedInstance], list[PublishedInstance]]:
        """Set or remove the settings. Return the instances that this unpublished and those that it published."""
        published_not_ready = self._publishes_not_ready()
        if self.on_change is not None:
            self.on_change(self, None)
        self.settings = settings
        self.types_changed = True
        self.virtual = Addresses() if self.is_virtual() else NO_ADDRESSES
        for address in settings.virtual_ips if settings is not None and settings.type == "virtual" else ():
            self.virtual.add(address_rdata(address), settings.dns_ttl if settings is not None else None)
        return ([], []) if published_not_ready == self._publishes_not_ready() else self._republish()

    def _publishes_not_ready(self) -> bool:
        return self.settings is not None and self.settings.publish_not_ready

    def _publishes(self, spec: Instance) -> bool:
        return spec.status == "ready" or (spec.status == "not_ready" and self._publishes_not_ready())

    def _republish(self) -> tuple[list[PublishedInstance], list[PublishedInstance]]:
        removed = [instance for instance in self.published.values() if not self._publishes(instance.spec)]
        added = [spec for spec in self.unpublished.values() if self._publishes(spec)]
        for instance in removed:
            self.put(instance.spec)
        return removed, [instance for instance in (self.put(spec)[1] for spec in added) if instance is not None]

    def add_network_views(self, spec: Instance, networks: Iterable[str]) -> None:
        """Create a view for each of ``networks`` whose clients see only some addresses of ``spec``.

        Call this before :meth:`put`. Until now those clients were served from this view, and :meth:`put` invalidates
        their cached responses. A network view is built once (about 6 us per instance) and lasts until the service is
        removed.
        """
        missing = [
            network
            for network in networks
            if network not in self.network_views and visible_addresses(network, spec) is not spec.addresses
        ]
        if missing:
            self.network_views = {
                **self.network_views,
                **{network: self._build_network_view(network) for network in missing},
            }

    def _build_network_view(self, network: str) -> ServiceView:
        view = ServiceView(*self._text_names, b"", network)
        view.wire = self.wire
        view.configure(self.settings)
        for instance in self.published.values():
            view.put(instance.spec, instance)
        for spec in self.unpublished.values():
            view.put(spec)
        return view

    def put(
        self, spec: Instance, shared: PublishedInstance | None = None
    ) -> tuple[PublishedInstance | None, PublishedInstance | None]:
        """Add or replace an instance. Return its previous and its new published form; either may be ``None``.

        A network view gets the main view's object as ``shared``, and reuses it if the visible addresses are the same.
        """
        old = self.published.get(spec.id)
        if not self._publishes(spec):
            self.drop(spec.id)
            self.unpublished[spec.id] = spec
            return old, None
        instance = self._new_instance(spec, old) if shared is None else self._share_or_copy(shared, old)
        self._notify_change(old, instance)
        self.published[spec.id] = instance
        if (
            old is not None
            and len(old.addresses) == len(instance.addresses) == 1
            and old.labels == instance.labels
            and old.spec.priority == spec.priority
        ):
            self._replace(old, instance)
            return old, instance
        if old is not None:
            self._remove(old)
        else:
            self.unpublished.pop(spec.id, None)
        self._add(instance)
        return old, instance

    def _new_instance(self, spec: Instance, old: PublishedInstance | None) -> PublishedInstance:
        namespace, service = self._text_names  # reuse these strings instead of keeping a copy per instance
        spec = replace(spec, namespace=namespace, service=service, ports=intern_ports(spec.ports)[0])
        return PublishedInstance(spec, old, self._network)

    def _share_or_copy(self, shared: PublishedInstance, old: PublishedInstance | None) -> PublishedInstance:
        spec = shared.spec
        return (
            shared
            if visible_addresses(self._network, spec) is spec.addresses
            else PublishedInstance(spec, old, self._network)
        )

    def drop(self, instance_id: str) -> PublishedInstance | None:
        """Remove an instance, if present. Return its published form, or ``None``."""
        self.unpublished.pop(instance_id, None)
        instance = self.published.get(instance_id)
        if instance is None:
            return None
        self._notify_change(instance, None)
        del self.published[instance_id]
        self._remove(instance)
        return instance

    def _add(self, instance: PublishedInstance) -> None:
        self.addresses.add_instance(instance)
        for host in instance.labels:
            self._index_host(host, instance)
        self._index_ports(instance)
        if self.tag_index is not None:
            self.tag_index.add(instance)

    def _remove(self, instance: PublishedInstance) -> None:
        self.addresses.remove_instance(instance)
        for host in instance.labels:
            self._unindex_host(host, instance)
        self._unindex_ports(instance)
        if self.tag_index is not None:
            self.tag_index.remove(instance)

    def _replace(self, old: PublishedInstance, new: PublishedInstance) -> None:
        """Replace an instance that keeps its labels and priority and has one address.

        Nearly all changes are of this kind, and this takes a third of the time of removing and adding.
        """
        old_ttl, new_ttl, priority = old.spec.dns_ttl, new.spec.dns_ttl, new.spec.priority
        old_address, new_address = old.addresses[0], new.addresses[0]
        if len(old_address) != len(new_address):
            self.addresses.remove(old_address, old_ttl, priority)
            self.addresses.add(new_address, new_ttl, priority)
        elif old_address != new_address or old_ttl != new_ttl:
            (self.addresses.v4 if len(old_address) == 6 else self.addresses.v6).replace(
                old_address, new_address, old_ttl, new_ttl, priority
            )
        for host in new.labels:
            if self.hosts[host] is old:
                self.hosts[host] = new
            elif self.hosts[host] is not new:  # the hostname may equal the instance's unique label
                self._unindex_host(host, old)
                self._index_host(host, new)
        if self.tag_index is not None:
            self.tag_index.remove(old)
            self.tag_index.add(new)
        if old.ports is not new.ports or bool(old.spec.ports) != bool(new.spec.ports):
            self._unindex_ports(old)
            self._index_ports(new)
        elif new.spec.ports:
            self.with_ports.replace(old, new, old_ttl, new_ttl, priority)
            if new.ports and self.with_ports is not self.with_named_ports:
                self.with_named_ports.replace(old, new, old_ttl, new_ttl, priority)
            for protocol, port, _ in new.ports:
                self.ports[protocol][port].replace(old, new, old_ttl, new_ttl, priority)

    def _index_ports(self, instance: PublishedInstance) -> None:
        if not instance.spec.ports:
            return
        if not instance.ports and self.with_ports is self.with_named_ports:
            self.with_ports = PriorityRoundRobin()
            for other in self.published.values():
                if other.ports:
                    self.with_ports.add(other, other.spec.dns_ttl, other.spec.priority)
        self.with_ports.add(instance, instance.spec.dns_ttl, instance.spec.priority)
        if instance.ports and self.with_ports is not self.with_named_ports:
            self.with_named_ports.add(instance, instance.spec.dns_ttl, instance.spec.priority)
        for protocol, port, _ in instance.ports:
            names = self.ports.setdefault(protocol, {})
            rotation = names.get(port)
            if rotation is None:
                rotation = names[port] = PriorityRoundRobin()
                self.types_changed = True
            rotation.add(instance, instance.spec.dns_ttl, instance.spec.priority)

    def _unindex_ports(self, instance: PublishedInstance) -> None:
        if not instance.spec.ports:
            return
        self.with_ports.remove(instance, instance.spec.dns_ttl, instance.spec.priority)
        if instance.ports and self.with_ports is not self.with_named_ports:
            self.with_named_ports.remove(instance, instance.spec.dns_ttl, instance.spec.priority)
        for protocol, port, _ in instance.ports:
            names = self.ports[protocol]
            names[port].remove(instance, instance.spec.dns_ttl, instance.spec.priority)
            if not names[port]:
                del names[port]
                self.types_changed = True
            if not names:
                del self.ports[protocol]

    def _index_host(self, host: bytes, instance: PublishedInstance) -> None:
        entry = self.hosts.get(host)
        if entry is None and len(instance.addresses) == 1:
            self.hosts[host] = instance  # the common case needs no group, which saves memory
            return
        if not isinstance(entry, HostGroup):
            group = self.hosts[host] = HostGroup(host)
            if entry is not None:
                group.add(entry)
            entry = group
        if instance not in entry.instances:  # the hostname may equal the instance's unique label
            entry.add(instance)

    def _unindex_host(self, host: bytes, instance: PublishedInstance) -> None:
        entry = self.hosts.get(host)
        if isinstance(entry, HostGroup):
            if instance in entry.instances:
                entry.remove(instance)
            if not entry.instances:
                del self.hosts[host]
        elif entry is instance:
            del self.hosts[host]

    def target(self, instance: PublishedInstance) -> bytes:
        """Return the label for an SRV target: the instance's hostname if that is not shared, else its unique label."""
        host, unique = instance.labels
        entry = self.hosts[host]
        is_unshared = entry is instance or (isinstance(entry, HostGroup) and len(entry.instances) == 1)
        return host if is_unshared else unique

    def target_name(self, instance: PublishedInstance) -> bytes:
        """Return the wire name for an SRV or SVCB target. It is never one of the zone's CNAMEs (RFC 2782)."""
        if instance.alias:
            return instance.alias
        label = self.target(instance)
        return bytes((len(label),)) + label + self.wire
