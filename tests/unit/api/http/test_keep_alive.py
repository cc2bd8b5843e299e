"""A keep-alive connection serves one request after another, however they are split into packets."""

import asyncio
import re
import weakref
from collections.abc import AsyncIterator
from typing import Any

import pytest
from aiohttp import web

from discovery.api.http.server import Connection, Server
from discovery.base import limits
from harness.waiting import until

TIMEOUT_S = 20.0
CHUNKED = b"PUT / HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n"


def put(body: bytes, path: bytes = b"/", headers: bytes = b"") -> bytes:
    return b"PUT %b HTTP/1.1\r\nHost: localhost\r\n%bContent-Length: %d\r\n\r\n%b" % (path, headers, len(body), body)


class Echo:
    """One connection to a server that responds with the request body."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    def __init__(self) -> None:
        self.server = Server(self.handle, self.raw_problem, self)
        self.responses: list[weakref.ref[web.Response]] = []
        self.handler_started = asyncio.Event()

    def raw_problem(self, error: Any) -> bytes:
        return b"HTTP/1.1 %d \r\nContent-Length: 5\r\n\r\nerror" % error.status

    async def handle(self, request: web.BaseRequest) -> web.Response:
        self.handler_started.set()
        response = web.Response(body=b"unread" if request.path == "/unread" else await request.read())
        self.responses.append(weakref.ref(response))
        return response

    async def send(self, data: bytes = b"") -> bytes:
        """Send ``data`` and return the body of the next response."""
        self.writer.write(data)
        async with asyncio.timeout(TIMEOUT_S):
            [length] = re.findall(rb"Content-Length: (\d+)", await self.reader.readuntil(b"\r\n\r\n"))
            return await self.reader.readexactly(int(length))

    async def is_closed(self) -> bool:
        return await asyncio.wait_for(self.reader.read(), TIMEOUT_S) == b""

    @property
    def connection(self) -> Connection:
        [connection] = self.server.peers["127.0.0.1"]
        return connection


@pytest.fixture
async def echo(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Echo]:
    """A connection after its first response. The parameter is the idle timeout."""
    monkeypatch.setattr(limits, "HTTP_IDLE_S_MAX", getattr(request, "param", limits.HTTP_IDLE_S_MAX))
    echo = Echo()
    async with await asyncio.get_running_loop().create_server(echo.server, "127.0.0.1", 0) as listener:
        echo.reader, echo.writer = await asyncio.open_connection(*listener.sockets[0].getsockname())
        assert await echo.send(put(b"first")) == b"first"
        echo.handler_started.clear()
        yield echo
        echo.writer.close()
        await echo.writer.wait_closed()
        await echo.server.shutdown(0.1)


async def test_pipelined_requests_keep_their_order(echo: Echo) -> None:
    """There are more of them than fit in aiohttp's queue, and together they exceed the size limit of one head."""
    bodies = [b"%0200d" % number for number in range(100)]
    echo.writer.write(b"".join(map(put, bodies)))
    assert [await echo.send() for _ in bodies] == bodies
    assert await echo.send(put(b"after")) == b"after"


async def test_body_may_arrive_after_its_head(echo: Echo) -> None:
    echo.writer.write(put(b"late")[:-2])
    await echo.handler_started.wait()
    assert await echo.send(b"te") == b"late"
    assert await echo.send(put(b"after")) == b"after"


@pytest.mark.parametrize("split", [0, 10, put(b"x" * 50_000).index(b"\r\n\r\n") + 2])
async def test_body_does_not_count_against_the_head_limit(echo: Echo, split: int) -> None:
    """Both packets arrive in the same loop iteration, before aiohttp starts the request."""
    request = put(b"x" * 50_000)
    echo.connection.data_received(request[:split])
    echo.connection.data_received(request[split:])
    assert not echo.connection.is_idle()
    assert await echo.send() == b"x" * 50_000
    assert not echo.server.awaiting_head


@pytest.mark.parametrize("data", [b"\r\n\r\n", b"PRI * HTTP/2.0\r\n\r\n"], ids=["empty lines", "HTTP/2 preface"])
async def test_blank_line_does_not_always_complete_a_head(echo: Echo, data: bytes) -> None:
    """The parser waits for more. The connection must not count as busy, which would protect it from eviction."""
    echo.writer.write(data)
    await until(lambda: echo.server.awaiting_head)
    assert echo.connection.is_idle()


@pytest.mark.parametrize("pipelined", [b"", put(b"before")], ids=["alone", "pipelined"])
async def test_chunked_body_may_arrive_byte_by_byte(echo: Echo, pipelined: bytes) -> None:
    echo.writer.write(pipelined + CHUNKED + b"2")
    if pipelined:
        assert await echo.send() == b"before"
    for byte in b";a=b\r\n\r\n\r\n1\r\nc\r\n0\r\nX-Trailer: d\r\n\r\n":
        await asyncio.sleep(0.001)
        echo.writer.write(bytes([byte]))
    assert await echo.send() == b"\r\nc"
    assert await echo.send(put(b"after")) == b"after"


async def test_unread_body_is_discarded_and_ends_the_connection(echo: Echo) -> None:
    assert await echo.send(put(put(b"smuggled") * 30_000, b"/unread")) == b"unread"
    assert await echo.is_closed()


@pytest.mark.parametrize("protocol", [b"h2c", b"websocket"])
async def test_connection_continues_after_a_declined_upgrade(echo: Echo, protocol: bytes) -> None:
    assert await echo.send(put(b"", headers=b"Connection: Upgrade\r\nUpgrade: %b\r\n" % protocol)) == b""
    assert await echo.send(put(b"after")) == b"after"


async def test_connection_close_header_ends_the_connection(echo: Echo) -> None:
    assert await echo.send(put(b"last", headers=b"Connection: close\r\n")) == b"last"
    assert await echo.is_closed()


@pytest.mark.parametrize("echo", [1.0], indirect=True)
async def test_idle_connection_times_out(echo: Echo) -> None:
    assert await echo.is_closed()


async def test_idle_connection_does_not_keep_its_last_response(echo: Echo, freed: Any) -> None:
    await echo.send(put(b"last"))
    await freed(lambda item: item is echo.responses[-1]())


async def test_resume_requests_does_not_override_a_pause_by_aiohttp(echo: Echo) -> None:
    connection, transport = echo.connection, echo.connection.transport
    connection.pause_requests()
    assert not transport.is_reading()
    connection.resume_requests()
    assert transport.is_reading()
    transport.pause_reading()
    connection.pause_requests()
    connection.resume_requests()
    assert not transport.is_reading()
    transport.resume_reading()
