"""Responses that are serialized in advance, head included, and sent with one write. Most clients get these."""

from __future__ import annotations

import time
from collections.abc import Mapping
from email.utils import formatdate
from http import HTTPStatus
from typing import Final, TypeGuard

from aiohttp import ClientConnectionResetError, HttpVersion11, hdrs, web

_STATUS_LINES: Final = {status.value: f"HTTP/1.1 {status.value} {status.phrase}\r\n" for status in HTTPStatus}


class RawResponse(web.StreamResponse):
    """A serialized response. Without ``data``, it stands for a response that was already written."""

    _close_after = False

    def __init__(self, data: bytes = b"", status: int = 200) -> None:
        super().__init__(status=status)
        self.data = data

    @property
    def keep_alive(self) -> bool:
        """True unless :meth:`force_close` was called."""
        return not self._close_after

    def force_close(self) -> None:
        """Close the connection after this response."""
        self._close_after = True

    async def prepare(self, request: web.BaseRequest) -> None:
        """Write the complete response."""
        transport = request.transport
        if transport is None or transport.is_closing():
            raise ClientConnectionResetError("the client disconnected")
        if self.data:
            transport.write(self.data)

    async def write_eof(self, data: bytes = b"") -> None:
        """Do nothing: :meth:`prepare` has written everything."""


def is_keep_alive(request: web.BaseRequest) -> bool:
    """Return whether the request is HTTP/1.1 with keep-alive. No response header then depends on the request."""
    return request.version == HttpVersion11 and request.keep_alive


def is_shareable(request: web.BaseRequest) -> bool:
    """Return whether the request may get the same response bytes as another one."""
    return request.method == "GET" and is_keep_alive(request)


def has_bytes_body(response: web.StreamResponse) -> TypeGuard[web.Response]:
    """Return whether the complete body is in memory."""
    return isinstance(response, web.Response) and isinstance(response.body, bytes)


class RawEncoder:
    """A serializer of responses. It does not escape headers, so they must not contain client input.

    Args:
        common: constant headers of every response.
    """

    def __init__(self, common: Mapping[str, str]) -> None:
        self._common_lines: Final = _header_lines(common)
        self._second = 0
        self._date = ""

    def _date_line(self) -> str:
        """Return the ``Date`` header. Like aiohttp, format it once a second."""
        second = int(time.time())
        if second != self._second:
            self._second, self._date = second, f"Date: {formatdate(second, usegmt=True)}\r\n"
        return self._date

    def head_prefix(self, status: int, headers: Mapping[str, str]) -> str:
        """Return the status line, ``headers`` and the common headers, for :meth:`json`."""
        return f"{_STATUS_LINES[status]}{_header_lines(headers)}{self._common_lines}"

    def json(self, prefix: str, status: int, body: bytes | None) -> RawResponse:
        """Complete ``prefix`` with the date and, if there is one, the JSON body."""
        if body is None:
            return RawResponse(f"{prefix}{self._date_line()}\r\n".encode(), status)
        content_headers = f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n"
        return RawResponse(f"{prefix}{self._date_line()}{content_headers}".encode() + body, status)

    def encode(self, response: web.Response) -> RawResponse:
        """Serialize an aiohttp response whose body is bytes."""
        body = response.body
        assert isinstance(body, bytes)
        response.headers[hdrs.CONTENT_LENGTH] = str(len(body))
        head = f"{_STATUS_LINES[response.status]}{_header_lines(response.headers)}{self._date_line()}\r\n"
        return RawResponse(head.encode() + body, response.status)


def _header_lines(headers: Mapping[str, str]) -> str:
    return "".join([f"{name}: {value}\r\n" for name, value in headers.items()])
