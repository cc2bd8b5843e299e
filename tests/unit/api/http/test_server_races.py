"""An error response must not depend on how a request is split into packets, or on a pause of the server."""

import asyncio
import socket
import time
from collections.abc import AsyncIterator
from typing import Any

import pytest

from discovery.api.http import server as server_module
from discovery.api.http.body import read_body
from discovery.base import limits
from harness.waiting import until

CHUNKED = b"PUT /api/v1/kv/a HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n"
PUT = b"PUT /api/v1/kv/a HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: 2\r\n\r\n"
DEADLINE_S = 0.2


@pytest.fixture
async def peer(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[socket.socket]:
    """A blocking socket, which can send while the server's loop is paused."""
    monkeypatch.setattr(server_module, "SWEEP_S", 0.02)
    with socket.socket() as opened:
        opened.settimeout(20)
        yield opened


async def connect(peer: socket.socket, client: Any, head: bytes = b"") -> None:
    peer.connect(("127.0.0.1", client.port))
    peer.sendall(head)
    await until(lambda: client.server.receiving if head else client.server.awaiting_head)


async def response(peer: socket.socket) -> bytes:
    """Read until the server closes, and check that it did not reset the connection."""
    data = await asyncio.to_thread(lambda: b"".join(iter(lambda: peer.recv(65_536), b"")))
    assert peer.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == 0
    assert data.count(b"HTTP/1.") == 1
    return data


@pytest.mark.parametrize(
    ("before", "after", "status"),
    [(b"", CHUNKED + b"zz\r\n", b"400"), (b"", PUT + b"ab", b"200"), (PUT, b"ab", b"200")],
    ids=["invalid chunk", "head", "body"],
)
async def test_server_pause_does_not_count_against_the_client(
    client: Any, peer: socket.socket, monkeypatch: pytest.MonkeyPatch, before: bytes, after: bytes, status: bytes
) -> None:
    monkeypatch.setattr(limits, "HTTP_HEADER_S_MAX", DEADLINE_S)
    monkeypatch.setattr(limits, "HTTP_BODY_S_MAX", DEADLINE_S)
    await connect(peer, client, before)
    loop = asyncio.get_running_loop()

    def pause() -> None:
        """Runs after the loop has polled its sockets, so that expired timers come before the next poll."""
        loop.remove_writer(peer.fileno())
        peer.sendall(after)
        time.sleep(DEADLINE_S + 0.05)

    loop.add_writer(peer.fileno(), pause)
    assert (await response(peer)).split()[1] == status


@pytest.mark.parametrize("path", [b"/api/v1/kv/a", b"/v1/kv/a"])
@pytest.mark.parametrize("body", [b"zz\r\n", b"1\r\na\r\nzz\r\n", b"1\r\nabc\r\n"])
async def test_invalid_chunk_in_a_later_packet_times_out_and_writes_nothing(
    client: Any, registry: Any, peer: socket.socket, caplog: Any, monkeypatch: Any, path: bytes, body: bytes
) -> None:
    monkeypatch.setattr(limits, "HTTP_BODY_S_MAX", DEADLINE_S)
    await connect(peer, client, CHUNKED.replace(b"/api/v1/kv/a", path))
    peer.sendall(body + b"\r\n0\r\n\r\n")
    reply = await asyncio.to_thread(peer.recv, 65_536)
    assert reply.split()[1] == b"408"
    assert b"chunks must be well-formed" in reply
    assert registry.store.revision == 0
    assert not caplog.records


@pytest.mark.parametrize(("head", "status"), [(CHUNKED + b"zz\r\n", b"400"), (b"GET /", b"431")], ids=["400", "431"])
async def test_client_that_is_still_sending_receives_the_error(
    client: Any, peer: socket.socket, head: bytes, status: bytes
) -> None:
    await connect(peer, client)
    peer.sendall(head + b"x" * 20_000)
    await until(lambda: not client.server.connection_count)
    await asyncio.to_thread(peer.sendall, b"x" * 8_000_000)
    assert (await response(peer)).split()[1] == status


@pytest.mark.parametrize("limit", ["HTTP_LINGER_S_MAX", "HTTP_LINGERING_MAX"])
async def test_rejected_connection_does_not_stay_open(
    client: Any, peer: socket.socket, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(limits, "HTTP_LINGER_S_MAX", 600.0)
    monkeypatch.setattr(limits, limit, 0)
    await connect(peer, client)
    peer.sendall(b"GET\r\n\r\n")
    await until(lambda: not client.server.connections)
    assert not client.server.lingering


@pytest.mark.parametrize("data", [b"GET\r\n\r\n", b"\x16\x03\x01\x02\x00", CHUNKED + b"zz\r\n"])
async def test_malformed_request_is_not_logged_as_an_internal_error(
    client: Any, peer: socket.socket, caplog: pytest.LogCaptureFixture, data: bytes
) -> None:
    await connect(peer, client)
    peer.sendall(data)
    assert (await response(peer)).split()[1] == b"400"
    peer.close()
    await until(lambda: not client.server.connections)
    assert not caplog.records


async def test_disconnect_after_a_complete_body_is_not_an_internal_error(
    client: Any, peer: socket.socket, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A write can wait, as for its authorization, before it reads a body that has already arrived."""
    waiting = asyncio.Event()

    async def read_after_the_disconnect(*arguments: Any) -> bytes:
        waiting.set()
        await until(lambda: not client.server.connection_count)
        return await read_body(*arguments)

    monkeypatch.setattr("discovery.api.dispatch.read_body", read_after_the_disconnect)
    await connect(peer, client)
    peer.sendall(PUT + b"ab")
    await until(waiting.is_set)
    peer.close()
    counted = await until(lambda: client.server.app.dispatcher.counters.requests)
    assert [status for _, _, status in counted] == [400]
    assert not caplog.records


@pytest.mark.parametrize("last_request", [PUT + b"ab", b"junk\r\n\r\n"], ids=["body", "malformed"])
async def test_closed_connection_leaves_no_reference_cycle(
    client: Any, peer: socket.socket, freed: Any, last_request: bytes
) -> None:
    await connect(peer, client)
    peer.sendall(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
    assert (await asyncio.to_thread(peer.recv, 65_536)).startswith(b"HTTP/1.1 200")
    peer.sendall(last_request)
    await response(peer)
    peer.close()
    await freed(lambda item: isinstance(item, server_module.Connection))


@pytest.mark.parametrize("rest", [b"1\r\na\r\n0\r\n\r\n", b""], ids=["complete", "abandoned"])
async def test_chunked_request_leaves_no_reference_cycle(
    client: Any, peer: socket.socket, freed: Any, rest: bytes
) -> None:
    await connect(peer, client, CHUNKED)
    if rest:
        peer.sendall(rest)
        await asyncio.to_thread(peer.recv, 65_536)
    peer.close()
    await freed(lambda item: isinstance(item, server_module.Connection))


@pytest.mark.parametrize("gives_up", [True, False], ids=["client closes", "timeout"])
async def test_invalid_chunks_leave_no_reference_cycle(
    client: Any, peer: socket.socket, freed: Any, monkeypatch: pytest.MonkeyPatch, gives_up: bool
) -> None:
    """aiohttp queues a parse error for each packet, and each error keeps its packet."""
    monkeypatch.setattr(limits, "HTTP_BODY_S_MAX", 60 if gives_up else DEADLINE_S)
    await connect(peer, client, CHUNKED)
    for _ in range(3):
        peer.sendall(b"zz\r\n")
        await asyncio.sleep(0.01)
    if not gives_up:
        assert (await asyncio.to_thread(peer.recv, 65_536)).startswith(b"HTTP/1.1 408")
    peer.close()
    await freed(lambda item: isinstance(item, server_module.Connection))


async def test_body_timeout_leaves_no_reference_cycle(
    client: Any, peer: socket.socket, freed: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "HTTP_BODY_S_MAX", DEADLINE_S)
    monkeypatch.setattr(limits, "HTTP_LINGER_S_MAX", 0.3)
    await connect(peer, client, PUT)
    assert (await asyncio.to_thread(peer.recv, 65_536)).startswith(b"HTTP/1.1 408")
    peer.close()
    await freed(lambda item: isinstance(item, server_module.Connection))
