"""Clients that watch real nodes, each in a thread: they hop from node to node, some read slowly, a judge hears all."""

from __future__ import annotations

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
    """Watches until it is told to stop.

    Args:
        urls: of the nodes, which it hops between.
        query: what it watches.
        seed: of its hops.
        sse: as Server-Sent Events.
        slow: reads a little at a time, over small buffers.
        stay_s: longest time on one connection.

    Attributes:
        wrong: what the judge found, if anything.
        compacted: how often a node said 410.
        begun: whether it goes on from where its judge stands.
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
        """Watch."""
        anew = not self.resume
        while not self._stopped.is_set():
            try:
                with contextlib.suppress(OSError, http.client.HTTPException):
                    anew = self._watch_once(None if anew else self.checker.since)
            except WatchViolation as wrong:
                self.violation = wrong
                return
            self._stopped.wait(0.02)

    def stop(self) -> None:
        """Let go. Raises what the judge found."""
        self._stopped.set()
        self.join(TIMEOUT_S)
        self.check()

    def check(self) -> None:
        """Raise what the judge found."""
        if self.violation is not None:
            raise self.violation

    def _watch_once(self, since: int | None) -> bool:
        """One connection; whether the next one has to begin anew."""
        query = self._query if since is None else {**self._query, "since": str(since)}
        accept = "Accept: text/event-stream\r\n" if self._sse else ""
        with self._connect() as sock:
            sock.sendall(f"GET /api/v1/watch?{urlencode(query)} HTTP/1.0\r\n{accept}\r\n".encode())
            parts = self._receive(sock, time.monotonic() + TIMEOUT_S)
            head = b""
            while b"\r\n\r\n" not in head:
                head += next(parts, b"") or _raise_incomplete()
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
        where = urlsplit(self._random.choice(self._urls))
        try:
            sock.connect((where.hostname, where.port))
        except OSError:
            sock.close()
            raise
        return sock

    def _receive(self, sock: socket.socket, until: float) -> Iterator[bytes]:
        """What comes, until the answer breaks off or the time is over."""
        while not self._stopped.is_set() and time.monotonic() < until:
            if select.select([sock], [], [], POLL_S)[0]:
                data = sock.recv(SLOW_BUFFER_BYTES if self._slow else 65_536)
                if not data:
                    return
                yield data
                if self._slow:
                    time.sleep(SLOW_READ_PAUSE_S)

    def _read_lines(self, kept: bytes, parts: Iterator[bytes]) -> None:
        for data in chain([b""], parts):
            *whole, kept = (kept + data).split(b"\n")
            for line in whole:
                if self._sse:
                    self._on_sse_line(line)
                else:
                    self.checker.receive(json.loads(line))

    def _on_sse_line(self, line: bytes) -> None:
        """Of an event the data is told, after its id."""
        if line.startswith(b"data: "):
            self.checker.receive(json.loads(line[6:]))
        elif line.startswith(b"id: ") and int(line[4:]) < (self.checker.since or 0):
            raise WatchViolation(f"{self.name}: the id {line!r} is before {self.checker.since}")


def _raise_incomplete() -> bytes:
    raise ConnectionError("the answer broke off before it began")


def read_current_state(node: Node, query: Mapping[str, str]) -> dict[ResourceId, int]:
    """Everything that a watch with this query should have come to, read linearizably."""
    if "key_prefix" in query:
        path, after = f"kv/{query['key_prefix']}?prefix=true&limit=10000&consistency=strong", ""
        found: dict[ResourceId, int] = {}
        while True:
            page = _require_ok(node.request("GET", path + after)).json()
            found |= {("key", one["key"]): one["revision"] for one in page["items"]}
            if "next" not in page:
                return found
            after = "&" + urlencode({"after": page["next"]})
    page = _require_ok(node.request("GET", "instances?limit=10000&consistency=strong")).json()
    return {
        ("instance", one["namespace"], one["service"], one["id"]): one["revision"]
        for one in page["instances"]
        if all(one[name] == value for name, value in query.items())
    }


def _require_ok(answer: HttpResponse) -> HttpResponse:
    if answer.status != http.client.OK:
        raise OSError(f"{answer.status}: {answer.body!r}")
    return answer
