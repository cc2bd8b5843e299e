"""A kept connection has one task for its usual requests, and ends or goes on as aiohttp's own would."""

from __future__ import annotations

import asyncio
import gc
import re
import tomllib
import weakref
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from discovery.api.http.keepalive import Kept

PATIENCE_S = 20.0


def put(body: bytes, path: bytes = b"/", headers: bytes = b"") -> bytes:
    return b"PUT %b HTTP/1.1\r\nHost: localhost\r\n%bContent-Length: %d\r\n\r\n%b" % (path, headers, len(body), body)


class Echo:
    """One connection to a server that sends bodies back, and notes in which task."""

    protocol: Kept
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    def __init__(self) -> None:
        self.tasks: list[str] = []
        self.answers: list[weakref.ref[web.Response]] = []
        self.asked = asyncio.Event()

    async def handle(self, request: web.BaseRequest) -> web.Response:
        self.tasks.append(asyncio.current_task().get_name())
        self.asked.set()
        answer = web.Response(body=b"unread" if request.path == "/unread" else await request.read())
        self.answers.append(weakref.ref(answer))
        return answer

    async def ask(self, data: bytes = b"") -> bytes:
        self.writer.write(data)
        async with asyncio.timeout(PATIENCE_S):
            [length] = re.findall(rb"Content-Length: (\d+)", await self.reader.readuntil(b"\r\n\r\n"))
            return await self.reader.readexactly(int(length))

    async def ends(self) -> bool:
        return await asyncio.wait_for(self.reader.read(), PATIENCE_S) == b""


@pytest.fixture
async def echo() -> AsyncIterator[Echo]:
    """After its first answer."""
    made, loop = Echo(), asyncio.get_running_loop()
    made.protocol = Kept(web.Server(made.handle), loop=loop, access_log=None)
    async with await loop.create_server(lambda: made.protocol, "127.0.0.1", 0) as listener:
        made.reader, made.writer = await asyncio.open_connection(*listener.sockets[0].getsockname())
        assert await made.ask(put(b"first")) == b"first"
        made.asked.clear()
        yield made
        made.protocol.force_close()
        made.writer.close()
        await made.writer.wait_closed()


async def test_one_task_answers_more_requests_than_the_queue_of_the_parser_holds(echo: Echo) -> None:
    for number in range(100):
        assert await echo.ask(put(b"%d" % number)) == b"%d" % number
    assert len(set(echo.tasks)) == 1
    assert [await echo.ask(put(b"") + put(b"b")), await echo.ask()] == [b"", b"b"]


async def test_pipelined_requests_keep_their_order_and_let_the_loop_turn(echo: Echo) -> None:
    bodies = [b"%d" % number for number in range(100)]
    echo.writer.write(b"".join(map(put, bodies)))
    assert [await echo.ask() for _ in bodies] == bodies
    assert len(set(echo.tasks)) >= len(bodies)
    assert await echo.ask(put(b"after")) == b"after"


async def test_a_body_may_come_after_its_head(echo: Echo) -> None:
    echo.writer.write(put(b"late")[:-2])
    await echo.asked.wait()
    assert await echo.ask(b"te") == b"late"
    assert await echo.ask(put(b"after")) == b"after"
    assert echo.answers[0]() is None, "aiohttp's loop keeps what it was given last"


async def test_a_large_body_that_nobody_reads_is_passed_over(echo: Echo) -> None:
    assert await echo.ask(put(put(b"smuggled") * 30_000, b"/unread")) == b"unread"
    assert await echo.ask(put(b"after")) == b"after"


@pytest.mark.parametrize("to", [b"h2c", b"websocket"])
async def test_it_goes_on_after_an_upgrade_that_was_not_made(echo: Echo, to: bytes) -> None:
    assert await echo.ask(put(b"", headers=b"Connection: Upgrade\r\nUpgrade: %b\r\n" % to)) == b""
    assert await echo.ask(put(b"after")) == b"after"


async def test_it_ends_after_the_request_that_says_so(echo: Echo) -> None:
    assert await echo.ask(put(b"last", headers=b"Connection: close\r\n")) == b"last"
    assert await echo.ends()


async def test_it_ends_when_it_is_idle_for_too_long(echo: Echo) -> None:
    echo.protocol._keepalive_timeout = 0.05
    echo.protocol.keep_alive(True)  # forgets the timer that runs
    assert await echo.ask(put(b"last")) == b"last"
    assert await echo.ends()


async def test_its_last_answer_goes_with_the_client_and_waits_for_no_collection(echo: Echo) -> None:
    await echo.ask(put(b"last"))
    gc.disable()
    try:
        echo.writer.close()
        async with asyncio.timeout(PATIENCE_S):
            while echo.answers[-1]() is not None:
                await asyncio.sleep(0.005)
    finally:
        gc.enable()


def test_no_other_aiohttp_is_installed_with_us_than_the_one_that_is_tested() -> None:
    project = tomllib.loads((Path(__file__).parents[4] / "pyproject.toml").read_text())["project"]
    assert f"aiohttp=={aiohttp.__version__}" in project["dependencies"], "its private names change with any release"
