"""The index of a service's published instances by ID, host label and port. No I/O.

It is updated incrementally, in a few microseconds per change.
"""

from discovery.dns.zone.instance import HostGroup, PublishedInstance
from discovery.dns.zone.priority import PriorityRoundRobin
from discovery.dns.zone.selector import Selector
from discovery.dns.zone.tag_index import TagIndex

ByPort = dict[bytes, dict[bytes, PriorityRoundRobin[PublishedInstance]]]
"""Instances by protocol and port name."""


class InstanceIndex:
    """The published instances of one service. :class:`.service.ServiceRoster` describes the fields."""

    __slots__ = ("hosts", "ports", "published", "selector", "tags", "with_named_ports", "with_ports")

    def __init__(self) -> None:
        self.published: dict[str, PublishedInstance] = {}
        self.hosts: dict[bytes, PublishedInstance | HostGroup] = {}
        self.ports: ByPort = {}
        self.with_named_ports: PriorityRoundRobin[PublishedInstance] = PriorityRoundRobin()
        self.with_ports = self.with_named_ports  # the same object until an instance has only unnamed ports
        self.tags: TagIndex | None = None
        self.selector: Selector | None = None

    def add(self, instance: PublishedInstance) -> None:
        """Add an instance whose ID is not in the index."""
        self._index_host(instance.host, instance)
        self._index_host(instance.unique_label, instance)
        self._index_ports(instance)
        self.published[instance.spec.id] = instance
        if self.tags is not None:
            self.tags.add(instance)
        if self.selector is not None:
            self.selector.add(instance)

    def remove(self, instance: PublishedInstance) -> None:
        """Remove an instance that is in the index."""
        del self.published[instance.spec.id]
        self._unindex_host(instance.host, instance)
        self._unindex_host(instance.unique_label, instance)
        self._unindex_ports(instance)
        if self.tags is not None:
            self.tags.remove(instance)
        if self.selector is not None:
            self.selector.remove(instance)

    def replace(self, old: PublishedInstance, new: PublishedInstance) -> None:
        """Replace an instance with a version for which :meth:`PublishedInstance.can_replace` holds."""
        old_ttl, new_ttl, priority = old.spec.dns_ttl, new.spec.dns_ttl, new.spec.priority
        for host in (new.host, new.unique_label):
            if self.hosts[host] is old:
                self.hosts[host] = new
            elif self.hosts[host] is not new:  # the hostname may equal the instance's unique label
                self._unindex_host(host, old)
                self._index_host(host, new)
        if self.tags is not None:
            self.tags.remove(old)
            self.tags.add(new)
        if self.selector is not None:
            self.selector.remove(old)
            self.selector.add(new)
        del self.published[old.spec.id]  # the new version goes last
        if old.ports is not new.ports or bool(old.spec.ports) != bool(new.spec.ports):
            self._unindex_ports(old)
            self._index_ports(new)
        elif new.spec.ports:
            self.with_ports.replace(old, new, old_ttl, new_ttl, priority)
            if new.ports and self.with_ports is not self.with_named_ports:
                self.with_named_ports.replace(old, new, old_ttl, new_ttl, priority)
            for protocol, port, _ in new.ports:
                self.ports[protocol][port].replace(old, new, old_ttl, new_ttl, priority)
        self.published[new.spec.id] = new

    def _index_ports(self, instance: PublishedInstance) -> None:
        if not instance.spec.ports:
            return
        if not instance.ports and self.with_ports is self.with_named_ports:
            self.with_ports = self.with_named_ports.copy()
        self.with_ports.add(instance, instance.spec.dns_ttl, instance.spec.priority)
        if instance.ports and self.with_ports is not self.with_named_ports:
            self.with_named_ports.add(instance, instance.spec.dns_ttl, instance.spec.priority)
        for protocol, port, _ in instance.ports:
            names = self.ports.setdefault(protocol, {})
            rotation = names.get(port)
            if rotation is None:
                rotation = names[port] = PriorityRoundRobin()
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
