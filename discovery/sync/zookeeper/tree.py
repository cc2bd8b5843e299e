"""Read the znodes below some roots, and keep a watch on each of them."""

from __future__ import annotations

import queue
from collections.abc import Collection, Iterable, Sequence
from typing import Any, Final

from kazoo.client import KazooClient
from kazoo.exceptions import NoAuthError, NoNodeError

from discovery import limits
from discovery.sync.engine.adapter import Entry
from discovery.sync.engine.model import SourceUnavailable, printable
from discovery.sync.zookeeper import convert
from discovery.sync.zookeeper.session import RESPONSE_S_MAX

_REQUESTS_IN_FLIGHT_MAX: Final = 200


class Tree:
    """The znodes that one session has read. Each has a watch, which puts its path in ``changed``.

    Args:
        roots: paths of which none is below another.
        excluded: paths that are not read, nor their descendants.

    Attributes:
        missing: the roots that do not exist.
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
        self.missing: set[str] = set()

    def refresh(self, paths: Iterable[str]) -> dict[str, Entry | None]:
        """Read znodes and their new descendants. Return the entry of each, or ``None`` if it is not an instance."""
        entries: dict[str, Entry | None] = {}
        pending = list(dict.fromkeys(paths))
        self._watched.update(pending)
        while pending:
            batch = pending[-_REQUESTS_IN_FLIGHT_MAX:]
            del pending[-_REQUESTS_IN_FLIGHT_MAX:]
            pending += self._read(batch, entries)
            if len(self._watched) > limits.SYNC_SOURCE_KEYS_MAX:
                raise SourceUnavailable(
                    f"more than {limits.SYNC_SOURCE_KEYS_MAX} znodes are selected; narrow --path or use --exclude"
                )
        return entries

    def empty_roots(self) -> set[str]:
        """Return the roots that have no known descendant."""
        below = self._watched.difference(self._roots)
        return {root for root in self._roots if not any(convert.is_below(path, root) for path in below)}

    def _read(self, paths: Sequence[str], entries: dict[str, Entry | None]) -> list[str]:
        """Read znodes into ``entries``, and return the paths that must be read next."""
        requests = {path: self._client.get_async(path, self._on_event) for path in paths}
        nodes = {path: _result(path, request) for path, request in requests.items()}
        entries.update(dict.fromkeys(paths))
        # Forget deleted znodes before any parent is listed, so that a successor with the same name counts as new.
        following = [again for path, node in nodes.items() if node is None for again in self._forget(path)]
        existing = {path: (node[0] or b"", bool(node[1].ephemeralOwner)) for path, node in nodes.items() if node}
        listings = {
            path: self._client.get_children_async(path, self._on_event)
            for path, (_, ephemeral) in existing.items()
            if not ephemeral  # it cannot have children
        }
        for path, (data, ephemeral) in existing.items():
            self.missing.discard(path)
            names = [] if ephemeral else _result(path, listings[path])
            if names is None:
                continue  # its watch reports the deletion
            children = (f"{path.rstrip('/')}/{name}" for name in names)
            new = [child for child in children if child not in self._watched and child not in self._excluded]
            self._watched.update(new)
            following += new
            root = next(root for root in self._roots if convert.is_below(path, root))
            if not names and convert.is_record(root, path, data, ephemeral):
                entries[path] = convert.convert(self._namespace, root, path, data)
        return following

    def _forget(self, path: str) -> list[str]:
        """Handle a znode that does not exist. Return the paths that must be read again."""
        if path not in self._roots:
            self._watched.discard(path)
            return []
        self.missing.add(path)
        return [path] if _result(path, self._client.exists_async(path, self._on_event)) else []

    def _on_event(self, event: Any) -> None:
        if event.path is not None:  # kazoo also calls every watch when the connection ends
            self._changed.put(event.path)


def _result(path: str, request: Any) -> Any:
    """Wait for a response. Return ``None`` if the znode does not exist."""
    try:
        return request.get(timeout=RESPONSE_S_MAX)
    except NoNodeError:
        return None
    except NoAuthError:
        raise SourceUnavailable(
            f"permission denied for {printable(path)}; check --source-user and its password, or --exclude the path"
        ) from None
