"""The HTTP connections of one simulated edge.

They use a minimal protocol class, because a client library would need more CPU time than the nodes under test.
"""

import asyncio
import re
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple, cast
from urllib.parse import urlsplit

from discovery.base.credentials import client_tls

_LENGTH: Final = re.compile(rb"\r\ncontent-length: (\d+)", re.IGNORECASE)
_REVISION: Final = re.compile(rb"\r\nx-registry-revision: (\d+)", re.IGNORECASE)
_LAST_CHUNK: Final = b"\r\n0\r\n\r\n"

Receiver = Callable[[bytes], None]


class Reply(NamedTuple):
    """A response. A chunked body keeps its framing."""

    status: int
    revision: int
    body: bytes


class _Connection(asyncio.Protocol):
    """A connection with at most one outstanding request."""

    transport: asyncio.Transport
    _reply: asyncio.Future[Reply]

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)  # uvloop has its own transport classes
        self._reply = asyncio.get_running_loop().create_future()
        self._reply.cancel()
        self._buffer, self._is_streaming = b"", False  # an overloaded node may send 408 before the first request

    def send(self, request: bytes, receiver: Receiver | None) -> asyncio.Future[Reply]:
        self._reply = asyncio.get_running_loop().create_future()
        self._buffer, self._receiver, self._is_streaming = b"", receiver, False
        self.transport.write(request)
        return self._reply

    def data_received(self, data: bytes) -> None:
        if self._is_streaming and self._receiver is not None:
            self._receiver(data)
            return
        self._buffer += data
        head, end, body = self._buffer.partition(b"\r\n\r\n")
        if not end or self._reply.done():
            return
        status, length, revision = int(head[9:12]), _LENGTH.search(head), _REVISION.search(head)
        if status == 200 and self._receiver is not None:
            self._is_streaming = True
            self._receiver(body)
        elif status == 204 or (len(body) >= int(length[1]) if length else body.endswith(_LAST_CHUNK)):
            self._reply.set_result(Reply(status, int(revision[1]) if revision else 0, body))

    def connection_lost(self, exc: Exception | None) -> None:
        if not self._reply.done():
            self._reply.set_exception(ConnectionError(f"the connection has ended: {exc!r}"))


class Connections:
    """A pool of connections from one source address to one node."""

    def __init__(self, url: str, source: str, headers: Mapping[str, str]) -> None:
        self._url, self._source = urlsplit(url), source
        self._headers = {"Host": self._url.netloc, "Content-Type": "application/json", **headers}
        self._idle: list[_Connection] = []

    async def request(
        self, method: str, path: str, headers: Mapping[str, str], body: bytes = b"", receiver: Receiver | None = None
    ) -> Reply:
        """Send a request. A ``receiver`` gets the body of a 200 response until the connection ends. Raises OSError."""
        lines = "".join(f"{name}: {value}\r\n" for name, value in {**self._headers, **headers}.items())
        head = f"{method} {path} HTTP/1.1\r\n{lines}Content-Length: {len(body)}\r\n\r\n"
        connection = await self._take()
        try:
            reply = await connection.send(head.encode() + body, receiver)
        except BaseException:
            connection.transport.abort()
            raise
        self._idle.append(connection)
        return reply

    async def _take(self) -> _Connection:
        while self._idle:
            if not (connection := self._idle.pop()).transport.is_closing():
                return connection
        tls = client_tls.context().current() if self._url.scheme == "https" else None
        _, connection = await asyncio.get_running_loop().create_connection(
            _Connection, self._url.hostname or "", self._url.port or 0, ssl=tls, local_addr=(self._source, 0)
        )
        return connection

    def close(self) -> None:
        """Close the idle connections. The others end when their requests are canceled."""
        while self._idle:
            self._idle.pop().transport.abort()
