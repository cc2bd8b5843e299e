"""HTTP benchmark clients that work the same for every server: wrk for throughput, and a blocking connection.

wrk (Debian: ``wrk``) is written in C and sends prepared requests, so that the server is the bottleneck.
"""

import socket
import subprocess
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from harness.bench.http_clusters import Request
from harness.cluster.nodes import HOST

_SCRIPT: Final = Path(__file__).with_name("wrk.lua")
_TIMEOUT_S: Final = 30.0


class LoadResult(NamedTuple):
    """The result of one round at maximum load."""

    requests: int
    seconds: float
    p50_ms: float
    p99_ms: float


def run_wrk(
    port: int, requests: Sequence[Request], clients: int, seconds: int = 1, *, once: bool = False
) -> LoadResult:
    """Send requests on ``clients`` connections, each with one request outstanding.

    Args:
        once: no request may be sent twice.

    Raises:
        RuntimeError: a request failed, or ``once`` is set and there were too few requests.
    """
    with tempfile.NamedTemporaryFile() as file:
        file.write(b"\0".join([request.raw() for request in requests]) + b"\0")
        file.flush()
        command = ["wrk", "-t1", f"-c{clients}", f"-d{seconds}s", f"-s{_SCRIPT}", f"http://{HOST}:{port}", file.name]
        result = subprocess.run(command, capture_output=True, text=True, check=True)  # noqa: S603
    completed, duration_us, failed, p50_us, p99_us = map(int, result.stdout.rpartition("figures ")[2].split())
    if failed or not completed:
        raise RuntimeError(f"{failed} of {completed} requests failed, such as {requests[0]}")
    if once and completed + clients > len(requests):
        raise RuntimeError(f"ran out of requests: only {len(requests)} were prepared")
    return LoadResult(completed, duration_us / 1e6, p50_us / 1e3, p99_us / 1e3)


class Connection:
    """A blocking keep-alive connection."""

    def __init__(self, port: int) -> None:
        self._sock = socket.create_connection((HOST, port), _TIMEOUT_S)
        self._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._buffer = b""

    def __enter__(self) -> Connection:
        return self

    def __exit__(self, *_: object) -> None:
        self._sock.close()

    def send(self, request: Request) -> float:
        """Send a request and return the monotonic time of sending."""
        sent = time.monotonic()
        self._sock.sendall(request.raw())
        return sent

    def read_response(self) -> float:
        """Read a response with a Content-Length and return its arrival time. Raises RuntimeError unless it is 2xx."""
        while b"\r\n\r\n" not in self._buffer:
            self._receive()
        head, _, body = self._buffer.partition(b"\r\n\r\n")
        fields = head.lower().split(b"\r\n")
        length = next((int(field[15:]) for field in fields if field.startswith(b"content-length:")), 0)
        if not head.startswith(b"HTTP/1.1 2"):
            raise RuntimeError(f"unexpected response: {head!r} {body!r}")
        while len(body) < length:
            self._receive()
            body = self._buffer.partition(b"\r\n\r\n")[2]
        self._buffer = body[length:]
        return time.monotonic()

    def call(self, request: Request) -> float:
        """Send a request and return the arrival time of its response."""
        self.send(request)
        return self.read_response()

    def _receive(self) -> None:
        data = self._sock.recv(1 << 20)
        if not data:
            raise ConnectionError("the server closed the connection")
        self._buffer += data
