"""Send steady traffic through a proxy, and record which backend received each request and when, or why it failed.

A backend responds with ``{"who": ADDRESS, "at": TIME}``: its own address and the time it received the request. Times
come from ``time.monotonic()``, which is the same for all processes of a machine. A test can therefore tell when a
request reached a deregistered backend, however long the proxy held it.
"""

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
    """One request and its outcome. If it failed, ``backend`` is empty and ``detail`` has the reason."""

    sent: float
    done: float
    backend: str
    received: float
    detail: str = ""


class Traffic(Protocol):
    """A source of repeated requests."""

    @property
    def calls(self) -> Sequence[Call]:
        """All requests so far, in order."""
        ...


class HttpTraffic:
    """A thread that sends requests to ``127.0.0.1:port`` on a keep-alive connection.

    Attributes:
        calls: all requests so far, in order.
        pause_s: the pause between requests.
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
            backend, received, detail = _request(self._connection)
            self.calls.append(Call(sent, time.monotonic(), backend, received, detail))
        self._connection.close()

    def close(self) -> None:
        """Stop the thread, and abort a request that the proxy is holding."""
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
    fields = json.loads(body)
    return fields["who"], fields["at"], ""


class LoggedTraffic:
    """The requests of another program, which logs each one as a line of JSON."""

    def __init__(self, path: Path) -> None:
        self._file = path.open()
        self._calls: list[Call] = []
        self._buffer = ""

    @property
    def calls(self) -> Sequence[Call]:
        """All requests so far, in order."""
        *lines, self._buffer = (self._buffer + self._file.read()).split("\n")
        for record in (json.loads(line) for line in lines if line.startswith("{")):
            backend = record["who"].partition(":")[0]  # strip the port
            self._calls.append(Call(record["sent"], record["done"], backend, record.get("at", 0.0), record["detail"]))
        return self._calls

    def close(self) -> None:
        self._file.close()


# Queries on recorded traffic


def first_request_at(traffic: Traffic, backend: str) -> float:
    """Return when a backend received its first request, or infinity if it has received none."""
    return next((call.received for call in traffic.calls if call.backend == backend), math.inf)


def last_request_at(traffic: Traffic, backend: str) -> float:
    """Return when a backend received its last request, or 0 if it has received none."""
    return max((call.received for call in traffic.calls if call.backend == backend), default=0.0)


def idle_for(traffic: Traffic, backend: str, seconds: float) -> bool:
    """Return whether a backend has received no request for ``seconds``."""
    return time.monotonic() - last_request_at(traffic, backend) >= seconds


def failures(traffic: Traffic, since: float) -> list[Call]:
    """Return the failed requests that were in flight at ``since`` or sent later."""
    return [call for call in traffic.calls if call.done >= since and not call.backend]


# Backends


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        """Respond with the local address and the current time."""
        body = json.dumps({"who": self.connection.getsockname()[0], "at": time.monotonic()}).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Disable logging."""


class _Backends(ThreadingHTTPServer):
    daemon_threads = True
    request_queue_size = 64

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore errors: the proxy may close a connection at any time."""


@contextlib.contextmanager
def backends(port: int) -> Iterator[None]:
    """Run a backend on every address of this host. It identifies itself by the address that received the request.

    It keeps running when an instance deregisters, so that late requests to that address are detected.
    """
    server = _Backends(("0.0.0.0", port), _Handler)  # noqa: S104 -- only in the test's namespace
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05}, daemon=True)
    thread.start()
    try:
        yield
    finally:
        server.shutdown()
        server.server_close()
        thread.join()
