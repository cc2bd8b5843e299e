"""A minimal HTTP/1.1 client for probes.

Only the status line and ``Location`` matter, so little else is parsed. A full HTTP client costs three times as much
CPU, and an agent may run thousands of checks every few seconds (docs/decisions/024-checks.md).
"""

from __future__ import annotations

import asyncio
import re
from typing import Final, cast

from discovery import limits
from discovery.checks.urls import authority
from discovery.model import Check

_STATUS_LINE: Final = re.compile(rb"HTTP/1\.[01] ([1-5][0-9]{2})[ \r\n]")  # RFC 9112 section 4
_INTERIM: Final = re.compile(rb"(?:HTTP/1\.[01] 1(?!01)[0-9]{2}(?=[ \r]).*?\r\n\r\n)+", re.DOTALL)
_LENGTH: Final = re.compile(rb"\r\nContent-Length:[ \t]*([0-9]{1,15})[ \t]*\r\n", re.IGNORECASE)
_BODILESS: Final = re.compile(rb"HTTP/1\.[01] (?:204|304)")  # RFC 9112 section 6.3
_BLANK_LINE: Final = b"\r\n\r\n"
_CHUNKED: Final = re.compile(rb"\r\nTransfer-Encoding:[ \t]*chunked", re.IGNORECASE)
_LAST_CHUNK: Final = b"\r\n0\r\n\r\n"
_LOCATION: Final = re.compile(rb"\r\nLocation:[ \t]*([^\r\n]+)", re.IGNORECASE)
_METHODS_WITH_BODY: Final = ("POST", "PUT", "PATCH")


def encode_request(check: Check, host: str, user_agent: str) -> bytes:
    """Encode the request of a valid check. Its headers replace the default ones of the same name."""
    given = {name.lower() for name, _ in check.headers}
    defaults = (("Host", authority(check, host)), ("User-Agent", user_agent), ("Accept", "*/*"))
    headers = [*(header for header in defaults if header[0].lower() not in given), *check.headers]
    body = check.body.encode()
    if body or check.method in _METHODS_WITH_BODY:
        headers.append(("Content-Length", str(len(body))))
    lines = "".join([f"{name}: {value}\r\n" for name, value in headers])
    return f"{check.method or 'GET'} {check.path} HTTP/1.1\r\n{lines}Connection: close\r\n\r\n".encode() + body


class HttpProbe(asyncio.Protocol):
    """One request and its response.

    It reads the whole response, because some servers log an error otherwise. Other servers keep the connection open
    despite ``Connection: close``, so ``Content-Length`` and the last chunk also mark the end of the response.
    """

    def __init__(self, request: bytes) -> None:
        self._request = request
        self._done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._head = b""
        self._tail = b""
        self._received = 0
        self._end = 0

    async def response(self) -> tuple[int, str]:
        """Wait for the response, and return its status and ``Location``. Raises ValueError if it is not HTTP."""
        await self._done
        match = _STATUS_LINE.match(self._head)
        if match is None:
            raise ValueError("invalid status line")
        location = _LOCATION.search(self._head.partition(_BLANK_LINE)[0]) if match[1].startswith(b"3") else None
        return int(match[1]), location[1].decode("utf-8", "replace").strip() if location else ""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast(asyncio.Transport, transport).write(self._request)  # uvloop's transport is not a subclass

    def data_received(self, data: bytes) -> None:
        self._received += len(data)
        self._tail = (self._tail + data[-len(_LAST_CHUNK) :])[-len(_LAST_CHUNK) :]
        if not self._end:
            head = self._head + data
            interim = _INTERIM.match(head)  # skip 1xx responses such as Early Hints (RFC 9110 section 15.2)
            self._head = head[interim.end() :] if interim else head
            end = _response_length(self._head, self._request.startswith(b"HEAD "))
            self._end = end and self._received - len(self._head) + end
        last_chunk = self._tail == _LAST_CHUNK and _CHUNKED.search(self._head)
        if last_chunk or self._received >= (self._end or limits.CHECK_ANSWER_BYTES_MAX):
            self.connection_lost(None)

    def connection_lost(self, error: Exception | None) -> None:
        if not self._done.done():
            self._done.set_result(None)


def _response_length(head: bytes, bodiless: bool) -> int:
    """Return how many bytes of the response to read, or 0 if its headers are incomplete."""
    blank = head.find(_BLANK_LINE)
    if blank < 0:
        return 0
    body_start, limit = blank + len(_BLANK_LINE), limits.CHECK_ANSWER_BYTES_MAX
    if bodiless or _BODILESS.match(head):
        return body_start
    length = _LENGTH.search(head, 0, body_start)
    return min(body_start + int(length[1]), limit) if length else limit
