"""The round-robin set behind an RRset. No I/O.

Changes take O(1), and each selection starts at a different element. The order depends only on the earlier changes and
selections, so it is deterministic.
"""

from collections.abc import Hashable, Iterator, Sequence
from functools import lru_cache
from math import gcd
from typing import Final

LINEAR_SEARCH_MAX: Final = 8  # up to this size a list search is as fast as a dictionary and uses less memory
SMALL_SET_MAX: Final = 8  # up to this size the response cache holds every rotation (discovery.dns.server.cache)
_GOLDEN: Final = 0.6180339887  # multiples of the golden ratio spread evenly around a circle
_GOLDEN_32: Final = round(_GOLDEN * 2**32)


class TtlSet:
    """A multiset of TTLs in seconds. An RRset has a single TTL, the minimum (RFC 2181 section 5.2)."""

    __slots__ = ("_counts",)

    def __init__(self) -> None:
        self._counts: dict[int, int] | None = None  # most instances do not set a TTL

    def add(self, ttl: int | None) -> None:
        """Add one occurrence of ``ttl``. ``None`` is ignored."""
        if ttl is not None:
            counts = self._counts = self._counts or {}
            counts[ttl] = counts.get(ttl, 0) + 1

    def remove(self, ttl: int | None) -> None:
        """Remove one occurrence of a TTL that was added before."""
        if ttl is not None and self._counts is not None:
            if self._counts[ttl] == 1:
                del self._counts[ttl]
            else:
                self._counts[ttl] -= 1

    def copy(self) -> TtlSet:
        """Return a new set with the same TTLs."""
        copy = TtlSet()
        copy._counts = None if self._counts is None else self._counts.copy()
        return copy

    def minimum(self, cap: int) -> int:
        """Return the minimum of all TTLs and ``cap``."""
        return min(cap, min(self._counts)) if self._counts else cap


_NO_TTLS: Final = TtlSet()  # shared by all sets without TTLs; never modified


@lru_cache(maxsize=4096)
def stride(size: int) -> int:
    """Return how far the start advances with each selection from a set of ``size`` elements.

    For a large set the stride is long, so that a few selections cover all elements. It is coprime with ``size``, so
    that each element comes first equally often.
    """
    if size <= SMALL_SET_MAX:
        return 1
    step = round(size * _GOLDEN)
    while gcd(step, size) > 1:
        step += 1
    return step


class RoundRobin[T: Hashable]:
    """A multiset whose distinct elements are returned in rotation.

    Equal elements, such as two instances with one address, make one record (RFC 2181 section 5). Removal moves the last
    element into the gap, so its cost does not depend on the size of the set.
    """

    __slots__ = ("_duplicates", "_items", "_positions", "_start", "ttls")

    def __init__(self) -> None:
        self._items: list[T] = []
        self._positions: dict[T, int] | None = None  # only above LINEAR_SEARCH_MAX elements
        self._duplicates: dict[T, int] | None = None  # occurrences beyond the first
        self._start = 0
        self.ttls = _NO_TTLS

    @property
    def elements(self) -> Sequence[T]:
        """The distinct elements. The sequence is live."""
        return self._items

    def occurrences(self, item: T) -> int:
        """Return how often an element of the set was added."""
        return 1 + self._duplicates.get(item, 0) if self._duplicates else 1

    def __len__(self) -> int:
        return len(self._items)

    def __contains__(self, item: T) -> bool:
        return item in (self._items if self._positions is None else self._positions)

    def __iter__(self) -> Iterator[T]:
        return iter(self._items)

    def add(self, item: T, ttl: int | None) -> None:
        """Add one occurrence of ``item``, with its instance's TTL in seconds."""
        items, positions = self._items, self._positions
        if item in (items if positions is None else positions):
            duplicates = self._duplicates = self._duplicates or {}
            duplicates[item] = duplicates.get(item, 0) + 1
        else:
            if positions is not None:
                positions[item] = len(items)
            items.append(item)
            if positions is None and len(items) > LINEAR_SEARCH_MAX:
                self._positions = {element: index for index, element in enumerate(items)}
        if ttl is not None:
            self._own_ttls().add(ttl)

    def copy_elements(self) -> RoundRobin[T]:
        """Return a new set with the same elements and counts, but without their TTLs."""
        copy: RoundRobin[T] = RoundRobin()
        copy._copy_elements_of(self)
        return copy

    def _copy_elements_of(self, other: RoundRobin[T]) -> None:
        self._items = other._items.copy()
        self._positions = None if other._positions is None else other._positions.copy()
        self._duplicates = None if other._duplicates is None else other._duplicates.copy()

    def _own_ttls(self) -> TtlSet:
        if self.ttls is _NO_TTLS:
            self.ttls = TtlSet()
        return self.ttls

    def remove(self, item: T, ttl: int | None) -> None:
        """Remove one occurrence of ``item``, which must have been added with ``ttl``."""
        if ttl is not None:
            self.ttls.remove(ttl)
        if self._duplicates and item in self._duplicates:
            self._duplicates[item] -= 1
            if not self._duplicates[item]:
                del self._duplicates[item]
            return
        items, positions = self._items, self._positions
        index = items.index(item) if positions is None else positions.pop(item)
        last = items.pop()
        if index < len(items):
            items[index] = last
            if positions is not None:
                positions[last] = index

    def replace(self, old: T, new: T, old_ttl: int | None, new_ttl: int | None) -> None:
        """Replace one occurrence of ``old`` with ``new``. If neither is a duplicate, the position is preserved."""
        items, positions = self._items, self._positions
        if new in (items if positions is None else positions) or (self._duplicates and old in self._duplicates):
            RoundRobin.remove(self, old, old_ttl)  # not the overrides: a subclass updates its own indexes
            RoundRobin.add(self, new, new_ttl)
            return
        if positions is None:
            items[items.index(old)] = new
        else:
            index = positions[new] = positions.pop(old)
            items[index] = new
        if old_ttl != new_ttl:
            self._own_ttls().remove(old_ttl)
            self.ttls.add(new_ttl)

    def select(self, count_max: int) -> list[T]:
        """Advance the rotation by :func:`stride` and return up to ``count_max`` elements."""
        items = self._items
        size = len(items)
        if size < 2:
            return items[:]
        self._start = start = (self._start + stride(size)) % size
        if size <= count_max:
            return items[start:] + items[:start]
        end = start + count_max
        return items[start:end] + items[: max(0, end - size)]

    def pick(self) -> T:
        """Return one element. The set must not be empty, and must not be used with :meth:`select`.

        The position advances by an irrational fraction of the set, so every Nth call is spread evenly too. In plain
        rotation, a client that always sends an A and an AAAA query would get the same one of two elements forever.
        """
        self._start = (self._start + _GOLDEN_32) & 0xFFFFFFFF
        return self._items[self._start * len(self._items) >> 32]

    def undo_select(self) -> None:
        """Undo the rotation of the last :meth:`select`, because its result was not used."""
        if self._items:
            size = len(self._items)
            self._start = (self._start - stride(size)) % size
