"""List, watch and write one Kubernetes resource. Every failure is raised as an ApiServerError."""

import contextlib
from collections.abc import Callable, Iterator, Mapping
from http import HTTPStatus
from typing import Any, Final

import httpx2
import msgspec

from discovery.base import limits
from discovery.base.kubernetes.credentials import CredentialError
from discovery.base.kubernetes.transport import (
    ApiConfig,
    ApiServerError,
    InvalidResponse,
    Transport,
    split_events,
)
from discovery.base.text import printable
from discovery.integrations.syncs.kubernetes.objects import KINDS, Resource

PAGE_SIZE: Final = 500
PAGE_S_MAX: Final = 30.0
WRITE_S_MAX: Final = 10.0
WATCH_GRACE_S: Final = 15.0  # a server that has not ended a watch this long after its timeoutSeconds is hung
MESSAGE_CHARS_MAX: Final = 500

Item = Mapping[str, Any]


class _ListMetadata(msgspec.Struct, rename="camel"):
    resource_version: str | None = None
    next_page: str | None = msgspec.field(name="continue", default=None)


class _Page(msgspec.Struct):
    items: list[dict[str, Any]]  # not typed, because one invalid object would fail its whole page
    metadata: _ListMetadata = msgspec.field(default_factory=_ListMetadata)


class _Event(msgspec.Struct):
    type: str
    object: dict[str, Any]


class _Metadata(msgspec.Struct, rename="camel"):
    """The fields of an event's object whose types a caller of ``watch`` may rely on."""

    name: str | None = None
    namespace: str | None = None
    resource_version: str | None = None
    labels: dict[str, str] | None = None
    annotations: dict[str, str] | None = None


msgspec.json.Decoder(_Metadata)  # prepares the type; its first use is not thread-safe
_decode_page: Final = msgspec.json.Decoder(_Page).decode
_decode_event: Final = msgspec.json.Decoder(_Event).decode


class ResourceClient:
    """A client for one resource in one namespace.

    Args:
        namespace: ``""`` for all.
        selector: a label selector as in kubectl, or ``""`` for all objects.
        on_watch: called when the server has accepted a watch.
    """

    def __init__(
        self,
        config: ApiConfig,
        resource: Resource,
        namespace: str,
        selector: str,
        *,
        page_s_max: float | None = None,
        on_watch: Callable[[], None] = lambda: None,
    ) -> None:
        self._transport = Transport(config)
        self._path = _path(resource, namespace)
        self._selector = {"labelSelector": selector} if selector else {}
        self._page_s_max = page_s_max or PAGE_S_MAX
        self._on_watch = on_watch

    def list[T](self, decode: Callable[[Item], T | None], name: str = "") -> tuple[list[T], str]:
        """Return the decoded objects, or only the one with this name, and the version to watch from."""
        params = self._selector | {"limit": str(PAGE_SIZE)}
        if name:
            params["fieldSelector"] = f"metadata.name={name}"
        objects: list[T] = []
        with _translated_errors():
            while True:
                page = _decode_page(self._transport.request("GET", self._path, self._page_s_max, params))
                objects += [obj for item in page.items if (obj := decode(item)) is not None]
                if not page.metadata.next_page:
                    break
                params["continue"] = page.metadata.next_page
            if not page.metadata.resource_version:
                raise ValueError("resourceVersion is missing")
            return objects, page.metadata.resource_version

    def watch(self, version: str, timeout_s: int) -> Iterator[tuple[str, Item]]:
        """Yield the type and the object of each event after ``version``, until the server ends this one request."""
        params = self._selector | {
            "watch": "true",
            "allowWatchBookmarks": "true",
            "resourceVersion": version,
            "timeoutSeconds": str(timeout_s),
        }
        with (
            _translated_errors(),
            self._transport.stream("GET", self._path, timeout_s + WATCH_GRACE_S, params) as chunks,
        ):
            self._on_watch()
            yield from map(_parse_event, split_events(chunks, limits.KUBERNETES_LINE_BYTES_MAX))


def write(config: ApiConfig, method: str, resource: Resource, namespace: str, name: str, body: Item) -> None:
    """Create (POST), replace (PUT) or delete an object."""
    path = _path(resource, namespace) + ("" if method == "POST" else f"/{name}")
    params = {} if method == "DELETE" else {"fieldManager": "discovery", "fieldValidation": "Strict"}
    with _translated_errors():
        Transport(config).request(method, path, WRITE_S_MAX, params, body)


def lacks_namespace(config: ApiConfig, namespace: str) -> bool:
    """Return whether the API server says that a namespace does not exist. It may refuse to tell."""
    try:
        with _translated_errors():
            Transport(config).request("GET", f"/api/v1/namespaces/{namespace}", WRITE_S_MAX)
    except ApiServerError as error:
        return error.status == HTTPStatus.NOT_FOUND
    return False


def _path(resource: Resource, namespace: str) -> str:
    version = KINDS[resource][0]
    group = f"/apis/{version}" if "/" in version else f"/api/{version}"
    return f"{group}/namespaces/{namespace}/{resource}" if namespace else f"{group}/{resource}"


def _parse_event(line: bytes) -> tuple[str, Item]:
    """Return the type and the object of a watch event. Raises ApiServerError if the event reports an error."""
    event = _decode_event(line)
    item = event.object
    if event.type == "ERROR":  # the object is a Status
        code = int(item.get("code") or 0)
        raise ApiServerError(f"the watch failed with {code}: {item.get('message') or item.get('reason')}", code)
    msgspec.convert(item.get("metadata"), _Metadata)  # only to validate it
    return event.type, item


@contextlib.contextmanager
def _translated_errors() -> Iterator[None]:
    """Turn any exception into an ApiServerError whose text is one short, printable line."""
    try:
        yield
    except Exception as cause:  # also whatever a caller's `decode` raises for a malformed object
        error = _translate(cause)
        raise type(error)(printable(str(error)[:MESSAGE_CHARS_MAX]), error.status) from cause


def _translate(error: Exception) -> ApiServerError:
    if isinstance(error, ApiServerError):
        return error
    if isinstance(error, httpx2.TimeoutException):
        return ApiServerError("timed out waiting for the API server")
    if isinstance(error, httpx2.TransportError):
        return ApiServerError(f"connection to the API server failed: {str(error) or type(error).__name__}")
    if isinstance(error, CredentialError):
        return ApiServerError(str(error))
    return InvalidResponse(f"cannot decode the API server's response: {str(error) or type(error).__name__}")
