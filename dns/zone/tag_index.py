"""An index of a service's published instances by tag and by other criteria, for the Consul zone. No I/O.

Each part is built on first use and then updated incrementally, so later queries do not scan the service. A tag needs
one dictionary lookup. So does a tag or metadata value that no instance has, which matters for prepared query templates:
their clients choose these values.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Final, NamedTuple

from discovery.dns.zone.instance import Addresses, PublishedInstance
from discovery.dns.zone.priority import PriorityRoundRobin
from discovery.model import OWN_SERVICE

CRITERIA_MAX: Final = 64  # sets of criteria cached per service; the least recently used is removed first
Trait = tuple[str, str]
"""A property of an instance: ``("tag", "v2")``, ``("meta", "key=value")`` or ``("passing", "")``."""
PASSING: Final[Trait] = ("passing", "")


class Criteria(NamedTuple):
    """The conditions of a prepared query. ``nodes`` has the lower-case names of the allowed nodes, or is ``None``."""

    required: frozenset[Trait] = frozenset()
    excluded: frozenset[Trait] = frozenset()
    nodes: frozenset[bytes] | None = None

    def match(self, instance: PublishedInstance) -> bool:
        """Return whether an instance meets all conditions."""
        spec = instance.spec
        if self.nodes is not None:
            node = spec.id if (spec.namespace, spec.service) == OWN_SERVICE else spec.node
            if node.lower().encode() not in self.nodes:
                return False
        traits = _traits(instance)
        return self.required <= traits and self.excluded.isdisjoint(traits)


class InstanceGroup:
    """A set of instances and their addresses."""

    __slots__ = ("_hostnames", "addresses", "instances")

    def __init__(self, instances: Iterable[PublishedInstance] = ()) -> None:
        self.addresses = Addresses()
        self.instances: PriorityRoundRobin[PublishedInstance] = PriorityRoundRobin()
        self._hostnames: frozenset[bytes] | None = None
        for instance in instances:
            self.add(instance)

    def add(self, instance: PublishedInstance) -> None:
        """Add an instance and its addresses."""
        self.instances.add(instance, instance.spec.dns_ttl, instance.spec.priority)
        self.addresses.add_instance(instance)
        self._hostnames = None

    def remove(self, instance: PublishedInstance) -> None:
        """Remove an instance and its addresses."""
        self.instances.remove(instance, instance.spec.dns_ttl, instance.spec.priority)
        self.addresses.remove_instance(instance)
        self._hostnames = None

    def hostnames(self) -> frozenset[bytes]:
        """Return the hostnames of the instances. The result is cached until the group changes."""
        if self._hostnames is None:
            self._hostnames = frozenset(instance.host for instance in self.instances)
        return self._hostnames


class TagIndex:
    """The groups of one service's instances. ``all`` holds every instance."""

    __slots__ = ("_by_criteria", "_by_tag", "_traits", "all")

    def __init__(self, instances: Iterable[PublishedInstance]) -> None:
        self.all = InstanceGroup(instances)
        self._by_tag: dict[bytes, InstanceGroup] | None = None
        self._by_criteria: dict[Criteria, InstanceGroup] | None = None
        self._traits: Counter[Trait] | None = None

    def with_tag(self, tag: bytes) -> InstanceGroup | None:
        """Return the instances that have a lower-case tag (all for ``b""``), or ``None`` if there are none."""
        if not tag:
            return self.all if self.all.instances else None
        if self._by_tag is None:
            self._by_tag = {}
            for instance in self.all.instances:
                _add_tags(self._by_tag, instance)
        return self._by_tag.get(tag)

    def matching(self, criteria: Criteria) -> InstanceGroup | None:
        """Return the instances that meet ``criteria``, or ``None`` if there are none."""
        if self._traits is None or self._by_criteria is None:
            self._traits = Counter(trait for instance in self.all.instances for trait in _traits(instance))
            self._by_criteria = {}
        if not all(trait in self._traits for trait in criteria.required):
            return None
        key = criteria._replace(excluded=frozenset(filter(self._traits.__contains__, criteria.excluded)))
        group = self._by_criteria.pop(key, None)
        if group is None:
            group = InstanceGroup(filter(key.match, self._candidates(key)))
            if len(self._by_criteria) >= CRITERIA_MAX:
                del self._by_criteria[next(iter(self._by_criteria))]
        self._by_criteria[key] = group
        return group if group.instances else None

    def _candidates(self, criteria: Criteria) -> Iterable[PublishedInstance]:
        """Return the smallest group at hand that contains all matches. The tag groups fold only ASCII case."""
        tags = [text for kind, text in sorted(criteria.required) if kind == "tag" and text.isascii()]
        groups = [self.with_tag(tag.encode()) or self.all for tag in tags]
        return min((group.instances for group in (*groups, self.all)), key=len)

    def add(self, instance: PublishedInstance) -> None:
        """Index an instance that was published."""
        self.all.add(instance)
        if self._by_tag is not None:
            _add_tags(self._by_tag, instance)
        if self._traits is not None:
            self._traits.update(_traits(instance))
        for criteria, group in (self._by_criteria or {}).items():
            if criteria.match(instance):
                group.add(instance)

    def remove(self, instance: PublishedInstance) -> None:
        """Remove an instance that is no longer published."""
        self.all.remove(instance)
        if self._by_tag is not None:
            for tag in _tags(instance):
                self._by_tag[tag].remove(instance)
                if not self._by_tag[tag].instances:
                    del self._by_tag[tag]
        if self._traits is not None:
            for trait in _traits(instance):
                self._traits[trait] -= 1
                if not self._traits[trait]:
                    del self._traits[trait]
        for criteria, group in (self._by_criteria or {}).items():
            if criteria.match(instance):
                group.remove(instance)


def _add_tags(groups: dict[bytes, InstanceGroup], instance: PublishedInstance) -> None:
    for tag in _tags(instance):
        if tag not in groups:
            groups[tag] = InstanceGroup()
        groups[tag].add(instance)


def _tags(instance: PublishedInstance) -> set[bytes]:
    return {tag.encode().lower() for tag in instance.spec.tags if tag}


def _traits(instance: PublishedInstance) -> set[Trait]:
    spec = instance.spec
    traits = {("tag", tag.lower()) for tag in spec.tags} | {("meta", f"{key}={value}") for key, value in spec.meta}
    if spec.status == "ready" and not spec.warning:
        traits.add(PASSING)
    return traits
