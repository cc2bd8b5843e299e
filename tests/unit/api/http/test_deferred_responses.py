"""Small responses are written together in the next loop iteration, and nothing overtakes or drops them."""

import asyncio
import contextlib
import re
import socket
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest
from aiohttp import web

from discovery.api.http.raw_response import RawResponse
from discovery.api.http.server import Connection
from discovery.base import limits
from discovery.base.errors import Overloaded
from harness.waiting import until

GET = b"GET /api/v1/namespaces HTTP/1.1\r\nHost: localhost\r\n\r\n"
LAST = b"GET /missing HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"


@pytest.fixture
async def peers(client: Any) -> AsyncIterator[list[socket.socket]]:
    """Blocking sockets, whose requests reach the server in one loop iteration."""
    with contextlib.ExitStack() as stack:
        opened = [stack.enter_context(socket.create_connection(("127.0.0.1", client.port), 20)) for _ in range(3)]
        await until(lambda: len(client.server.awaiting_head) == len(opened))
        yield opened


async def statuses(peer: socket.socket) -> list[int]:
    """Return the status of each response until the server closes the connection."""
    data = await asyncio.to_thread(lambda: b"".join(iter(lambda: peer.recv(65_536), b"")))
    return [int(status) for status in re.findall(rb"HTTP/1\.1 (\d+)", data)]


def after_each_handler(monkeypatch: pytest.MonkeyPatch, action: Callable[[Connection], object]) -> None:
    finish = Connection.finish_response

    async def finish_and_act(connection: Connection, *arguments: Any) -> tuple[web.StreamResponse, bool]:
        result = await finish(connection, *arguments)
        action(connection)
        return result

    monkeypatch.setattr(Connection, "finish_response", finish_and_act)


async def test_responses_are_written_after_all_handlers_of_an_iteration(
    peers: list[socket.socket], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "READ_TURN_S_MAX", 60)  # on a busy machine, the later reads would have to wait
    steps: list[str] = []
    after_each_handler(monkeypatch, lambda _: steps.append("handler"))
    monkeypatch.setattr(RawResponse, "send", lambda *_: steps.append("write"))
    for peer in peers:
        peer.sendall(GET)
    await until(lambda: len(steps) == 6)
    assert steps == ["handler"] * 3 + ["write"] * 3


async def test_pipelined_request_does_not_overtake_a_response(peers: list[socket.socket]) -> None:
    """From Python 3.12, aiohttp starts the next handler in the same iteration."""
    peers[0].sendall(GET + GET + LAST)
    assert await statuses(peers[0]) == [200, 200, 404]


@pytest.mark.parametrize(
    ("close", "expected"),
    [
        (Connection.drop, [200]),
        (Connection.force_close, [200]),
        (lambda connection: connection.reject(Overloaded("too many connections")), [200, 503]),
        (lambda connection: connection.eof_received() or connection.transport.close(), [200]),
    ],
    ids=["evicted", "closed", "rejected", "end of input"],
)
async def test_closing_does_not_drop_a_response(
    peers: list[socket.socket],
    monkeypatch: pytest.MonkeyPatch,
    close: Callable[[Connection], object],
    expected: list[int],
) -> None:
    after_each_handler(monkeypatch, close)
    peers[0].sendall(GET)
    assert await statuses(peers[0]) == expected


async def test_request_that_arrives_just_before_a_shutdown_gets_its_response(
    client: Any, peers: list[socket.socket], monkeypatch: pytest.MonkeyPatch
) -> None:
    parse = Connection.parse
    monkeypatch.setattr(Connection, "parse", lambda *arguments: parse(*arguments) or client.server.pre_shutdown())
    peers[0].sendall(GET)
    assert await statuses(peers[0]) == [200]
