"""Applies tag filters and the selection policy to the published instances of one service. No I/O.

A *pool* holds the instances that match the tags of a query, divided into *cells*. The instances of a cell are
interchangeable for every rule, so :func:`discovery.base.traffic.selection.decide` and the answer plan
(:mod:`discovery.dns.zone.plan`) need only the size of each cell. A change moves one instance between cells and discards
the plans. The next query then costs time in proportion to the number of cells that can be in its answer.

Any client can send new combinations of tags, so a pool with many candidates is not built at once. It starts as a sample
of each cell, and grows by a step with each lookup. If there are too many cells to sample, the query waits for a build.
"""

from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import lru_cache, partial
from itertools import chain
from operator import attrgetter
from typing import Any, Final, Literal

import msgspec
from msgspec.structs import replace

from discovery.base.model import Policy
from discovery.base.traffic import selection
from discovery.base.traffic.selection import Position, Profile
from discovery.dns.protocol import codes
from discovery.dns.protocol.name import Labels, TagReadings
from discovery.dns.zone import build
from discovery.dns.zone.instance import PublishedInstance
from discovery.dns.zone.plan import MERGED_MAX, AnswerPlan, Group, Part
from discovery.dns.zone.rotation import RoundRobin
from discovery.dns.zone.tag_index import CRITERIA_MAX, PASSING_TAG, TagFilter, TagSets

Ports = tuple[bytes, bytes] | Literal["any", "named"] | None
"""The ports that a candidate needs: a protocol and port name, any port, any named port, or none."""
PLANS_MAX: Final = 32  # per pool
CANDIDATES_PER_LOOKUP: Final = 1024  # a pool with more candidates is built in steps of this size
MANY_CELLS: Final = 128  # a pool with more is not sampled, and keeps its cells sorted by priority
# The pools of tag queries may take this much memory together. The least recently used is removed first.
TAGGED_BYTES_MIN: Final = 256 * 1024
TAGGED_BYTES_PER_INSTANCE: Final = 1_000
# Upper estimates of memory, in bytes.
_SELECTOR_BYTES: Final = 1_000
_POOL_BYTES: Final = 1_200
_TAG_BYTES: Final = 320  # a tag in the key of a pool
_CELL_BYTES: Final = 1_200
_MEMBER_BYTES: Final = 90  # an instance or a record in a cell
_GROUP_BYTES: Final = 1_800
_PART_BYTES: Final = 500
_MERGED_ITEM_BYTES: Final = 16  # an item in the merged lists of a group
_CACHED_PROFILES_MAX: Final = 16
_ADDRESSES: Final = attrgetter("addresses")
_PRIORITY: Final = attrgetter("priority")
_RECORD_SIZES: Final = {codes.A: 2 + 4, codes.AAAA: 2 + 16}
_TYPES: Final = (*_RECORD_SIZES, codes.CNAME)


class _CellKey(msgspec.Struct, frozen=True, gc=False, cache_hash=True):
    """The properties of an instance that filters, rules and plans read.

    Args:
        weight: 1 unless the policy uses weights.
        v4, v6: the number of its addresses of that family.
        ports: its named ports, or ``None`` if it has no port at all.
    """

    profile: Profile
    priority: int
    weight: int
    ttl: int | None
    v4: int
    v6: int
    ports: frozenset[tuple[bytes, bytes]] | None

    def has(self, ports: Ports) -> bool:
        """Return whether the instances have the ports."""
        if ports is None or self.ports is None:
            return ports is None
        return ports == "any" or (bool(self.ports) if ports == "named" else ports in self.ports)

    def records(self, rtype: int) -> int:
        """Return the number of A or AAAA records of each instance, or 1 for CNAME if it has a host name."""
        return self.v4 if rtype == codes.A else self.v6 if rtype == codes.AAAA else int(not self.v4 and not self.v6)


_cell_key: Final = lru_cache(4096)(_CellKey)  # equal keys are mostly one object, which makes lookups faster


@lru_cache(1024)
def _port_names(ports: tuple[tuple[bytes, bytes, int], ...]) -> frozenset[tuple[bytes, bytes]]:
    return frozenset([port[:2] for port in ports])


class _CellKeys(dict[PublishedInstance, _CellKey]):
    """The cell of each instance, computed on first use."""

    __slots__ = ("policy", "position")

    def __init__(self, policy: Policy | None, position: Position) -> None:
        self.policy, self.position = policy, position

    def __missing__(self, instance: PublishedInstance) -> _CellKey:
        spec, policy, addresses = instance.spec, self.policy, instance.addresses
        v4 = list(map(len, addresses)).count(_RECORD_SIZES[codes.A])
        key = self[instance] = _cell_key(
            selection.profile(spec, policy, self.position),
            spec.priority,
            spec.weight if policy is not None and policy.use_weight else 1,
            spec.dns_ttl,
            v4,
            len(addresses) - v4,
            _port_names(instance.ports) if spec.ports else None,
        )
        return key


def _records(rtype: int, instance: PublishedInstance) -> Sequence[bytes]:
    """Return an instance's A or AAAA records, or its host name for CNAME."""
    if rtype == codes.CNAME:
        return (instance.alias,)
    return [data for data in instance.addresses if len(data) == _RECORD_SIZES[rtype]]


class _Cell:
    """Interchangeable instances, and their A, AAAA or CNAME records by type."""

    __slots__ = ("instances", "records")

    def __init__(self, key: _CellKey) -> None:
        self.instances: RoundRobin[PublishedInstance] = RoundRobin()
        self.records: dict[int, RoundRobin[bytes]] = {rtype: RoundRobin() for rtype in filter(key.records, _TYPES)}

    def extend(self, instances: Collection[PublishedInstance]) -> None:
        """Add instances."""
        for instance in instances:
            self.instances.add(instance, None)
        for rtype, records in self.records.items():
            has_all_addresses = len(self.records) == 1 and rtype != codes.CNAME  # which is faster
            for data in chain.from_iterable(
                map(_ADDRESSES if has_all_addresses else partial(_records, rtype), instances)
            ):
                records.add(data, None)

    def distinct(self) -> int:
        """Return the number of its instances or of its distinct records of a type, whichever is lowest."""
        return min(len(self.instances), *map(len, self.records.values()))

    def remove(self, instance: PublishedInstance) -> None:
        """Remove an instance."""
        self.instances.remove(instance, None)
        for rtype, records in self.records.items():
            for data in _records(rtype, instance):
                records.remove(data, None)


class _Ladders:
    """The keys of a pool's cells. A *ladder* has those that differ only in priority, the best first."""

    __slots__ = ("_ladders",)

    def __init__(self, keys: Iterable[_CellKey]) -> None:
        self._ladders: dict[_CellKey, list[_CellKey]] = {}
        for key in keys:
            self.add(key)

    @staticmethod
    def _name(key: _CellKey) -> _CellKey:
        return replace(key, priority=0, profile=key.profile._replace(priority=0, rank=0))

    def add(self, key: _CellKey) -> None:
        """Add the key of a new cell."""
        insort(self._ladders.setdefault(self._name(key), []), key, key=_PRIORITY)

    def remove(self, key: _CellKey) -> None:
        """Remove the key of a cell."""
        name = self._name(key)
        ladder = self._ladders[name]
        del ladder[bisect_left(ladder, key.priority, key=_PRIORITY)]
        if not ladder:
            del self._ladders[name]

    def has_weight_0(self) -> bool:
        """Return whether the instances of a cell have weight 0."""
        return not all(name.profile.has_weight for name in self._ladders)

    def tops(self, cells: dict[_CellKey, _Cell], needed: int) -> Iterator[_CellKey]:
        """Yield the best cells of each ladder, until they have ``needed`` instances and records of each type."""
        for ladder in self._ladders.values():
            if len(ladder) == 1:  # as with many weights
                yield ladder[0]
                continue
            instances, records = 0, defaultdict[int, set[bytes]](set)
            for key in ladder:
                yield key
                instances += len(cells[key].instances)
                for rtype, alike in cells[key].records.items():
                    records[rtype].update(alike.elements[:needed])
                if min(instances, *map(len, records.values())) >= needed:
                    break


class _Context(msgspec.Struct):
    """The state that the pools of a service share. See :class:`Selector`."""

    keys: _CellKeys
    count_max: int
    turns: Iterator[int]
    charge: Callable[[int], None]
    min_healthy_ppm: int = 0

    def needed(self) -> int:
        """Return how many instances and records are enough for ``prefer_min``, and more than fit in an answer."""
        return max(self.count_max + 1, (self.keys.policy or Policy()).prefer_min)


_Selected = list[tuple[selection.Group, list[_CellKey]]]  # each group with its cells


class _Untested(msgspec.Struct):
    """The candidates for one cell that a growing pool has not tested yet, and how many it had at first."""

    instances: list[PublishedInstance]
    total: int


class Pool:
    """The instances that match the tags of a query, and the plans of their answers.

    Args:
        by_tag: see :func:`selection.idle`.

    Attributes:
        bytes: its estimated memory.
        suspect_cells: the number of its cells of suspects. Hiding them needs exact counts, so no cell may be skipped.
    """

    __slots__ = (
        "_by_tag",
        "_cells",
        "_context",
        "_filter",
        "_ladders",
        "_plan_bytes",
        "_plans",
        "_ports",
        "_selected",
        "_untested",
        "bytes",
        "suspect_cells",
    )

    def __init__(self, context: _Context, key_bytes: int = 0, *, by_tag: bool = False) -> None:
        self._by_tag = by_tag
        self._context = context
        self._cells: dict[_CellKey, _Cell] = {}
        self._ladders: _Ladders | None = None  # once it has had many cells
        self._filter: TagFilter | None = None  # only while the pool grows
        self._untested: dict[_CellKey, _Untested] = {}
        self._plans: dict[tuple[int, Ports], AnswerPlan[Any] | None] = {}
        self._selected: _Selected | None = None  # regardless of ports
        self._ports: frozenset[tuple[bytes, bytes]] | None = None
        self.bytes = self._plan_bytes = 0
        self.suspect_cells = 0
        self._charge(_POOL_BYTES + key_bytes)

    def __bool__(self) -> bool:
        return bool(self._cells)

    def can_be_sampled(self) -> bool:
        """Return whether it suits :meth:`grow_from`."""
        return len(self._cells) <= MANY_CELLS and not self.suspect_cells

    def _charge(self, size: int) -> None:
        self.bytes += size
        self._context.charge(size)

    def extend(self, instances: Iterable[PublishedInstance]) -> None:
        """Add instances."""
        members: defaultdict[_CellKey, list[PublishedInstance]] = defaultdict(list)
        keys = self._context.keys
        for instance in instances:
            members[keys[instance]].append(instance)
        self._charge(sum([self._extend_cell(key, alike) for key, alike in members.items()]))
        self.drop_plans()

    def _extend_cell(self, key: _CellKey, instances: Collection[PublishedInstance]) -> int:
        """Add instances to one cell. Return the bytes to charge."""
        size = len(instances) * _member_bytes(key)
        if key not in self._cells:
            self._cells[key] = _Cell(key)
            if key.profile.is_suspect:
                self.suspect_cells += 1
            size += _cell_bytes(key)
            if self._ladders is not None:
                self._ladders.add(key)
            elif len(self._cells) > MANY_CELLS:
                self._ladders = _Ladders(self._cells)
        self._cells[key].extend(instances)
        return size

    def grow_from(self, everyone: Pool, tags: TagFilter) -> None:
        """Make the instances of another pool the candidates for :meth:`grow`."""
        self._filter = tags
        for key, cell in everyone._cells.items():
            self._untested[key] = _Untested(list(cell.instances.elements), len(cell.instances))
        self._charge(self._untested_count() * _MERGED_ITEM_BYTES)

    def _untested_count(self) -> int:
        return sum([len(untested.instances) for untested in self._untested.values()])

    def grow(self) -> None:
        """Test an evenly spaced sample of the remaining candidates, if there are any, and add those that match.

        A cell is sampled further until it has ``prefer_min`` instances and more records than fit in an answer. The
        policy therefore decides as for the complete pool, and no answer is short or is cached as if it had all records.
        """
        if self._filter is None:
            return
        context, before = self._context, self._untested_count()
        needed, turn, size = context.needed(), next(context.turns), 0
        for key, untested in self._untested.items():
            spacing = -(-before // CANDIDATES_PER_LOOKUP)
            while untested.instances:
                sample = slice(turn % spacing, None, spacing)
                if matches := self._filter.matches(untested.instances[sample]):
                    size += self._extend_cell(key, matches)
                del untested.instances[sample]
                if key in self._cells and self._cells[key].distinct() >= needed:
                    break
                spacing = max(1, spacing // 2)
        self._untested = {key: untested for key, untested in self._untested.items() if untested.instances}
        if not self._untested:
            self._filter = None
        self._charge(size - (before - self._untested_count()) * _MERGED_ITEM_BYTES)
        self.drop_plans()

    def remove(self, instance: PublishedInstance, key: _CellKey) -> None:
        """Remove an instance, unless the pool has not grown to include it."""
        if key not in self._cells or instance not in self._cells[key].instances:
            return
        self._cells[key].remove(instance)
        self._charge(-_member_bytes(key))
        if not self._cells[key].instances:
            del self._cells[key]
            if key.profile.is_suspect:
                self.suspect_cells -= 1
            self._charge(-_cell_bytes(key))
            if self._ladders is not None:
                self._ladders.remove(key)
        self.drop_plans()

    def drop_plans(self) -> None:
        """Discard everything that was derived from the cells."""
        self._selected = self._ports = None
        if self._plans:
            self._plans = {}
            self._charge(-self._plan_bytes)
            self._plan_bytes = 0

    def ports(self) -> frozenset[tuple[bytes, bytes]]:
        """Return the protocol and name of each port that an instance has, whether or not the policy selects it."""
        if self._ports is None:
            self._ports = frozenset().union(*[key.ports for key in self._eligible() if key.ports])
        return self._ports

    def _eligible(self) -> Iterable[_CellKey]:
        """Return the cells, without those that cannot be in an answer because enough others have a better priority."""
        policy = self._context.keys.policy
        draws_from_all = policy is not None and policy.use_weight and not policy.use_priority
        if self._ladders is None or draws_from_all or self.suspect_cells:
            return self._cells
        uses_priority = policy is not None and policy.use_priority
        if not uses_priority and not self._by_tag and self._ladders.has_weight_0():
            return self._cells  # each priority decides for itself whether weight 0 is left out
        return self._ladders.tops(self._cells, self._context.needed())

    def addresses(self, rtype: int, ports: Ports = None) -> AnswerPlan[bytes] | None:
        """Return the plan for A, AAAA or CNAME, or ``None`` if the name has no record of that type."""
        key = (rtype, ports)
        return self._plans[key] if key in self._plans else self._store(key, self._address_plan(rtype, ports))

    def instances(self, rtype: int, ports: Ports) -> AnswerPlan[PublishedInstance] | None:
        """Return the plan for SRV, SVCB or HTTPS, or ``None`` if no instance has the ports."""
        key = (rtype, ports)
        return self._plans[key] if key in self._plans else self._store(key, self._instance_plan(ports))

    def _store(self, key: tuple[int, Ports], plan: AnswerPlan[Any] | None) -> AnswerPlan[Any] | None:
        if len(self._plans) >= PLANS_MAX:
            self.drop_plans()
        self._plans[key] = plan
        size = _PART_BYTES
        for group in plan.groups if plan is not None else ():
            size += _GROUP_BYTES + group.parts * _PART_BYTES + min(group.items, MERGED_MAX) * _MERGED_ITEM_BYTES
        self._plan_bytes += size
        self._charge(size)
        return plan

    def _select(self, ports: Ports) -> _Selected:
        """Apply the policy to the instances that have the ports."""
        if ports is None and self._selected is not None:
            return self._selected
        selected = self._decide(ports, self._context.min_healthy_ppm)
        if ports is None:
            self._selected = selected
        return selected

    def _decide(self, ports: Ports, min_healthy_ppm: int) -> _Selected:
        candidates = [key for key in self._eligible() if key.has(ports)]
        counts = self._counts(candidates)
        keys = self._context.keys
        decide = _cached_groups if len(counts) <= _CACHED_PROFILES_MAX else _groups
        groups = decide(frozenset(counts.items()), keys.policy, keys.position, min_healthy_ppm, self._by_tag)
        return [(group, [key for key in candidates if key.profile in group.profiles]) for group in groups]

    def _counts(self, keys: Iterable[_CellKey]) -> dict[Profile, int]:
        counts: dict[Profile, int] = {}
        for key in keys:
            counts[key.profile] = counts.get(key.profile, 0) + len(self._cells[key].instances)
        return counts

    def _without_suspects(self, whole: _Selected, rtype: int, ports: Ports) -> _Selected:
        """Hide the suspects that instances with records of a type can replace."""
        selected = {group.tag: (group, keys) for group, keys in self._select(ports)}
        groups = []
        for group, keys in whole:
            if group.tag not in selected:  # it has given up its share
                continue
            chosen, chosen_keys = selected[group.tag]
            having = [key for key in keys if key.records(rtype)]
            others = [key for key in chosen_keys if key.records(rtype)]
            suspects = [key for key in having if key.profile not in chosen.profiles]
            replaced = selection.hidden(self._counts(others + suspects), min_healthy_ppm=0)
            needed = [key for key in suspects if key.profile not in replaced]
            groups.append((group, others + needed if having else keys))
        return groups if _with_records(groups, rtype) else whole

    def _address_plan(self, rtype: int, ports: Ports) -> AnswerPlan[bytes] | None:
        """Build the plan for A, AAAA or CNAME.

        Whether a type has records must not depend on the group, because resolvers cache NODATA. A family is therefore
        served only if all groups have it. If no family is common to all, each is served by the groups that have it.
        For the same reason, marks do not change which types have records.
        """
        selected = self._decide(ports, selection.KEEP_ALL_PPM) if self.suspect_cells else self._select(ports)
        having = {family: _with_records(selected, family) for family in _RECORD_SIZES}
        group_count = len(selected)
        if self.suspect_cells:
            selected = self._without_suspects(selected, rtype, ports)
        context = self._context
        policy = self._context.keys.policy or Policy()
        count_max = context.count_max
        is_weighted = policy.use_weight
        if rtype == codes.CNAME:
            if any(having.values()):
                return None
            selected = [(group, _best_priority(keys)) for group, keys in selected]
            count_max, is_weighted = 1, True  # plain rotation would give alternating clients one name each
        elif len(having[rtype]) < group_count and group_count in map(len, having.values()):
            return None
        else:
            selected = _with_records(selected, rtype)
        if not selected:
            return None
        turn = next(context.turns)
        items_of = partial(_records, rtype) if is_weighted else None
        groups = []
        for _, keys in selected:
            parts = [self._part(key, rtype) for key in keys]
            groups.append(Group(parts, count_max, turn, items_of, own_max=policy.max_addresses))
        return _plan(groups, selected, turn)

    def _part(self, key: _CellKey, rtype: int) -> Part[bytes]:
        cell, untested = self._cells[key], self._untested.get(key)
        scale = 1.0 if untested is None else untested.total / max(1, untested.total - len(untested.instances))
        return Part(key.priority, key.weight, cell.instances.elements, cell.records[rtype], key.records(rtype), scale)

    def _instance_plan(self, ports: Ports) -> AnswerPlan[PublishedInstance] | None:
        selected = self._select(ports)
        if not selected:
            return None
        turn, groups = next(self._context.turns), []
        for _, keys in selected:
            members = [(key, self._cells[key].instances) for key in keys]
            parts = [Part(key.priority, key.weight, alike.elements, alike, 1) for key, alike in members]
            groups.append(Group(parts, self._context.count_max, turn, has_instances=True))
        return _plan(groups, selected, turn)


def _groups(
    counts: frozenset[tuple[Profile, int]],
    policy: Policy | None,
    position: Position,
    min_healthy_ppm: int,
    by_tag: bool,
) -> tuple[selection.Group, ...]:
    return selection.decide(dict(counts), policy, position, min_healthy_ppm, by_tag=by_tag).groups


_cached_groups: Final = lru_cache(256)(_groups)  # most changes leave the counts as they were, or restore earlier ones


def _with_records(selected: _Selected, rtype: int) -> _Selected:
    """Return the groups that have records of a type, with only the cells that have them."""
    narrowed = [(group, [key for key in keys if key.records(rtype)]) for group, keys in selected]
    return [(group, keys) for group, keys in narrowed if keys]


def _best_priority(keys: Sequence[_CellKey]) -> list[_CellKey]:
    best = min(key.priority for key in keys)
    return [key for key in keys if key.priority == best]


def _plan(groups: Sequence[Group[Any]], selected: _Selected, turn: int) -> AnswerPlan[Any]:
    ttls = [key.ttl for _, keys in selected for key in keys if key.ttl is not None]
    return AnswerPlan(groups, [group.weight for group, _ in selected], min(ttls, default=None), turn)


def _cell_bytes(key: _CellKey) -> int:
    return _CELL_BYTES + len(key.ports or ()) * _MEMBER_BYTES


def _member_bytes(key: _CellKey) -> int:
    return (1 + max(1, key.v4 + key.v6)) * _MEMBER_BYTES


def _cell_rules(policy: Policy | None) -> object:
    """Return the parts of a policy that determine the cell of an instance."""
    policy = policy or Policy()
    return policy.prefer, policy.use_priority, policy.use_weight, [tag for tag, share in policy.split if share]


class Selector:
    """The pools of one service. Each is built by the first query that needs it, and then updated incrementally.

    Args:
        instances: a live view of the published instances.
        position: the position of all clients.
        count_max: the maximum number of records in an answer.
        turns: the service's turns, see :mod:`discovery.dns.zone.plan`.
        charge: receives the estimated size in bytes of each part that is built, and a negative one if it is dropped.
        marks_passing: see :class:`discovery.dns.zone.tag_index.TagSets`.

    Attributes:
        updates: the number of changes that a packed service has applied to it.
    """

    __slots__ = (
        "_build",
        "_context",
        "_instances",
        "_marks_passing",
        "_stepped",
        "_stepped_build",
        "_tag_sets",
        "_tagged",
        "_untagged",
        "updates",
    )

    def __init__(
        self,
        instances: Collection[PublishedInstance],
        policy: Policy | None,
        position: Position,
        count_max: int,
        turns: Iterator[int],
        charge: Callable[[int], None],
        marks_passing: bool,
    ) -> None:
        self._marks_passing = marks_passing
        self._instances = instances
        self._context = _Context(_CellKeys(policy, position), count_max, turns, charge)
        self._untagged: Pool | None = None
        self._build = build.DONE  # of that pool
        self._tagged: dict[TagReadings, Pool] = {}  # the least recently used first
        self._stepped: Pool | None = None  # the last of them that was built in steps
        self._stepped_build = build.DONE
        self._tag_sets: TagSets | None = None
        self.updates = 0
        charge(_SELECTOR_BYTES + len(instances) * _MEMBER_BYTES)

    def pool(self, tags: Labels) -> Pool | None:
        """Return the instances that have all tags, which must be in lower case, or ``None`` if there are none.

        Raises:
            IndexIncomplete: see :mod:`discovery.dns.zone.build`.
        """
        if not tags:
            return self._everyone() or None
        tag_sets = self._tags()
        readings = tag_sets.readings(tags)
        if not readings:
            return None
        pool = self._tagged.pop(readings, None)
        is_new = pool is None
        if pool is None:
            key_bytes = sum(map(len, readings)) * _TAG_BYTES
            pool = self._new_pool(tag_sets.of_readings(readings), key_bytes, by_tag=tags != (PASSING_TAG,))
        size = pool.bytes
        pool.grow()
        if is_new or pool.bytes > size:
            self._make_room(pool.bytes)
        self._tagged[readings] = pool
        if pool is self._stepped:
            self._stepped_build.require()
        return pool or None

    def _new_pool(self, tags: TagFilter, key_bytes: int, *, by_tag: bool) -> Pool:
        if tags.candidates() <= CANDIDATES_PER_LOOKUP:
            pool = Pool(self._context, key_bytes, by_tag=by_tag)
            pool.extend(tags.all_matches())
        elif (everyone := self._everyone()).can_be_sampled():
            pool = Pool(self._context, key_bytes, by_tag=by_tag)
            pool.grow_from(everyone, tags)
        else:
            self._stepped_build.require()  # one at a time
            pool = self._stepped = Pool(self._context, key_bytes, by_tag=by_tag)
            self._stepped_build = build.start(tags.all_candidates(), lambda some: pool.extend(tags.matches(some)))
        return pool

    def _everyone(self) -> Pool:
        pool = self.start_pool()
        self._build.require()
        return pool

    def start_pool(self) -> Pool:
        """Return the pool of all instances, which may be incomplete."""
        if self._untagged is None:
            self._untagged = Pool(self._context)
            self._build = build.start(self._instances, self._untagged.extend)
        return self._untagged

    def prepare(self, previous: Selector | None) -> Iterator[None]:
        """Build the pool of all instances in short steps, in order to replace ``previous``.

        The caller may stop at any step. The next lookup then waits for the rest.
        """
        self._tag_sets = None if previous is None else previous._tag_sets
        self.start_pool()
        yield
        while not self._build.is_done:
            self._build.step()
            yield

    def has_cells_for(self, policy: Policy | None) -> bool:
        """Return whether a policy has the same cells as the current one, such as a split with other shares."""
        return _cell_rules(policy) == _cell_rules(self._context.keys.policy)

    def has_name_below(self, tags: Labels) -> bool:
        """Return whether more labels in front of ``tags`` can complete a tag that contains dots (RFC 8020)."""
        return any(not rest or self.pool(rest) is not None for rest in self._tags().after_partial_tag(tags))

    def _tags(self) -> TagSets:
        if self._tag_sets is None:
            self._tag_sets = TagSets(self._instances, self._marks_passing)
            self._context.charge(self._tag_sets.size())
        self._tag_sets.build.require()
        return self._tag_sets

    def _tagged_excess(self) -> int:
        """Return by how many bytes the pools of tag queries exceed their limit."""
        bytes_max = TAGGED_BYTES_MIN + len(self._instances) * TAGGED_BYTES_PER_INSTANCE
        return sum([pool.bytes for pool in self._tagged.values()]) - bytes_max

    def _make_room(self, size: int) -> None:
        """Drop the least recently used pools of tag queries, until a new one of ``size`` bytes fits.

        The last pool that was built in steps stays. Otherwise changes or other queries could restart its build forever.
        """
        excess = size + self._tagged_excess()
        for readings, oldest in list(self._tagged.items()):
            if excess <= 0 and len(self._tagged) < CRITERIA_MAX:
                break
            if oldest is not self._stepped:
                del self._tagged[readings]
                self._context.charge(-oldest.bytes)
                excess -= oldest.bytes

    def _pools_of(self, instance: PublishedInstance) -> list[Pool]:
        pools = [] if self._untagged is None else [self._untagged]
        if self._tagged and self._tag_sets is not None:
            tags = self._tag_sets.tags_of(instance)
            pools += [pool for readings, pool in self._tagged.items() if any(map(tags.issuperset, readings))]
        return pools

    def add(self, instance: PublishedInstance) -> None:
        """Index an instance that was published."""
        if self._tag_sets is not None:
            self._tag_sets.add(instance)
        for pool in self._pools_of(instance):
            pool.extend((instance,))
        if self._tagged and self._tagged_excess() > 0:
            self._make_room(0)

    def remove(self, instance: PublishedInstance) -> None:
        """Remove an instance that is no longer published."""
        self._build.discard(instance)
        if self._tag_sets is not None:
            self._tag_sets.remove(instance)
        for pool in self._pools_of(instance):
            pool.remove(instance, self._context.keys[instance])
        self._context.keys.pop(instance, None)

    def set_policy(self, policy: Policy | None) -> None:
        """Switch to a policy for which :meth:`has_cells_for` holds."""
        self._context.keys.policy = policy
        self._drop_plans()

    def set_min_healthy(self, ppm: int) -> None:
        """Set the share of a group that marks must leave."""
        if ppm != self._context.min_healthy_ppm:
            self._context.min_healthy_ppm = ppm
            self._drop_plans()

    def _drop_plans(self) -> None:
        for pool in (self._untagged, *self._tagged.values()):
            if pool is not None:
                pool.drop_plans()
