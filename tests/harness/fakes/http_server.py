"""A stub HTTP server that sends scripted responses and records requests, for testing clients of our API."""

import contextlib
import json
import ssl
import threading
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any


@dataclass
class RecordedRequest:
    """A request that the server received."""

    method: str
    path: str
    body: bytes
    headers: dict[str, str]
    port: int

    def json(self) -> Any:
        """Parse the body as JSON."""
        return json.loads(self.body)


@dataclass
class Server:
    """The state of the stub server.

    ``responses`` are sent in order and the last one is repeated. Each is ``(status, body)`` or ``(status, body,
    headers)``. While a test holds ``gate``, requests are recorded but get no response.
    With ``is_foreign``, it lacks the header by which a client knows a discovery server.
    """

    responses: deque[tuple[Any, ...]] = field(default_factory=lambda: deque([(200, {})]))
    requests: list[RecordedRequest] = field(default_factory=list)
    url: str = ""
    is_foreign: bool = False
    gate: threading.Lock = field(default_factory=threading.Lock)

    def respond_with(self, *responses: tuple[Any, ...]) -> None:
        """Replace the scripted responses."""
        self.responses = deque(responses)

    def next_response(self) -> tuple[Any, ...]:
        with self.gate:
            return self.responses.popleft() if len(self.responses) > 1 else self.responses[0]


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    stub: Server

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):  # the client may have been killed
            super().handle()

    def _respond(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.stub.requests.append(
            RecordedRequest(self.command, self.path, body, dict(self.headers.items()), self.client_address[1])
        )
        status, content, *headers = self.stub.next_response()
        data = content if isinstance(content, bytes) else json.dumps(content).encode()
        self.send_response(status)
        self.send_header("Content-Length", "0" if status == 204 else str(len(data)))
        if not self.stub.is_foreign:
            self.send_header("X-Registry-Stub", "true")  # the real ones have meanings, so each test chooses them
        for name, value in dict(*headers).items():
            self.send_header(name, value)
        self.end_headers()
        if status != 204:
            self.wfile.write(data)

    do_GET = do_PUT = do_POST = do_DELETE = _respond

    def log_message(self, *_: object) -> None:
        """Disable logging."""


class _TlsSocket(ssl.SSLSocket):
    """A socket that closes itself. Python can leak one if the client resets before the handshake."""

    def __del__(self) -> None:
        self.close()


@contextlib.contextmanager
def server(tls: ssl.SSLContext | None = None) -> Iterator[Server]:
    """Run a stub server for the duration of the block. It serves HTTPS if ``tls`` is set."""
    stub = Server()
    listener = ThreadingHTTPServer(("127.0.0.1", 0), type("Bound", (_Handler,), {"stub": stub}))
    listener.daemon_threads = True
    if tls is not None:
        tls.sslsocket_class = _TlsSocket
        listener.socket = tls.wrap_socket(listener.socket, server_side=True)
    stub.url = f"{'https' if tls else 'http'}://127.0.0.1:{listener.server_address[1]}"
    thread = threading.Thread(target=listener.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    try:
        yield stub
    finally:
        listener.shutdown()
        thread.join()
        listener.server_close()
