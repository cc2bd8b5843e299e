"""Following one resource of an API server: list, then watch from there, list again when the past is gone.

Source: Kubernetes API concepts, "Efficient detection of changes": a list in pages, a watch from its resourceVersion
with bookmarks, and 410 (or an ERROR with that code) when that version is no longer kept. What was seen stays in force
while the API server is away: it says nothing about the pods.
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
WATCH_S: Final = 60  # then the API server ends the watch, and the next goes on where it ended
WATCH_READ_S_MAX: Final = WATCH_S + 15.0  # a server that does not even end its watch is hung
RETRY_S_MIN: Final = 0.2
RETRY_S_MAX: Final = 10.0

_page_decoder: Final = msgspec.json.Decoder(Page)
_event_decoder: Final = msgspec.json.Decoder(WatchEvent)
_failure_decoder: Final = msgspec.json.Decoder(Failure)


class Gone(Exception):
    """The version to watch from is no longer kept (410)."""


class ApiServerError(Exception):
    """The API server's answer is no success; the text says what it said."""


class Sink(Protocol):
    """Who is told. A scope is a namespace, or ``""`` for all."""

    def replace(self, resource: Resource, scope: str, objects: Sequence[Object]) -> None:
        """All there are, at once."""

    def put(self, one: Object) -> None:
        """One is new or has changed."""

    def delete(self, one: Object) -> None:
        """One is gone."""


class Reflector(threading.Thread):
    """Keeps ``sink`` told of one resource in one namespace.

    Args:
        namespace: ``""`` for all.
        selector: a label selector, ``""`` for all.
        say: takes each trouble as a sentence for people, once.
    """

    def __init__(
        self,
        access: ApiConfig,
        resource: Resource,
        sink: Sink,
        say: Callable[[str], None],
        *,
        namespace: str = "",
        selector: str = "",
    ) -> None:
        super().__init__(name=f"follow-{resource}", daemon=True)
        self._config = access
        self._resource: Resource = resource
        self._sink = sink
        self._report = say
        self._scope = namespace
        within = f"/namespaces/{namespace}" if namespace else ""
        self._path = f"{PATHS[resource]}{within}/{resource}"
        self._query = {"labelSelector": selector} if selector else {}
        self._decoder = msgspec.json.Decoder(TYPES[resource])
        self._stopped = threading.Event()
        self._last_error = ""
        self._failures = 0

    def stop(self) -> None:
        """End after the request that is under way; the thread is a daemon and need not be waited for."""
        self._stopped.set()

    def run(self) -> None:
        """The thread."""
        version = ""
        while not self._stopped.is_set():
            try:
                version = self._watch(version) if version else self._list()
                self._failures, self._last_error = 0, ""
            except Gone:
                version = ""
            except (OSError, http.client.HTTPException, ApiServerError, msgspec.MsgspecError) as problem:
                self._back_off(problem)

    def _back_off(self, problem: Exception) -> None:
        """Say it once and wait; what was seen stays in force."""
        text = f"{self._resource}: {problem or type(problem).__name__}; what is known stays, trying again"
        if text != self._last_error:
            self._report(text)
        self._last_error = text
        self._failures = min(self._failures + 1, 10)
        self._stopped.wait(min(RETRY_S_MIN * 2.0 ** (self._failures - 1), RETRY_S_MAX))

    def _list(self) -> str:
        """Tell the sink all there are. Returns the version to watch from."""
        found: list[Object] = []
        more: Any = ""
        while True:
            query = {**self._query, "limit": PAGE_SIZE} | ({"continue": more} if more else {})
            with self._request(query, LIST_S_MAX) as response:
                page = _page_decoder.decode(_read_page(response))
            found += filter(None, map(self._decode_object, page.items or ()))
            more = page.metadata.get("continue")
            if not more:
                self._sink.replace(self._resource, self._scope, found)
                return str(page.metadata.get("resourceVersion", ""))

    def _watch(self, version: str) -> str:
        """Tell the sink what changes after ``version`` until the watch ends. Returns the version reached."""
        query = {**self._query, "watch": 1, "allowWatchBookmarks": "true", "timeoutSeconds": WATCH_S}
        with self._request({**query, "resourceVersion": version}, WATCH_READ_S_MAX) as response:
            for line in _read_lines(response):
                if self._stopped.is_set():
                    break
                version = self._on_event(_event_decoder.decode(line)) or version
        return version

    def _on_event(self, notice: WatchEvent) -> str:
        if notice.type == "ERROR":
            failure = _failure_decoder.decode(notice.object)
            if failure.code == http.HTTPStatus.GONE:
                raise Gone
            raise ApiServerError(f"watch ended: {failure.code} {failure.message or failure.reason}")
        one = self._decode_object(notice.object)
        if one is None:
            return ""
        if notice.type in ("ADDED", "MODIFIED"):
            self._sink.put(one)
        elif notice.type == "DELETED":
            self._sink.delete(one)
        return one.metadata.resource_version

    def _decode_object(self, raw: msgspec.Raw) -> Object | None:
        """An object; one that is none is said and passed over, so that it stops nothing."""
        try:
            return self._decoder.decode(raw)
        except msgspec.MsgspecError as problem:
            self._report(f"{self._resource}: an object cannot be read and is passed over: {problem}")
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
    """A response that closes its connection, whose socket the response alone keeps open otherwise."""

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
        raise ApiServerError(f"the API server says {response.status}: {text[:500]}")
    return response


def _read_page(response: http.client.HTTPResponse) -> bytes:
    data = response.read(limits.KUBERNETES_PAGE_BYTES_MAX + 1)
    if len(data) > limits.KUBERNETES_PAGE_BYTES_MAX:
        raise ApiServerError(f"a page of more than {limits.KUBERNETES_PAGE_BYTES_MAX} bytes")
    return data


def _read_lines(response: http.client.HTTPResponse) -> Iterator[bytes]:
    while line := response.readline(limits.KUBERNETES_LINE_BYTES_MAX + 1):
        if len(line) > limits.KUBERNETES_LINE_BYTES_MAX:
            raise ApiServerError(f"a line of more than {limits.KUBERNETES_LINE_BYTES_MAX} bytes")
        if not line.endswith(b"\n"):
            return  # cut off within an object: the next watch brings it whole
        if line.strip():
            yield line
