"""A relay like ``kubectl proxy`` that records watches and their bookmarks."""

import contextlib
import http.client
import json
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from harness.cluster.nodes import HOST
from harness.kubernetes.apiserver import ApiServer


@dataclass
class Watch:
    """A watch request: its resource, the version it started from, and the versions of its bookmarks."""

    resource: str
    version: str
    bookmarks: list[str] = field(default_factory=list)


@contextlib.contextmanager
def watch_relay(api: ApiServer) -> Iterator[tuple[str, list[Watch]]]:
    """Relay plain HTTP to the API server as its administrator. Yield the URL and the growing list of watches."""
    watches: list[Watch] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            """Relay one request until either side closes."""
            with contextlib.suppress(OSError, http.client.HTTPException):
                _relay(api, self, watches)

        def log_message(self, format: str, *args: Any) -> None:
            """Suppress the access log."""

    with ThreadingHTTPServer((HOST, 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://{HOST}:{server.server_address[1]}", watches
        finally:
            server.shutdown()


def _relay(api: ApiServer, handler: BaseHTTPRequestHandler, watches: list[Watch]) -> None:
    url = urlsplit(handler.path)
    query, watch = dict(parse_qsl(url.query)), None
    if "watch" in query:
        watches.append(watch := Watch(url.path.rpartition("/")[2], query["resourceVersion"]))
    with contextlib.closing(api.connection(timeout_s=600)) as upstream:
        upstream.request("GET", handler.path, headers={"Authorization": f"Bearer {api.token}"})
        response = upstream.getresponse()
        handler.send_response(response.status)
        handler.send_header("Content-Type", "application/json")
        handler.end_headers()
        for line in response:
            if watch and (event := json.loads(line)).get("type") == "BOOKMARK":
                watch.bookmarks.append(event["object"]["metadata"]["resourceVersion"])
            handler.wfile.write(line)
