"""Answers that are bytes already, with their head: most clients get theirs so, in one write."""

from __future__ import annotations

import time
from collections.abc import Mapping
from email.utils import formatdate
from http import HTTPStatus
from typing import Final, TypeGuard

from aiohttp import HttpVersion11, hdrs, web
from aiohttp.client_exceptions import ClientConnectionResetError

_STATUS_LINES: Final = {status.value: f"HTTP/1.1 {status.value} {status.phrase}\r\n" for status in HTTPStatus}


class RawResponse(web.StreamResponse):
    """A response that is there already as bytes, with its head; without bytes it was written before."""

    def __init__(self, data: bytes = b"", status: int = 200) -> None:
        # Of what the base class would lay out nothing is asked for, and a heartbeat would pay for it.
        self.data = data
        self._status = status
        self._keep_alive = True

    async def prepare(self, request: web.BaseRequest) -> None:
        """Write it."""
        transport = request.transport
        if transport is None or transport.is_closing():
            raise ClientConnectionResetError("the client went away")
        if self.data:
            transport.write(self.data)

    async def write_eof(self, data: bytes = b"") -> None:
        """Nothing is left to write."""


def is_keep_alive(request: web.BaseRequest) -> bool:
    """Whether the client speaks HTTP/1.1 and keeps its connection: then no header depends on the request."""
    return request.version == HttpVersion11 and request.keep_alive


def is_shareable(request: web.BaseRequest) -> bool:
    """Whether the answer to a request may be that to another one, byte for byte."""
    return request.method == "GET" and is_keep_alive(request)


def has_bytes_body(response: web.StreamResponse) -> TypeGuard[web.Response]:
    """Whether all of an answer is there."""
    return isinstance(response, web.Response) and isinstance(response.body, bytes)


class RawEncoder:
    """Makes whole answers, whose headers hold nothing that a client chose.

    Args:
        usual: headers that every answer carries, and that never change.
    """

    def __init__(self, usual: Mapping[str, str]) -> None:
        self._common_lines: Final = _header_lines(usual)
        self._second = 0
        self._date = ""

    def _date_line(self) -> str:
        """The line of ``Date``: made once a second, as aiohttp does it."""
        second = int(time.time())
        if second != self._second:
            self._second, self._date = second, f"Date: {formatdate(second, usegmt=True)}\r\n"
        return self._date

    def head_prefix(self, status: int, headers: Mapping[str, str]) -> str:
        """The head of an answer with these headers, for :meth:`json`."""
        return f"{_STATUS_LINES[status]}{_header_lines(headers)}{self._common_lines}"

    def json(self, begun: str, status: int, body: bytes | None) -> RawResponse:
        """The answer that begins so, with the headers of its body, if it has one."""
        if body is None:
            return RawResponse(f"{begun}{self._date_line()}\r\n".encode(), status)
        of_body = f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n"
        return RawResponse(f"{begun}{self._date_line()}{of_body}".encode() + body, status)

    def encode(self, response: web.Response) -> RawResponse:
        """An answer that was made for aiohttp, with a body of bytes."""
        body = response.body
        assert isinstance(body, bytes)
        response.headers[hdrs.CONTENT_LENGTH] = str(len(body))
        head = f"{_STATUS_LINES[response.status]}{_header_lines(response.headers)}{self._date_line()}\r\n"
        return RawResponse(head.encode() + body, response.status)


def _header_lines(headers: Mapping[str, str]) -> str:
    return "".join([f"{name}: {value}\r\n" for name, value in headers.items()])
