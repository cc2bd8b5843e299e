"""Read the znodes below some roots, and keep a watch on each of them."""

import itertools
import queue
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, Final

from kazoo.client import KazooClient
from kazoo.exceptions import NoAuthError, NoNodeError

from discovery.base import limits
from discovery.integrations.syncs.engine.adapter import Entry, Malformed, Record
from discovery.integrations.syncs.engine.model import SourceUnavailable, excerpt
from discovery.integrations.syncs.zookeeper import convert
from discovery.integrations.syncs.zookeeper.convert import UnreadableZnodes
from discovery.integrations.syncs.zookeeper.session import RESPONSE_S_MAX

RECHECK_S: Final = 1.0
SCAN_S: Final = 30.0  # the least time between two reads of a znode that has a watch
_RECHECKED_MAX: Final = 100
_REQUESTS_IN_FLIGHT_MAX: Final = 200
_REMEDY: Final = "check --source-user and its password"


class Tree:
    """The znodes that one session has read. Each has a watch, which puts its path in ``changed``.

    Args:
        roots: paths of which none is below another.
        excluded: paths that are not read, nor their descendants.

    Attributes:
        missing: the roots that do not exist.
        created: the ID of the transaction that created each root, also if it has been deleted since.
        unreadable: the znodes that the session may not read, as of the last refresh. A change replaces the object.
    """

    def __init__(
        self,
        client: KazooClient,
        namespace: str,
        roots: Sequence[str],
        excluded: Collection[str],
        changed: queue.SimpleQueue[Any],
    ) -> None:
        self._client = client
        self._namespace = namespace
        self._roots = roots
        self._excluded = excluded
        self._changed = changed
        self._watched: set[str] = set()
        self._denied: dict[str, None] = {}  # in the order of the last attempt
        self._parents: dict[str, str] = {}  # of the records of each service
        self._unscanned: list[str] = []
        self._recheck_at, self._scan_at = time.monotonic() + RECHECK_S, time.monotonic() + SCAN_S
        self.missing: set[str] = set()
        self.created: dict[str, int] = {}
        self.unreadable = UnreadableZnodes(roots, (), self._parents)

    def refresh(self, paths: Iterable[str]) -> dict[str, Entry | None]:
        """Read znodes and their new descendants. Return the entry of each, or ``None`` if it is not an instance."""
        entries: dict[str, Entry | None] = {}
        self._watched.update(self._roots)
        pending = [path for path in dict.fromkeys(paths) if path in self._watched]
        while pending:
            batch = pending[-_REQUESTS_IN_FLIGHT_MAX:]
            del pending[-_REQUESTS_IN_FLIGHT_MAX:]
            pending += self._read(batch, entries)
            if len(self._watched) > limits.SYNC_SOURCE_KEYS_MAX:
                raise SourceUnavailable(
                    f"more than {limits.SYNC_SOURCE_KEYS_MAX} znodes are selected; narrow --path or use --exclude"
                )
        if len(self._parents) > limits.SYNC_SOURCE_KEYS_MAX:
            self._parents.clear()  # it also has deleted services
        if self._denied.keys() != self.unreadable.paths:
            entries.update(dict.fromkeys(self._forget_below_denied()))
            self.unreadable = UnreadableZnodes(self._roots, self._denied, self._parents)
        return entries

    def recheck(self) -> None:
        """Queue the next unreadable znodes and, if a scan is due, the next of all znodes.

        A change of an ACL triggers no watch, and ZooKeeper drops the events of a znode that the session may not read.
        """
        now = time.monotonic()
        if now < self._recheck_at:
            return
        self._recheck_at = now + RECHECK_S
        if not self._unscanned and now >= self._scan_at:
            self._unscanned, self._scan_at = list(self._watched), now + SCAN_S
        for path in (*itertools.islice(self._denied, _RECHECKED_MAX), *self._unscanned[-_RECHECKED_MAX:]):
            self._changed.put(path)
        del self._unscanned[-_RECHECKED_MAX:]

    def was_deleted(self, root: str, created: int) -> bool:
        """Return whether a missing root can have been created by this transaction, and then deleted.

        The deletion has changed the children of the nearest ancestor that exists. A new ensemble has no such change.
        """
        stats = (self._client.exists_async(path).get(timeout=RESPONSE_S_MAX) for path in (*_ancestors(root), "/"))
        return bool(next(filter(None, stats)).pzxid > created)

    def _read(self, paths: Sequence[str], entries: dict[str, Entry | None]) -> list[str]:
        """Read znodes into ``entries``, and return the paths that must be read next."""
        requests = {path: self._client.get_async(path, self._on_event) for path in paths}
        nodes = {path: self._result(path, request) for path, request in requests.items()}
        entries.update(dict.fromkeys(paths))
        self.created.update({root: node[1].czxid for root in self._roots if (node := nodes.get(root))})
        # Forget deleted znodes before any parent is listed, so that a successor with the same name counts as new.
        deleted = [path for path, node in nodes.items() if node is None and path not in self._denied]
        following = [again for path in deleted for again in self._forget(path)]
        existing = {path: (node[0] or b"", bool(node[1].ephemeralOwner)) for path, node in nodes.items() if node}
        listings = {
            path: self._client.get_children_async(path, self._on_event)
            for path, (_, ephemeral) in existing.items()
            if not ephemeral  # it cannot have children
        }
        for path, (data, ephemeral) in existing.items():
            self.missing.discard(path)
            names = [] if ephemeral else self._result(path, listings[path])
            if names is None:
                continue  # it is unreadable, or its watch reports the deletion
            children = (f"{path.rstrip('/')}/{name}" for name in names)
            new = [child for child in children if child not in self._watched and child not in self._excluded]
            self._watched.update(new)
            following += new
            root = next(root for root in self._roots if convert.is_below(path, root))
            if not names and convert.is_record(root, path, data, ephemeral):
                entries[path] = entry = convert.convert(self._namespace, root, path, data)
                if isinstance(entry, Record):
                    self._parents[entry.key[1]] = path.rpartition("/")[0]
        reason = f"permission denied; {_REMEDY}, or --exclude the path"
        entries.update({path: Malformed(path, reason) for path in paths if path in self._denied})
        return following

    def _forget(self, path: str) -> list[str]:
        """Handle a znode that does not exist. Return the paths that must be read again."""
        if path not in self._roots:
            self._watched.discard(path)
            return []
        self.missing.add(path)
        return [path] if self._result(path, self._client.exists_async(path, self._on_event)) else []

    def _forget_below_denied(self) -> list[str]:
        """Stop following the descendants of unreadable znodes, and return them."""
        if not (new := self._denied.keys() - self.unreadable.paths):
            return []
        paths = [path for path in self._watched if not new.isdisjoint(_ancestors(path))]
        for path in paths:
            self._watched.discard(path)
            self._denied.pop(path, None)
        return paths

    def _result(self, path: str, request: Any) -> Any:
        """Wait for a response. Return ``None`` if the znode does not exist or is unreadable."""
        self._denied.pop(path, None)
        try:
            return request.get(timeout=RESPONSE_S_MAX)
        except NoNodeError:
            return None
        except NoAuthError:
            if path in self._roots:
                raise permission_denied(path) from None
            self._denied[path] = None
            return None

    def _on_event(self, event: Any) -> None:
        if event.path is not None:  # kazoo also calls every watch when the connection ends
            self._changed.put(event.path)


def permission_denied(path: str) -> SourceUnavailable:
    """Return the error for a znode without which nothing can be mirrored."""
    return SourceUnavailable(f"permission denied for {excerpt(path)}; {_REMEDY}")


def _ancestors(path: str) -> Iterator[str]:
    while path := path.rpartition("/")[0]:
        yield path
