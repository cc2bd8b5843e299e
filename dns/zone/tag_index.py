"""The published instances of a service by tag, as names in Consul's form ask for them.

Pure. Kept only where there is a zone of such names. That nobody has a tag takes one look-up to find out; who meets the
criteria of a prepared query is looked for once and then kept up, so that no question costs a walk over all.
"""

from __future__ import annotations

from typing import Final

from discovery.dns.zone.instance import Addresses, PublishedInstance
from discovery.dns.zone.priority import PriorityRoundRobin

CRITERIA_MAX: Final = 64  # different ones of queries for a service; beyond they are looked for anew
Criteria = tuple[tuple[str, str], ...]


class InstanceGroup:
    """Instances that have something in common."""

    __slots__ = ("addresses", "instances")

    def __init__(self) -> None:
        self.addresses = Addresses()
        self.instances: PriorityRoundRobin[PublishedInstance] = PriorityRoundRobin()

    def add(self, member: PublishedInstance) -> None:
        """Count an instance in."""
        ttl = member.spec.dns_ttl
        self.instances.add(member, ttl, member.spec.priority)
        for data in member.addresses:
            self.addresses.add(data, ttl, member.spec.priority)

    def remove(self, member: PublishedInstance) -> None:
        """Count an instance out."""
        ttl = member.spec.dns_ttl
        self.instances.remove(member, ttl, member.spec.priority)
        for data in member.addresses:
            self.addresses.remove(data, ttl, member.spec.priority)


class TagIndex:
    """Instances by tag in lower case, as DNS compares them; all of them by ``b""``."""

    __slots__ = ("_by_criteria", "_groups")

    def __init__(self) -> None:
        self._groups: dict[bytes, InstanceGroup] = {}
        self._by_criteria: dict[Criteria, InstanceGroup] | None = None

    def with_tag(self, tag: bytes) -> InstanceGroup | None:
        """Those that have a tag; ``None``: nobody has it."""
        return self._groups.get(tag)

    def matching(self, criteria: Criteria) -> InstanceGroup:
        """Those that meet all criteria, see :func:`discovery.core.consul_names.dns_instance`."""
        if self._by_criteria is None or len(self._by_criteria) >= CRITERIA_MAX:
            self._by_criteria = {}
        known = self._by_criteria.get(criteria)
        if known is not None:
            return known
        found = self._by_criteria[criteria] = InstanceGroup()
        everybody = self._groups.get(b"")
        for member in everybody.instances if everybody is not None else ():
            if matches(member, criteria):
                found.add(member)
        return found

    def add(self, member: PublishedInstance) -> None:
        """An instance was published."""
        for criteria, group in (self._by_criteria or {}).items():
            if matches(member, criteria):
                group.add(member)
        for tag in _tags(member):
            if tag not in self._groups:
                self._groups[tag] = InstanceGroup()
            self._groups[tag].add(member)

    def remove(self, member: PublishedInstance) -> None:
        """It is published no longer."""
        for criteria, group in (self._by_criteria or {}).items():
            if matches(member, criteria):
                group.remove(member)
        for tag in _tags(member):
            group = self._groups[tag]
            group.remove(member)
            if not group.instances:
                del self._groups[tag]


def matches(member: PublishedInstance, criteria: Criteria) -> bool:
    """Whether an instance has all tags, but none with a ``!``, and all metadata."""
    tags = {tag.lower() for tag in member.spec.tags}
    meta = {f"{name}={value}" for name, value in member.spec.meta}
    return all(
        wanted in meta if kind == "meta" else (wanted[1:] not in tags if wanted.startswith("!") else wanted in tags)
        for kind, wanted in criteria
    )


def _tags(member: PublishedInstance) -> frozenset[bytes]:
    return frozenset([b"", *(tag.encode().lower() for tag in member.spec.tags)])
