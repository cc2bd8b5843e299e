"""Follow paths in ZooKeeper. Each connection gets a new session, which reads everything again."""

from __future__ import annotations

import contextlib
import logging
import queue
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from kazoo.client import KazooClient
from kazoo.exceptions import AuthFailedError, KazooException
from kazoo.handlers.threading import KazooTimeoutError
from kazoo.protocol.states import Callback, KazooState

from discovery.security import pem_files
from discovery.sync.engine.adapter import Record, Sink
from discovery.sync.engine.model import Coverage, Key, SourceUnavailable, printable
from discovery.sync.zookeeper.tree import RESPONSE_S_MAX, Tree

logger: Final = logging.getLogger(__name__)

SESSION_TIMEOUT_S: Final = 6.0  # kazoo gives up on a silent server after two thirds of this
_POLL_S: Final = 0.2
_ERROR_CHARS_MAX: Final = 200


@dataclass(frozen=True)
class Ensemble:
    """The servers of an ensemble, and the way to connect to them.

    Attributes:
        hosts: ``HOST:PORT`` of each server.
        login: returns the current user and password for the ``digest`` scheme, if any.
    """

    hosts: Sequence[str]
    login: Callable[[], tuple[str, str] | None] = lambda: None
    tls: bool = False
    ca: Path | None = None
    cert: Path | None = None
    key: Path | None = None


class ZooKeeperAdapter:
    """The adapter for ZooKeeper.

    Args:
        roots: the paths to mirror, of which none is below another.
        excluded: paths to skip, with their descendants.
    """

    def __init__(self, ensemble: Ensemble, namespace: str, roots: Sequence[str], excluded: Sequence[str] = ()) -> None:
        self._ensemble = ensemble
        self._namespace = namespace
        self._roots = roots
        self._excluded = {*excluded, "/zookeeper"}
        self._empty_roots: set[str] = set()  # as of the end of the previous session
        self._session: tuple[queue.SimpleQueue[Any], Sink] | None = None

    def coverage(self) -> Coverage:
        """Return the one namespace."""
        return Coverage((self._namespace,))

    def scopes(self) -> Sequence[str]:
        """Return one scope, so that all paths share a session."""
        return ("zookeeper",)

    def follow(self, scope: str, sink: Sink, stopped: threading.Event) -> None:
        """Read all paths, and then each znode that changes, until the connection ends."""
        changed: queue.SimpleQueue[Any] = queue.SimpleQueue()  # paths, and the events of waiting readers
        with _connected(self._ensemble) as (client, lost):
            tree = Tree(client, self._namespace, self._roots, self._excluded, changed)
            _catch_up(client)
            entries = [entry for entry in tree.refresh(self._roots).values() if entry is not None]
            # ZooKeeper removes Curator's base path once it is empty. Any other missing path may be a mistake.
            if missing := sorted(tree.missing - self._empty_roots):
                raise SourceUnavailable(f"{printable(missing[0])} does not exist; check --path, or create the znode")
            self._session = changed, sink
            try:
                sink.replace(entries)
                logger.info("read %d records below %s", len(entries), ", ".join(self._roots))
                while not stopped.is_set():
                    if lost.is_set():
                        raise SourceUnavailable("the connection to ZooKeeper was lost")
                    _report_changes(client, tree, changed, sink)
            finally:
                self._session = None
                self._empty_roots = tree.empty_roots()

    def read(self, key: Key, timeout_s: float) -> Sequence[Record]:
        """Wait until the cache has every change that the leader has committed, and return the service's records."""
        if (session := self._session) is None:
            raise SourceUnavailable("not connected to ZooKeeper")
        changed, sink = session
        changed.put(current := threading.Event())
        if not current.wait(timeout_s):
            raise SourceUnavailable("timed out waiting for ZooKeeper")
        return sink.records(key)


def _report_changes(client: KazooClient, tree: Tree, changed: queue.SimpleQueue[Any], sink: Sink) -> None:
    """Wait briefly for changes, and report them in one step."""
    try:
        items = [changed.get(timeout=_POLL_S), *_drain(changed)]
    except queue.Empty:
        return
    if readers := [item for item in items if isinstance(item, threading.Event)]:
        _catch_up(client)
        for item in _drain(changed):
            (items.append if isinstance(item, str) else changed.put)(item)  # a later reader needs a later sync
    if entries := tree.refresh(item for item in items if isinstance(item, str)):
        deleted = [path for path, entry in entries.items() if entry is None]
        sink.update([entry for entry in entries.values() if entry is not None], deleted)
    for reader in readers:
        reader.set()


def _drain(changed: queue.SimpleQueue[Any]) -> list[Any]:
    return [changed.get() for _ in range(changed.qsize())]


def _catch_up(client: KazooClient) -> None:
    """Wait until the server has caught up with the leader, and the watches for those changes have run."""
    client.sync_async("/").get(timeout=RESPONSE_S_MAX)
    delivered = threading.Event()  # notifications arrive before that response, and their callbacks run in order
    client.handler.dispatch_callback(Callback("watch", delivered.set, ()))
    if not delivered.wait(RESPONSE_S_MAX):
        raise KazooTimeoutError


class _LastFailure(logging.Handler):
    """The reason why a connection failed, which kazoo only logs. Its debug messages would contain the password."""

    def __init__(self) -> None:
        super().__init__()
        self.reason = "timed out"
        self.gave_up = False
        self.logger = logging.Logger("kazoo", logging.WARNING)
        self.logger.addHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        """Keep the message if it has a cause."""
        self.gave_up |= bool(record.exc_info) or "retry policy" in str(record.msg)
        if record.args or record.exc_info:
            text = repr(record.exc_info[1]) if record.exc_info else record.getMessage()
            self.reason = printable(text.removeprefix("Connection dropped: ")[:_ERROR_CHARS_MAX])


@contextlib.contextmanager
def _connected(ensemble: Ensemble) -> Iterator[tuple[KazooClient, threading.Event]]:
    """Yield a client with a new session, and an event that is set when its connection ends. Translate its errors."""
    failure, lost = _LastFailure(), threading.Event()
    hosts = ",".join(ensemble.hosts)

    def on_state(state: str) -> None:
        if state != KazooState.CONNECTED:
            lost.set()

    with contextlib.ExitStack() as stack:
        files = {"ca": ensemble.ca, "certfile": ensemble.cert, "keyfile": ensemble.key or ensemble.cert}
        try:
            paths = {name: stack.enter_context(pem_files.normalized(path)) for name, path in files.items() if path}
        except OSError as error:
            raise SourceUnavailable(f"a certificate or key file for ZooKeeper {error}") from None
        client = KazooClient(
            hosts, SESSION_TIMEOUT_S, connection_retry={"max_tries": 0}, logger=failure.logger,
            use_ssl=ensemble.tls, check_hostname=True, keyfile_password="", **paths,
        )  # fmt: skip
        client.add_listener(on_state)
        stack.callback(_close, client)
        try:
            live, deadline = client.start_async(), time.monotonic() + SESSION_TIMEOUT_S * (len(ensemble.hosts) + 1)
            while not live.wait(_POLL_S):
                if lost.is_set() or failure.gave_up or time.monotonic() > deadline:
                    raise SourceUnavailable(f"cannot connect to ZooKeeper at {hosts}: {failure.reason}")
            if login := ensemble.login():
                client.add_auth_async("digest", ":".join(login)).get(timeout=RESPONSE_S_MAX)
            yield client, lost
        except AuthFailedError:
            raise SourceUnavailable("ZooKeeper rejected the login; it must allow the digest scheme") from None
        except KazooTimeoutError:
            raise SourceUnavailable(f"timed out waiting for ZooKeeper at {hosts}") from None
        except KazooException as error:
            raise SourceUnavailable(f"a request to ZooKeeper at {hosts} failed: {type(error).__name__}") from None


def _close(client: KazooClient) -> None:
    with contextlib.suppress(KazooException, OSError):
        client.stop()
        client.close()
