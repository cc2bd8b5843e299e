"""A client for the JSON gateway of one etcd member (API version 3, etcd 3.4 and later)."""

import contextlib
import ssl
import time
from collections.abc import Callable, Generator, Iterator, Mapping
from http import HTTPStatus
from typing import Final

import httpx2
import msgspec

from discovery.base import limits
from discovery.integrations.syncs import source_http
from discovery.integrations.syncs.source_http import RequestFailed

PAGE_KEYS: Final = 2_000
PAGE_S_MAX: Final = 30.0
PROBE_S_MAX: Final = 3.0
_HEADERS: Final = {"Grpc-Metadata-Hasleader": "true"}  # a member without a leader refuses requests and ends watches
_REMEDIES: Final = {
    "user name is empty": "give --source-user",
    "permission denied": "give the user a role that can read the prefix",
    "commonname of client": "with authentication, etcd's gateway needs a client certificate without a common name",
    "not found": "the address must be a client URL of etcd 3.4 or later, with --enable-grpc-gateway",
    "illegal request line": "if etcd has --listen-client-http-urls, give --source those URLs",
}

Login = Callable[[], tuple[str, str] | None]
"""Returns the current user and password, if any."""


class Header(msgspec.Struct, frozen=True):
    """The state of the member that sent a response."""

    cluster_id: str = ""
    revision: int = 0


class KeyValue(msgspec.Struct, frozen=True, gc=False):
    """A key as of its last change."""

    key: bytes
    value: bytes = b""
    mod_revision: int = 0


class Page(msgspec.Struct, frozen=True):
    """The response to a range request. ``count`` includes the keys that a limit or a filter left out."""

    header: Header
    kvs: list[KeyValue] = []
    more: bool = False
    count: int = 0


class Event(msgspec.Struct, frozen=True, gc=False):
    """A change of a key."""

    kv: KeyValue
    type: str = "PUT"


class WatchResult(msgspec.Struct, frozen=True):
    """A message of a watch. It never splits the events of one revision."""

    header: Header = Header()
    events: list[Event] = []
    canceled: bool = False
    cancel_reason: str = ""
    compact_revision: int = 0


class _Problem(msgspec.Struct, frozen=True):
    message: str = ""


class _WatchMessage(msgspec.Struct, frozen=True):
    result: WatchResult | None = None
    error: _Problem = _Problem()


class _Session(msgspec.Struct, frozen=True):
    token: str


# The gateway writes 64-bit numbers as strings.
_page_decoder: Final = msgspec.json.Decoder(Page, strict=False)
_watch_decoder: Final = msgspec.json.Decoder(_WatchMessage, strict=False)
_problem_decoder: Final = msgspec.json.Decoder(_Problem)
_session_decoder: Final = msgspec.json.Decoder(_Session)


def prefix_range(prefix: str) -> dict[str, object]:
    """Return the range of the keys that start with ``prefix``, which ends with a slash."""
    return {"key": prefix.encode(), "range_end": f"{prefix[:-1]}0".encode()}


class Member:
    """The connections to one member. Any thread may use them. Every request raises :class:`RequestFailed`."""

    def __init__(self, url: str, tls: ssl.SSLContext | None, login: Login) -> None:
        self._url = url
        self._login = login
        self._token: str | None = None
        self._http = source_http.connect(tls, _HEADERS)

    def close(self) -> None:
        """Close all connections."""
        self._http.close()

    def range(self, request: Mapping[str, object], timeout_s: float) -> Page:
        """Send a linearizable range request. Log in first, and again if the token is no longer valid."""
        if self._token:
            try:
                return self._call("/v3/kv/range", request, _page_decoder, timeout_s)
            except RequestFailed as error:
                if error.status not in (HTTPStatus.UNAUTHORIZED, HTTPStatus.BAD_REQUEST):
                    raise
                self._token = None
        if self._token is None:
            self._token = self._authenticate(timeout_s)
        return self._call("/v3/kv/range", request, _page_decoder, timeout_s)

    def pages(self, keys: Mapping[str, object], revision: int, timeout_s: float) -> Iterator[list[KeyValue]]:
        """Yield all keys of a range as of ``revision``."""
        request = {**keys, "limit": PAGE_KEYS, "revision": revision}
        while True:
            page = self.range(request, timeout_s)
            yield page.kvs
            if not page.more:
                return
            if not page.kvs or (start := page.kvs[-1].key + b"\0") == request["key"]:
                raise RequestFailed(f"etcd at {self._url} returned a page that does not advance")
            request["key"] = start

    def watch(self, keys: Mapping[str, object], revision: int, idle_s: float) -> Generator[WatchResult]:
        """Yield the messages of a watch that starts at ``revision``, until none has arrived for ``idle_s``."""
        request = {"create_request": {**keys, "start_revision": revision}}
        with self._post("/v3/watch", request, idle_s) as response:
            pending, confirmed = bytearray(), False
            try:
                for chunk in response.iter_raw():
                    pending += chunk
                    if len(pending) > limits.ETCD_RESPONSE_BYTES_MAX:
                        raise source_http.ResponseTooLarge(limits.ETCD_RESPONSE_BYTES_MAX)
                    if b"\n" in chunk:
                        *lines, pending = pending.split(b"\n")
                        confirmed = True
                        yield from (self._watch_result(line) for line in lines if line.strip())
            except httpx2.ReadTimeout:
                if pending or not confirmed:
                    raise
                return
        raise RequestFailed(f"etcd at {self._url} ended the watch")

    def _watch_result(self, line: bytearray) -> WatchResult:
        message = self._decode(_watch_decoder, line)
        result = message.result
        if result is None or (result.canceled and not result.compact_revision):
            reason = result.cancel_reason if result else message.error.message
            raise RequestFailed(f"etcd at {self._url} ended the watch: {self._describe(reason)}")
        return result

    def _authenticate(self, timeout_s: float) -> str:
        """Return a token, or an empty string if none is needed."""
        if (login := self._login()) is None:
            return ""
        request = {"name": login[0], "password": login[1]}
        try:
            return self._call("/v3/auth/authenticate", request, _session_decoder, timeout_s).token
        except RequestFailed as error:
            if "authentication is not enabled" in str(error):
                return ""
            if error.status and "etcdserver:" not in str(error) and "CommonName" not in str(error):
                # The error page of a proxy may quote the request, and with it the password.
                raise RequestFailed(
                    f"cannot log in to etcd at {self._url}: status {error.status}", error.status
                ) from None
            raise

    def _call[T](self, path: str, request: object, decoder: msgspec.json.Decoder[T], timeout_s: float) -> T:
        deadline = time.monotonic() + timeout_s
        with self._post(path, request, timeout_s) as response:
            return self._decode(decoder, source_http.read_body(response, limits.ETCD_RESPONSE_BYTES_MAX, deadline))

    @contextlib.contextmanager
    def _post(self, path: str, request: object, timeout_s: float) -> Iterator[httpx2.Response]:
        """Send a request, and yield the response if its status is 200."""
        headers = {b"Authorization": self._token.encode()} if self._token else {}
        timeout = httpx2.Timeout(timeout_s, connect=min(timeout_s, PROBE_S_MAX))
        content = msgspec.json.encode(request)
        try:
            with self._http.stream(
                "POST", self._url + path, content=content, headers=headers, timeout=timeout
            ) as reply:
                if reply.status_code != HTTPStatus.OK:
                    body = source_http.read_body(reply, limits.ETCD_RESPONSE_BYTES_MAX, time.monotonic() + timeout_s)
                    text = _error_text(body)
                    reason = f"etcd at {self._url} returned {reply.status_code}: {self._describe(text)}"
                    raise RequestFailed(reason, reply.status_code)
                yield reply
        except httpx2.TimeoutException:
            raise RequestFailed(f"timed out waiting for etcd at {self._url}") from None
        except source_http.ResponseTooLarge:
            raise RequestFailed(
                f"a response of etcd at {self._url} exceeds {limits.ETCD_RESPONSE_BYTES_MAX} bytes"
            ) from None
        except source_http.FAILURES as error:
            reason = self._describe(source_http.describe_error(error, self._url))
            raise RequestFailed(f"cannot reach etcd at {self._url}: {reason}") from None

    def _decode[T](self, decoder: msgspec.json.Decoder[T], body: bytes | bytearray) -> T:
        try:
            return decoder.decode(body)
        except (ValueError, RecursionError) as error:
            raise RequestFailed(f"cannot decode the response of etcd at {self._url}: {error}") from None

    def _describe(self, text: str) -> str:
        """Return a message as one short line, without the token, and with a remedy if one is known."""
        remedy = next((f"; {remedy}" for sign, remedy in _REMEDIES.items() if sign in text.lower()), "")
        return source_http.quote(text, self._token) + remedy


def _error_text(body: bytes) -> str:
    """Return the message of an error response, which the gateway wraps once more for a watch."""
    with contextlib.suppress(ValueError, RecursionError):
        if message := _problem_decoder.decode(body).message or _watch_decoder.decode(body).error.message:
            return message
    return body[:4096].decode(errors="replace")
