"""The body of a request: bounded in size, in time, and all slow ones together."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Iterator
from typing import Final

from aiohttp import EMPTY_PAYLOAD, HttpVersion11, StreamReader, hdrs, web
from aiohttp.http_exceptions import HttpProcessingError

from discovery import limits
from discovery.api.http.problem import BadRequest, ExpectationFailed, RequestTimeout
from discovery.api.http.server import Connection
from discovery.errors import Overloaded, TooLarge


class Upload:
    """One that is under way, of a client; ``crowded`` once it has to make room."""

    __slots__ = ("client", "deadline", "evicted", "size")

    def __init__(self, client: str, deadline: asyncio.Timeout) -> None:
        self.client: Final = client
        self.deadline: Final = deadline
        self.size = 0
        self.evicted = False


class Uploads:
    """All that are under way. They have one budget; beyond it who holds most of it loses his largest.

    So nobody who leaves bodies unfinished keeps others from sending theirs.
    """

    def __init__(self) -> None:
        self.bytes = 0
        self._active: Final[dict[Upload, None]] = {}  # oldest first

    def begin(self, client: str, deadline: asyncio.Timeout) -> Upload:
        """One more is under way, until :meth:`end`."""
        body = Upload(client, deadline)
        self._active[body] = None
        return body

    def end(self, body: Upload) -> None:
        """It is whole, or given up; once is enough."""
        if body in self._active:
            del self._active[body]
            self.bytes -= body.size

    def grow(self, body: Upload, size: int) -> None:
        """More of it has come. Raises Overloaded: it has to make room."""
        if not body.evicted:
            body.size += size
            self.bytes += size
        while self.bytes > limits.HTTP_BODIES_BYTES_MAX:
            self._evict(self._largest())
        if body.evicted:
            raise Overloaded(_TOO_MANY_UPLOADS)

    def _largest(self) -> Upload:
        """Of the client that holds most; the oldest of several."""
        held: Counter[str] = Counter()
        for body in self._active:
            held[body.client] += body.size
        [(greediest, _)] = held.most_common(1)
        return max((body for body in self._active if body.client == greediest), key=lambda body: body.size)

    def _evict(self, body: Upload) -> None:
        self.end(body)
        body.evicted = True
        if not body.deadline.expired():
            body.deadline.reschedule(asyncio.get_running_loop().time())


_TOO_MANY_UPLOADS: Final = "too many large requests are under way"


async def read_body(bodies: Uploads, request: web.BaseRequest, max_bytes: int) -> bytes:
    """The whole body, at most ``most`` bytes.

    Raises:
        TooLarge: by ``Content-Length`` before a byte is read, else while it streams in.
        RequestTimeout, BadRequest, ExpectationFailed, Overloaded: as they say.
    """
    content = request.content
    if content is EMPTY_PAYLOAD:
        return b""
    declared = request.headers.get(hdrs.CONTENT_LENGTH)
    if declared is not None and int(declared) > max_bytes:
        raise _too_large(max_bytes)
    if not content.is_eof():
        return await _stream(bodies, request, max_bytes)
    body = content.read_nowait()
    if len(body) > max_bytes:
        raise _too_large(max_bytes)
    return body


def _too_large(most: int) -> TooLarge:
    return TooLarge(f"the body must be at most {most} bytes here")


async def _stream(bodies: Uploads, request: web.BaseRequest, most: int) -> bytes:
    """The body of a slow or large request, against a deadline; all such bodies together have one budget."""
    connection = request.protocol
    assert isinstance(connection, Connection)
    with translate_read_errors("a body"):
        send_continue(request)
        return await _read_with_deadline(bodies, connection, request.content, most)


async def _read_with_deadline(bodies: Uploads, connection: Connection, content: StreamReader, most: int) -> bytes:
    chunks: list[bytes] = []
    deadline = asyncio.timeout(None)
    body = bodies.begin(connection.peer, deadline)
    try:
        async with deadline:
            connection.server.expect_body(connection, deadline)
            while chunk := await content.readany():
                bodies.grow(body, len(chunk))
                if body.size > most:
                    raise _too_large(most)
                chunks.append(chunk)
    except TimeoutError:
        if body.evicted:
            raise Overloaded(_TOO_MANY_UPLOADS) from None
        raise
    finally:
        connection.server.receiving.pop(connection, None)
        bodies.end(body)
    return b"".join(chunks)


@contextlib.contextmanager
def translate_read_errors(what: str) -> Iterator[None]:
    """Say in our words what may go wrong while ``what`` arrives. Raises RequestTimeout, BadRequest."""
    try:
        yield
    except TimeoutError:
        raise RequestTimeout(f"{what} must arrive within {limits.HTTP_BODY_S_MAX:.0f} s") from None
    except ConnectionError:
        raise BadRequest("the client went away before its body was whole") from None
    except (web.RequestPayloadError, HttpProcessingError) as error:
        raise BadRequest(f"the body is not what its headers promise: {error}") from None


def send_continue(request: web.BaseRequest) -> None:
    """Ask for the body when the client waits to be asked (RFC 9110 section 10.1.1); large uploads by curl do."""
    expect = request.headers.get(hdrs.EXPECT)
    if expect is None or request.version < HttpVersion11:
        return
    if expect.lower() != "100-continue":
        raise ExpectationFailed("only Expect: 100-continue is understood")
    if request.transport is None or request.transport.is_closing():
        raise ConnectionResetError
    request.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
