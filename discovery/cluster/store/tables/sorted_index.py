"""A sorted index of names, for paginated reads by prefix.

Names are stored in blocks of at most ``BLOCK_MAX``, and each block records the last revision at which one of its names
changed. A page costs time proportional to its size, the last change under a prefix costs one step per block, and adding
or removing a name costs two binary searches.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterable, Iterator
from operator import itemgetter
from typing import Final

BLOCK_MAX: Final = 1024

Index = Callable[[str], int]
"""A function that returns the revision of a name's last change, or 0 if it is unknown."""


class SortedIndex:
    """Sorted names. ``index`` returns the last change of each."""

    __slots__ = ("_blocks", "_changed", "_index", "_lasts")

    def __init__(self, index: Index, names: Iterable[str] = ()) -> None:
        ordered = sorted(names)
        half = BLOCK_MAX // 2
        self._index = index
        self._blocks = [ordered[start : start + half] for start in range(0, len(ordered), half)]
        self._lasts = [block[-1] for block in self._blocks]
        self._changed = [self._last_change(block) for block in self._blocks]

    def __len__(self) -> int:
        return sum(map(len, self._blocks))

    def copy(self, index: Index) -> SortedIndex:
        """Return an independent copy, without sorting again."""
        other = SortedIndex(index)
        other._blocks = [block.copy() for block in self._blocks]
        other._lasts = self._lasts.copy()
        other._changed = self._changed.copy()
        return other

    def _last_change(self, block: list[str]) -> int:
        return max(map(self._index, block))

    def _block_of(self, name: str) -> int:
        """Return the position of the block that contains ``name`` or should. At least one block must exist."""
        return min(bisect_left(self._lasts, name), len(self._lasts) - 1)

    def add(self, name: str, revision: int) -> None:
        """Add a new name. ``revision`` must be the newest revision."""
        if not self._blocks:
            self._blocks, self._lasts, self._changed = [[name]], [name], [revision]
            return
        position = self._block_of(name)
        block = self._blocks[position]
        insort(block, name)
        self._lasts[position] = block[-1]
        self._changed[position] = revision
        if len(block) > BLOCK_MAX:
            self._split(position)

    def _split(self, position: int) -> None:
        block = self._blocks[position]
        middle = len(block) // 2
        halves = [block[:middle], block[middle:]]
        self._blocks[position : position + 1] = halves
        self._lasts[position : position + 1] = [half[-1] for half in halves]
        self._changed[position : position + 1] = [self._last_change(half) for half in halves]

    def touch(self, name: str, revision: int) -> None:
        """Record a change to an existing name. ``revision`` must be the newest revision."""
        self._changed[self._block_of(name)] = revision

    def discard(self, name: str) -> None:
        """Remove an existing name. Its block keeps its last change, so that must be at or below the floor."""
        position = self._block_of(name)
        block = self._blocks[position]
        del block[bisect_left(block, name)]
        if block:
            self._lasts[position] = block[-1]
        else:
            del self._blocks[position], self._lasts[position], self._changed[position]

    def names(self, prefix: str, after: str | None = None) -> Iterator[str]:
        """Yield the names that start with ``prefix`` and sort after ``after``. Do not add or remove names meanwhile."""
        beyond = after is not None and after >= prefix
        start = after if after is not None and beyond else prefix
        find = bisect_right if beyond else bisect_left
        for position in range(bisect_left(self._lasts, start), len(self._blocks)):
            block = self._blocks[position]
            for offset in range(find(block, start), len(block)):
                if not block[offset].startswith(prefix):
                    return
                yield block[offset]

    def last_change(self, prefix: str) -> int:
        """Return the revision of the last change to any name that starts with ``prefix``, or 0."""
        last = 0
        for position in range(bisect_left(self._lasts, prefix), len(self._blocks)):
            block = self._blocks[position]
            if block[0].startswith(prefix) and block[-1].startswith(prefix):
                last = max(last, self._changed[position])
                continue
            cut_to_prefix = itemgetter(slice(len(prefix)))
            end = bisect_right(block, prefix, key=cut_to_prefix)
            matches = block[bisect_left(block, prefix) : end]
            if matches:
                last = max(last, *map(self._index, matches))
            if end < len(block):
                break
        return last
