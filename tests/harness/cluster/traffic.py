"""Steady traffic through a proxy, and what became of each request: who answered, when he was asked, or why nobody did.

A backend answers ``{"who": ADDRESS, "at": TIME}``, both as it saw them; times are of ``time.monotonic()``, which is one
clock for all processes of a machine. So it is known when a request reached a backend that had left, however long the
proxy held it before.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import math
import socket
import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Final, Protocol

PAUSE_S: Final = 0.03
TIMEOUT_S: Final = 40.0


@dataclass(frozen=True)
class Call:
    """One request: when it was sent and done, who answered (nobody: ``detail`` says why), and when he was asked."""

    sent: float
    done: float
    backend: str
    received: float
    detail: str = ""


class Traffic(Protocol):
    """Something that calls again and again."""

    @property
    def calls(self) -> Sequence[Call]:
        """All so far, in order."""
        ...


class HttpTraffic:
    """A thread that asks ``127.0.0.1:port`` again and again, on a connection that it keeps.

    Attributes:
        calls: all so far, in order.
        pause_s: between calls.
    """

    def __init__(self, port: int) -> None:
        self.calls: list[Call] = []
        self.pause_s = PAUSE_S
        self._connection = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        while not self._stopped.wait(self.pause_s):
            sent = time.monotonic()
            who, at, detail = _request(self._connection)
            self.calls.append(Call(sent, time.monotonic(), who, at, detail))
        self._connection.close()

    def close(self) -> None:
        """End it; a request that the proxy holds is broken off."""
        self._stopped.set()
        with contextlib.suppress(AttributeError, OSError):
            self._connection.sock.shutdown(socket.SHUT_RDWR)
        self._thread.join(2 * TIMEOUT_S)


def _request(connection: http.client.HTTPConnection) -> tuple[str, float, str]:
    try:
        connection.request("GET", "/")
        response = connection.getresponse()
        body = response.read()
    except (OSError, http.client.HTTPException) as error:
        connection.close()
        return "", 0.0, repr(error)
    if response.status != 200:
        return "", 0.0, f"{response.status} {body[:80]!r}"
    said = json.loads(body)
    return said["who"], said["at"], ""


class LoggedTraffic:
    """What another program calls, which writes each call as a line of JSON."""

    def __init__(self, path: Path) -> None:
        self._file = path.open()
        self._calls: list[Call] = []
        self._buffer = ""

    @property
    def calls(self) -> Sequence[Call]:
        """All so far, in order."""
        *lines, self._buffer = (self._buffer + self._file.read()).split("\n")
        for said in (json.loads(line) for line in lines if line.startswith("{")):
            who = said["who"].partition(":")[0]  # an address and port
            self._calls.append(Call(said["sent"], said["done"], who, said.get("at", 0.0), said["detail"]))
        return self._calls

    def close(self) -> None:
        """Read no more."""
        self._file.close()


# What calls tell


def first_request_at(traffic: Traffic, who: str) -> float:
    """When ``who`` was first asked; infinity when never."""
    return next((call.received for call in traffic.calls if call.backend == who), math.inf)


def last_request_at(traffic: Traffic, who: str) -> float:
    """When ``who`` was last asked; 0 when never."""
    return max((call.received for call in traffic.calls if call.backend == who), default=0.0)


def idle_for(traffic: Traffic, who: str, seconds: float) -> bool:
    """Whether ``who`` has not been asked for so long."""
    return time.monotonic() - last_request_at(traffic, who) >= seconds


def failures(traffic: Traffic, since: float) -> list[Call]:
    """Calls that were under way at ``since`` or sent later, and that nobody answered."""
    return [call for call in traffic.calls if call.done >= since and not call.backend]


# Backends


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        """Say who we are."""
        body = json.dumps({"who": self.connection.getsockname()[0], "at": time.monotonic()}).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Nothing."""


class _Backends(ThreadingHTTPServer):
    daemon_threads = True
    request_queue_size = 64

    def handle_error(self, request: Any, client_address: Any) -> None:
        """A proxy that breaks a connection off is no error of ours."""


@contextlib.contextmanager
def backends(port: int) -> Iterator[None]:
    """A backend on every address of this host: who it is, is the address that was asked, and when.

    It goes on when an instance leaves, so that a request which still comes to its address is seen.
    """
    server = _Backends(("0.0.0.0", port), _Handler)  # noqa: S104 -- of the test's namespace
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05}, daemon=True)
    thread.start()
    try:
        yield
    finally:
        server.shutdown()
        server.server_close()
        thread.join()
