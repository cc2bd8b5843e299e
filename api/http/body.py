"""Read request bodies within limits on their size, their duration and the total size of all incomplete ones."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from typing import Final

from aiohttp import EMPTY_PAYLOAD, HttpVersion11, StreamReader, hdrs, web
from aiohttp.http_exceptions import HttpProcessingError

from discovery.api.http.problem import BadRequest, ExpectationFailed, RequestTimeout
from discovery.api.http.server import Connection, connection_of
from discovery.base import limits
from discovery.base.errors import Overloaded, TooLarge


class Upload:
    """A request body that is still arriving. ``evicted`` is set when it is aborted to free memory."""

    __slots__ = ("client", "deadline", "evicted", "size")

    def __init__(self, client: str, deadline: asyncio.Timeout) -> None:
        self.client: Final = client
        self.deadline: Final = deadline
        self.size = 0
        self.evicted = False


class Uploads:
    """All incomplete request bodies, which share one memory limit.

    Above the limit, the client with the most buffered bytes loses its largest upload. A client that leaves bodies
    unfinished therefore cannot block the uploads of others.
    """

    def __init__(self) -> None:
        self.bytes = 0
        self._active: Final[dict[Upload, None]] = {}  # oldest first

    def begin(self, client: str, deadline: asyncio.Timeout) -> Upload:
        """Track a new upload until :meth:`end`."""
        body = Upload(client, deadline)
        self._active[body] = None
        return body

    def end(self, body: Upload) -> None:
        """Stop tracking a complete or aborted upload. Idempotent."""
        if body in self._active:
            del self._active[body]
            self.bytes -= body.size

    def grow(self, body: Upload, size: int) -> None:
        """Count ``size`` more bytes of an upload. Raises Overloaded if it was evicted."""
        if not body.evicted:
            body.size += size
            self.bytes += size
        while self.bytes > limits.HTTP_BODIES_BYTES_MAX:
            self._evict(self._largest())
        if body.evicted:
            raise Overloaded(_TOO_MANY_UPLOADS)

    def _largest(self) -> Upload:
        """Return the largest upload of the client with the most buffered bytes, the oldest one in a tie."""
        by_client: Counter[str] = Counter()
        for body in self._active:
            by_client[body.client] += body.size
        [(top_client, _)] = by_client.most_common(1)
        return max((body for body in self._active if body.client == top_client), key=lambda body: body.size)

    def _evict(self, body: Upload) -> None:
        self.end(body)
        body.evicted = True
        if not body.deadline.expired():
            body.deadline.reschedule(asyncio.get_running_loop().time())


_TOO_MANY_UPLOADS: Final = "too many large uploads are in progress; retry later"


async def read_body(uploads: Uploads, request: web.BaseRequest, max_bytes: int) -> bytes:
    """Return the complete request body.

    Raises:
        TooLarge: it exceeds ``max_bytes``. ``Content-Length`` is checked before anything is read.
        RequestTimeout: it did not arrive in time.
        BadRequest: it is malformed, or the client disconnected.
        ExpectationFailed: the ``Expect`` header is not supported.
        Overloaded: it was evicted to free memory.
    """
    content = request.content
    if content is EMPTY_PAYLOAD:
        return b""
    declared = request.headers.get(hdrs.CONTENT_LENGTH)
    if declared is not None and int(declared) > max_bytes:
        raise _too_large(max_bytes)
    if not content.is_eof():
        with ReadErrors("the request body"):
            send_continue(request)
            return await _read_with_deadline(uploads, connection_of(request), content, max_bytes)
    try:
        body = content.read_nowait()
    except ConnectionError:  # aiohttp discards even a complete body when the connection is lost
        raise BadRequest("the client disconnected before the request body was read") from None
    if len(body) > max_bytes:
        raise _too_large(max_bytes)
    return body


def _too_large(max_bytes: int) -> TooLarge:
    return TooLarge(f"the body must be at most {max_bytes} bytes for this endpoint")


async def _read_with_deadline(uploads: Uploads, connection: Connection, content: StreamReader, max_bytes: int) -> bytes:
    """Read a body that has not fully arrived, within the body timeout and the shared memory limit."""
    chunks: list[bytes] = []
    deadline = asyncio.timeout(None)
    upload = uploads.begin(connection.peer, deadline)
    try:
        async with deadline:
            connection.server.expect_body(connection, deadline)
            while chunk := await content.readany():
                uploads.grow(upload, len(chunk))
                if upload.size > max_bytes:
                    raise _too_large(max_bytes)
                chunks.append(chunk)
    except TimeoutError:
        if upload.evicted:
            raise Overloaded(_TOO_MANY_UPLOADS) from None
        raise
    finally:
        connection.server.receiving.pop(connection, None)
        uploads.end(upload)
    return b"".join(chunks)


async def stream_body(request: web.BaseRequest) -> AsyncIterator[bytes]:
    """Yield the request body as it arrives. The body timeout applies to each chunk."""
    with ReadErrors("the next part of the request body"):
        send_continue(request)
        while True:
            async with asyncio.timeout(limits.HTTP_BODY_S_MAX):
                data = await request.content.readany()
            if not data:
                return
            yield data


class ReadErrors:
    """A context that converts errors while reading ``subject`` to RequestTimeout or BadRequest."""

    def __init__(self, subject: str) -> None:
        self._subject: Final = subject

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, TimeoutError):
            # aiohttp does not report an invalid chunk that arrives after the head. The body just never ends.
            rule = f"must arrive within {limits.HTTP_BODY_S_MAX:.0f} s, and any chunks must be well-formed"
            raise RequestTimeout(f"{self._subject} {rule}") from None
        if isinstance(error, ConnectionError):
            raise BadRequest("the client disconnected before the request body was complete") from None
        if isinstance(error, web.RequestPayloadError | HttpProcessingError):
            raise BadRequest(f"invalid request body: {error}") from None


def send_continue(request: web.BaseRequest) -> None:
    """Send ``100 Continue`` if the client waits for it (RFC 9110 section 10.1.1), as curl does for large uploads."""
    expect = request.headers.get(hdrs.EXPECT)
    if expect is None or request.version < HttpVersion11:
        return
    if expect.lower() != "100-continue":
        raise ExpectationFailed("only Expect: 100-continue is supported")
    if request.transport is None or request.transport.is_closing():
        raise ConnectionResetError
    request.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
