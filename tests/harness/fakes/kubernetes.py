"""A fake Kubernetes API server for ``discovery sync kubernetes``: paginated lists, watches, 410 and injected faults.

Tests supply the objects. Resource versions, bookmarks and watch termination follow the Kubernetes API concepts.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Final
from urllib.parse import parse_qs, urlsplit

PAGE_MAX: Final = 2  # smaller than any client's limit, so that lists are paginated
BOOKMARK_S: Final = 0.2
RESOURCES: Final = ("services", "endpointslices")


class ApiServer:
    """A fake API server that listens on loopback.

    Attributes:
        requests: the paths of all requests, in order.
        error_status: if not 0, the status of every response.
        silent: accept requests but never respond.
        token: the bearer token that requests must carry, or ``""`` for none.
    """

    def __init__(self) -> None:
        self.requests: list[str] = []
        self.error_status = 0
        self.silent = False
        self.token = ""
        self._version = 100
        self._objects: dict[tuple[str, str, str], dict[str, Any]] = {}
        self._changes: list[tuple[int, str, str, dict[str, Any]]] = []
        self._oldest_version = 0
        self._epoch = 0
        self._changed = threading.Condition()
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), self._handler())
        self._server.daemon_threads = True
        threading.Thread(target=self._server.serve_forever, daemon=True).start()
        self.url = f"http://127.0.0.1:{self._server.server_address[1]}"

    def close(self) -> None:
        """Stop listening and end all watches."""
        self.end_watches()
        self._server.shutdown()
        self._server.server_close()

    def put(self, resource: str, obj: dict[str, Any]) -> None:
        """Create an object or replace it."""
        with self._changed:
            self._version += 1
            meta = {"namespace": "default", **obj["metadata"], "resourceVersion": str(self._version)}
            key = (resource, meta["namespace"], meta["name"])
            kind = "MODIFIED" if key in self._objects else "ADDED"
            self._objects[key] = {**obj, "metadata": meta}
            self._changes.append((self._version, resource, kind, self._objects[key]))
            self._changed.notify_all()

    def delete(self, resource: str, name: str, namespace: str = "default") -> None:
        """Remove an object."""
        with self._changed:
            self._version += 1
            obj = self._objects.pop((resource, namespace, name))
            obj = {**obj, "metadata": {**obj["metadata"], "resourceVersion": str(self._version)}}
            self._changes.append((self._version, resource, "DELETED", obj))
            self._changed.notify_all()

    def service(self, name: str, namespace: str = "default", **spec: Any) -> None:
        """Create or replace a Service."""
        self.put("services", {"metadata": {"name": name, "namespace": namespace}, "spec": spec})

    def slice(self, service: str, *endpoints: dict[str, Any], name: str = "", **more: Any) -> None:
        """Create or replace an EndpointSlice of a Service in the namespace ``default``."""
        meta = {"name": name or f"{service}-abc12", "labels": {"kubernetes.io/service-name": service}}
        ports = [{"name": "http", "port": 8080, "protocol": "TCP"}]
        self.put(
            "endpointslices",
            {"metadata": meta, "addressType": "IPv4", "endpoints": list(endpoints), "ports": ports, **more},
        )

    def compact(self) -> None:
        """End all watches, and make every earlier version return 410."""
        with self._changed:
            self._version += 1
            self._changes.clear()
            self._oldest_version = self._version
        self.end_watches()

    def end_watches(self) -> None:
        """End all watches and hanging requests, as a restart does."""
        with self._changed:
            self._epoch += 1
            self._changed.notify_all()

    def _handler(self) -> type[BaseHTTPRequestHandler]:
        server = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                """Handle any GET request."""
                server._handle(self)

            def log_message(self, format: str, *args: Any) -> None:
                """Suppress the access log."""

        return Handler

    def _handle(self, handler: BaseHTTPRequestHandler) -> None:
        self.requests.append(handler.path)
        parts = urlsplit(handler.path)
        query = {name: values[0] for name, values in parse_qs(parts.query).items()}
        *scope, resource = parts.path.strip("/").split("/")
        namespace = scope[-1] if "namespaces" in scope else ""
        if self.silent:
            self._wait_for_end()
        elif self.error_status or (self.token and handler.headers.get("Authorization") != f"Bearer {self.token}"):
            code = self.error_status or 401
            message = "unavailable" if self.error_status else "Unauthorized"
            _send(handler, code, {"kind": "Status", "code": code, "message": message})
        elif resource not in RESOURCES:
            _send(handler, 404, {"kind": "Status", "code": 404, "message": "no such resource"})
        elif query.get("watch"):
            self._stream(handler, resource, namespace, int(query["resourceVersion"]))
        else:
            _send(handler, 200, self._page(resource, namespace, query.get("continue", "")))

    def _wait_for_end(self) -> None:
        with self._changed:
            epoch = self._epoch
            self._changed.wait_for(lambda: self._epoch != epoch)

    def _page(self, resource: str, namespace: str, after: str) -> dict[str, Any]:
        with self._changed:
            keys = sorted(key for key in self._objects if key[0] == resource and namespace in ("", key[1]))
            keys = [key for key in keys if "/".join(key) > after]
            items = [self._objects[key] for key in keys[:PAGE_MAX]]
            more = "/".join(keys[PAGE_MAX - 1]) if len(keys) > PAGE_MAX else ""
            return {"items": items, "metadata": {"resourceVersion": str(self._version), "continue": more}}

    def _stream(self, handler: BaseHTTPRequestHandler, resource: str, namespace: str, version: int) -> None:
        if version < self._oldest_version:
            _send(handler, 410, {"kind": "Status", "code": 410, "reason": "Expired"})
            return
        handler.send_response(200)
        handler.send_header("Content-Type", "application/json")
        handler.end_headers()
        try:
            for kind, obj in self._events(resource, namespace, version):
                handler.wfile.write(json.dumps({"type": kind, "object": obj}).encode() + b"\n")
        except OSError:
            return

    def _has_changed(self, version: int, epoch: int) -> bool:
        return self._version > version or self._epoch != epoch

    def _events(self, resource: str, namespace: str, version: int) -> Iterator[tuple[str, dict[str, Any]]]:
        epoch = self._epoch
        while True:
            with self._changed:
                self._changed.wait_for(partial(self._has_changed, version, epoch), BOOKMARK_S)
                if self._epoch != epoch:
                    return
                events = [
                    (kind, obj)
                    for number, changed, kind, obj in self._changes
                    if number > version and changed == resource
                ]
                version = self._version
            for kind, obj in events:
                if namespace in ("", obj["metadata"]["namespace"]):
                    yield kind, obj
            bookmark = {"name": "", "resourceVersion": str(version)}
            yield "BOOKMARK", {"kind": "Service", "metadata": bookmark}


def _send(handler: BaseHTTPRequestHandler, status: int, body: dict[str, Any]) -> None:
    data = json.dumps(body).encode()
    handler.send_response(status)
    handler.send_header("Content-Type", "application/json")
    handler.send_header("Content-Length", str(len(data)))
    handler.end_headers()
    handler.wfile.write(data)


def pod(name: str, address: str, **conditions: bool) -> dict[str, Any]:
    """Return an endpoint for a pod, which is ready by default."""
    return {
        "addresses": [address],
        "conditions": {"ready": True, **conditions},
        "targetRef": {"kind": "Pod", "name": name, "uid": f"uid-{name}"},
        "nodeName": "k1",
    }
