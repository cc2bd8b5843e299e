"""Answer plans: the groups that a selection policy chose for one query, and the order in which they are served. No I/O.

Each answer holds one *group*. Groups, and weighted instances within a group, are drawn from sequences that advance by
an irrational fraction of their range. Such a sequence is evenly spread in every short run, and so is every Nth element
of it, so clients whose queries alternate all see the right shares. The sequences are built from the iterators of the
standard library, so a hit in the response cache runs no Python code.

A plan lasts until its instances change. Its sequences start at points derived from a *turn*, a number that grows with
each plan of a service. The shares therefore hold even if each plan serves a single query.
"""

from bisect import bisect
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, chain, count, groupby, repeat
from operator import and_, attrgetter
from typing import Final, NamedTuple

from discovery.base.traffic.selection import effective_weights
from discovery.dns.zone.instance import PublishedInstance
from discovery.dns.zone.rotation import SMALL_SET_MAX, RoundRobin, stride

_RANGE: Final = 2**30  # of a sequence; smaller integers are faster in CPython
# The steps are independent of each other, so that the draws of a group and of its instances are not correlated.
_GROUP_STEP: Final = round((5**0.5 - 1) / 2 * _RANGE) | 1
_MEMBER_STEP: Final = round((2**0.5 - 1) * _RANGE) | 1
_GROUP_START_STEP: Final = round((3**0.5 - 1) * _RANGE) | 1
_MEMBER_START_STEP: Final = round((7**0.5 - 2) * _RANGE) | 1
MERGED_MAX: Final = 256  # up to this many items, a group copies its parts into one list
SMALL_ADDRESSES_MAX: Final = 32  # rotations of addresses are cheap to encode, so more are cached than those of SRV
_ADDRESS_ANSWER_COST: Final = 2
_PRIORITY: Final = attrgetter("priority")


class Part[T](NamedTuple):
    """The instances of a group that have the same priority and weight, and equally many items.

    An *item* is an address record, a host name or an instance, depending on the query type.

    Attributes:
        scale: how many instances each of ``instances`` stands for, if they are a sample.
    """

    priority: int
    weight: int
    instances: Sequence[PublishedInstance]
    items: RoundRobin[T]
    items_per_instance: int
    scale: float = 1.0


def _points(start: int, step: int) -> Iterator[int]:
    """Return an endless sequence of evenly spread numbers below ``_RANGE``."""
    return map(and_, count(start, step), repeat(_RANGE - 1))


def _bounds(weights: Sequence[float]) -> list[int]:
    """Divide ``_RANGE`` in proportion to the weights, and return the end of each interval."""
    ends = list(accumulate(weights))
    return [round(end / ends[-1] * _RANGE) for end in ends]


def _draws(weights: Sequence[float], points: Iterator[int]) -> Iterator[int]:
    """Return an endless sequence of indexes into ``weights``, each as frequent as its weight."""
    return map(bisect, repeat(_bounds(weights)), points)


class _Ring[T]:
    """The items of several parts as one rotation. Large parts are not copied, so they must not change."""

    __slots__ = ("_ends", "_lists", "size")

    def __init__(self, parts: Sequence[Part[T]]) -> None:
        self._lists = [part.items.elements for part in parts]
        if len(parts) > 1 and sum(map(len, self._lists)) <= MERGED_MAX:
            self._lists = [list(dict.fromkeys(chain.from_iterable(self._lists)))]
        self._ends = list(accumulate(map(len, self._lists)))
        self.size = self._ends[-1]

    def take(self, turn: int, count_max: int) -> list[T]:
        """Return up to ``count_max`` distinct items. Successive turns start at different ones."""
        lists, start = self._lists, turn * stride(self.size) % self.size
        if len(lists) == 1:
            end = start + min(count_max, self.size)
            return [*lists[0][start:end], *lists[0][: max(0, end - self.size)]]
        index = bisect(self._ends, start)
        offset = start - self._ends[index] + len(lists[index])
        chosen = dict.fromkeys(lists[index][offset : offset + count_max])
        for later in range(index + 1, index + 1 + len(lists)):
            if len(chosen) >= count_max:
                break
            chosen.update(dict.fromkeys(lists[later % len(lists)][:count_max]))
        return list(chosen)[:count_max]


class Group[T]:
    """The items of one group, and the order of its answers.

    Args:
        parts: at least one, and none that is empty.
        count_max: the maximum number of items in an answer.
        turn: see the module's description.
        items_of: returns the items of an instance. If it is given, the first item follows the weights.
        has_instances: whether the items are instances. Those are in priority order even if all fit.
        own_max: the service's own limit on the items in an answer, or 0.

    Attributes:
        size: the number of items in an answer. It can be fewer if large parts have items in common.
        parts, items: the number of its parts and of their items.
        is_small: whether the response cache can hold every rotation. There is one for each item.
        cost: the time to encode an answer, in units of one SRV record.
        firsts: for a small group with weights, the sequence of indexes into :meth:`rotations`.
    """

    __slots__ = (
        "_bounds",
        "_is_ranked",
        "_items_of",
        "_parts",
        "_points",
        "_ranked_turn",
        "_ring",
        "_sample_turn",
        "_tiers",
        "_turn",
        "cost",
        "firsts",
        "is_small",
        "items",
        "parts",
        "size",
    )

    def __init__(
        self,
        parts: Sequence[Part[T]],
        count_max: int,
        turn: int,
        items_of: Callable[[PublishedInstance], Sequence[T]] | None = None,
        *,
        has_instances: bool = False,
        own_max: int = 0,
    ) -> None:
        self._parts = parts = sorted(parts, key=attrgetter("priority", "weight"))
        self._ring = ring = _Ring(parts)
        self._tiers: list[_Ring[T]] = []
        if parts[0].priority != parts[-1].priority:
            self._tiers = [_Ring(list(tier)) for _, tier in groupby(parts, _PRIORITY)]
        self.size = min(ring.size, count_max, own_max or count_max)
        self.parts, self.items = len(parts), ring.size
        is_partial = ring.size > self.size
        omits_by_priority = is_partial and bool(self._tiers)  # its tiers rotate with different periods
        small_max = min(SMALL_SET_MAX if has_instances else SMALL_ADDRESSES_MAX, count_max)
        self.is_small = ring.size <= small_max and not omits_by_priority
        self.cost = self.size if has_instances else _ADDRESS_ANSWER_COST
        self._is_ranked = has_instances or is_partial
        start = turn * _MEMBER_START_STEP % _RANGE
        self._turn = self._sample_turn = self._ranked_turn = start * ring.size // _RANGE
        self._items_of = items_of
        self._points = _points(start, _MEMBER_STEP)
        self._bounds: list[int] = []
        self.firsts: Iterator[int] | None = None
        if items_of is not None:
            weights = effective_weights([part.weight for part in parts])
            if self.is_small:
                self.firsts = _draws(self._item_weights(weights), self._points)
            else:
                totals = [
                    weight * len(part.instances) * part.scale for weight, part in zip(weights, parts, strict=True)
                ]
                self._bounds = [0, *_bounds(totals)]

    def _item_weights(self, weights: Sequence[int]) -> list[float]:
        """Return the weight of the first item of each rotation. The items of an instance share its weight."""
        items = self._ring.take(0, self.items)
        step = stride(self.items)
        by_item = dict.fromkeys(items, 0.0)
        for weight, part in zip(weights, self._parts, strict=True):
            for item in part.items:
                by_item[item] += weight * part.items.occurrences(item) / part.items_per_instance
        return [by_item[items[turn * step % len(items)]] for turn in range(self.items)]

    @property
    def can_rank(self) -> bool:
        """Whether :meth:`select_by_priority` gives a better answer than :meth:`select` if not all items fit."""
        return bool(self._tiers) and not self._is_ranked and self._items_of is None

    def select(self) -> list[T]:
        """Return the items of the next answer."""
        if self.firsts is not None:
            return self._ring.take(next(self.firsts), self.size)
        self._turn += 1
        return self._with_weighted_first(self.rotation(self._turn))

    def select_by_priority(self, count_max: int) -> list[T]:
        """Return at most ``count_max`` items, best priority first."""
        self._ranked_turn += 1
        return self._ranked(self._ranked_turn, count_max)

    def rotation(self, turn: int) -> list[T]:
        """Return the items in one of their orders, regardless of weights."""
        return self._ranked(turn, self.size) if self._tiers and self._is_ranked else self._ring.take(turn, self.size)

    def rotations(self) -> list[list[T]]:
        """Return all answers of a small group. Without weights, they start with the next one."""
        start = 0
        if self.firsts is None:
            start = self._turn = self._turn + 1
        turns = range(start, start + self.items)
        if self._tiers and self._is_ranked:
            return [self._ranked(turn, self.size) for turn in turns]
        items = self._ring.take(0, self.items)
        twice = items * 2  # so that a slice can wrap around
        count = len(items)
        step = stride(self.items)
        answers = []
        for turn in turns:
            first = turn * step % count
            answers.append(twice[first : first + self.size])
        return answers

    def sample(self, answers: int, batch: int) -> list[list[T]]:
        """Return some answers of a large group. Successive values of ``batch`` continue the rotation."""
        start = self._sample_turn + batch * answers
        return [self._with_weighted_first(self.rotation(turn)) for turn in range(start, start + answers)]

    def _ranked(self, turn: int, count_max: int) -> list[T]:
        chosen: dict[T, None] = {}
        for tier in self._tiers:
            chosen.update(dict.fromkeys(tier.take(turn, count_max)))
            if len(chosen) >= count_max:
                break
        return list(chosen)[:count_max]

    def _with_weighted_first(self, items: list[T]) -> list[T]:
        """Put an item that is drawn by weight in front, if the group has weights."""
        if self._items_of is None:
            return items
        point = next(self._points)
        index = bisect(self._bounds, point) - 1
        part, low, high = self._parts[index], self._bounds[index], self._bounds[index + 1]
        position = (point - low) * len(part.instances) * part.items_per_instance // (high - low)
        instance, offset = divmod(position, part.items_per_instance)
        first = self._items_of(part.instances[instance])[offset]
        del items[items.index(first) if first in items else -1]
        return [first, *items]


class AnswerPlan[T]:
    """The groups that answer one query, and the order in which they take turns.

    Args:
        shares: the relative share of each group.
        ttl: the lowest TTL of any instance in the groups, or ``None``. All groups use it, because a caching resolver
            would otherwise favor the group whose answers last longest.

    Attributes:
        picks: the sequence of indexes into ``groups``. The response cache shares it.
        uses: the number of answers that :meth:`pick` has served.
        batches: how often the response cache has stored the plan's answers.
        answer_bytes: the size of the largest group's answer section, or 0 if it is not yet known.
    """

    __slots__ = ("answer_bytes", "batches", "groups", "picks", "shares", "ttl", "uses")

    def __init__(self, groups: Sequence[Group[T]], shares: Sequence[int], ttl: int | None, turn: int) -> None:
        self.groups, self.shares, self.ttl = groups, shares, ttl
        self.picks = repeat(0) if len(groups) == 1 else _draws(shares, _points(turn * _GROUP_START_STEP, _GROUP_STEP))
        self.uses = self.batches = self.answer_bytes = 0

    def pick(self) -> Group[T]:
        """Return the group of the next answer."""
        self.uses += 1
        return self.groups[next(self.picks)]

    def ttl_below(self, cap: int) -> int:
        """Return the TTL of the answers, which is at most ``cap``."""
        return cap if self.ttl is None else min(self.ttl, cap)
