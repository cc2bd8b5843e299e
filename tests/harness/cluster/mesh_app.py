"""An application for tests of the mesh: ``python mesh_app.py NAME [HOST [DELAY_S]]``.

Port 8080 speaks HTTP, and responds like a backend of :mod:`harness.cluster.traffic`. ``/slow`` takes a second, and
``/fail/NAME`` gets status 500. Port 7000 sends ``hello from NAME`` first, and then echoes. Both open after the delay.
"""

import json
import socket
import socketserver
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler
from typing import Any


class _Http(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        time.sleep(1 if self.path == "/slow" else 0)
        body = json.dumps({"who": sys.argv[1], "at": time.monotonic(), "path": self.path}).encode()
        self.send_response(500 if self.path == f"/fail/{sys.argv[1]}" else 200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Disable logging."""


class _Echo(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        self.request.sendall(f"hello from {sys.argv[1]}\n".encode())
        while data := self.request.recv(65536):
            self.request.sendall(data)


class _Server(socketserver.ThreadingTCPServer):
    daemon_threads = allow_reuse_address = True
    request_queue_size = 128

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore errors: a proxy or a check may close a connection at any time."""


def main(host: str = "127.0.0.1", delay_s: str = "0") -> None:
    """Serve until a signal ends the process."""
    time.sleep(float(delay_s))
    _Server.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
    threading.Thread(target=_Server((host, 7000), _Echo).serve_forever, daemon=True).start()
    _Server((host, 8080), _Http).serve_forever()


if __name__ == "__main__":
    main(*sys.argv[2:])
