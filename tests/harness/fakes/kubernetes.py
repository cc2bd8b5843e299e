"""A fake Kubernetes API server, for faults that a real one (``harness.kubernetes``) cannot be made to produce.

It validates nothing, so it can hold invalid objects, and a test can replace any response with arbitrary bytes.
"""

import contextlib
import json
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Final, Literal
from urllib.parse import parse_qsl, urlsplit

Json = dict[str, Any]
RequestKind = Literal["list", "continue", "watch"]

PAGE_MAX: Final = 2  # smaller than any client's limit, so that lists are paginated
REPEAT_S: Final = 0.05
_TYPES: Final = {
    "services": {"kind": "Service", "apiVersion": "v1"},
    "endpointslices": {"kind": "EndpointSlice", "apiVersion": "discovery.k8s.io/v1"},
}


@dataclass(frozen=True)
class Fault:
    """A response that replaces the normal one.

    Attributes:
        status: 0 sends nothing, not even the status line.
        then: after the body, end the response, cut the connection, stay silent, or repeat the body slowly.
    """

    status: int = 200
    body: bytes = b""
    then: Literal["end", "cut", "hang", "repeat"] = "end"


class ApiServer:
    """A fake API server that listens on loopback.

    Attributes:
        faults: the response to every request of a kind. ``continue`` is a list request for a further page.
        requests: the kinds of all requests, in order.
    """

    def __init__(self) -> None:
        self.faults: dict[RequestKind, Fault] = {}
        self.requests: list[RequestKind] = []
        self._objects: dict[tuple[str, str, str], Json] = {}
        self._changes: list[tuple[str, str, Json]] = []  # the index plus one is the resource version
        self._epoch = 0
        self._changed = threading.Condition()
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), partial(_Handler, self._handle))
        threading.Thread(target=self._server.serve_forever, args=(REPEAT_S,), daemon=True).start()
        self.url = f"http://127.0.0.1:{self._server.server_address[1]}"

    def close(self) -> None:
        """Stop listening and end all watches."""
        self._server.shutdown()
        self._server.server_close()
        self.end_watches()

    def put(self, resource: str, obj: Json) -> None:
        """Create or replace an object."""
        metadata = {"namespace": "default", **obj["metadata"]}
        key = (resource, metadata["namespace"], metadata["name"])
        with self._changed:
            kind = "MODIFIED" if key in self._objects else "ADDED"
            self._objects[key] = self._record(resource, kind, {**obj, "metadata": metadata})

    def delete(self, resource: str, name: str, namespace: str = "default") -> None:
        """Remove an object."""
        with self._changed:
            self._record(resource, "DELETED", self._objects.pop((resource, namespace, name)))

    def service(self, name: str, namespace: str = "default", **spec: Any) -> None:
        """Create or replace a Service."""
        self.put("services", {"metadata": {"name": name, "namespace": namespace}, "spec": spec})

    def slice(self, service: str, *endpoints: Json, name: str = "", **more: Any) -> None:
        """Create or replace an EndpointSlice of a Service in the namespace ``default``."""
        metadata = {"name": name or f"{service}-abc12", "labels": {"kubernetes.io/service-name": service}}
        ports = [{"name": "http", "port": 8080, "protocol": "TCP"}]
        self.put(
            "endpointslices",
            {"metadata": metadata, "addressType": "IPv4", "endpoints": list(endpoints), "ports": ports, **more},
        )

    def end_watches(self) -> None:
        """End all watches and hanging responses."""
        with self._changed:
            self._epoch += 1
            self._changed.notify_all()

    def _record(self, resource: str, kind: str, obj: Json) -> Json:
        obj = {**obj, "metadata": {**obj["metadata"], "resourceVersion": str(len(self._changes) + 1)}}
        self._changes.append((resource, kind, obj))
        self._changed.notify_all()
        return obj

    def _handle(self, handler: _Handler) -> None:
        url = urlsplit(handler.path)
        query = dict(parse_qsl(url.query))
        *scope, resource = url.path.split("/")
        matches = partial(_matches, scope[-1] if "namespaces" in scope else "", query)
        kind: RequestKind = "watch" if "watch" in query else "continue" if "continue" in query else "list"
        epoch = self._epoch
        self.requests.append(kind)
        if fault := self.faults.get(kind):
            self._send(handler, fault, epoch)
        elif kind == "watch":
            self._send_watch(handler, resource, matches, int(query["resourceVersion"]), epoch)
        else:
            self._send(handler, Fault(body=self._page(resource, matches, query.get("continue", ""))), epoch)

    def _send(self, handler: _Handler, fault: Fault, epoch: int) -> None:
        if fault.status:
            handler.start_response(fault.status)
        handler.send_chunk(fault.body)
        while fault.then in ("hang", "repeat") and not self._wait(lambda: self._epoch != epoch, REPEAT_S):
            handler.send_chunk(fault.body if fault.then == "repeat" else b"")
        if fault.then == "end":
            handler.end_response()

    def _wait(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        with self._changed:
            return self._changed.wait_for(condition, timeout_s)

    def _page(self, resource: str, matches: Callable[[Json], bool], after: str) -> bytes:
        with self._changed:
            items = {"/".join(key): obj for key, obj in self._objects.items() if key[0] == resource and matches(obj)}
            metadata = {"resourceVersion": str(len(self._changes))}
        keys = sorted(key for key in items if key > after)
        if len(keys) > PAGE_MAX:
            metadata["continue"] = keys[PAGE_MAX - 1]
        return _encode({"metadata": metadata, "items": [items[key] for key in keys[:PAGE_MAX]]})

    def _send_watch(
        self, handler: _Handler, resource: str, matches: Callable[[Json], bool], version: int, epoch: int
    ) -> None:
        handler.start_response(200)
        while self._epoch == epoch:
            for changed, kind, obj in self._changes[version:]:
                version += 1
                if changed == resource and matches(obj):
                    handler.send_chunk(event(kind, {**_TYPES[resource], **obj}))
            handler.send_chunk(bookmark(resource, version))
            self._wait(lambda: self._epoch != epoch, REPEAT_S)
        handler.end_response()


class _Handler(BaseHTTPRequestHandler):
    """A handler for one GET request, with a chunked response so that the client can tell an end from a cut."""

    protocol_version = "HTTP/1.1"

    def __init__(self, respond: Callable[[_Handler], None], *arguments: Any) -> None:
        self._respond = respond
        super().__init__(*arguments)

    def do_GET(self) -> None:
        self.close_connection = True
        with contextlib.suppress(OSError):
            self._respond(self)

    def log_message(self, format: str, *args: Any) -> None:
        """Suppress the access log."""

    def start_response(self, status: int) -> None:
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()

    def send_chunk(self, data: bytes) -> None:
        if data:
            self.wfile.write(b"%x\r\n%s\r\n" % (len(data), data))

    def end_response(self) -> None:
        self.wfile.write(b"0\r\n\r\n")


def _matches(namespace: str, query: Mapping[str, str], obj: Json) -> bool:
    """Return whether an object is in the namespace and satisfies the selectors, each of which is one ``KEY=VALUE``."""
    metadata = obj["metadata"]
    label, _, value = query.get("labelSelector", "").partition("=")
    return (
        namespace in ("", metadata["namespace"])
        and query.get("fieldSelector") in (None, f"metadata.name={metadata['name']}")
        and (not label or metadata.get("labels", {}).get(label) == value)
    )


def _encode(value: Json) -> bytes:
    return json.dumps(value, ensure_ascii=False).encode() + b"\n"


def event(kind: str, obj: Json) -> bytes:
    """Return one line of a watch."""
    return _encode({"type": kind, "object": obj})


def bookmark(resource: str, version: int) -> bytes:
    """Return a bookmark as kube-apiserver 1.34 sends it: an empty object with a version and no name."""
    empty: Json = {"spec": {}, "status": {"loadBalancer": {}}}
    if resource == "endpointslices":
        empty = {"addressType": "", "endpoints": None, "ports": None}
    return event("BOOKMARK", {**_TYPES[resource], "metadata": {"resourceVersion": str(version)}, **empty})


def status(code: int, message: str) -> Json:
    """Return the Status object of an error."""
    return {"kind": "Status", "apiVersion": "v1", "status": "Failure", "message": message, "code": code}


def error(code: int, message: str) -> Fault:
    """Return an error response."""
    return Fault(code, _encode(status(code, message)))


def pod(name: str, address: str, **conditions: bool) -> Json:
    """Return an endpoint for a pod, which is ready by default."""
    return {
        "addresses": [address],
        "conditions": {"ready": True, **conditions},
        "targetRef": {"kind": "Pod", "name": name, "uid": f"uid-{name}"},
        "nodeName": "k1",
    }
