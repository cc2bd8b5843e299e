"""The timing wheel behind the lease clocks. No I/O."""

from __future__ import annotations

import heapq
from collections.abc import Iterable


class TimingWheel:
    """IDs in numbered slots. The caller tracks each ID's slot. Operations are O(1) or amortized O(log slots)."""

    __slots__ = ("_order", "_slots")

    def __init__(self) -> None:
        self._slots: dict[int, set[int]] = {}
        self._order: list[int] = []

    def add(self, slot: int, ids: Iterable[int]) -> None:
        """Add IDs to a slot. They must not be in any slot yet."""
        present = self._slots.get(slot)
        if present is not None:
            present.update(ids)
            return
        self._slots[slot] = set(ids)
        heapq.heappush(self._order, slot)
        # Emptied slots stay in the heap. Rebuild it when they outnumber the occupied ones.
        if len(self._order) > 2 * len(self._slots) + 1024:
            self._order = sorted(self._slots)

    def remove(self, slot: int, id: int) -> None:
        """Remove an ID from a slot, if it is there."""
        present = self._slots.get(slot)
        if present is not None:
            present.discard(id)
            if not present:
                del self._slots[slot]

    def first(self) -> int | None:
        """Return the lowest occupied slot, or ``None``."""
        while self._order and self._order[0] not in self._slots:
            heapq.heappop(self._order)
        return self._order[0] if self._order else None

    def take(self, slot: int, count: int) -> list[int]:
        """Remove and return up to ``count`` IDs from the lowest occupied slot, if that is at most ``slot``."""
        first = self.first()
        if first is None or first > slot:
            return []
        present = self._slots[first]
        if len(present) <= count:
            del self._slots[first]
            heapq.heappop(self._order)
            return list(present)
        return [present.pop() for _ in range(count)]
