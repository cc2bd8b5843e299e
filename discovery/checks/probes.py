"""TCP, HTTP and gRPC probes. Each makes one connection to an IP address that the allowlist has approved.

Whatever the target does, a probe ends within its timeout, reads a bounded number of bytes, stores none of them and
follows no redirect. It reports a failure as a message that contains no text from the target, and does not raise.

Only the status line of an HTTP response matters, so little else is parsed. A full HTTP client costs three times as much
CPU, and a node may run thousands of checks every few seconds (docs/decisions/024-checks.md).
"""

from __future__ import annotations

import asyncio
import os
import re
from typing import Final, cast

from discovery import __version__, limits
from discovery.config.validation import join_address
from discovery.model import Check

REFUSED: Final = "connection refused"
INVALID_RESPONSE: Final = "invalid response"
PATH_CHARS_MAX: Final = 200
"""Limit for the path in a failure message. One Raft command must hold a thousand such messages."""
_STATUS_LINE: Final = re.compile(rb"HTTP/1\.[01] ([1-5][0-9]{2})[ \r\n]")  # RFC 9112 section 4
_INTERIM: Final = re.compile(rb"(?:HTTP/1\.[01] 1(?!01)[0-9]{2}(?=[ \r]).*?\r\n\r\n)+", re.DOTALL)
_LENGTH: Final = re.compile(rb"\r\nContent-Length:[ \t]*([0-9]{1,15})[ \t]*\r\n", re.IGNORECASE)
_BODILESS: Final = re.compile(rb"HTTP/1\.[01] (?:204|304)")  # RFC 9112 section 6.3
_BLANK_LINE: Final = b"\r\n\r\n"


class Prober:
    """The prober of one node. It sends the node's ID to HTTP servers in ``User-Agent``."""

    def __init__(self, node: str) -> None:
        self._headers: Final = (
            f"User-Agent: discovery/{__version__} (health check by {node})\r\nAccept: */*\r\nConnection: close\r\n\r\n"
        )

    async def attempt(self, check: Check, address: str) -> str:
        """Run one probe. Return the failure message, or an empty string if it passed."""
        try:
            async with asyncio.timeout(check.timeout_ms / 1000):
                failure = await self._probe(check, address)
        except TimeoutError:
            failure = f"timed out after {check.timeout_ms / 1000:g} s"
        except OSError as error:
            failure = os.strerror(error.errno).lower() if error.errno else "connection failed"
        except ValueError:
            failure = INVALID_RESPONSE
        return f"{check.type} {join_address(address, check.port)}{_truncate(check.path)}: {failure}" if failure else ""

    async def _probe(self, check: Check, address: str) -> str:
        if check.type == "grpc":
            from discovery.checks import grpc_health  # imported late, so that only nodes with gRPC checks load h2

            return await grpc_health.ask(address, check.port, check.service)
        protocol = _HttpProbe(self._request(check, address)) if check.type == "http" else _TcpProbe()
        transport, _ = await asyncio.get_running_loop().create_connection(lambda: protocol, address, check.port)
        try:
            return await protocol.failure
        finally:
            transport.close()

    def _request(self, check: Check, address: str) -> bytes:
        return f"GET {check.path} HTTP/1.1\r\nHost: {join_address(address, check.port)}\r\n{self._headers}".encode()


def _truncate(path: str) -> str:
    return path if len(path) <= PATH_CHARS_MAX else path[:PATH_CHARS_MAX] + "…"


class _TcpProbe(asyncio.Protocol):
    """A probe that passes if the connection is accepted."""

    def __init__(self) -> None:
        self.failure: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Pass, unless the kernel connected the local port to itself, which can happen when nothing listens on it."""
        self_connected = transport.get_extra_info("sockname") == transport.get_extra_info("peername")
        self.finish(REFUSED if self_connected else "")

    def finish(self, failure: str) -> None:
        """Set the result. Only the first call has an effect."""
        if not self.failure.done():
            self.failure.set_result(failure)


class _HttpProbe(_TcpProbe):
    """A probe that passes on a 2xx status.

    It reads the whole response first, because some servers log an error otherwise. Other servers keep the connection
    open despite ``Connection: close``, so ``Content-Length`` also marks the end of the response.
    """

    def __init__(self, request: bytes) -> None:
        super().__init__()
        self._request = request
        self._head = b""
        self._received = 0
        self._end = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast(asyncio.Transport, transport).write(self._request)  # uvloop's transport is not a subclass

    def data_received(self, data: bytes) -> None:
        self._received += len(data)
        if not self._end:
            head = self._head + data
            interim = _INTERIM.match(head)  # skip 1xx responses such as Early Hints (RFC 9110 section 15.2)
            self._head = head[interim.end() :] if interim else head
            end = _response_length(self._head)
            self._end = end and self._received - len(self._head) + end
        if self._received >= (self._end or limits.CHECK_ANSWER_BYTES_MAX):
            self.finish(self._evaluate())

    def connection_lost(self, error: Exception | None) -> None:
        self.finish(self._evaluate())

    def _evaluate(self) -> str:
        match = _STATUS_LINE.match(self._head)
        if match is None:
            return INVALID_RESPONSE
        status = int(match[1])
        if 200 <= status < 300:
            return ""
        return f"status {status}{' (redirects are not followed)' if 300 <= status < 400 else ''}"


def _response_length(head: bytes) -> int:
    """Return how many bytes of the response to read, or 0 if its headers are incomplete."""
    blank = head.find(_BLANK_LINE)
    if blank < 0:
        return 0
    body_start, limit = blank + len(_BLANK_LINE), limits.CHECK_ANSWER_BYTES_MAX
    if _BODILESS.match(head):
        return body_start
    length = _LENGTH.search(head, 0, body_start)
    return min(body_start + int(length[1]), limit) if length else limit
