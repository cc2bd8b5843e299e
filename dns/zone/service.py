"""One service as DNS sees it: which instances are published, under which names, with which records.

Pure. Every index is kept up change by change (a few microseconds each), never rebuilt for an instance.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from types import MappingProxyType
from typing import Final

from msgspec.structs import replace

from discovery.dns.protocol import name
from discovery.dns.zone.instance import NO_ADDRESSES, Addresses, HostGroup, Dependency, PublishedInstance, address_rdata, visible_addresses, intern_ports
from discovery.dns.zone.priority import PriorityRoundRobin
from discovery.dns.zone.tag_index import TagIndex
from discovery.model import Instance, Service

ServiceType = tuple[bytes, bytes]
"""Protocol and port name: what kind of service is offered (RFC 6763 section 7)."""
DNSSD_PROTOCOLS: Final = frozenset({b"tcp", b"udp"})  # RFC 6763 section 4.1.2 knows no other
OnChange = Callable[["ServiceView", "frozenset[Dependency] | None"], None]
_NO_NETWORK_VIEWS: Final[Mapping[str, ServiceView]] = MappingProxyType({})  # of most services
VIRTUAL_PRIORITY: Final = 0
VIRTUAL_WEIGHT: Final = 1  # the default of instances


class ServiceView:
    """A service's settings, instances and names.

    Whoever keeps answers made from this view sets ``on_change``: it is called at every change of what is published,
    before any question can be asked again, with the facets that the change may touch; ``None``: all there are.

    Where clients on different networks get different addresses, ``apart`` has by network what those clients see
    (:meth:`add_network_views`); whoever changes this view changes these too.
    """

    __slots__ = (
        "_network", "_text_names", "addresses", "network_views", "unpublished", "hosts", "indexed_types", "name", "with_named_ports", "namespace",
        "on_change", "ports", "published", "types_changed", "settings", "tag_index", "virtual", "wire",
    )  # fmt: skip

    def __init__(
        self, namespace: str, service: str, zone: bytes, network: str | None = None, *, index_tags: bool = False
    ) -> None:
        """``network``: of the clients it is for; ``None``: any. ``tagged``: whether instances are found by tag."""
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
        self.virtual = NO_ADDRESSES  # of the service itself
        self.with_named_ports: PriorityRoundRobin[PublishedInstance] = PriorityRoundRobin()  # instances with a named port
        self.ports: dict[bytes, dict[bytes, PriorityRoundRobin[PublishedInstance]]] = {}  # protocol, port name
        self.hosts: dict[bytes, PublishedInstance | HostGroup] = {}
        self.tag_index = TagIndex() if index_tags else None
        self.network_views: Mapping[str, ServiceView] = _NO_NETWORK_VIEWS
        self.types_changed = True  # whether ``types`` may give something else than ``listed``
        self.indexed_types: frozenset[ServiceType] = frozenset()  # for whoever lists services by type

    def types(self) -> frozenset[ServiceType]:
        """What can be browsed here: named ports of instances, or of the service itself."""
        if self.is_virtual():
            ports = self.settings.ports if self.settings is not None else ()
            found = [(port.protocol.encode(), port.name.encode()) for port in ports if port.name]
        else:
            found = [(protocol, port) for protocol, names in self.ports.items() for port in names]
        return frozenset([key for key in found if key[0] in DNSSD_PROTOCOLS])

    def external_name(self) -> str | None:
        """The host name that an external service stands for."""
        settings = self.settings
        return settings.external_name if settings is not None and settings.type == "external" else None

    def is_virtual(self) -> bool:
        """Whether the service has addresses of its own."""
        return self.settings is not None and self.settings.type == "virtual"

    def exists(self) -> bool:
        """Whether the name exists in DNS: a headless service without a published instance does not (2.4.1)."""
        return bool(self.published) or (self.settings is not None and self.settings.type != "headless")

    def is_empty(self) -> bool:
        """Whether nothing is left that would need this view."""
        return self.settings is None and not self.published and not self.unpublished

    def ttl_cap(self, cap: int) -> int:
        """Seconds that no TTL of this service exceeds."""
        own = self.settings.dns_ttl if self.settings is not None else None
        return cap if own is None else min(cap, own)

    def _notify_change(self, old: PublishedInstance | None, new: PublishedInstance | None) -> None:
        """Tell whoever keeps answers. What the first instance brings or the last one takes away is the name itself."""
        told = self.on_change
        if told is None:
            return
        gone, come = (set() if member is None else member.dependencies() for member in (old, new))
        whole = len(self.published) <= (old is not None) and (old is None or new is None)
        told(self, None if whole else frozenset(gone | come))

    def configure(self, settings: Service | None) -> tuple[list[PublishedInstance], list[PublishedInstance]]:
        """Put or drop the settings; returns members that went and members that came."""
        before = self._publishes_not_ready()
        if self.on_change is not None:
            self.on_change(self, None)
        self.settings = settings
        self.types_changed = True
        self.virtual = Addresses() if self.is_virtual() else NO_ADDRESSES
        for address in settings.virtual_ips if settings is not None and settings.type == "virtual" else ():
            self.virtual.add(address_rdata(address), settings.dns_ttl if settings is not None else None)
        return ([], []) if before == self._publishes_not_ready() else self._republish()

    def _publishes_not_ready(self) -> bool:
        return self.settings is not None and self.settings.publish_not_ready

    def _publishes(self, spec: Instance) -> bool:
        return spec.status == "ready" or (spec.status == "not_ready" and self._publishes_not_ready())

    def _republish(self) -> tuple[list[PublishedInstance], list[PublishedInstance]]:
        gone = [member for member in self.published.values() if not self._publishes(member.spec)]
        come = [spec for spec in self.unpublished.values() if self._publishes(spec)]
        for member in gone:
            self.put(member.spec)
        return gone, [member for member in (self.put(spec)[1] for spec in come) if member is not None]

    def add_network_views(self, spec: Instance, networks: Iterable[str]) -> None:
        """Let clients on these networks have views of their own as far as they see other addresses of ``spec``.

        To be called before ``spec`` is put: that is what ends answers made for them from this view. Once for a service
        and network (about 6 us an instance); it holds until the service goes.
        """
        come = [one for one in networks if one not in self.network_views and visible_addresses(one, spec) is not spec.addresses]
        if come:
            self.network_views = {**self.network_views, **{one: self._build_network_view(one) for one in come}}

    def _build_network_view(self, network: str) -> ServiceView:
        view = ServiceView(*self._text_names, b"", network, index_tags=self.tag_index is not None)
        view.wire = self.wire
        view.configure(self.settings)
        for member in self.published.values():
            view.put(member.spec, member)
        for spec in self.unpublished.values():
            view.put(spec)
        return view

    def put(self, spec: Instance, made: PublishedInstance | None = None) -> tuple[PublishedInstance | None, PublishedInstance | None]:
        """Put an instance; returns the member that went and the one that came.

        ``made``: of it by the view for all clients, to be shared where its addresses are those of this one.
        """
        old = self.published.get(spec.id)
        if not self._publishes(spec):
            self.drop(spec.id)
            self.unpublished[spec.id] = spec
            return old, None
        member = self._new_instance(spec, old) if made is None else self._share_or_copy(made, old)
        self._notify_change(old, member)
        self.published[spec.id] = member
        if (
            old is not None
            and len(old.addresses) == len(member.addresses) == 1
            and old.labels == member.labels
            and old.spec.priority == spec.priority
        ):
            self._replace(old, member)
            return old, member
        if old is not None:
            self._remove(old)
        else:
            self.unpublished.pop(spec.id, None)
        self._add(member)
        return old, member

    def _new_instance(self, spec: Instance, old: PublishedInstance | None) -> PublishedInstance:
        namespace, service = self._text_names  # one copy of what all have in common, not one of every frame of the feed
        spec = replace(spec, namespace=namespace, service=service, ports=intern_ports(spec.ports)[0])
        return PublishedInstance(spec, old, self._network)

    def _share_or_copy(self, made: PublishedInstance, old: PublishedInstance | None) -> PublishedInstance:
        spec = made.spec
        return made if visible_addresses(self._network, spec) is spec.addresses else PublishedInstance(spec, old, self._network)

    def drop(self, instance_id: str) -> PublishedInstance | None:
        """Drop an instance that may be here; returns the member that went."""
        self.unpublished.pop(instance_id, None)
        member = self.published.get(instance_id)
        if member is None:
            return None
        self._notify_change(member, None)
        del self.published[instance_id]
        self._remove(member)
        return member

    def _add(self, member: PublishedInstance) -> None:
        for data in member.addresses:
            self.addresses.add(data, member.spec.dns_ttl, member.spec.priority)
        for host in member.labels:
            self._index_host(host, member)
        self._index_ports(member)
        if self.tag_index is not None:
            self.tag_index.add(member)

    def _remove(self, member: PublishedInstance) -> None:
        for data in member.addresses:
            self.addresses.remove(data, member.spec.dns_ttl, member.spec.priority)
        for host in member.labels:
            self._unindex_host(host, member)
        self._unindex_ports(member)
        if self.tag_index is not None:
            self.tag_index.remove(member)

    def _replace(self, old: PublishedInstance, new: PublishedInstance) -> None:
        """The same name, priority and one address, as before: what nearly every change is, in a third of the time."""
        old_ttl, new_ttl, priority = old.spec.dns_ttl, new.spec.dns_ttl, new.spec.priority
        was, now = old.addresses[0], new.addresses[0]
        if len(was) != len(now):
            self.addresses.remove(was, old_ttl, priority)
            self.addresses.add(now, new_ttl, priority)
        elif was != now or old_ttl != new_ttl:
            (self.addresses.v4 if len(was) == 6 else self.addresses.v6).replace(was, now, old_ttl, new_ttl, priority)
        for host in new.labels:
            if self.hosts[host] is old:
                self.hosts[host] = new
            elif self.hosts[host] is not new:  # its hostname may be its own unique label
                self._unindex_host(host, old)
                self._index_host(host, new)
        if self.tag_index is not None:
            self.tag_index.remove(old)
            self.tag_index.add(new)
        if old.ports is not new.ports:
            self._unindex_ports(old)
            self._index_ports(new)
        elif new.ports:
            self.with_named_ports.replace(old, new, old_ttl, new_ttl, priority)
            for protocol, port, _ in new.ports:
                self.ports[protocol][port].replace(old, new, old_ttl, new_ttl, priority)

    def _index_ports(self, member: PublishedInstance) -> None:
        if not member.ports:
            return
        self.with_named_ports.add(member, member.spec.dns_ttl, member.spec.priority)
        for protocol, port, _ in member.ports:
            names = self.ports.setdefault(protocol, {})
            rotor = names.get(port)
            if rotor is None:
                rotor = names[port] = PriorityRoundRobin()
                self.types_changed = True
            rotor.add(member, member.spec.dns_ttl, member.spec.priority)

    def _unindex_ports(self, member: PublishedInstance) -> None:
        if not member.ports:
            return
        self.with_named_ports.remove(member, member.spec.dns_ttl, member.spec.priority)
        for protocol, port, _ in member.ports:
            names = self.ports[protocol]
            names[port].remove(member, member.spec.dns_ttl, member.spec.priority)
            if not names[port]:
                del names[port]
                self.types_changed = True
            if not names:
                del self.ports[protocol]

    def _index_host(self, host: bytes, member: PublishedInstance) -> None:
        there = self.hosts.get(host)
        if there is None and len(member.addresses) == 1:
            self.hosts[host] = member  # nearly all names: no crowd, no memory for one
            return
        if not isinstance(there, HostGroup):
            crowd = self.hosts[host] = HostGroup(host)
            if there is not None:
                crowd.add(there)
            there = crowd
        if member not in there.instances:  # its hostname may be its own unique label
            there.add(member)

    def _unindex_host(self, host: bytes, member: PublishedInstance) -> None:
        there = self.hosts.get(host)
        if isinstance(there, HostGroup):
            if member in there.instances:
                there.remove(member)
            if not there.instances:
                del self.hosts[host]
        elif there is member:
            del self.hosts[host]

    def target(self, member: PublishedInstance) -> bytes:
        """The label that only ``member`` answers to: its hostname when nobody shares it, else the unique one."""
        host, unique = member.labels
        there = self.hosts[host]
        alone = there is member or (isinstance(there, HostGroup) and len(there.instances) == 1)
        return host if alone else unique
