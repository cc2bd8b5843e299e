"""Mirror one Kubernetes resource: list it, watch it from that version, and list again if the version has expired.

This follows "Efficient detection of changes" in the Kubernetes API concepts: a paginated list, a watch with bookmarks,
and status 410 (or an ERROR event with that code) for an expired version. Cached objects are kept while the API server
is unreachable, because that implies nothing about the pods.
"""

from __future__ import annotations

import contextlib
import http.client
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, Protocol
from urllib.parse import urlencode, urlsplit

import msgspec

from discovery import limits
from discovery.kubernetes.kubeconfig import ApiConfig
from discovery.kubernetes.objects import TYPES, Failure, Object, Page, Resource, WatchEvent

PATHS: Final[dict[Resource, str]] = {"services": "/api/v1", "endpointslices": "/apis/discovery.k8s.io/v1"}
PAGE_SIZE: Final = 500
CONNECT_S_MAX: Final = 10.0
LIST_S_MAX: Final = 30.0
WATCH_S: Final = 60  # the API server then ends the watch, and the next one resumes from the same version
WATCH_READ_S_MAX: Final = WATCH_S + 15.0  # a server that does not even end the watch by then is hung
RETRY_S_MIN: Final = 0.2
RETRY_S_MAX: Final = 10.0

_page_decoder: Final = msgspec.json.Decoder(Page)
_event_decoder: Final = msgspec.json.Decoder(WatchEvent)
_failure_decoder: Final = msgspec.json.Decoder(Failure)


class Gone(Exception):
    """The resource version to watch from has expired (410)."""


class ApiServerError(Exception):
    """The API server returned an error or an oversized response."""


class Sink(Protocol):
    """The receiver of a reflector's objects. A scope is a namespace, or ``""`` for all."""

    def replace(self, resource: Resource, scope: str, objects: Sequence[Object]) -> None:
        """Replace all objects of a resource in a scope."""

    def put(self, obj: Object) -> None:
        """Add or update an object."""

    def delete(self, obj: Object) -> None:
        """Remove an object."""


class Reflector(threading.Thread):
    """A thread that mirrors one resource in one namespace into ``sink``.

    Args:
        namespace: ``""`` for all.
        selector: a label selector, or ``""`` for all objects.
        report: logs an error message. A repeated request error is reported once.
    """

    def __init__(
        self,
        config: ApiConfig,
        resource: Resource,
        sink: Sink,
        report: Callable[[str], None],
        *,
        namespace: str = "",
        selector: str = "",
    ) -> None:
        super().__init__(name=f"reflector-{resource}", daemon=True)
        self._config = config
        self._resource: Resource = resource
        self._sink = sink
        self._report = report
        self._scope = namespace
        namespace_path = f"/namespaces/{namespace}" if namespace else ""
        self._path = f"{PATHS[resource]}{namespace_path}/{resource}"
        self._query = {"labelSelector": selector} if selector else {}
        self._decoder = msgspec.json.Decoder(TYPES[resource])
        self._stopped = threading.Event()
        self._last_error = ""
        self._failures = 0

    def stop(self) -> None:
        """Stop after the current request. The thread is a daemon, so it need not be joined."""
        self._stopped.set()

    def run(self) -> None:
        """List and watch until stopped, retrying after errors."""
        version = ""
        while not self._stopped.is_set():
            try:
                version = self._watch(version) if version else self._list()
                self._failures, self._last_error = 0, ""
            except Gone:
                version = ""
            except (OSError, http.client.HTTPException, ApiServerError, msgspec.MsgspecError) as error:
                self._back_off(error)

    def _back_off(self, error: Exception) -> None:
        """Report the error unless it is the same as the last one, and wait with exponential backoff."""
        text = f"{self._resource}: {str(error) or type(error).__name__}; keeping the last known state and retrying"
        if text != self._last_error:
            self._report(text)
        self._last_error = text
        self._failures = min(self._failures + 1, 10)
        self._stopped.wait(min(RETRY_S_MIN * 2.0 ** (self._failures - 1), RETRY_S_MAX))

    def _list(self) -> str:
        """List all objects into the sink. Return the version to watch from."""
        objects: list[Object] = []
        token: Any = ""
        while True:
            query = {**self._query, "limit": PAGE_SIZE} | ({"continue": token} if token else {})
            with self._request(query, LIST_S_MAX) as response:
                page = _page_decoder.decode(_read_page(response))
            objects += filter(None, map(self._decode_object, page.items or ()))
            token = page.metadata.get("continue")
            if not token:
                self._sink.replace(self._resource, self._scope, objects)
                return str(page.metadata.get("resourceVersion", ""))

    def _watch(self, version: str) -> str:
        """Pass the changes after ``version`` to the sink until the watch ends. Return the last version received."""
        query = {**self._query, "watch": 1, "allowWatchBookmarks": "true", "timeoutSeconds": WATCH_S}
        with self._request({**query, "resourceVersion": version}, WATCH_READ_S_MAX) as response:
            for line in _read_lines(response):
                if self._stopped.is_set():
                    break
                version = self._on_event(_event_decoder.decode(line)) or version
        return version

    def _on_event(self, event: WatchEvent) -> str:
        if event.type == "ERROR":
            failure = _failure_decoder.decode(event.object)
            if failure.code == http.HTTPStatus.GONE:
                raise Gone
            raise ApiServerError(f"watch ended: {failure.code} {failure.message or failure.reason}")
        obj = self._decode_object(event.object)
        if obj is None:
            return ""
        if event.type in ("ADDED", "MODIFIED"):
            self._sink.put(obj)
        elif event.type == "DELETED":
            self._sink.delete(obj)
        return obj.metadata.resource_version

    def _decode_object(self, raw: msgspec.Raw) -> Object | None:
        """Decode an object. An invalid one is reported and skipped, so that it does not block the others."""
        try:
            return self._decoder.decode(raw)
        except msgspec.MsgspecError as error:
            self._report(f"{self._resource}: skipping an object that cannot be decoded: {error}")
            return None

    def _request(self, query: dict[str, Any], timeout_s: float) -> _Response:
        parts = urlsplit(self._config.url)
        connection: http.client.HTTPConnection
        if self._config.tls is not None:
            connection = http.client.HTTPSConnection(parts.netloc, timeout=CONNECT_S_MAX, context=self._config.tls)
        else:
            connection = http.client.HTTPConnection(parts.netloc, timeout=CONNECT_S_MAX)
        try:
            connection.connect()
            connection.sock.settimeout(timeout_s)
            path = f"{parts.path.rstrip('/')}{self._path}?{urlencode(query)}"
            connection.request("GET", path, headers=self._config.headers())
            return _Response(connection, _check_status(connection.getresponse()))
        except BaseException:
            connection.close()
            raise


class _Response:
    """A context manager that closes a response together with its connection."""

    def __init__(self, connection: http.client.HTTPConnection, response: http.client.HTTPResponse) -> None:
        self._connection = connection
        self._response = response

    def __enter__(self) -> http.client.HTTPResponse:
        return self._response

    def __exit__(self, *_: object) -> None:
        self._response.close()
        self._connection.close()


def _check_status(response: http.client.HTTPResponse) -> http.client.HTTPResponse:
    if response.status == http.HTTPStatus.GONE:
        raise Gone
    if response.status != http.HTTPStatus.OK:
        text = response.read(limits.KUBERNETES_LINE_BYTES_MAX).decode(errors="replace")
        with contextlib.suppress(msgspec.MsgspecError):
            text = _failure_decoder.decode(text).message or text
        raise ApiServerError(f"the API server returned {response.status}: {text[:500]}")
    return response


def _read_page(response: http.client.HTTPResponse) -> bytes:
    data = response.read(limits.KUBERNETES_PAGE_BYTES_MAX + 1)
    if len(data) > limits.KUBERNETES_PAGE_BYTES_MAX:
        raise ApiServerError(f"a list page exceeds {limits.KUBERNETES_PAGE_BYTES_MAX} bytes")
    return data


def _read_lines(response: http.client.HTTPResponse) -> Iterator[bytes]:
    while line := response.readline(limits.KUBERNETES_LINE_BYTES_MAX + 1):
        if len(line) > limits.KUBERNETES_LINE_BYTES_MAX:
            raise ApiServerError(f"a watch event exceeds {limits.KUBERNETES_LINE_BYTES_MAX} bytes")
        if not line.endswith(b"\n"):
            return  # the stream was cut inside an event; the next watch delivers it again
        if line.strip():
            yield line
