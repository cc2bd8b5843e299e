"""The sync's copy of Consul's catalog, and which parts of it must be read again. No I/O.

No route of Consul says which service has changed. Each service has an index, though, which covers its instances, their
nodes and the checks of both.
"""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final

from discovery.sync.consul.convert import Selection
from discovery.sync.consul.objects import HealthEntry


class CatalogCopy:
    """The mirrored instances. Service names are in lower case, since Consul ignores case.

    Attributes:
        index: the copy has all changes up to this index of the catalog.
        missing: the instances that Consul no longer shows, by path. The reader clears them once it has checked why.
        names: the services that Consul has, whether they are selected or not.
    """

    def __init__(self, selection: Selection) -> None:
        self.index = 0
        self.missing: dict[str, HealthEntry] = {}
        self.names: frozenset[str] = frozenset()
        self._selection: Final = selection
        self._services: dict[str, dict[str, HealthEntry]] = {}  # by name and path
        self._indexes: dict[str, int] = {}  # of the services that were checked since the last complete read
        self._owners: dict[tuple[str, str, str], str] = {}  # see `_parts`

    def entries(self) -> Iterator[HealthEntry]:
        """Yield the mirrored instances."""
        return (entry for service in self._services.values() for entry in service.values())

    def selected(self, names: Iterable[str]) -> list[str]:
        """Return the services that may have mirrored instances."""
        return sorted(filter(self._selection.includes_name, names))

    def replace(self, entries: Iterable[HealthEntry], index: int) -> list[HealthEntry]:
        """Store the whole catalog, and return the instances that are new or have changed."""
        services: dict[str, list[HealthEntry]] = {}
        for entry in entries:
            services.setdefault(entry.service.service.lower(), []).append(entry)
        self._owners = {}
        return self.update(services.keys(), services, {}, index)

    def outdated(self, names: Collection[str], indexes: Mapping[str, int]) -> list[str]:
        """Return the services to read, given all names and the indexes of the selected ones.

        They include each new service, even if it is not selected, because it may be a renamed one.
        """
        known = self._indexes
        changed = (name for name, new in indexes.items() if (new != known[name] if name in known else new > self.index))
        return sorted({*changed, *(name for name in names if name not in self.names)})

    def has_moves(self, entries: Iterable[HealthEntry]) -> bool:
        """Return whether an instance or check has left a mirrored service. Consul does not update its index then."""
        owners = ChainMap({}, self._owners)
        return any(owners.setdefault(part, owner) != owner for entry in entries for part, owner in _parts(entry))

    def update(
        self, names: Collection[str], read: Mapping[str, Sequence[HealthEntry]], indexes: Mapping[str, int], index: int
    ) -> list[HealthEntry]:
        """Store the services that were ``read``, and forget those that are not in ``names``. Return as :meth:`replace`.

        Args:
            indexes, index: those of the services and of the catalog, from before the reads.
        """
        before = dict(self.missing)
        after: dict[str, HealthEntry] = {}
        for name in {*read, *(name for name in self._services if name not in names)}:
            before |= self._services.pop(name, {})
            if service := {entry.path: entry for entry in read.get(name, ()) if self._selection.mirrors(entry)}:
                self._services[name] = service
                after |= service
        self._owners.update(pair for entry in after.values() for pair in _parts(entry))
        self.names, self._indexes, self.index = frozenset(names), dict(indexes), index
        self.missing = {path: entry for path, entry in before.items() if path not in after}
        return [entry for path, entry in after.items() if before.get(path) != entry]


def _parts(entry: HealthEntry) -> Iterator[tuple[tuple[str, str, str], str]]:
    """Yield the instance with the name of its service, and each of its checks with the ID of its instance, if any."""
    node = entry.node.node
    yield (node, "service", entry.service.id), entry.service.service.lower()
    for check in entry.checks or ():
        yield (node, "check", check.check_id), check.service_id
