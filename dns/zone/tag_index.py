"""An index of a service's published instances by tag, for the zone with Consul's names. No I/O.

It exists only if that zone is configured. A tag needs one dictionary lookup. The instances that match a Consul prepared
query are computed on first use and then updated incrementally, so later queries do not scan the service.
"""

from __future__ import annotations

from typing import Final

from discovery.dns.zone.instance import Addresses, PublishedInstance
from discovery.dns.zone.priority import PriorityRoundRobin

CRITERIA_MAX: Final = 64  # sets of criteria cached per service; the cache is cleared when it is full
Criteria = tuple[tuple[str, str], ...]  # pairs such as ("tag", "v2"), ("tag", "!canary") and ("meta", "key=value")


class InstanceGroup:
    """A set of instances and their addresses."""

    __slots__ = ("addresses", "instances")

    def __init__(self) -> None:
        self.addresses = Addresses()
        self.instances: PriorityRoundRobin[PublishedInstance] = PriorityRoundRobin()

    def add(self, instance: PublishedInstance) -> None:
        """Add an instance and its addresses."""
        ttl = instance.spec.dns_ttl
        self.instances.add(instance, ttl, instance.spec.priority)
        for data in instance.addresses:
            self.addresses.add(data, ttl, instance.spec.priority)

    def remove(self, instance: PublishedInstance) -> None:
        """Remove an instance and its addresses."""
        ttl = instance.spec.dns_ttl
        self.instances.remove(instance, ttl, instance.spec.priority)
        for data in instance.addresses:
            self.addresses.remove(data, ttl, instance.spec.priority)


class TagIndex:
    """Instances by lower-case tag, because DNS names are case-insensitive. The tag ``b""`` holds all instances."""

    __slots__ = ("_by_criteria", "_groups")

    def __init__(self) -> None:
        self._groups: dict[bytes, InstanceGroup] = {}
        self._by_criteria: dict[Criteria, InstanceGroup] | None = None

    def with_tag(self, tag: bytes) -> InstanceGroup | None:
        """Return the instances that have ``tag``, or ``None`` if there are none."""
        return self._groups.get(tag)

    def matching(self, criteria: Criteria) -> InstanceGroup:
        """Return the instances that match all criteria. :mod:`discovery.core.consul_names` derives the criteria."""
        if self._by_criteria is None or len(self._by_criteria) >= CRITERIA_MAX:
            self._by_criteria = {}
        cached = self._by_criteria.get(criteria)
        if cached is not None:
            return cached
        group = self._by_criteria[criteria] = InstanceGroup()
        all_instances = self._groups.get(b"")
        for instance in all_instances.instances if all_instances is not None else ():
            if matches(instance, criteria):
                group.add(instance)
        return group

    def add(self, instance: PublishedInstance) -> None:
        """Index an instance that was published."""
        for criteria, group in (self._by_criteria or {}).items():
            if matches(instance, criteria):
                group.add(instance)
        for tag in _tags(instance):
            if tag not in self._groups:
                self._groups[tag] = InstanceGroup()
            self._groups[tag].add(instance)

    def remove(self, instance: PublishedInstance) -> None:
        """Remove an instance that is no longer published."""
        for criteria, group in (self._by_criteria or {}).items():
            if matches(instance, criteria):
                group.remove(instance)
        for tag in _tags(instance):
            group = self._groups[tag]
            group.remove(instance)
            if not group.instances:
                del self._groups[tag]


def matches(instance: PublishedInstance, criteria: Criteria) -> bool:
    """Return whether an instance has all required tags and metadata, and none of the tags prefixed with ``!``."""
    tags = {tag.lower() for tag in instance.spec.tags}
    meta = {f"{name}={value}" for name, value in instance.spec.meta}
    return all(
        criterion in meta
        if kind == "meta"
        else (criterion[1:] not in tags if criterion.startswith("!") else criterion in tags)
        for kind, criterion in criteria
    )


def _tags(instance: PublishedInstance) -> frozenset[bytes]:
    return frozenset([b"", *(tag.encode().lower() for tag in instance.spec.tags)])
