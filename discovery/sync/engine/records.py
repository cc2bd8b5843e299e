"""An adapter as the source of the reconciler: the cache of its records, and a thread for each of its scopes."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

from prometheus_client.core import GaugeMetricFamily, Metric

from discovery.sync.engine.adapter import Adapter, Entry, Malformed, Record
from discovery.sync.engine.bodies import normalize
from discovery.sync.engine.model import Coverage, DesiredState, Key, SourceUnavailable, printable
from discovery.sync.engine.tasks import supervise

logger: Final = logging.getLogger(__name__)


class Scope:
    """The cache of one scope. It implements :class:`~discovery.sync.engine.adapter.Sink`."""

    def __init__(self, name: str, sync: str, on_change: Callable[[Iterable[Key]], None]) -> None:
        self.name: Final = name
        self.loaded = False
        self.problem = "not loaded yet"
        self._sync = sync
        self._on_change = on_change
        self._lock = threading.RLock()
        self._entries: dict[str, Entry] = {}
        self._services: dict[Key, dict[str, Record]] = {}

    def replace(self, entries: Iterable[Entry]) -> None:
        """Replace all entries with a complete listing."""
        listed = list(entries)
        with self._lock:
            self.loaded = True
            self.update(listed, self._entries.keys() - {entry.path for entry in listed})

    def update(self, entries: Iterable[Entry] = (), deleted: Iterable[str] = ()) -> None:
        """Store entries and delete paths."""
        changed: set[Key] = set()
        with self._lock:
            for path in deleted:
                self._store(path, None, changed)
            for entry in entries:
                self._store(entry.path, normalize(entry, self._sync) if isinstance(entry, Record) else entry, changed)
            if self.loaded:
                self.problem = ""
        self._on_change(sorted(changed))

    def records(self, key: Key) -> Sequence[Record]:
        """Return the cached records of a service."""
        with self._lock:
            return list(self._services.get(key, {}).values())

    def services(self) -> list[Key]:
        """Return the services that have records."""
        with self._lock:
            return list(self._services)

    def failed(self, reason: str) -> bool:
        """Record why the scope is not followed, and return whether that is new."""
        is_new, self.problem = reason != self.problem, reason
        return is_new

    def _store(self, path: str, entry: Entry | None, changed: set[Key]) -> None:
        if (previous := self._entries.get(path)) == entry:
            return
        self._entries.pop(path, None)
        if isinstance(previous, Record):
            changed.add(previous.key)
            del self._services[previous.key][path]
            if not self._services[previous.key]:
                del self._services[previous.key]
        if isinstance(entry, Record):
            changed.add(entry.key)
            self._services.setdefault(entry.key, {})[path] = entry
        elif isinstance(entry, Malformed):
            logger.warning("skipping malformed record %s: %s", printable(path), printable(entry.reason))
        if entry is not None:
            self._entries[path] = entry


class AdapterSource:
    """The desired state of each service, according to an adapter."""

    def __init__(self, adapter: Adapter, sync: str, on_change: Callable[[Iterable[Key]], None]) -> None:
        self._adapter = adapter
        self._stopped = threading.Event()
        self._sync = sync
        self._scopes = [Scope(name, sync, on_change) for name in adapter.scopes()]

    def start(self) -> None:
        """Follow each scope in a thread."""
        for scope in self._scopes:
            threading.Thread(target=self._follow, args=(scope,), name="follower", daemon=True).start()

    def stop(self) -> None:
        """Tell the followers to stop."""
        self._stopped.set()

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics of the scopes."""
        up = GaugeMetricFamily("discovery_sync_watch_up", "Whether the scope is followed", labels=("resource",))
        for scope in self._scopes:
            up.add_metric((scope.name,), not scope.problem)
        yield up

    def _follow(self, scope: Scope) -> None:
        name, stopped = scope.name or "the source", self._stopped
        supervise(name, lambda: self._adapter.follow(scope.name, scope, stopped), scope.failed, stopped)

    def coverage(self) -> Coverage:
        """Return the namespaces that the adapter writes."""
        return self._adapter.coverage()

    def services(self) -> list[Key]:
        """Return the services that have records."""
        return [key for scope in self._scopes for key in scope.services()]

    def cached(self, key: Key, level: int) -> DesiredState | None:
        """Return the desired state according to the cache, or ``None`` until all scopes are loaded."""
        if not all(scope.loaded for scope in self._scopes):
            return None
        return _desired(record for scope in self._scopes for record in scope.records(key))

    def fetch(self, key: Key, level: int, timeout_s: float) -> DesiredState:
        """Return the desired state according to the source. Raises SourceUnavailable."""
        try:
            entries = [normalize(record, self._sync) for record in self._adapter.read(key, timeout_s)]
        except SourceUnavailable:
            raise
        except Exception as error:
            raise SourceUnavailable(f"internal error: {type(error).__name__}: {error}") from error
        return _desired(entry for entry in entries if isinstance(entry, Record))

    def problems(self) -> list[str]:
        """Return a line for each scope that is not followed."""
        return [f"{scope.name or 'source'}: {scope.problem}" for scope in self._scopes if scope.problem]


def _desired(records: Iterable[Record]) -> DesiredState:
    """Return the instances of records. Of those with the same ID, the one with the first path counts."""
    ordered = sorted(records, key=lambda record: record.path, reverse=True)
    return DesiredState(instances={record.id: record.body for record in ordered})
