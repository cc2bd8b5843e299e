"""The set behind one RRset: O(1) to change, dealt out in slices that begin elsewhere each time.

Pure and deterministic: the order of an answer depends only on what was added, removed and asked before.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from functools import lru_cache
from math import gcd
from typing import Final, Generic, TypeVar

T = TypeVar("T", bound=Hashable)
LINEAR_SEARCH_MAX: Final = 8  # elements that are found by looking at each: no slower than a dictionary, without its memory
SMALL_SET_MAX: Final = 8  # elements of a set whose every order is kept ready (discovery.dns.server.cache)
_GOLDEN: Final = 0.6180339887  # multiples of it spread evenly over a circle, however many they are


class TtlSet:
    """A multiset of TTLs in seconds, asked for its least (RFC 2181 section 5.2: one TTL for an RRset)."""

    __slots__ = ("_counts",)

    def __init__(self) -> None:
        self._counts: dict[int, int] | None = None  # most instances name no TTL of their own

    def add(self, ttl: int | None) -> None:
        """Count one in; ``None`` is no TTL."""
        if ttl is not None:
            counts = self._counts = self._counts or {}
            counts[ttl] = counts.get(ttl, 0) + 1

    def remove(self, ttl: int | None) -> None:
        """Count one out that was counted in."""
        if ttl is not None and self._counts is not None:
            if self._counts[ttl] == 1:
                del self._counts[ttl]
            else:
                self._counts[ttl] -= 1

    def minimum(self, cap: int) -> int:
        """The least of all and ``cap``."""
        return min(cap, min(self._counts)) if self._counts else cap


_NO_TTLS: Final = TtlSet()  # of most sets, and never changed


@lru_cache(maxsize=4096)
def stride(size: int) -> int:
    """How much further each slice of a set of ``size`` begins: of a large one so far that a few slices show it all.

    Without common divisor with ``size``, so that each element comes first equally often.
    """
    if size <= SMALL_SET_MAX:
        return 1
    step = round(size * _GOLDEN)
    while gcd(step, size) > 1:
        step += 1
    return step


class RoundRobin(Generic[T]):
    """A multiset whose distinct elements are dealt out in rotation.

    Equal elements (two instances on one address) are one record (RFC 2181 section 5). Removal moves the last
    element into the gap, so that a change costs the same in a set of two and of ten thousand.
    """

    __slots__ = ("_duplicates", "_items", "_start", "_positions", "ttls")

    def __init__(self) -> None:
        self._items: list[T] = []
        self._positions: dict[T, int] | None = None  # of more than a few
        self._duplicates: dict[T, int] | None = None  # how often more than once
        self._start = 0
        self.ttls = _NO_TTLS

    def __len__(self) -> int:
        return len(self._items)

    def __iter__(self) -> Iterator[T]:
        return iter(self._items)

    def add(self, item: T, ttl: int | None) -> None:
        """Count ``item`` in, with the TTL (seconds) that its owner named."""
        items, where = self._items, self._positions
        if item in (items if where is None else where):
            again = self._duplicates = self._duplicates or {}
            again[item] = again.get(item, 0) + 1
        else:
            if where is not None:
                where[item] = len(items)
            items.append(item)
            if where is None and len(items) > LINEAR_SEARCH_MAX:
                self._positions = {one: at for at, one in enumerate(items)}
        if ttl is not None:
            self._own_ttls().add(ttl)

    def copy_elements(self) -> RoundRobin[T]:
        """Return a new rotor with the same elements and counts, but without their TTLs."""
        copy: RoundRobin[T] = RoundRobin()
        copy._items = self._items.copy()
        copy._positions = None if self._positions is None else self._positions.copy()
        copy._duplicates = None if self._duplicates is None else self._duplicates.copy()
        return copy

    def _own_ttls(self) -> TtlSet:
        if self.ttls is _NO_TTLS:
            self.ttls = TtlSet()
        return self.ttls

    def remove(self, item: T, ttl: int | None) -> None:
        """Count ``item`` out, which must be in, with the TTL that was given then."""
        if ttl is not None:
            self.ttls.remove(ttl)
        if self._duplicates and item in self._duplicates:
            self._duplicates[item] -= 1
            if not self._duplicates[item]:
                del self._duplicates[item]
            return
        items, where = self._items, self._positions
        at = items.index(item) if where is None else where.pop(item)
        last = items.pop()
        if at < len(items):
            items[at] = last
            if where is not None:
                where[last] = at

    def replace(self, old: T, new: T, old_ttl: int | None, new_ttl: int | None) -> None:
        """Count ``old``, which must be in, out and ``new`` in; alone of its kind, it keeps the place."""
        items, where = self._items, self._positions
        if new in (items if where is None else where) or (self._duplicates and old in self._duplicates):
            RoundRobin.remove(self, old, old_ttl)  # not the overrides: a subclass updates its own indexes
            RoundRobin.add(self, new, new_ttl)
            return
        if where is None:
            items[items.index(old)] = new
        else:
            at = where[new] = where.pop(old)
            items[at] = new
        if old_ttl != new_ttl:
            self._own_ttls().remove(old_ttl)
            self.ttls.add(new_ttl)

    def select(self, count_max: int) -> list[T]:
        """At most ``count_max`` elements, beginning elsewhere than the time before (:func:`stride`)."""
        items = self._items
        size = len(items)
        if size < 2:
            return items[:]
        self._start = start = (self._start + stride(size)) % size
        if size <= count_max:
            return items[start:] + items[:start]
        end = start + count_max
        return items[start:end] + items[: max(0, end - size)]

    def undo_select(self) -> None:
        """Undo the last :meth:`select`, whose elements were not given away."""
        if self._items:
            size = len(self._items)
            self._start = (self._start - stride(size)) % size
