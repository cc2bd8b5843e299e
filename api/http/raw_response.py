"""Responses that are serialized in advance, head included, and sent with one write. Most clients get these."""

import asyncio
import time
from collections.abc import Mapping
from email.utils import formatdate
from http import HTTPStatus
from typing import Final, TypeGuard

from aiohttp import ClientConnectionResetError, HttpVersion11, hdrs, web

_STATUS_LINES: Final = {status.value: f"HTTP/1.1 {status.value} {status.phrase}\r\n" for status in HTTPStatus}
_JSON_RESPONSE: Final = b"%b%bContent-Type: application/json\r\nContent-Length: %d\r\n\r\n%b"


class RawResponse(web.StreamResponse):
    """A serialized response. Without ``data``, it stands for a response that was already written.

    It has none of the state from which aiohttp builds a head, such as ``headers``.
    """

    status = 200  # plain attributes replace the properties of the base class
    keep_alive = True

    def __init__(self, data: bytes = b"", status: int = 200) -> None:
        self.data = data
        self.status = status

    def force_close(self) -> None:
        """Close the connection after this response."""
        self.keep_alive = False

    def send(self, transport: asyncio.Transport | None) -> bool:
        """Write the complete response. Return false if the client is gone."""
        if transport is None or transport.is_closing():
            return False
        if self.data:
            transport.write(self.data)
        return True

    async def prepare(self, request: web.BaseRequest) -> None:
        """Write the complete response."""
        if not self.send(request.transport):
            raise ClientConnectionResetError("the client disconnected")

    async def write_eof(self, data: bytes = b"") -> None:
        """Do nothing: :meth:`prepare` has written everything."""


def is_keep_alive(request: web.BaseRequest) -> bool:
    """Return whether the request is HTTP/1.1 with keep-alive. No response header then depends on the request."""
    return request.version == HttpVersion11 and request.keep_alive


def is_shareable(request: web.BaseRequest) -> bool:
    """Return whether the request may get the same response bytes as another one."""
    return request.method == "GET" and request.version == HttpVersion11 and request.keep_alive


def has_bytes_body(response: web.StreamResponse) -> TypeGuard[web.Response]:
    """Return whether the complete body is in memory."""
    return type(response) is web.Response and isinstance(response.body, bytes)


def body_of(response: web.StreamResponse) -> bytes:
    """Return the body of a response that is neither streamed nor already written."""
    if isinstance(response, RawResponse):
        return response.data.partition(b"\r\n\r\n")[2]
    assert isinstance(response, web.Response)
    assert isinstance(response.body, bytes)
    return response.body


class RawEncoder:
    """A serializer of responses. It does not escape headers, so they must not contain client input.

    Args:
        common: constant headers of every response.
    """

    def __init__(self, common: Mapping[str, str]) -> None:
        self._common_lines: Final = _header_lines(common)
        self._second = 0.0
        self._date = b""

    def _date_line(self) -> bytes:
        """Return the ``Date`` header. Like aiohttp, format it once a second."""
        second = time.time() // 1
        if second != self._second:
            self._second, self._date = second, f"Date: {formatdate(second, usegmt=True)}\r\n".encode()
        return self._date

    def head_prefix(self, status: int, headers: Mapping[str, str]) -> bytes:
        """Return the status line, ``headers`` and the common headers, for :meth:`json`."""
        return f"{_STATUS_LINES[status]}{_header_lines(headers)}{self._common_lines}".encode()

    def json(self, prefix: bytes, status: int, body: bytes | None) -> RawResponse:
        """Complete ``prefix`` with the date and, if there is one, the JSON body."""
        if body is None:
            return RawResponse(b"%b%b\r\n" % (prefix, self._date_line()), status)
        return RawResponse(_JSON_RESPONSE % (prefix, self._date_line(), len(body), body), status)

    def encode(self, response: web.Response) -> RawResponse:
        """Serialize an aiohttp response whose body is bytes."""
        body = response.body
        assert isinstance(body, bytes)
        response.headers[hdrs.CONTENT_LENGTH] = str(len(body))
        head = f"{_STATUS_LINES[response.status]}{_header_lines(response.headers)}"
        return RawResponse(b"%b%b\r\n%b" % (head.encode(), self._date_line(), body), response.status)


def _header_lines(headers: Mapping[str, str]) -> str:
    return "\r\n".join([*map(": ".join, headers.items()), ""])
