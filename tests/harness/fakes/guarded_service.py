"""A service whose health routes need a password, with a check for each place that can hold one."""

import base64
import contextlib
import gzip
import secrets
import threading
from collections import Counter
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Final

from harness.cluster.nodes import HOST, Node
from harness.waiting import eventually

WAIT_S: Final = 60
_PLACES: Final = ("query", "header", "body")


class GuardedService(ThreadingHTTPServer):
    """The server.

    Attributes:
        passed: the number of requests with the password, by path.
        refused: the paths of the others.
    """

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__((HOST, 0), _Handler)
        self.password = secrets.token_hex(8)
        self.passed: Counter[str] = Counter()
        self.refused: list[str] = []
        self._paths: set[str] = set()

    def register(self, host: Node, name: str) -> None:
        """Register the native service ``name`` and the Consul service ``name-consul``, whose checks the host runs."""
        self.register_native(host, name)
        url = f"http://{HOST}:{self.server_port}/consul"
        checks: list[dict[str, Any]] = [
            {"HTTP": f"{url}/query?key={self.password}"},
            {"HTTP": f"{url}/header", "Header": {"X-Key": [self.password]}},
            {"HTTP": f"{url}/body", "Method": "POST", "Body": self.password},
            {"HTTP": f"{url}/user".replace("//", f"//user:{self.password}@")},
        ]
        body = {"Name": f"{name}-consul", "Port": 80, "Checks": [check | {"Interval": "1s"} for check in checks]}
        response = host.request("PUT", "/v1/agent/service/register", body)
        assert response.status == 200, response.body
        self._paths |= {f"/consul/{place}" for place in (*_PLACES, "user")}

    def register_native(self, host: Node, name: str) -> None:
        """Register only the native service."""
        checks: list[dict[str, Any]] = [
            {"path": f"/native/query?key={self.password}"},
            {"path": "/native/header", "headers": {"X-Key": self.password}},
            {"path": "/native/body", "method": "POST", "body": self.password},
        ]
        common = {"type": "http", "port": self.server_port, "interval": 1}
        response = host.register(name, "a", HOST, ttl=None, checks=[check | common for check in checks])
        assert response.status in (200, 201), response.body
        self._paths |= {f"/native/{place}" for place in _PLACES}

    def wait_passing(self, host: Node, name: str) -> None:
        """Wait until a host's DNS answers for both services of :meth:`register`."""
        eventually(lambda: host.query(f"{name}.default").addresses, WAIT_S, name)
        eventually(lambda: host.query(f"{name}-consul.default").addresses, WAIT_S, f"{name}-consul")

    def wait_probes(self) -> None:
        """Wait until every check has sent the password twice more. One probe may have been under way."""
        before = self.passed.copy()
        eventually(lambda: all(self.passed[path] >= before[path] + 2 for path in self._paths), WAIT_S, "the probes")


class _Handler(BaseHTTPRequestHandler):
    server: GuardedService

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):  # the agent may have been killed
            super().handle()

    def _respond(self) -> None:
        password = self.server.password
        path, _, query = self.path.partition("?")
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        basic = base64.b64encode(f"user:{password}".encode()).decode()
        has_basic = self.headers.get("Authorization") == f"Basic {basic}"
        is_allowed = has_basic or password in (query.removeprefix("key="), self.headers.get("X-Key"), body)
        if is_allowed:
            self.server.passed[path] += 1
        else:
            self.server.refused.append(self.path)
        self.send_response(200 if is_allowed else 401)
        self.send_header("Content-Length", "0")
        self.end_headers()

    do_GET = do_POST = _respond

    def log_message(self, *_: object) -> None:
        """Disable logging."""


@contextlib.contextmanager
def guarded_service() -> Iterator[GuardedService]:
    """Run the service for the duration of the block."""
    with GuardedService() as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()


def files_of(folder: Path) -> dict[str, bytes]:
    """Return the content of each file in a data directory, by name, and uncompressed."""
    files = {}
    for path in filter(Path.is_file, folder.rglob("*")):
        with contextlib.suppress(FileNotFoundError, EOFError):  # a temporary file
            content = path.read_bytes()
            files[str(path.relative_to(folder))] = gzip.decompress(content) if content[:2] == b"\x1f\x8b" else content
    return files
