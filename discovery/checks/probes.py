"""The tries themselves: one connection each, to an address that was judged before, without a name to resolve.

Whatever is at the other end, a try ends within its time, reads a bounded number of bytes, keeps none of them, follows
no redirect and raises nothing: it says for people what was wrong, in words of our own.

Of an HTTP answer only the first line counts, so that is all that is read with care: a whole client costs a node three
times as much, and thousands of checks are the node's business every few seconds (docs/decisions/024-checks.md).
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
INVALID_RESPONSE: Final = "the answer is not what the protocol allows"
PATH_CHARS_MAX: Final = 200
"""Of a path, in what is said of a failure: a thousand of these must fit in one command, or none of them is written."""
_STATUS_LINE: Final = re.compile(rb"HTTP/1\.[01] ([1-5][0-9]{2})[ \r\n]")  # RFC 9112 section 4
_INTERIM: Final = re.compile(rb"(?:HTTP/1\.[01] 1(?!01)[0-9]{2}(?=[ \r]).*?\r\n\r\n)+", re.DOTALL)
_LENGTH: Final = re.compile(rb"\r\nContent-Length:[ \t]*([0-9]{1,15})[ \t]*\r\n", re.IGNORECASE)
_BODILESS: Final = re.compile(rb"HTTP/1\.[01] (?:204|304)")  # RFC 9112 section 6.3
_BLANK_LINE: Final = b"\r\n\r\n"


class Prober:
    """Tries checks for a node, whose id is told to HTTP servers."""

    def __init__(self, node: str) -> None:
        self._headers: Final = (
            f"User-Agent: discovery/{__version__} (health check by {node})\r\nAccept: */*\r\nConnection: close\r\n\r\n"
        )

    async def attempt(self, check: Check, address: str) -> str:
        """Try once. Returns what was wrong, or nothing."""
        try:
            async with asyncio.timeout(check.timeout_ms / 1000):
                fault = await self._probe(check, address)
        except TimeoutError:
            fault = f"no answer within {check.timeout_ms / 1000:g} s"
        except OSError as error:
            fault = os.strerror(error.errno).lower() if error.errno else "the connection failed"
        except ValueError:
            fault = INVALID_RESPONSE
        return f"{check.type} {join_address(address, check.port)}{_truncate(check.path)}: {fault}" if fault else ""

    async def _probe(self, check: Check, address: str) -> str:
        if check.type == "grpc":
            from discovery.checks import grpc_health  # not at the head: only who has such checks pays for HTTP/2

            return await grpc_health.ask(address, check.port, check.service)
        talk = _HttpProbe(self._request(check, address)) if check.type == "http" else _TcpProbe()
        transport, _ = await asyncio.get_running_loop().create_connection(lambda: talk, address, check.port)
        try:
            return await talk.failure
        finally:
            transport.close()

    def _request(self, check: Check, address: str) -> bytes:
        return f"GET {check.path} HTTP/1.1\r\nHost: {join_address(address, check.port)}\r\n{self._headers}".encode()


def _truncate(path: str) -> str:
    return path if len(path) <= PATH_CHARS_MAX else path[:PATH_CHARS_MAX] + "…"


class _TcpProbe(asyncio.Protocol):
    """Whether somebody accepts a connection."""

    def __init__(self) -> None:
        self.failure: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Where nobody listens, the kernel may connect a local port to itself."""
        alone = transport.get_extra_info("sockname") == transport.get_extra_info("peername")
        self.finish(REFUSED if alone else "")

    def finish(self, fault: str) -> None:
        """The first word counts."""
        if not self.failure.done():
            self.failure.set_result(fault)


class _HttpProbe(_TcpProbe):
    """The status of an answer, once that is whole: some servers complain otherwise.

    Others leave the connection open whatever we ask, so the end is where ``Content-Length`` says.
    """

    def __init__(self, request: bytes) -> None:
        super().__init__()
        self._request = request
        self._head = b""
        self._received = 0
        self._end = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast(asyncio.Transport, transport).write(self._request)  # uvloop's is not derived from it

    def data_received(self, data: bytes) -> None:
        self._received += len(data)
        if not self._end:
            head = self._head + data
            before = _INTERIM.match(head)  # early hints and the like (RFC 9110 section 15.2)
            self._head = head[before.end() :] if before else head
            end = _response_length(self._head)
            self._end = end and self._received - len(self._head) + end
        if self._received >= (self._end or limits.CHECK_ANSWER_BYTES_MAX):
            self.finish(self._evaluate())

    def connection_lost(self, error: Exception | None) -> None:
        self.finish(self._evaluate())

    def _evaluate(self) -> str:
        found = _STATUS_LINE.match(self._head)
        if found is None:
            return INVALID_RESPONSE
        status = int(found[1])
        if 200 <= status < 300:
            return ""
        return f"answered {status}{', and redirects are not followed' if 300 <= status < 400 else ''}"


def _response_length(head: bytes) -> int:
    """After how many bytes an answer is whole, or long enough; 0: its head is not."""
    blank = head.find(_BLANK_LINE)
    if blank < 0:
        return 0
    begin, most = blank + len(_BLANK_LINE), limits.CHECK_ANSWER_BYTES_MAX
    if _BODILESS.match(head):
        return begin
    length = _LENGTH.search(head, 0, begin)
    return min(begin + int(length[1]), most) if length else most
