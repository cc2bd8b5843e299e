"""A round-robin set that prefers elements with a low priority value when it cannot return them all (RFC 2782)."""

from bisect import bisect_left
from collections.abc import Iterable
from operator import itemgetter
from typing import Final

from discovery.dns.zone.rotation import RoundRobin

_PRIORITY: Final = itemgetter(0)


class PriorityRoundRobin[T](RoundRobin[T]):
    """A :class:`RoundRobin` with an additional round-robin set, or tier, for each priority.

    Most sets have a single priority and need no tiers. The tiers are built when a second priority first appears, and
    are then maintained. An element that was added with several priorities ranks by the best one.
    """

    __slots__ = ("_first_priority", "_tiers", "_tiers_rotated")

    def __init__(self) -> None:
        super().__init__()
        self._first_priority = 0
        self._tiers: list[tuple[int, RoundRobin[T]]] | None = None  # sorted by priority
        self._tiers_rotated = 0

    @classmethod
    def of(cls, items: Iterable[T]) -> PriorityRoundRobin[T]:
        """Return a set of distinct elements with equal priority and no TTL. It must not be modified."""
        rotation = cls()
        rotation._items = list(items)
        return rotation

    def copy(self) -> PriorityRoundRobin[T]:
        """Return a new set with the same elements, counts, TTLs and priorities."""
        copy: PriorityRoundRobin[T] = PriorityRoundRobin()
        copy._copy_elements_of(self)
        copy.ttls, copy._first_priority = self.ttls.copy(), self._first_priority
        if self._tiers is not None:
            copy._tiers = [(priority, tier.copy_elements()) for priority, tier in self._tiers]
        return copy

    @property
    def has_mixed_priorities(self) -> bool:
        """Whether the elements differ in priority."""
        return self._tiers is not None and len(self._tiers) > 1

    def add(self, item: T, ttl: int | None, priority: int = 0) -> None:
        """Add one occurrence of ``item``."""
        if not self._items:
            self._first_priority, self._tiers = priority, None
        elif self._tiers is None and priority != self._first_priority:
            self._tiers = [(self._first_priority, self.copy_elements())]
        RoundRobin.add(self, item, ttl)
        if (tiers := self._tiers) is not None:
            index = bisect_left(tiers, priority, key=_PRIORITY)
            if index == len(tiers) or tiers[index][0] != priority:
                tiers.insert(index, (priority, RoundRobin()))
            tiers[index][1].add(item, None)

    def remove(self, item: T, ttl: int | None, priority: int = 0) -> None:
        """Remove one occurrence of ``item`` that was added with this TTL and priority."""
        RoundRobin.remove(self, item, ttl)
        if (tiers := self._tiers) is not None:
            index = bisect_left(tiers, priority, key=_PRIORITY)
            tiers[index][1].remove(item, None)
            if not tiers[index][1]:
                del tiers[index]

    def replace(self, old: T, new: T, old_ttl: int | None, new_ttl: int | None, priority: int = 0) -> None:
        """Replace one occurrence of ``old`` with ``new``. Both have the same priority."""
        RoundRobin.replace(self, old, new, old_ttl, new_ttl)
        if (tiers := self._tiers) is not None:
            tiers[bisect_left(tiers, priority, key=_PRIORITY)][1].replace(old, new, None, None)

    def select(self, count_max: int) -> list[T]:
        """Return all elements in plain rotation if they fit, and otherwise the best ``count_max``."""
        if len(self._items) > count_max:
            return self.select_by_priority(count_max)
        self._tiers_rotated = 0
        return RoundRobin.select(self, count_max)

    def select_by_priority(self, count_max: int) -> list[T]:
        """Return at most ``count_max`` elements, best priority first, rotating within each priority."""
        self._tiers_rotated = 0
        if self._tiers is None:
            return RoundRobin.select(self, count_max)
        chosen: dict[T, None] = {}
        for _, tier in self._tiers:
            chosen.update(dict.fromkeys(tier.select(count_max)))
            self._tiers_rotated += 1
            if len(chosen) >= count_max:
                break
        return list(chosen)[:count_max]

    def best(self) -> RoundRobin[T]:
        """Return the set of the elements that have the best priority."""
        return self._tiers[0][1] if self._tiers else self

    def undo_select(self) -> None:
        """Undo the rotation of the last selection."""
        if self._tiers and self._tiers_rotated:
            for _, tier in self._tiers[: self._tiers_rotated]:
                tier.undo_select()
        else:
            RoundRobin.undo_select(self)
