"""Encode the request of an HTTP check and parse its response, for agents and for ``discovery run``. No I/O.

Only the status and ``Location`` of a response matter. Health endpoints are often written in shell, so any line may end
with a bare LF (RFC 9112 section 2.2), and the status counts even if the rest is malformed or never ends.
"""

import re
from typing import Final

from discovery.base import limits
from discovery.base.model import Check

_STATUS_LINE: Final = re.compile(rb"HTTP/[0-9](?:\.[0-9])? +([1-5][0-9]{2})(?!\S)")  # RFC 9112 section 4
_HEAD_END: Final = re.compile(rb"\n\r?\n")
_LENGTH: Final = re.compile(rb"\nContent-Length:[ \t]*([0-9]{1,15})[ \t]*\r?\n", re.IGNORECASE)
_CHUNKED: Final = re.compile(rb"\nTransfer-Encoding:[ \t]*chunked", re.IGNORECASE)
_LOCATION: Final = re.compile(rb"\nLocation:[ \t]*([^\r\n]+)\r?\n", re.IGNORECASE)
_LAST_CHUNKS: Final = (b"\n0\r\n\r\n", b"\n0\n\n")
_BODILESS: Final = (204, 304)  # RFC 9112 section 6.3
_SWITCHING_PROTOCOLS: Final = 101
_METHODS_WITH_BODY: Final = ("POST", "PUT", "PATCH")


def encode_request(check: Check, authority: str, user_agent: str) -> bytes:
    """Encode the request of a valid check. Its headers replace the default ones of the same name."""
    given = {name.lower() for name, _ in check.headers}
    defaults = (("Host", authority), ("User-Agent", user_agent), ("Accept", "*/*"))
    headers = [*(header for header in defaults if header[0].lower() not in given), *check.headers]
    body = check.body.encode()
    if body or check.method in _METHODS_WITH_BODY:
        headers.append(("Content-Length", str(len(body))))
    lines = "".join([f"{name}: {value}\r\n" for name, value in headers])
    return f"{check.method or 'GET'} {check.path} HTTP/1.1\r\n{lines}Connection: close\r\n\r\n".encode() + body


class ResponseParser:
    """An incremental parser that skips interim responses such as Early Hints (RFC 9110 section 15.2).

    Args:
        is_head: the request's method was HEAD, so the response has no body.

    Attributes:
        status: the final status; ``None`` until its line has arrived, and if the response is not HTTP.
        is_complete: nothing more is to be read: the response has ended, is not HTTP, or has reached the size limit.
    """

    def __init__(self, *, is_head: bool = False) -> None:
        self.status: int | None = None
        self.is_complete = False
        self._is_head = is_head
        self._data = b""  # from the start of the current response
        self._head = b""  # empty until it is complete
        self._room = limits.CHECK_ANSWER_BYTES_MAX

    @property
    def has_result(self) -> bool:
        """Whether the rest of the response cannot change :attr:`status` or the target of a redirect."""
        if self.is_complete or self._head:
            return True
        return self.status is not None and not 300 <= self.status < 400

    @property
    def location(self) -> str:
        """The ``Location`` header, or an empty string."""
        match = _LOCATION.search(self._head or self._data)
        return match[1].decode("utf-8", "replace").strip() if match else ""

    def feed(self, data: bytes) -> None:
        """Add received bytes. Empty ``data`` means that the connection has ended."""
        if self.is_complete:
            return
        self._data += data[: self._room]
        self._room -= len(data)
        self.is_complete = not data or self._room <= 0
        if not self._head:
            self._parse_head()
        if self._head and self._has_body():
            self.is_complete = True

    def _parse_head(self) -> None:
        while b"\n" in self._data or self.is_complete:
            line = _STATUS_LINE.match(self._data)
            if line is None:
                self.is_complete = True
                return
            status, end = int(line[1]), _HEAD_END.search(self._data)
            if status >= 200 or status == _SWITCHING_PROTOCOLS:
                self.status, self._head = status, self._data[: end.end()] if end else b""
                return
            if end is None:
                return
            self._data = self._data[end.end() :]

    def _has_body(self) -> bool:
        """Return whether the whole body has arrived, as far as the head tells its end."""
        if self._is_head or self.status in _BODILESS:
            return True
        if length := _LENGTH.search(self._head):
            return len(self._data) >= len(self._head) + int(length[1])
        return self._data.endswith(_LAST_CHUNKS) and _CHUNKED.search(self._head) is not None
