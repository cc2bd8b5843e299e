"""Clients of a benchmark, the same for every server: as many requests as it takes, single ones, watches, a steady pace.

Throughput is wrk's (Debian: ``wrk``): it is written in C and sends requests that were made before, so that the server
is what is measured.
"""

from __future__ import annotations

import socket
import subprocess
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from harness.bench.http_peers import Request
from harness.cluster.nodes import HOST

_SCRIPT: Final = Path(__file__).with_name("wrk.lua")
_TIMEOUT_S: Final = 30.0


class LoadResult(NamedTuple):
    """What a round of as much load as a server takes came to; latencies in milliseconds."""

    requests: int
    seconds: float
    p50_ms: float
    p99_ms: float


def run_wrk(port: int, asks: Sequence[Request], clients: int, seconds: int = 1, *, once: bool = False) -> LoadResult:
    """So many clients, each with a connection and one request on it, the next as soon as it is answered.

    Args:
        once: no request may be sent twice.

    Raises:
        RuntimeError: something was refused, or there were too few requests.
    """
    with tempfile.NamedTemporaryFile() as file:
        file.write(b"\0".join([ask.raw() for ask in asks]) + b"\0")
        file.flush()
        command = ["wrk", "-t1", f"-c{clients}", f"-d{seconds}s", f"-s{_SCRIPT}", f"http://{HOST}:{port}", file.name]
        ended = subprocess.run(command, capture_output=True, text=True, check=True)  # noqa: S603
    answered, duration_us, failed, p50_us, p99_us = map(int, ended.stdout.rpartition("figures ")[2].split())
    if failed or not answered:
        raise RuntimeError(f"{failed} of {answered} requests failed, such as {asks[0]}")
    if once and answered + clients > len(asks):
        raise RuntimeError(f"{len(asks)} requests were too few")
    return LoadResult(answered, duration_us / 1e6, p50_us / 1e3, p99_us / 1e3)


class Connection:
    """One connection that is kept, used by one caller who waits."""

    def __init__(self, port: int) -> None:
        self._sock = socket.create_connection((HOST, port), _TIMEOUT_S)
        self._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._buffer = b""

    def __enter__(self) -> Connection:
        return self

    def __exit__(self, *_: object) -> None:
        self._sock.close()

    def send(self, ask: Request) -> float:
        """Ask; when it was sent, monotonic seconds."""
        sent = time.monotonic()
        self._sock.sendall(ask.raw())
        return sent

    def read_response(self) -> float:
        """Wait for an answer with a known length; when it was there. Raises RuntimeError when it is no success."""
        while b"\r\n\r\n" not in self._buffer:
            self._receive()
        head, _, body = self._buffer.partition(b"\r\n\r\n")
        fields = head.lower().split(b"\r\n")
        length = next((int(one[15:]) for one in fields if one.startswith(b"content-length:")), 0)
        if not head.startswith(b"HTTP/1.1 2"):
            raise RuntimeError(f"answered {head!r} {body!r}")
        while len(body) < length:
            self._receive()
            body = self._buffer.partition(b"\r\n\r\n")[2]
        self._buffer = body[length:]
        return time.monotonic()

    def call(self, ask: Request) -> float:
        """Ask and wait."""
        self.send(ask)
        return self.read_response()

    def wait_for_marker(self, mark: bytes) -> float:
        """Wait until ``mark`` comes in what is streamed; when it did. What came up to it is not looked at again."""
        while mark not in self._buffer:
            self._buffer = self._buffer[-len(mark) :]
            self._receive()
        self._buffer = self._buffer.partition(mark)[2]
        return time.monotonic()

    def find_markers(self, marks: Iterable[bytes]) -> Iterator[tuple[bytes, float]]:
        """Each of these marks with the moment when it came, in whatever order."""
        missing = set(marks)
        while missing:
            now = time.monotonic()
            found = [mark for mark in missing if mark in self._buffer]
            yield from ((mark, now) for mark in found)
            missing -= set(found)
            self._buffer = self._buffer[-256:]
            if missing:
                self._receive()

    def drain(self, seconds: float) -> None:
        """Forget what is streamed until nothing came for so long."""
        self._sock.settimeout(seconds)
        try:
            while True:
                self._receive()
        except TimeoutError:
            self._buffer = b""
        self._sock.settimeout(_TIMEOUT_S)

    def _receive(self) -> None:
        data = self._sock.recv(1 << 20)
        if not data:
            raise ConnectionError("the server closed the connection")
        self._buffer += data
