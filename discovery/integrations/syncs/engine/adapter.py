"""The interface between the engine and the adapter of a source. No I/O.

An adapter reads its source and converts each entry to a :class:`Record`. The engine does everything else: it caches the
records, restarts the adapter after a failure, and writes the differences to the registry.
"""

import threading
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

import msgspec

from discovery.integrations.syncs.engine.model import Body, Coverage, Key, SourceIdentity


class Record(msgspec.Struct, frozen=True, gc=False):
    """One entry of a source, as an instance.

    Args:
        path: identifies the entry within its scope, as an etcd key does. Log messages quote it.
        key: the namespace and service in the registry.
        id: the instance ID in the registry.
        body: the body of its registration, without a lease. The engine fills in defaults and ``mirror.sync``. It
            validates the body, and skips the record if that is invalid.
    """

    path: str
    key: Key
    id: str
    body: Body


class Malformed(msgspec.Struct, frozen=True, gc=False):
    """An entry that cannot be converted. The engine skips it, logs it once and counts it."""

    path: str
    reason: str


Entry = Record | Malformed
Unreadable = Callable[[Key, str], str]
"""Given a service and an instance ID, returns the path of an unreadable entry that may hold it, or an empty string."""


class Sink(Protocol):
    """The engine's cache of one scope. Any thread may call its methods."""

    def replace(self, entries: Iterable[Entry]) -> None:
        """Replace all entries with a complete listing, and mark the scope as loaded and current."""

    def update(self, entries: Iterable[Entry] = (), deleted: Iterable[str] = ()) -> None:
        """Store entries and delete paths, in one step. After a resumed watch, this also marks the scope as current."""

    def protect(self, unreadable: Unreadable) -> None:
        """Keep the mirrored instances that may be in unreadable entries. The sync is stale while there are any.

        Call this before such records are deleted, and after they are stored again. It replaces the previous call.
        """

    def records(self, key: Key) -> Sequence[Record]:
        """Return the cached records of a service."""


class Adapter(Protocol):
    """A kind of source.

    Attributes:
        has_health: the source knows whether its instances are healthy. If not, the engine withholds the record of a
            server whose own registration has failed (:mod:`discovery.integrations.syncs.engine.history`).
    """

    has_health: bool

    def coverage(self) -> Coverage:
        """Return the namespaces of the registry that this adapter writes."""

    def scopes(self) -> Sequence[str]:
        """Return the names of the parts of the source that are followed separately, such as key prefixes."""

    def identity(self) -> SourceIdentity | None:
        """Return the identity of the source, or ``None`` if it has none or has not responded yet. No I/O.

        It must be known before the first entry of that source is reported.
        """

    def follow(self, scope: str, sink: Sink, stopped: threading.Event) -> None:
        """Load a scope and report its changes until ``stopped`` is set. Each scope has its own thread.

        It must notice a silent connection within a few seconds, and never report a partial listing as complete.

        Raises:
            SourceUnavailable: the engine marks the scope as stale, keeps its entries, and calls this method again.
        """

    def read(self, key: Key, timeout_s: float) -> Sequence[Record]:
        """Return a service's records as of this call or later, bypassing any lagging watch. Raises SourceUnavailable.

        The engine calls this only before it overwrites what another replica or an earlier process wrote.
        """
