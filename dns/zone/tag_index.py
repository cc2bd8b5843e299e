"""Indexes of a service's published instances by tag and by other criteria. No I/O.

:class:`TagSets` finds the candidates of a tag query for :mod:`discovery.dns.zone.selector`. :class:`TagIndex` holds
complete answers for prepared queries, and for the Consul names of a service without a selection policy.

Each part is built on first use and then updated incrementally, so later queries do not scan the service. A tag needs
one dictionary lookup. New criteria, which the client of a prepared query template can choose, are tested only against
the instances that have their rarest trait.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from itertools import chain
from typing import Final, NamedTuple

from discovery.base.mappings import add_counts
from discovery.base.model import OWN_SERVICE, Policy
from discovery.base.traffic import selection
from discovery.base.traffic.selection import Profile
from discovery.dns.protocol import codes
from discovery.dns.protocol.name import DOTTED_TAG_LABELS_MAX, NAME_BYTES_MAX, Labels, TagReadings, tag_readings
from discovery.dns.zone import build
from discovery.dns.zone.instance import Addresses, PublishedInstance
from discovery.dns.zone.priority import PriorityRoundRobin

CRITERIA_MAX: Final = 64  # sets of criteria cached per service; the least recently used is removed first
Trait = tuple[str, str]
"""A property of an instance: ``("tag", "v2")``, ``("meta", "key=value")``, ``("node", "n1")`` or :data:`PASSING`."""
PASSING: Final[Trait] = ("passing", "")
PASSING_TAG: Final = b"PASSING"
"""Stands for :data:`PASSING` among tags. Real tags and queries are in lower case."""
_A_BYTES: Final = 2 + 4  # the data of an A record, with its length
# Upper estimates of memory, in bytes.
_TAG_INDEX_BYTES: Final = 300
_GROUP_BYTES: Final = 900
_RECORD_BYTES: Final = 100  # an instance or an address in a group
_TRAIT_BYTES: Final = 450
_ByTrait = dict[Trait, dict[PublishedInstance, None]]


class Criteria(NamedTuple):
    """The conditions of a prepared query.

    If ``nodes`` is set, an instance needs one of those traits, or all of ``node_meta``, which only a mirrored one has.
    If ``port`` is set, it needs a port with that protocol and name, or any port for an empty tuple.
    Its profile under ``policy`` must not be one of ``idle``.
    """

    required: frozenset[Trait] = frozenset()
    excluded: frozenset[Trait] = frozenset()
    nodes: frozenset[Trait] | None = None
    node_meta: frozenset[Trait] = frozenset()
    port: tuple[bytes, ...] | None = None
    policy: Policy | None = None
    idle: frozenset[Profile] = frozenset()

    @property
    def by_tag(self) -> bool:
        """Whether it asks for a tag."""
        return any(kind == "tag" for kind, _ in self.required)

    def at_other_site(self) -> Criteria:
        """Return the conditions for the instances of another site, whose nodes are not the local ones."""
        return self if self.nodes is None else self._replace(nodes=frozenset())

    def match(self, instance: PublishedInstance) -> bool:
        """Return whether an instance meets all conditions."""
        if self.port is not None:
            protocol, port_name = self.port or (None, None)
            if not any(instance.port_numbers(protocol, port_name)):
                return False
        if self.idle and selection.profile(instance.spec, self.policy) in self.idle:
            return False
        traits = _traits(instance)
        is_mirrored_match = bool(self.node_meta) and self.node_meta <= traits
        is_on_node = self.nodes is None or not self.nodes.isdisjoint(traits) or is_mirrored_match
        return is_on_node and self.required <= traits and self.excluded.isdisjoint(traits)


class InstanceGroup:
    """A set of instances and their addresses."""

    __slots__ = ("_hidden", "_nodes", "_policy", "_profiles", "addresses", "instances")

    def __init__(self) -> None:
        self.addresses = Addresses()
        self.instances: PriorityRoundRobin[PublishedInstance] = PriorityRoundRobin()
        self._nodes: frozenset[Trait] | None = None
        self._profiles: Counter[tuple[Profile, int]] | None = None  # counted once the service has needed a selection
        self._policy: Policy | None = None  # that of the profiles
        self._hidden: dict[tuple[int, int], frozenset[Trait]] | None = None  # the results of `hidden_traits`

    def extend(self, instances: Iterable[PublishedInstance]) -> None:
        """Add instances."""
        for instance in instances:
            self.add(instance)

    def add(self, instance: PublishedInstance) -> None:
        """Add an instance and its addresses."""
        self.instances.add(instance, instance.spec.dns_ttl, instance.spec.priority)
        self.addresses.add_instance(instance)
        self._count(instance, 1)

    def discard(self, instance: PublishedInstance) -> None:
        """Remove an instance and its addresses, if the group has it."""
        if instance not in self.instances:
            return
        self.instances.remove(instance, instance.spec.dns_ttl, instance.spec.priority)
        self.addresses.remove_instance(instance)
        self._count(instance, -1)

    def _count(self, instance: PublishedInstance, change: int) -> None:
        self._nodes = self._hidden = None
        if self._profiles is not None:
            add_counts(self._profiles, _profiles_by_type(self._policy, instance), change)

    def _counts(self, policy: Policy | None, rtype: int) -> dict[Profile, int]:
        """Count the instances that have a type of address record, or all for ANY, by their profile."""
        if self._profiles is None or policy != self._policy:
            self._profiles = Counter(chain.from_iterable(map(partial(_profiles_by_type, policy), self.instances)))
            self._policy = policy
        return {profile: count for (profile, kind), count in self._profiles.items() if kind == rtype}

    def idle_profiles(self, policy: Policy | None, *, by_tag: bool) -> frozenset[Profile]:
        """Return the profiles of the instances that get no traffic."""
        return frozenset(selection.idle(self._counts(policy, codes.ANY), by_tag=by_tag))

    def hidden_traits(self, rtype: int, min_healthy_ppm: int) -> frozenset[Trait]:
        """Return the traits of the suspects that an answer leaves out. The result is cached until a change."""
        if self._hidden is None:
            self._hidden = {}
        if rtype not in (codes.A, codes.AAAA):
            rtype = codes.ANY
        if (rtype, min_healthy_ppm) not in self._hidden:
            everyone = self._counts(self._policy, codes.ANY)  # any policy gives the same result
            having = self._counts(self._policy, rtype)
            needed = having.keys() - selection.hidden(having, min_healthy_ppm=0)  # too few others have the type
            hidden = frozenset(map(_suspect_trait, selection.hidden(everyone, min_healthy_ppm)))
            kept = [_suspect_trait(profile) for profile in needed if profile.is_suspect]
            self._hidden[rtype, min_healthy_ppm] = hidden.difference(kept)
        return self._hidden[rtype, min_healthy_ppm]

    def size(self) -> int:
        """Return the estimated memory in bytes."""
        addresses = self.addresses
        records = len(self.instances) + len(addresses.v4) + len(addresses.v6) + len(addresses.aliases)
        has_tiers = self.instances.has_mixed_priorities
        return _GROUP_BYTES + records * _RECORD_BYTES * (4 if has_tiers else 1)

    def as_nodes(self) -> frozenset[Trait]:
        """Return, for a group of Consul nodes, the traits of the instances on them. It is cached until a change."""
        if self._nodes is None:
            self._nodes = frozenset(("node", node.host.decode()) for node in self.instances)
        return self._nodes


def _profiles_by_type(policy: Policy | None, instance: PublishedInstance) -> list[tuple[Profile, int]]:
    """Return the profile of an instance with ANY, and with each type of address record that it has."""
    profile = selection.profile(instance.spec, policy)
    rtypes = {codes.A if len(data) == _A_BYTES else codes.AAAA for data in instance.addresses}
    return [(profile, rtype) for rtype in (codes.ANY, *rtypes)]


def _suspect_trait(profile: Profile) -> Trait:
    """Return the trait of the suspects that the selection rule treats alike."""
    return "suspect", f"{profile.is_refusing} {profile.has_weight} {profile.rank}"


class TagIndex:
    """The groups of one service's instances. Its lookups raise :class:`build.IndexIncomplete`.

    Args:
        instances: a live view of the published instances.
        charge: receives the estimated size in bytes of each part that is built at once.
    """

    __slots__ = (
        "_all",
        "_all_build",
        "_by_criteria",
        "_by_tag",
        "_by_trait",
        "_charge",
        "_criteria_build",
        "_instances",
        "_newest",
        "_tag_build",
        "_trait_build",
    )

    def __init__(self, instances: Collection[PublishedInstance], charge: Callable[[int], None]) -> None:
        self._instances = instances
        self._charge = charge
        self._all: InstanceGroup | None = None
        self._by_tag: dict[bytes, InstanceGroup] | None = None
        self._by_criteria: dict[Criteria, InstanceGroup] = {}
        self._newest: InstanceGroup | None = None  # the group of the criteria build
        self._by_trait: _ByTrait | None = None
        self._all_build = self._tag_build = self._trait_build = self._criteria_build = build.DONE
        charge(_TAG_INDEX_BYTES)

    def with_tag(self, tag: bytes) -> InstanceGroup | None:
        """Return the instances that have a lower-case tag (all for ``b""``), or ``None`` if there are none."""
        if not tag:
            return self._everyone()
        if self._by_tag is None:
            self._by_tag = {}
            self._tag_build = build.start(self._instances, partial(_add_tags, self._by_tag))
            self._charge(sum([group.size() + len(key) for key, group in self._by_tag.items()]))
        self._tag_build.require()
        return self._by_tag.get(tag)

    def _everyone(self) -> InstanceGroup | None:
        if self._all is None:
            self._all = InstanceGroup()
            self._all_build = build.start(self._instances, self._all.extend)
            self._charge(self._all.size())
        self._all_build.require()
        return self._all if self._all.instances else None

    def _trait_sets(self) -> _ByTrait:
        if self._by_trait is None:
            self._by_trait = {}
            self._trait_build = build.start(self._instances, partial(_add_traits, self._by_trait))
            self._charge(sum([_size(trait) + len(having) * _RECORD_BYTES for trait, having in self._by_trait.items()]))
        self._trait_build.require()
        return self._by_trait

    def matching(self, criteria: Criteria) -> InstanceGroup | None:
        """Return the instances that meet ``criteria``, or ``None`` if there are none."""
        by_trait = self._trait_sets()
        if not all(trait in by_trait for trait in criteria.required):
            return None
        key = criteria._replace(excluded=frozenset(filter(by_trait.__contains__, criteria.excluded)))
        group = self._by_criteria.get(key)
        if group is None or group is self._newest:
            self._criteria_build.require()  # one at a time, so that new criteria cannot evict an incomplete group
        if group is None:
            group = self._new_group(key, _candidates(by_trait, key, self._instances))
        self._by_criteria[key] = self._by_criteria.pop(key)
        return group if group.instances else None

    def _new_group(self, criteria: Criteria, candidates: Collection[PublishedInstance]) -> InstanceGroup:
        if len(self._by_criteria) >= CRITERIA_MAX:
            del self._by_criteria[next(iter(self._by_criteria))]
        group = self._by_criteria[criteria] = InstanceGroup()
        self._criteria_build = build.start(candidates, lambda some: group.extend(filter(criteria.match, some)))
        self._newest = group
        traits = criteria.required | criteria.excluded | criteria.node_meta
        self._charge(group.size() + _GROUP_BYTES + sum(map(_size, traits)) + len(criteria.idle) * _TRAIT_BYTES)
        self._criteria_build.require()
        return group

    def add(self, instance: PublishedInstance) -> None:
        """Index an instance that was published."""
        if self._all is not None:
            self._all.add(instance)
        if self._by_tag is not None:
            _add_tags(self._by_tag, (instance,))
        if self._by_trait is not None:
            _add_traits(self._by_trait, (instance,))
        for criteria, group in self._by_criteria.items():
            if criteria.match(instance):
                group.add(instance)

    def remove(self, instance: PublishedInstance) -> None:
        """Remove an instance that is no longer published."""
        for part in (self._all_build, self._tag_build, self._trait_build, self._criteria_build):
            part.discard(instance)
        if self._all is not None:
            self._all.discard(instance)
        if self._by_tag is not None:
            for tag in self._by_tag.keys() & lower_tags(instance):
                self._by_tag[tag].discard(instance)
                if not self._by_tag[tag].instances:
                    del self._by_tag[tag]
        if self._by_trait is not None:
            for trait in self._by_trait.keys() & _traits(instance):
                self._by_trait[trait].pop(instance, None)
                if not self._by_trait[trait]:
                    del self._by_trait[trait]
        for group in self._by_criteria.values():
            group.discard(instance)


class TagFilter(NamedTuple):
    """The test of a tag query. It stays valid for the instances that existed when it was created.

    Attributes:
        readings: for each reading of the query, the live sets of the instances with each tag, the rarest first.
    """

    readings: list[list[dict[PublishedInstance, None]]]

    def candidates(self) -> int:
        """Return the number of instances that :meth:`all_matches` tests."""
        return sum([len(sets[0]) for sets in self.readings])

    def all_candidates(self) -> Collection[PublishedInstance]:
        """Return the instances that :meth:`all_matches` tests."""
        first, *others = [sets[0] for sets in self.readings]
        return dict.fromkeys(chain(first, *others)) if others else first

    def all_matches(self) -> Collection[PublishedInstance]:
        """Return all instances that match. Only those with the rarest tag of a reading are tested."""
        return dict.fromkeys(chain.from_iterable([_in_all(sets[0], sets[1:]) for sets in self.readings]))

    def matches(self, instances: Collection[PublishedInstance]) -> Collection[PublishedInstance]:
        """Return those of ``instances`` that match and are still published."""
        return dict.fromkeys(chain.from_iterable([_in_all(instances, sets) for sets in self.readings]))


def _in_all(
    instances: Iterable[PublishedInstance], sets: Iterable[Collection[PublishedInstance]]
) -> Iterable[PublishedInstance]:
    for having in sets:
        instances = filter(having.__contains__, instances)
    return instances


class TagSets:
    """The instances that have each lower-case tag. Lookups must wait for ``build``.

    With ``marks_passing``, the instances that are ready and have no warning also have :data:`PASSING_TAG`.
    """

    __slots__ = ("_by_tag", "_endings", "_marks_passing", "build")

    def __init__(self, instances: Collection[PublishedInstance], marks_passing: bool) -> None:
        self._marks_passing = marks_passing
        self._by_tag: dict[bytes, dict[PublishedInstance, None]] = {}
        self._endings: Counter[bytes] = Counter()
        self.build = build.start(instances, self._extend)

    def _extend(self, instances: Iterable[PublishedInstance]) -> None:
        by_text: defaultdict[str, dict[PublishedInstance, None]] = defaultdict(dict)
        for instance in instances:  # twice as fast as calling ``add`` for each
            for text in instance.spec.tags:
                by_text[text][instance] = None
            if self._marks_passing and _is_passing(instance):
                self._by_tag.setdefault(PASSING_TAG, {})[instance] = None
        by_text.pop("", None)
        for text, having in by_text.items():
            tag = text.encode().lower()
            if (merged := self._by_tag.setdefault(tag, having)) is not having:
                merged.update(having)
            elif b"." in tag:
                self._endings.update(_endings(tag))

    def size(self) -> int:
        """Return the estimated memory in bytes."""
        tags = sum([_TRAIT_BYTES + len(tag) + len(having) * _RECORD_BYTES for tag, having in self._by_tag.items()])
        return _GROUP_BYTES + tags + sum([_RECORD_BYTES + len(ending) for ending in self._endings])

    def add(self, instance: PublishedInstance) -> None:
        """Index an instance that was published."""
        for tag in self.tags_of(instance):
            if tag not in self._by_tag:
                self._by_tag[tag] = {}
                self._endings.update(_endings(tag))
            self._by_tag[tag][instance] = None

    def remove(self, instance: PublishedInstance) -> None:
        """Remove an instance that is no longer published."""
        self.build.discard(instance)
        for tag in self._by_tag.keys() & self.tags_of(instance):
            self._by_tag[tag].pop(instance, None)
            if not self._by_tag[tag]:
                del self._by_tag[tag]
                add_counts(self._endings, _endings(tag), -1)

    def tags_of(self, instance: PublishedInstance) -> set[bytes]:
        """Return the tags under which an instance is indexed."""
        tags = lower_tags(instance)
        return tags | {PASSING_TAG} if self._marks_passing and _is_passing(instance) else tags

    def readings(self, labels: Labels) -> TagReadings:
        """Return the sets of existing tags that the labels of a query can stand for."""
        if self._endings:
            return tag_readings(labels, self._by_tag)
        tags = frozenset(labels)
        return frozenset([tags] if self._by_tag.keys() >= tags else ())

    def of_readings(self, readings: TagReadings) -> TagFilter:
        """Return the filter for the instances that have all tags of one of the readings."""
        return TagFilter(
            [sorted([self._by_tag[tag] for tag in tags], key=len) for tags in sorted(map(sorted, readings))]
        )

    def after_partial_tag(self, labels: Labels) -> Iterator[Labels]:
        """Yield the remaining labels for each run of first labels that is the end of a tag with dots."""
        for end in range(1, len(labels) + 1) if len(labels) < DOTTED_TAG_LABELS_MAX else ():
            if b".".join(labels[:end]) in self._endings:
                yield labels[end:]


def _endings(tag: bytes) -> list[bytes]:
    """Return what follows each dot of a tag, if a query can spell the tag as several labels."""
    if len(tag) > NAME_BYTES_MAX or tag.count(b".") >= DOTTED_TAG_LABELS_MAX:
        return []
    parts = tag.split(b".")
    return [b".".join(parts[start:]) for start in range(1, len(parts))]


def _size(trait: Trait) -> int:
    return _TRAIT_BYTES + len(trait[1])


def _add_tags(groups: dict[bytes, InstanceGroup], instances: Iterable[PublishedInstance]) -> None:
    for instance in instances:
        for tag in lower_tags(instance):
            if tag not in groups:
                groups[tag] = InstanceGroup()
            groups[tag].add(instance)


def _add_traits(by_trait: _ByTrait, instances: Iterable[PublishedInstance]) -> None:
    for instance in instances:
        for trait in _traits(instance):
            by_trait.setdefault(trait, {})[instance] = None


def _candidates(
    by_trait: _ByTrait, criteria: Criteria, everyone: Collection[PublishedInstance]
) -> Collection[PublishedInstance]:
    """Return the smallest set at hand that contains all matches."""
    sets: list[Collection[PublishedInstance]] = [by_trait[trait] for trait in sorted(criteria.required)]
    if criteria.nodes is not None:
        traits = [*sorted(criteria.nodes), *sorted(criteria.node_meta)[:1]]
        sets.append(dict.fromkeys([instance for trait in traits for instance in by_trait.get(trait, ())]))
    sets.sort(key=len)
    return sets[0] if sets else everyone


def lower_tags(instance: PublishedInstance) -> set[bytes]:
    """Return the tags of an instance as queries spell them."""
    return {tag.encode().lower() for tag in instance.spec.tags if tag}


def _is_passing(instance: PublishedInstance) -> bool:
    return instance.spec.status == "ready" and not instance.spec.warning


def _traits(instance: PublishedInstance) -> set[Trait]:
    spec = instance.spec
    traits = {("tag", tag.lower()) for tag in spec.tags} | {("meta", f"{key}={value}") for key, value in spec.meta}
    node = spec.node if spec.mirror is None else spec.mirror.node
    traits.add(("node", spec.id if (spec.namespace, spec.service) == OWN_SERVICE else node.lower()))
    if spec.mirror is not None:
        traits.update([("node_meta", f"{key}={value}") for key, value in spec.mirror.node_meta])
    if _is_passing(instance):
        traits.add(PASSING)
    if spec.marks:
        traits.add(_suspect_trait(selection.profile(spec, None)))
    return traits
