"""Follow paths in ZooKeeper. Each connection gets a new session, which reads everything again."""

import contextlib
import logging
import queue
import re
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from kazoo.client import KazooClient

from discovery.integrations.syncs.engine.adapter import Record, Sink, Unreadable
from discovery.integrations.syncs.engine.model import Coverage, Key, SourceIdentity, SourceUnavailable, excerpt
from discovery.integrations.syncs.zookeeper.session import Ensemble, catch_up, connected
from discovery.integrations.syncs.zookeeper.tree import Tree, permission_denied

logger: Final = logging.getLogger(__name__)

_POLL_S: Final = 0.2


@dataclass(eq=False)
class ZooKeeperAdapter:
    """The adapter for ZooKeeper.

    Args:
        roots: the paths to mirror, of which none is below another.
        excluded: paths to skip, with their descendants.
        stored: returns the identity that earlier processes of this sync have stored. It may raise SourceUnavailable.
    """

    has_health = False

    ensemble: Ensemble
    namespace: str
    roots: Sequence[str]
    excluded: Sequence[str] = ()
    stored: Callable[[], SourceIdentity | None] = lambda: None
    _created: dict[str, int] = field(default_factory=dict)  # the transaction that last created each root
    _has_listed: bool = False
    _unreadable: Unreadable = lambda key, id: ""
    _session: tuple[queue.SimpleQueue[Any], Sink] | None = None

    def coverage(self) -> Coverage:
        """Return the one namespace."""
        return Coverage((self.namespace,))

    def scopes(self) -> Sequence[str]:
        """Return one scope, so that all paths share a session."""
        return ("zookeeper",)

    def identity(self) -> SourceIdentity | None:
        """Return the roots with the transactions that created them, because an ensemble has no ID."""
        ids = [f"{created}:{root}" for root, created in self._created.items()]
        scope = *(f"path {root}" for root in self.roots), f"namespace {self.namespace}"
        return SourceIdentity.of("", ids, (f"//{host}" for host in self.ensemble.hosts), scope)

    def follow(self, scope: str, sink: Sink, stopped: threading.Event) -> None:
        """Read all paths, and then each znode that changes, until the connection ends."""
        changed: queue.SimpleQueue[Any] = queue.SimpleQueue()  # paths, and the events of waiting readers
        with connected(self.ensemble) as (client, lost):
            tree = Tree(client, self.namespace, self.roots, {*self.excluded, "/zookeeper"}, changed)
            catch_up(client)
            entries = [entry for entry in tree.refresh(self.roots).values() if entry is not None]
            deleted = self._deleted_roots(tree)
            # ZooKeeper accepts any password, so a wrong one shows only in this way.
            if tree.unreadable.paths and not (self._has_listed or any(isinstance(item, Record) for item in entries)):
                raise permission_denied(min(tree.unreadable.paths))
            self._created = deleted | tree.created
            self._session, self._has_listed = (changed, sink), True
            try:
                with self._protecting(tree, sink):
                    sink.replace(entries)
                logger.info("read %d records below %s", len(entries), ", ".join(self.roots))
                while not stopped.is_set():
                    if lost.is_set():
                        raise SourceUnavailable("the connection to ZooKeeper was lost")
                    tree.recheck()
                    self._report_changes(client, tree, changed, sink)
            finally:
                self._session = None

    def _deleted_roots(self, tree: Tree) -> dict[str, int]:
        """Return the transaction that created each missing root. Raises SourceUnavailable unless all were deleted.

        ZooKeeper removes Curator's base path once it is empty. A path that this sync has never read may be a mistake.
        """
        known = self._created
        if tree.missing - known.keys():
            known = _created_roots(self.stored(), self.ensemble.hosts) | known
        for root in sorted(tree.missing):
            if root not in known or not tree.was_deleted(root, known[root]):
                raise SourceUnavailable(f"{excerpt(root)} does not exist; check --path, or create the znode")
        return {root: known[root] for root in tree.missing}

    def read(self, key: Key, timeout_s: float) -> Sequence[Record]:
        """Wait until the cache has every change that the leader has committed, and return the service's records."""
        if (session := self._session) is None:
            raise SourceUnavailable("not connected to ZooKeeper")
        changed, sink = session
        changed.put(current := threading.Event())
        if not current.wait(timeout_s):
            raise SourceUnavailable("timed out waiting for ZooKeeper")
        return sink.records(key)

    def _report_changes(self, client: KazooClient, tree: Tree, changed: queue.SimpleQueue[Any], sink: Sink) -> None:
        """Wait briefly for changes, and report them in one step."""
        try:
            items = [changed.get(timeout=_POLL_S), *_drain(changed)]
        except queue.Empty:
            return
        if readers := [item for item in items if isinstance(item, threading.Event)]:
            catch_up(client)
            for item in _drain(changed):
                (items.append if isinstance(item, str) else changed.put)(item)  # a later reader needs a later sync
        if entries := tree.refresh(item for item in items if isinstance(item, str)):
            self._created = self._created | tree.created  # other threads read it
            deleted = [path for path, entry in entries.items() if entry is None]
            with self._protecting(tree, sink):
                sink.update([entry for entry in entries.values() if entry is not None], deleted)
        for reader in readers:
            reader.set()

    @contextlib.contextmanager
    def _protecting(self, tree: Tree, sink: Sink) -> Iterator[None]:
        """Report the unreadable znodes around an update, so that no instance is ever without record and protection."""
        before, after = self._unreadable, tree.unreadable
        if before is not after:
            sink.protect(lambda key, id: after(key, id) or before(key, id))
        yield
        if before is not after:
            self._unreadable = after
            sink.protect(after)


def _created_roots(stored: SourceIdentity | None, hosts: Sequence[str]) -> dict[str, int]:
    """Reverse :meth:`ZooKeeperAdapter.identity`, if the stored identity has one of these servers."""
    if stored is None or not {host.lower() for host in hosts} & set(stored.addresses):
        return {}
    return {match[2]: int(match[1]) for id in stored.ids if (match := re.fullmatch(r"([0-9]{1,20}):(.+)", id))}


def _drain(changed: queue.SimpleQueue[Any]) -> list[Any]:
    return [changed.get() for _ in range(changed.qsize())]
