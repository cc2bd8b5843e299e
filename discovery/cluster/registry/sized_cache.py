"""The cache behind all encoded lists, selections and endpoints.

An entry records the revision that it was built at. A small one is built again once its service has changed, and a large
one catches up through :func:`changed_instances`.
"""

import weakref
from collections import OrderedDict
from collections.abc import Callable, Hashable
from itertools import islice
from typing import Final, Self

from discovery.base.errors import Compacted
from discovery.cluster.store import Store


class SizedCache[K: Hashable, V]:
    """The most recently used values, up to a total size in bytes.

    Args:
        copies: the limit grows to this many times the largest value, so that one huge value is not rebuilt on each use.

    Attributes:
        entries: least recently used first. Reading it does not count as a use. Do not modify it.
    """

    def __init__(self, bytes_max: int, copies: int = 0) -> None:
        self._bytes_max: Final = bytes_max
        self._copies: Final = copies
        self._sizes: Final[dict[K, int]] = {}
        self._source: Callable[[], object] = lambda: None
        self.entries: Final[OrderedDict[K, V]] = OrderedDict()
        self.bytes = 0

    def of(self, source: object) -> Self:
        """Return the cache, after clearing it if its values came from another source, such as a replaced store."""
        if self._source() is not source:
            self._source = weakref.ref(source)
            self.clear()
        return self

    def get(self, key: K) -> V | None:
        """Return a value, and count that as a use."""
        if (value := self.entries.get(key)) is not None:
            self.entries.move_to_end(key)
        return value

    def size(self, key: K) -> int:
        """Return the size of a value, or 0 if it is not cached."""
        return self._sizes.get(key, 0)

    def put(self, key: K, value: V, size: int) -> None:
        """Add, replace or resize a value, and drop the least recently used ones until the rest fits."""
        self.bytes += size - self._sizes.get(key, 0)
        self.entries[key], self._sizes[key] = value, size
        self.entries.move_to_end(key)
        if self.bytes > self._bytes_max:
            bytes_max = max(self._bytes_max, self._copies and self._copies * max(self._sizes.values()))
            while self.bytes > bytes_max:
                self.drop(next(iter(self.entries)))

    def shrink(self, key: K, size: int) -> None:
        """Subtract from the size of a cached value. This does not count as a use."""
        self._sizes[key] -= size
        self.bytes -= size

    def drop(self, key: K) -> None:
        """Drop a value, if it is cached."""
        self.entries.pop(key, None)
        self.bytes -= self._sizes.pop(key, 0)

    def clear(self) -> None:
        """Drop all values."""
        self.entries.clear()
        self._sizes.clear()
        self.bytes = 0


def changed_instances(store: Store, service: tuple[str, str], since: int, changes_max: int) -> set[str] | None:
    """Return the IDs of a service's instances that changed after a revision, or ``None`` if the caller must scan them.

    Args:
        changes_max: give up after this many changes of any service, because a scan is then cheaper.
    """
    if store.index_of_service(*service) <= since:
        return set()
    try:
        change_sets = store.changes_since(since)
    except Compacted:
        return None
    changes = list(islice((change for change_set in change_sets for change in change_set.changes), changes_max + 1))
    if len(changes) > changes_max:
        return None
    return {each.name for each in changes if each.resource == "instance" and (each.namespace, each.service) == service}
