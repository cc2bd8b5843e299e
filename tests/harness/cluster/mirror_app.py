"""A lenient HTTP/1.1 server on port 8080 that reports each request as it arrived: ``python mirror_app.py [LOG]``.

The paths in :data:`RESPONSES` get those bytes instead. ``/drop`` closes the connection without a response, and
``/reset`` resets it. ``/quit`` closes the port but keeps the process, and ``/exit`` ends the process. The request lines
are appended to ``LOG``. The variable ``PORT`` selects another port.
"""

import hashlib
import json
import os
import signal
import socket
import socketserver
import struct
import sys
from pathlib import Path
from typing import Any, Final

_OK: Final = b"HTTP/1.1 200 OK\r\n"
_EMPTY: Final = b"Content-Length: 0\r\n\r\n"
_CHUNKED: Final = b"Transfer-Encoding: chunked\r\n"
RESPONSES: Final = {
    "/cookies": _OK + b"".join(b"Set-Cookie: c%d=1\r\n" % number for number in range(120)) + _EMPTY,
    "/large-header": _OK + b"X-Large: " + b"a" * 90_000 + b"\r\n" + _EMPTY,
    "/trailer": _OK + _CHUNKED + b"\r\n2\r\nok\r\n0\r\nx-checksum: 1\r\n\r\n",
    "/server": _OK + b"Server: mirror/1\r\nX-MiXed-CASE: 1\r\n" + _EMPTY,
    "/reason": b"HTTP/1.1 299 Custom Reason\r\n" + _EMPTY,
    "/redirect": b"HTTP/1.1 302 Found\r\nLocation: /a/../b\r\n" + _EMPTY,
    "/hints": b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n" + _OK + _EMPTY,
    "/204": b"HTTP/1.1 204 No Content\r\n\r\n",
    "/304": b'HTTP/1.1 304 Not Modified\r\nETag: "1"\r\n\r\n',
    "/503": b"HTTP/1.1 503 Service Unavailable\r\nRetry-After: 1\r\n" + _EMPTY,
    "/undelivered": b"HTTP/1.1 503 Service Unavailable\r\nDiscovery-Undelivered: 1\r\n" + _EMPTY,
    "/interrupted": b"HTTP/1.1 503 Service Unavailable\r\nDiscovery-Interrupted: 1\r\n" + _EMPTY,
    "/chunked-204": b"HTTP/1.1 204 No Content\r\n" + _CHUNKED + b"\r\n",
    "/chunked-twice": _OK + _CHUNKED * 2 + b"\r\n0\r\n\r\n",
}


def read_fields(file: Any) -> list[tuple[str, str]]:
    """Read headers or trailers, up to the empty line."""
    lines = iter(lambda: file.readline().decode("latin-1").rstrip("\r\n"), "")
    return [(name, value.strip()) for name, _, value in (line.partition(":") for line in lines)]


def read_body(file: Any, headers: list[tuple[str, str]]) -> tuple[bytes, list[tuple[str, str]]]:
    """Read the body and the trailers of a message with these headers."""
    fields = {name.lower(): value for name, value in headers}
    if "transfer-encoding" not in fields:
        return file.read(int(fields.get("content-length", 0))), []
    body = b""
    while size := int(file.readline().partition(b";")[0], 16):
        body += file.read(size + 2)[:-2]
    return body, read_fields(file)


class _Mirror(socketserver.StreamRequestHandler):
    disable_nagle_algorithm = True

    def handle(self) -> None:
        while line := self.rfile.readline().decode("latin-1"):
            method, target, _ = line.split(" ")
            for log in sys.argv[1:]:
                with Path(log).open("a") as file:
                    file.write(f"{method} {target}\n")
            headers = read_fields(self.rfile)
            if ("Expect", "100-continue") in headers:
                self.wfile.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            body, trailers = read_body(self.rfile, headers)
            if target == "/drop":
                return
            if target == "/reset":
                self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                os.close(self.connection.detach())
                return
            if target == "/exit":
                os._exit(1)
            if target == "/quit":
                self.server.shutdown()
                self.server.socket.close()  # type: ignore[attr-defined]
                return
            if target == "/upgrade":
                self._echo(next(value for name, value in headers if name.lower() == "upgrade"))
                return
            digest = hashlib.sha256(body).hexdigest()
            text = json.dumps({"line": [method, target], "headers": headers, "body": digest, "trailers": trailers})
            self.wfile.write(RESPONSES.get(target) or _OK + _CHUNKED + _chunks(text))

    def _echo(self, protocol: str) -> None:
        self.wfile.write(f"HTTP/1.1 101 Switching\r\nConnection: Upgrade\r\nUpgrade: {protocol}\r\n\r\n".encode())
        while data := self.rfile.readline():
            self.wfile.write(data)


def _chunks(text: str) -> bytes:
    return f"\r\n{len(text):x}\r\n{text}\r\n0\r\n\r\n".encode()


class _Server(socketserver.ThreadingTCPServer):
    daemon_threads = allow_reuse_address = True
    request_queue_size = 128

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore errors: a proxy or a check may close a connection at any time."""


if __name__ == "__main__":
    _Server(("127.0.0.1", int(os.environ.get("PORT", "8080"))), _Mirror).serve_forever(0.05)
    signal.pause()
