"""The memory budget of the indexes that queries build for packed services. No I/O."""

from collections import OrderedDict
from typing import Protocol


class Indexed(Protocol):
    """An owner of indexes that it can rebuild."""

    def drop_indexes(self) -> None:
        """Drop the indexes."""


class IndexBudget:
    """An account of indexes by their estimated size. Above ``bytes_max``, it drops the oldest.

    Attributes:
        bytes: the estimated size of all indexes.
    """

    def __init__(self, bytes_max: int) -> None:
        self.bytes = 0
        self._bytes_max = bytes_max
        self._sizes: OrderedDict[Indexed, int] = OrderedDict()

    def charge(self, owner: Indexed, size: int) -> None:
        """Add ``size`` bytes to an owner's account, and make room by dropping the indexes of other owners."""
        sizes = self._sizes
        total = sizes[owner] = sizes.pop(owner, 0) + size
        self.bytes += size
        while self.bytes > self._bytes_max and self.bytes > total:
            oldest = next(iter(sizes))
            self.release(oldest)
            oldest.drop_indexes()

    def release(self, owner: Indexed) -> None:
        """Close an owner's account, if it has one."""
        self.bytes -= self._sizes.pop(owner, 0)

    def clear(self) -> None:
        """Drop all indexes."""
        for owner in list(self._sizes):
            self.release(owner)
            owner.drop_indexes()
