"""Follow the keys of one domain in etcd: list them at one revision, and watch from that revision."""

import contextlib
import logging
import ssl
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from discovery.base import limits
from discovery.base.retry.server_list import ServerList
from discovery.integrations.syncs.engine.adapter import Record, Sink
from discovery.integrations.syncs.engine.model import Coverage, Key, SourceIdentity, SourceUnavailable
from discovery.integrations.syncs.etcd import client
from discovery.integrations.syncs.etcd.client import Header, KeyValue, Login, Member, WatchResult
from discovery.integrations.syncs.etcd.convert import Change, Keyspace, Layout
from discovery.integrations.syncs.source_http import RequestFailed

logger: Final = logging.getLogger(__name__)

IDLE_S: Final = 3.0
"""After this time without an event, the member is probed and the watch is replaced, since either may be dead."""
LAG_REVISIONS_MAX: Final = 1_000
"""How many revisions of other keys etcd may have to scan for each new watch."""
FIRST_REVISION: Final = 1


class EtcdAdapter:
    """The adapter for etcd. It uses one member until that fails, and then the next.

    Args:
        urls: client URLs of the members of one cluster.
        tls: returns the context for a new connection to an ``https`` URL.
    """

    has_health = False

    def __init__(self, urls: Sequence[str], layout: Layout, tls: Callable[[], ssl.SSLContext], login: Login) -> None:
        self._servers = ServerList(urls, time.monotonic)
        self._layout = layout
        self._tls = tls
        self._login = login
        self._member: Member | None = None
        self._identify("")
        self._users: list[Member] = []  # one item for each thread that uses a member
        self._lock = threading.Lock()

    def coverage(self) -> Coverage:
        """Return the one namespace, or all if the keys name them."""
        return Coverage(None if self._layout.namespace is None else (self._layout.namespace,))

    def scopes(self) -> Sequence[str]:
        """Return the prefix of the keys."""
        return (self._layout.root,)

    def identity(self) -> SourceIdentity | None:
        """Return the layout, and the cluster ID as of the last listing."""
        return self._identity

    def _identify(self, cluster_id: str) -> None:
        scope = f"keys {self._layout.root}", f"namespace {self._layout.namespace or 'from the key'}"
        self._identity = SourceIdentity.of("", [cluster_id], self._servers.urls, scope)

    def follow(self, scope: str, sink: Sink, stopped: threading.Event) -> None:
        """Follow the keys until all members have failed in a row."""
        failures: list[str] = []
        while not stopped.is_set():
            with self._using(self._connect()) as member:
                self._member = member
                follower = _Follower(member, self._layout, sink, self._identify)
                try:
                    follower.run(stopped)
                    continue
                except RequestFailed as error:
                    failures = [] if follower.was_stable else [*failures, str(error)]
                    logger.debug("leaving an etcd member: %s", error)
                finally:
                    self._member = None
            self._servers.failed(self._servers.order()[0])
            if len(failures) == len(self._servers.urls):
                raise SourceUnavailable("; ".join(sorted(failures)))

    def read(self, key: Key, timeout_s: float) -> Sequence[Record]:
        """Return the records of a service from a linearizable read."""
        name = self._layout.service_key(key)
        if (member := self._member) is None:
            raise SourceUnavailable("not connected to etcd")
        with self._using(member):
            own = member.range({"key": name.encode()}, timeout_s)
            below = member.pages(client.prefix_range(f"{name}/"), own.header.revision, timeout_s)
            items = [*own.kvs, *(item for page in below for item in page)]
        entries, _ = Keyspace(self._layout).apply(_changes(items))
        return [entry for entry in entries if isinstance(entry, Record) and entry.key == key]

    @contextlib.contextmanager
    def _using(self, member: Member) -> Iterator[Member]:
        """Close a member at the end of the block, unless another thread still uses its connections."""
        with self._lock:
            self._users.append(member)
        try:
            yield member
        finally:
            with self._lock:
                self._users.remove(member)
                if member not in self._users:
                    member.close()

    def _connect(self) -> Member:
        url = self._servers.order()[0]
        return Member(url, self._tls() if url.startswith("https:") else None, self._login)


class _Follower:
    """One listing from one member, and the watches that continue it.

    Args:
        identify: called with the cluster ID before the listing.

    Attributes:
        was_stable: a watch still worked :data:`IDLE_S` after the listing, so the member is worth another attempt.
    """

    def __init__(self, member: Member, layout: Layout, sink: Sink, identify: Callable[[str], None]) -> None:
        self._member = member
        self._identify = identify
        self._root = layout.root
        self._keys = client.prefix_range(layout.root)
        self._keyspace = Keyspace(layout)
        self._sink = sink
        self._cluster_id = ""
        self._revision = 0
        self._listed_at = 0.0
        self.was_stable = False

    def run(self, stopped: threading.Event) -> None:
        """List and watch. Return when ``stopped`` is set, or when the keys must be listed again."""
        self._list()
        while not stopped.is_set() and self._watch(stopped):
            self._skip_foreign_revisions(self._probe())

    def _probe(self) -> Header:
        """Return the current revision. This fails unless the member reaches a quorum."""
        return self._member.range({"key": self._root.encode(), "count_only": True}, client.PROBE_S_MAX).header

    def _list(self) -> None:
        header = self._probe()
        if header.revision == FIRST_REVISION:  # a rebuilt cluster has the same ID and addresses
            raise RequestFailed("etcd has never had a key; restore it, or write any key if it is new")
        self._cluster_id, self._revision = header.cluster_id, header.revision
        self._identify(header.cluster_id)
        entries, _ = self._keyspace.apply(self._listing())
        self._sink.replace(entries)
        self._listed_at = time.monotonic()
        logger.info("listed %d keys below %s at revision %d", len(self._keyspace), self._root, self._revision)

    def _listing(self) -> Iterator[Change]:
        for page in self._member.pages(self._keys, self._revision, client.PAGE_S_MAX):
            yield from _changes(page)
            self._check_size()

    def _watch(self, stopped: threading.Event) -> bool:
        """Apply events until the watch is idle. Return False if events were compacted."""
        # Start at the last known revision and not after it. A compaction at the next one would erase its deletions,
        # and etcd reports an error only for a watch that starts before the compacted revision.
        with contextlib.closing(self._member.watch(self._keys, self._revision, IDLE_S)) as results:
            for result in results:
                if result.compact_revision or stopped.is_set():
                    return False
                self._apply(result)
        return True

    def _apply(self, result: WatchResult) -> None:
        self._check_history(result.header)
        self.was_stable = time.monotonic() - self._listed_at >= IDLE_S
        if events := [event for event in result.events if event.kv.mod_revision > self._revision]:
            changes = ((event.kv.key, None if event.type == "DELETE" else event.kv.value) for event in events)
            self._sink.update(*self._keyspace.apply(changes))
            self._revision = events[-1].kv.mod_revision
            self._check_size()

    def _skip_foreign_revisions(self, header: Header) -> None:
        """Move to the current revision if only keys outside the prefix have changed."""
        self._check_history(header)
        if header.revision - self._revision > LAG_REVISIONS_MAX:
            newer = {**self._keys, "min_mod_revision": self._revision + 1, "keys_only": True, "limit": 1}
            page = self._member.range(newer, client.PAGE_S_MAX)
            if not page.kvs and page.count == len(self._keyspace):
                self._revision = page.header.revision

    def _check_history(self, header: Header) -> None:
        if header.cluster_id != self._cluster_id or header.revision < self._revision:
            raise RequestFailed("etcd was restored from a backup or replaced")

    def _check_size(self) -> None:
        if len(self._keyspace) > limits.SYNC_SOURCE_KEYS_MAX:
            raise SourceUnavailable(f"{self._root} has more than {limits.SYNC_SOURCE_KEYS_MAX} keys; narrow --domain")


def _changes(items: Sequence[KeyValue]) -> Iterator[Change]:
    return ((item.key, item.value) for item in items)
