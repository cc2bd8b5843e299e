"""Applies tag filters and the selection policy to the published instances of one service. No I/O.

A *pool* holds the instances that match the tags of a query, divided into *cells*. The instances of a cell are
interchangeable for every rule, so :func:`discovery.core.selection.decide` and the answer plan
(:mod:`discovery.dns.zone.plan`) need only the size of each cell. A change moves one instance between cells and discards
the plans. The next query then costs time in proportion to the number of cells, not of instances.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import lru_cache, partial
from itertools import chain
from operator import attrgetter
from typing import Any, Final, Literal

import msgspec

from discovery.core import selection
from discovery.core.selection import Position, Profile
from discovery.dns.protocol import codes
from discovery.dns.protocol.name import Labels, TagReadings
from discovery.dns.zone.instance import PublishedInstance
from discovery.dns.zone.plan import MERGED_MAX, Group, Part, Plan
from discovery.dns.zone.rotation import RoundRobin
from discovery.dns.zone.tag_index import CRITERIA_MAX, TagSets, lower_tags
from discovery.model import Policy

Ports = tuple[bytes, bytes] | Literal["any", "named"] | None
"""The ports that a candidate needs: a protocol and port name, any port, any named port, or none."""
PLANS_MAX: Final = 32  # per pool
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
_SLOT_BYTES: Final = 16  # an item in the merged lists of a group
_INSTANCES_PER_STEP: Final = 64
_ADDRESSES: Final = attrgetter("addresses")
_RECORD_SIZES: Final = {codes.A: 2 + 4, codes.AAAA: 2 + 16}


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

    def compute(self, instance: PublishedInstance) -> _CellKey:
        """Compute, store and return the key of an instance's cell."""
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

    __missing__ = compute


def _records(rtype: int, instance: PublishedInstance) -> Sequence[bytes]:
    """Return an instance's A or AAAA records, or its host name for CNAME."""
    if rtype == codes.CNAME:
        return (instance.alias,)
    return [data for data in instance.addresses if len(data) == _RECORD_SIZES[rtype]]


class _Cell:
    """Interchangeable instances, and their A, AAAA or CNAME records by type."""

    __slots__ = ("instances", "records")

    def __init__(self, key: _CellKey, instances: Sequence[PublishedInstance]) -> None:
        self.instances = RoundRobin.counting(instances)
        self.records: dict[int, RoundRobin[bytes]] = {}
        has_one_family = bool(key.v4) != bool(key.v6)
        for rtype in filter(key.records, (*_RECORD_SIZES, codes.CNAME)):
            records_of = _ADDRESSES if has_one_family else partial(_records, rtype)  # the first is faster
            self.records[rtype] = RoundRobin.counting(chain.from_iterable(map(records_of, instances)))

    def add(self, instance: PublishedInstance) -> None:
        """Add an instance."""
        self.instances.add(instance, None)
        for rtype, records in self.records.items():
            for data in _records(rtype, instance):
                records.add(data, None)

    def remove(self, instance: PublishedInstance) -> None:
        """Remove an instance."""
        self.instances.remove(instance, None)
        for rtype, records in self.records.items():
            for data in _records(rtype, instance):
                records.remove(data, None)


class _Context(msgspec.Struct):
    """The state that the pools of a service share. See :class:`Selector`."""

    keys: _CellKeys
    count_max: int
    turns: Iterator[int]
    charge: Callable[[int], None]


_Selected = list[tuple[int, list[_CellKey]]]  # the share and the cells of each group


class Pool:
    """The instances that match the tags of a query, and the plans of their answers.

    Attributes:
        bytes: its estimated memory.
    """

    __slots__ = ("_cells", "_context", "_plan_bytes", "_plans", "_ports", "_selected", "bytes")

    def __init__(self, context: _Context, instances: Collection[PublishedInstance], key_bytes: int = 0) -> None:
        members: defaultdict[_CellKey, list[PublishedInstance]] = defaultdict(list)
        for instance, key in zip(instances, map(context.keys.__getitem__, instances), strict=True):
            members[key].append(instance)
        self._context = context
        self._cells = {key: _Cell(key, alike) for key, alike in members.items()}
        self._plans: dict[tuple[int, Ports], Plan[Any] | None] = {}
        self._selected: _Selected | None = None  # regardless of ports
        self._ports: frozenset[tuple[bytes, bytes]] | None = None
        self.bytes = self._plan_bytes = 0
        sizes = [_cell_bytes(key) + len(alike) * _member_bytes(key) for key, alike in members.items()]
        self._charge(_POOL_BYTES + key_bytes + sum(sizes))

    def __bool__(self) -> bool:
        return bool(self._cells)

    def _charge(self, size: int) -> None:
        self.bytes += size
        self._context.charge(size)

    def add(self, instance: PublishedInstance, key: _CellKey) -> None:
        """Add an instance."""
        if key not in self._cells:
            self._cells[key] = _Cell(key, ())
            self._charge(_cell_bytes(key))
        self._cells[key].add(instance)
        self._charge(_member_bytes(key))
        self.drop_plans()

    def remove(self, instance: PublishedInstance, key: _CellKey) -> None:
        """Remove an instance."""
        self._cells[key].remove(instance)
        self._charge(-_member_bytes(key))
        if not self._cells[key].instances:
            del self._cells[key]
            self._charge(-_cell_bytes(key))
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
            self._ports = frozenset().union(*[key.ports for key in self._cells if key.ports])
        return self._ports

    def addresses(self, rtype: int) -> Plan[bytes] | None:
        """Return the plan for A, AAAA or CNAME, or ``None`` if the name has no record of that type."""
        key = (rtype, None)
        return self._plans[key] if key in self._plans else self._store(key, self._address_plan(rtype))

    def instances(self, rtype: int, ports: Ports) -> Plan[PublishedInstance] | None:
        """Return the plan for SRV, SVCB or HTTPS, or ``None`` if no instance has the ports."""
        key = (rtype, ports)
        return self._plans[key] if key in self._plans else self._store(key, self._instance_plan(ports))

    def _store(self, key: tuple[int, Ports], plan: Plan[Any] | None) -> Plan[Any] | None:
        if len(self._plans) >= PLANS_MAX:
            self.drop_plans()
        self._plans[key] = plan
        size = _PART_BYTES
        for group in plan.groups if plan is not None else ():
            size += _GROUP_BYTES + group.parts * _PART_BYTES + min(group.items, MERGED_MAX) * _SLOT_BYTES
        self._plan_bytes += size
        self._charge(size)
        return plan

    def _select(self, ports: Ports) -> _Selected:
        """Apply the policy to the instances that have the ports."""
        if ports is None and self._selected is not None:
            return self._selected
        candidates = [key for key in self._cells if key.has(ports)]
        counts: Counter[Profile] = Counter()
        for key in candidates:
            counts[key.profile] += len(self._cells[key].instances)
        keys = self._context.keys
        groups = selection.decide(counts, keys.policy, keys.position).groups
        selected = [(group.weight, [key for key in candidates if key.profile in group.profiles]) for group in groups]
        if ports is None:
            self._selected = selected
        return selected

    def _address_plan(self, rtype: int) -> Plan[bytes] | None:
        """Build the plan for A, AAAA or CNAME.

        Whether a type has records must not depend on the group, because resolvers cache NODATA. A family is therefore
        served only if all groups have it. If no family is common to all, each is served by the groups that have it.
        """
        selected = self._select(None)
        having = {family: _with_records(selected, family) for family in _RECORD_SIZES}
        context, policy = self._context, self._context.keys.policy
        count_max, is_weighted = context.count_max, policy is not None and policy.use_weight
        if rtype == codes.CNAME:
            if any(having.values()):
                return None
            selected = [(share, _best_priority(keys)) for share, keys in selected]
            count_max, is_weighted = 1, True  # plain rotation would give alternating clients one name each
        elif len(having[rtype]) < len(selected) and len(selected) in map(len, having.values()):
            return None
        else:
            selected = having[rtype]
        if not selected:
            return None
        turn = next(context.turns)
        items_of = partial(_records, rtype) if is_weighted else None
        groups = [Group([self._part(key, rtype) for key in keys], count_max, turn, items_of) for _, keys in selected]
        return _plan(groups, selected, turn)

    def _part(self, key: _CellKey, rtype: int) -> Part[bytes]:
        cell = self._cells[key]
        return Part(key.priority, key.weight, cell.instances.elements, cell.records[rtype], key.records(rtype))

    def _instance_plan(self, ports: Ports) -> Plan[PublishedInstance] | None:
        selected = self._select(ports)
        if not selected:
            return None
        turn, groups = next(self._context.turns), []
        for _, keys in selected:
            members = [(key, self._cells[key].instances) for key in keys]
            parts = [Part(key.priority, key.weight, alike.elements, alike, 1) for key, alike in members]
            groups.append(Group(parts, self._context.count_max, turn, has_instances=True))
        return _plan(groups, selected, turn)


def _with_records(selected: _Selected, rtype: int) -> _Selected:
    """Return the groups that have records of a type, with only the cells that have them."""
    narrowed = [(share, [key for key in keys if key.records(rtype)]) for share, keys in selected]
    return [(share, keys) for share, keys in narrowed if keys]


def _best_priority(keys: Sequence[_CellKey]) -> list[_CellKey]:
    best = min(key.priority for key in keys)
    return [key for key in keys if key.priority == best]


def _plan(groups: Sequence[Group[Any]], selected: _Selected, turn: int) -> Plan[Any]:
    ttls = [key.ttl for _, keys in selected for key in keys if key.ttl is not None]
    return Plan(groups, [share for share, _ in selected], min(ttls, default=None), turn)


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
    """

    __slots__ = ("_context", "_instances", "_tag_sets", "_tagged", "_untagged")

    def __init__(
        self, instances: Collection[PublishedInstance], policy: Policy | None, position: Position, count_max: int,
        turns: Iterator[int], charge: Callable[[int], None],
    ) -> None:  # fmt: skip
        self._instances = instances
        self._context = _Context(_CellKeys(policy, position), count_max, turns, charge)
        self._untagged: Pool | None = None
        self._tagged: dict[TagReadings, Pool] = {}  # the least recently used first
        self._tag_sets: TagSets | None = None
        charge(_SELECTOR_BYTES + len(instances) * _MEMBER_BYTES)

    def pool(self, tags: Labels) -> Pool | None:
        """Return the instances that have all tags, which must be in lower case, or ``None`` if there are none."""
        if not tags:
            if self._untagged is None:
                self._untagged = Pool(self._context, self._instances)
            return self._untagged or None
        tag_sets = self._tags()
        readings = tag_sets.readings(tags)
        if not readings:
            return None
        pool = self._tagged.pop(readings, None)
        if pool is None:
            pool = Pool(self._context, tag_sets.matching(readings), sum(map(len, readings)) * _TAG_BYTES)
            self._make_room(pool.bytes)
        self._tagged[readings] = pool
        return pool or None

    def classify(self) -> Iterator[None]:
        """Find the cell of each instance in short steps, which is most of the work of building a pool.

        The caller may stop at any step. The instances must not change in between.
        """
        keys = self._context.keys
        for number, instance in enumerate(self._instances, 1):
            keys.compute(instance)
            if number % _INSTANCES_PER_STEP == 0:
                yield

    def has_cells_for(self, policy: Policy | None) -> bool:
        """Return whether a policy has the same cells as the current one, such as a split with other shares."""
        return _cell_rules(policy) == _cell_rules(self._context.keys.policy)

    def has_name_below(self, tags: Labels) -> bool:
        """Return whether more labels in front of ``tags`` can complete a tag that contains dots (RFC 8020)."""
        return any(not rest or self.pool(rest) is not None for rest in self._tags().after_partial_tag(tags))

    def _tags(self) -> TagSets:
        if self._tag_sets is None:
            self._tag_sets = TagSets(self._instances)
            self._context.charge(self._tag_sets.size())
        return self._tag_sets

    def _make_room(self, size: int) -> None:
        """Drop the least recently used pools of tag queries, until a new one of ``size`` bytes fits."""
        excess = size + sum([pool.bytes for pool in self._tagged.values()])
        excess -= TAGGED_BYTES_MIN + len(self._instances) * TAGGED_BYTES_PER_INSTANCE
        while self._tagged and (excess > 0 or len(self._tagged) >= CRITERIA_MAX):
            oldest = self._tagged.pop(next(iter(self._tagged)))
            self._context.charge(-oldest.bytes)
            excess -= oldest.bytes

    def _pools_of(self, instance: PublishedInstance) -> list[Pool]:
        pools = [] if self._untagged is None else [self._untagged]
        if self._tagged:
            tags = lower_tags(instance)
            pools += [pool for readings, pool in self._tagged.items() if any(map(tags.issuperset, readings))]
        return pools

    def add(self, instance: PublishedInstance) -> None:
        """Index an instance that was published."""
        if self._tag_sets is not None:
            self._tag_sets.add(instance)
        for pool in self._pools_of(instance):
            pool.add(instance, self._context.keys[instance])

    def remove(self, instance: PublishedInstance) -> None:
        """Remove an instance that is no longer published."""
        if self._tag_sets is not None:
            self._tag_sets.remove(instance)
        for pool in self._pools_of(instance):
            pool.remove(instance, self._context.keys[instance])
        self._context.keys.pop(instance, None)

    def set_policy(self, policy: Policy | None) -> None:
        """Switch to a policy for which :meth:`has_cells_for` holds."""
        self._context.keys.policy = policy
        for pool in (self._untagged, *self._tagged.values()):
            if pool is not None:
                pool.drop_plans()
