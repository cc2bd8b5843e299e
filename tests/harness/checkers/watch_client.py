"""Threads that watch real nodes, switch between them, and pass every event to a :class:`WatchChecker`."""

import contextlib
import http.client
import json
import random
import select
import socket
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from typing import Final
from urllib.parse import urlencode, urlsplit

from harness.checkers.watches import ResourceId, WatchChecker, WatchViolation
from harness.cluster.nodes import HttpResponse, Node

TIMEOUT_S: Final = 40.0
SLOW_READ_PAUSE_S: Final = 0.03
SLOW_BUFFER_BYTES: Final = 4_096
POLL_S: Final = 0.1


class WatchClient(threading.Thread):
    """A thread that watches until it is stopped.

    Args:
        urls: the nodes to switch between.
        query: the parameters of the watch.
        seed: seeds the choice of nodes and connection times.
        sse: use Server-Sent Events.
        slow: read slowly, through small buffers.
        stay_s: the longest time on one connection.

    Attributes:
        violation: the violation that the checker found, if any.
        compacted: the number of 410 responses.
        resume: start from the checker's revision instead of from the current state.
    """

    def __init__(
        self,
        urls: Sequence[str],
        query: Mapping[str, str],
        seed: int,
        *,
        sse: bool = False,
        slow: bool = False,
        stay_s: float = 1.0,
    ) -> None:
        super().__init__(name=f"watch {seed} {urlencode(query)}", daemon=True)
        self.checker = WatchChecker(self.name)
        self.violation: WatchViolation | None = None
        self.compacted = 0
        self.resume = False
        self._urls = list(urls)
        self._query = dict(query)
        self._random = random.Random(seed)  # noqa: S311 -- no secret
        self._sse, self._slow, self._stay_s = sse, slow, stay_s
        self._stopped = threading.Event()

    def run(self) -> None:
        restart = not self.resume
        while not self._stopped.is_set():
            try:
                with contextlib.suppress(OSError, http.client.HTTPException):
                    restart = self._watch_once(None if restart else self.checker.since)
            except WatchViolation as violation:
                self.violation = violation
                return
            self._stopped.wait(0.02)

    def stop(self) -> None:
        """Stop the thread and raise the checker's violation, if any."""
        self._stopped.set()
        self.join(TIMEOUT_S)
        self.check()

    def check(self) -> None:
        """Raise the checker's violation, if any."""
        if self.violation is not None:
            raise self.violation

    def _watch_once(self, since: int | None) -> bool:
        """Watch on one connection. Return whether the next one must start from the current state."""
        query = self._query if since is None else {**self._query, "since": str(since)}
        committed = "X-Registry-View: off\r\n"
        accept = "Accept: text/event-stream\r\n" if self._sse else ""
        with self._connect() as sock:
            sock.sendall(f"GET /api/v1/watch?{urlencode(query)} HTTP/1.0\r\n{committed}{accept}\r\n".encode())
            chunks = self._receive(sock, time.monotonic() + TIMEOUT_S)
            head = b""
            while b"\r\n\r\n" not in head:
                head += next(chunks, b"") or _raise_incomplete()
            head, _, rest = head.partition(b"\r\n\r\n")
            status = int(head.split()[1])
            if status == http.client.OK:
                self.checker.connected(since)
                self._read_lines(rest, self._receive(sock, time.monotonic() + self._random.uniform(0.1, self._stay_s)))
        self.compacted += status == http.client.GONE
        return status == http.client.GONE or self.checker.since is None

    def _connect(self) -> socket.socket:
        sock = socket.socket()
        sock.settimeout(TIMEOUT_S)
        if self._slow:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, SLOW_BUFFER_BYTES)
        url = urlsplit(self._random.choice(self._urls))
        try:
            sock.connect((url.hostname, url.port))
        except OSError:
            sock.close()
            raise
        return sock

    def _receive(self, sock: socket.socket, deadline: float) -> Iterator[bytes]:
        """Yield received data until the response ends or the deadline passes."""
        while not self._stopped.is_set() and time.monotonic() < deadline:
            if select.select([sock], [], [], POLL_S)[0]:
                data = sock.recv(SLOW_BUFFER_BYTES if self._slow else 65_536)
                if not data:
                    return
                yield data
                if self._slow:
                    time.sleep(SLOW_READ_PAUSE_S)

    def _read_lines(self, buffer: bytes, chunks: Iterator[bytes]) -> None:
        for data in chain([b""], chunks):
            *lines, buffer = (buffer + data).split(b"\n")
            for line in lines:
                if self._sse:
                    self._on_sse_line(line)
                else:
                    self.checker.receive(json.loads(line))

    def _on_sse_line(self, line: bytes) -> None:
        """Pass a ``data`` line to the checker, and check that an ``id`` line does not go backward."""
        if line.startswith(b"data: "):
            self.checker.receive(json.loads(line[6:]))
        elif line.startswith(b"id: ") and int(line[4:]) < (self.checker.since or 0):
            raise WatchViolation(f"{self.name}: event id {line!r} is lower than revision {self.checker.since}")


def _raise_incomplete() -> bytes:
    raise ConnectionError("the connection closed before the response head")


def read_current_state(node: Node, query: Mapping[str, str]) -> dict[ResourceId, int]:
    """Return the revision of every resource that matches a watch query, using a linearizable read."""
    if "key_prefix" in query:
        path, after = f"kv/{query['key_prefix']}?prefix=true&limit=10000&consistency=strong", ""
        revisions: dict[ResourceId, int] = {}
        while True:
            page = _require_ok(node.request("GET", path + after)).json()
            revisions |= {("key", item["key"]): item["revision"] for item in page["items"]}
            if "next" not in page:
                return revisions
            after = "&" + urlencode({"after": page["next"]})
    page = _require_ok(node.request("GET", "instances?limit=10000&consistency=strong")).json()
    return {
        ("instance", item["namespace"], item["service"], item["id"]): item["revision"]
        for item in page["instances"]
        if all(item[name] == value for name, value in query.items())
    }


def _require_ok(response: HttpResponse) -> HttpResponse:
    if response.status != http.client.OK:
        raise OSError(f"{response.status}: {response.body!r}")
    return response
