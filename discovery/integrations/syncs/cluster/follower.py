"""Follow the instances of one namespace of a discovery cluster.

A quiet watch looks the same as a silent link, or as a node that has lost its quorum. A second connection therefore
probes the server every second, and ends the watch if the server is not current.
"""

import http.client
import logging
import threading
import time
from collections.abc import Callable
from http import HTTPStatus
from typing import Final

from discovery.client.protocol import LINE_BYTES_MAX
from discovery.integrations.syncs.cluster.changes import Changes, Receiver
from discovery.integrations.syncs.cluster.remote import (
    HISTORY,
    TIMEOUT_S,
    Json,
    Remote,
    Server,
    parsing,
    rejection,
    require_history,
)
from discovery.integrations.syncs.engine.model import SourceUnavailable

logger: Final = logging.getLogger(__name__)

PROBE_INTERVAL_S: Final = 1.0
LOADING_QUIET_S: Final = 6.0  # until the stream has caught up; a node may queue it behind other large states
QUIET_S: Final = 40.0  # afterwards; a node sends a progress message every 15 s
RECONNECT_GAP_S: Final = 0.2
READ_BYTES: Final = 256 * 1024


class Follower[T]:
    """A watch that moves between the servers of a cluster. It resumes where it stopped, also in a later call.

    Args:
        convert: converts an instance from the API to an entry of the receiver.
        convert_settings: converts the name and the settings of a service to an entry. Without it, they are ignored.

    Attributes:
        url: the server that was selected last, or empty.
    """

    def __init__(
        self,
        remote: Remote,
        namespace: str,
        convert: Callable[[Json], T],
        convert_settings: Callable[[str, Json], T] | None = None,
    ) -> None:
        self.url = ""
        self._remote = remote
        self._namespace = namespace
        self._changes = Changes(namespace, convert, convert_settings)
        self._stream: _Stream[T] | None = None

    def catch_up(self) -> bool:
        """Wait until the receiver has every change from before this call. Return false if that fails. Thread-safe."""
        return (stream := self._stream) is not None and stream.catch_up()

    def follow(self, receiver: Receiver[T], stopped: threading.Event) -> None:
        """Keep the receiver up to date until ``stopped`` is set. Each call must pass the same receiver.

        Raises:
            SourceUnavailable: no server is current, or none could bring the receiver up to date.
        """
        failures: dict[str, str] = {}  # by URL, since the receiver was last up to date
        while not stopped.is_set():
            started = time.monotonic()
            server = self._select(failures)
            self.url = server.url
            self._stream = stream = _Stream(self._remote, server, self._namespace, self._changes, receiver)
            resumed = self._changes.cursor.since is not None
            try:
                stream.run(stopped)
            except _Compacted:
                self._changes.restart()
                if not resumed:
                    failures[server.url] = f"{server.url}: the watch was rejected as compacted"
                logger.info("cannot resume the watch of namespace %s, reading it again", self._namespace)
            except SourceUnavailable as error:
                failures = {} if stream.caught_up else {**failures, server.url: str(error)}
                logger.debug("the watch of namespace %s ended: %s", self._namespace, error)
            stopped.wait(started + RECONNECT_GAP_S - time.monotonic())

    def _select(self, failures: dict[str, str]) -> Server:
        reasons = list(failures.values())
        if urls := [url for url in self._remote.urls if url not in failures]:
            try:
                return self._remote.select(self._namespace, urls)
            except SourceUnavailable as error:
                reasons.append(str(error))
        raise SourceUnavailable("; ".join(sorted(reasons)))


class _Compacted(Exception):
    """The server no longer has the changes after the position of the watch."""


class _Stream[T]:
    """One watch request, and the thread that probes its server.

    Attributes:
        caught_up: whether it has brought the receiver up to date.
    """

    def __init__(
        self, remote: Remote, server: Server, namespace: str, changes: Changes[T], receiver: Receiver[T]
    ) -> None:
        self.caught_up = False
        self._remote, self._server, self._namespace = remote, server, namespace
        self._changes, self._receiver = changes, receiver
        self._client = remote.client(server.url, LOADING_QUIET_S)
        self._ended = threading.Event()
        self._waiting_since: float | None = None  # set while the reader waits for data
        self._probe_error: SourceUnavailable | None = None
        self._delivered = 0  # the receiver has all changes up to this revision
        self._progress = threading.Condition()

    def catch_up(self) -> bool:
        """Wait until the receiver has the revision that a strong read reports now. Return whether it has."""
        if not self.caught_up or self._ended.is_set():
            return False
        try:
            with self._remote.client(self._server.url) as client:
                revision = self._remote.probe(client, self._server, self._namespace)
        except SourceUnavailable:  # the monitor ends the stream if this lasts
            return False
        with self._progress:
            return self._progress.wait_for(lambda: self._delivered >= revision, TIMEOUT_S)

    def run(self, stopped: threading.Event) -> None:
        """Read the stream until it ends. Raises SourceUnavailable or _Compacted, unless ``stopped`` is set."""
        threading.Thread(target=self._monitor, args=(stopped,), name="probe", daemon=True).start()
        try:
            response = self._remote.send(self._client, f"{self._changes.cursor.path}&consul=true", self._read)
            if response.status == HTTPStatus.GONE:
                raise _Compacted
            raise SourceUnavailable(f"{self._server.url}: the watch ended") if response.ok else rejection(response)
        except SourceUnavailable as error:
            if not stopped.is_set():
                raise self._probe_error or error from None
        finally:
            self._ended.set()
            self._client.close()

    def _read(self, response: http.client.HTTPResponse) -> bytes:
        require_history(self._server, response.headers.get(HISTORY))
        self._changes.start(self._server.history)
        rest, continues = b"", True
        while continues and len(rest) <= LINE_BYTES_MAX:
            self._waiting_since = time.monotonic()
            data = response.read1(READ_BYTES)
            self._waiting_since = None
            *lines, rest = (rest + data).split(b"\n")
            continues = self._feed(lines) and bool(data)
            self._changes.flush(self._receiver)
            if self._changes.synced:
                with self._progress:
                    self._delivered = self._changes.cursor.since or 0
                    self._progress.notify_all()
            if self._changes.synced and not self.caught_up:
                self.caught_up = True
                self._client.set_read_timeout(QUIET_S)
        return b""

    def _feed(self, lines: list[bytes]) -> bool:
        try:
            with parsing(self._server.url):
                return all(self._changes.cursor.feed(line + b"\n") for line in lines)
        except SourceUnavailable:
            self._changes.restart()  # the cursor may have passed a change
            raise

    def _monitor(self, stopped: threading.Event) -> None:
        """End the stream if the sync stops, if the server is not current, or if a change does not arrive."""
        with self._remote.client(self._server.url) as client:
            expected, expected_at, opened_at = 0, 0.0, time.monotonic()
            try:
                while not stopped.wait(PROBE_INTERVAL_S) and not self._ended.is_set():
                    if not self.caught_up:  # a large state can fill the link and delay the probe
                        continue
                    if self._remote.servers.should_reconnect(opened_at):
                        return
                    revision = self._remote.probe(client, self._server, self._namespace)
                    if (self._changes.cursor.since or 0) >= expected:
                        expected, expected_at = revision, time.monotonic()
                    elif (since := self._waiting_since) and time.monotonic() - max(since, expected_at) > TIMEOUT_S:
                        raise SourceUnavailable(f"{self._server.url}: the watch has stalled")
            except SourceUnavailable as error:
                self._probe_error = error
            finally:
                self._client.abort()
