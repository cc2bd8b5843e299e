"""Send large read responses in chunks, within :mod:`.read_budget` and at the pace of each client.

A body counts once against ``limits.READ_BODIES_BYTES_MAX``, however many clients receive it. At that limit, stalled
clients are disconnected. If that frees too little, the new read is rejected before its first byte, so a client that
keeps reading never gets a truncated body.
"""

import contextlib
from collections.abc import Iterator
from typing import Final

import msgspec
from aiohttp import web

from discovery.api.http import read_budget
from discovery.api.http.problem import ReadRejected
from discovery.api.http.server import Connection, connection_of
from discovery.base import limits

SINGLE_WRITE_BYTES: Final = 64 * 1024  # a transport buffers this much without pausing
CHUNK_BYTES: Final = 128 * 1024  # uvloop writes this much synchronously, so the time counts against the budget


def is_large(response: web.StreamResponse) -> bool:
    """Return whether ``response`` has a complete body that is too large for a single write."""
    body = response.body if type(response) is web.Response else None
    return isinstance(body, bytes) and len(body) > SINGLE_WRITE_BYTES


@contextlib.contextmanager
def aborting_on_error(request: web.BaseRequest) -> Iterator[None]:
    """Abort the connection if the block fails, so that a stream does not look complete and no error follows it."""
    try:
        yield
    except BaseException:
        if request.transport is not None:
            request.transport.abort()
        raise


class _Body(msgspec.Struct):
    """A response body and the connections that it is being sent to."""

    data: bytes
    receivers: set[Connection]


class Transfers:
    """The large responses that a node is sending.

    Attributes:
        size: bytes of all distinct bodies.
    """

    def __init__(self) -> None:
        self._bodies: Final[dict[bytes, _Body]] = {}
        self.size = 0

    async def send(self, request: web.BaseRequest, response: web.StreamResponse) -> web.StreamResponse:
        """Send a response for which :func:`is_large` holds, and return it as sent. Raises ReadRejected."""
        connection = connection_of(request)
        assert isinstance(response, web.Response)
        assert isinstance(response.body, bytes)
        stream = web.StreamResponse(status=response.status, headers=response.headers)
        stream.content_length = len(response.body)
        with self._reserved(response.body, connection) as data, contextlib.suppress(ConnectionError):
            response.body = None  # may be a duplicate of data
            writer = await stream.prepare(request)
            assert writer is not None
            for chunk in _chunks(data):
                await read_budget.checkpoint()
                await stream.write(chunk)
                await writer.drain()
        return stream

    @contextlib.contextmanager
    def _reserved(self, data: bytes, connection: Connection) -> Iterator[bytes]:
        """Count ``data`` within the block, and yield the one copy of it that all its receivers use."""
        body = self._bodies.get(data)
        if body is None:
            self._make_space(len(data), connection.peer)
            body = self._bodies[data] = _Body(data, set())
            self.size += len(data)
        del data
        body.receivers.add(connection)
        connection.in_transfer = True
        try:
            yield body.data
        finally:
            connection.in_transfer = False
            self._release(body, connection)

    def _release(self, body: _Body, connection: Connection) -> None:
        if connection in body.receivers:
            body.receivers.remove(connection)
            if not body.receivers:
                del self._bodies[body.data]
                self.size -= len(body.data)

    def _make_space(self, size: int, client: str) -> None:
        if self._fits(size, client):
            return
        for body in list(self._bodies.values()):
            if all(connection.is_stalled() for connection in body.receivers):
                for connection in list(body.receivers):
                    connection.server.refused += 1
                    connection.drop()
                    self._release(body, connection)
        if not self._fits(size, client):
            raise ReadRejected("too many large responses are being sent; retry later or use another node")

    def _fits(self, size: int, client: str) -> bool:
        """Return whether one more body fits. A client that holds half of the space gets no more."""
        limit = limits.READ_BODIES_BYTES_MAX
        if self._bodies and self.size + min(size, limit // 2) > limit:
            return False
        own = (
            data for data, body in self._bodies.items() if all(receiver.peer == client for receiver in body.receivers)
        )
        return self.size < limit // 2 or sum(map(len, own)) < limit // 2


def _chunks(data: bytes) -> Iterator[bytes | memoryview]:
    """Split ``data``. The last chunks are copies: a view left in the transport would keep all of it in memory."""
    for start in range(0, len(data), CHUNK_BYTES):
        end = start + CHUNK_BYTES
        yield memoryview(data)[start:end] if end + SINGLE_WRITE_BYTES < len(data) else data[start:end]
