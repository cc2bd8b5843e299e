"""The sync's copy of Consul's catalog, and which parts of it must be read again. No I/O.

No route of Consul says which service has changed, so the copy compares two things for each service. Its index changes
when an instance, a node or a check is written. It stays when an instance or a check is registered again under another
service, but the summary then counts one less.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from discovery.integrations.syncs.consul.convert import CopiedServices
from discovery.integrations.syncs.consul.objects import HealthEntry, Summary


class Version(NamedTuple):
    """The summaries of a service, one for each spelling of its name, and the index that it had after they were read."""

    summaries: Sequence[Summary]
    service_index: int


class CatalogCopy:
    """The mirrored instances. Service names are in lower case, since Consul ignores case.

    Attributes:
        entries: by path.
        missing: the instances that Consul no longer shows, by path. The reader clears them once it has checked why.
    """

    def __init__(self, selection: CopiedServices) -> None:
        self.entries: dict[str, HealthEntry] = {}
        self.missing: dict[str, HealthEntry] = {}
        self._selection: Final = selection
        self._paths: dict[str, set[str]] = {}  # by service
        self._versions: dict[str, Version] = {}  # a service that still has this version has not changed

    def selected(self, summaries: list[Summary]) -> dict[str, list[Summary]]:
        """Return the summaries of each service that may have mirrored instances."""
        services: dict[str, list[Summary]] = {}
        for summary in summaries:
            if summary.nodes and not summary.peer_name and self._selection.includes_name(summary.name):
                services.setdefault(summary.name.lower(), []).append(summary)
        return services

    def outdated(self, versions: Mapping[str, Version]) -> list[str]:
        """Return the services to read, given the versions of all selected ones."""
        changed = [name for name, version in versions.items() if version != self._versions.get(name)]
        return [*changed, *(name for name in self._paths if name not in versions)]

    def replace(self, entries: Iterable[HealthEntry]) -> list[HealthEntry]:
        """Store the whole catalog, and return the instances that are new or have changed."""
        self._versions = {}
        return self._store(list(self._paths), entries)

    def update(
        self, read: Mapping[str, Sequence[HealthEntry]], versions: Mapping[str, Version], index: int
    ) -> list[HealthEntry]:
        """Store the services that were ``read``. Return as :meth:`replace`.

        Args:
            versions, index: those of the services from before the reads, and the index of their summaries.
        """
        self._versions = {
            name: version
            for name, version in versions.items()
            if version.service_index <= index and all(map(_is_counted, read.get(name, ())))
        }  # a summary that is older than its service may equal a later one
        return self._store(read, (entry for entries in read.values() for entry in entries))

    def _store(self, names: Iterable[str], entries: Iterable[HealthEntry]) -> list[HealthEntry]:
        after = {entry.path: entry for entry in entries if self._selection.mirrors(entry)}
        for name in names:
            for path in self._paths.pop(name, set()).difference(after):
                self.missing[path] = self.entries.pop(path)
        changed = []
        for path, entry in after.items():
            if before := self.entries.get(path):  # it may come from a service that was not read
                self._paths.get(before.service.service.lower(), set()).discard(path)
            if entry != before:
                changed.append(entry)
                self.entries[path] = entry
            self._paths.setdefault(entry.service.service.lower(), set()).add(path)
            self.missing.pop(path, None)
        return changed


def _is_counted(entry: HealthEntry) -> bool:
    """Return whether a summary counts all checks of an instance. It leaves out those with an unknown status."""
    return all(check.status == check.known_status for check in entry.checks or ())
