"""Slow, greedy and malformed clients are limited in time, number and memory, and other clients are still served."""

import asyncio
import contextlib
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest

from discovery.api.http import server as server_module
from discovery.base import limits
from harness.waiting import until

Dial = Callable[..., Awaitable[tuple[asyncio.StreamReader, asyncio.StreamWriter]]]
PROBLEM = b"Content-Type: application/problem+json"
GET = b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"


@pytest.fixture(autouse=True)
def _short(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HTTP_HEADER_S_MAX", 0.15)
    monkeypatch.setattr(limits, "HTTP_BODY_S_MAX", 0.15)
    monkeypatch.setattr(limits, "HTTP_LINGER_S_MAX", 0.15)
    monkeypatch.setattr(server_module, "SWEEP_S", 0.02)


@pytest.fixture
async def dial(client: Any) -> AsyncIterator[Dial]:
    """A function that opens a connection and sends bytes. The connections are closed after the test."""
    writers = []

    async def opened(data: bytes = b"", source: str = "127.0.0.1") -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection("127.0.0.1", client.port, local_addr=(source, 0))
        writers.append(writer)
        writer.write(data)
        return reader, writer

    yield opened
    for writer in writers:
        writer.close()
        with contextlib.suppress(ConnectionError):
            await writer.wait_closed()


async def read_until_closed(reader: asyncio.StreamReader) -> bytes:
    """Return everything received until the server closes the connection."""
    try:
        return await asyncio.wait_for(reader.read(), 10)
    except ConnectionError:
        return b""


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03", 400),
        (b"GET\r\n\r\n", 400),
        (b"GET / HTTP/9.9\r\n\r\n", 400),
        (b"BREW /coffee HTTP/1.1\r\nHost: localhost\r\n\r\n", 400),
        (b"GET /healthz HTTP/1.1\r\n\r\n", 400),
        (b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nHost: localhost\r\n\r\n", 400),
        (b"GET /healthz HTTP/1.1\r\nHost : localhost\r\n\r\n", 400),
        (b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nX: a\x00b\r\n\r\n", 400),
        (b"PUT /api/v1/kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: -1\r\n\r\n", 400),
        (b"PUT /api/v1/kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nab", 400),
        (
            b"PUT /api/v1/kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n"
            b"0\r\n\r\nGET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n",
            400,
        ),
        (b"PUT /api/v1/kv/a HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n", 400),
        (b"GET /" + b"a" * 9000 + b" HTTP/1.1\r\nHost: localhost\r\n\r\n", 431),
        (b"GET / HTTP/1.1\r\nHost: localhost\r\nX: " + b"a" * 9000 + b"\r\n\r\n", 431),
        (b"GET / HTTP/1.1\r\nHost: localhost\r\n" + b"X: a\r\n" * 100 + b"\r\n", 431),
        (b"GET http://evil.example/healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n", 403),
        (b"GET http://[::1/healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n", 400),
        (b"GET /healthz#x HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n", 400),
        (b"GET http://127.0.0.1/healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n", 200),
        (b"GET /healthz HTTP/1.0\r\n\r\n", 200),
        (b"PUT /api/v1/kv/a HTTP/1.1\r\nHost: localhost\r\nExpect: tea\r\nContent-Length: 5\r\n\r\n", 417),
    ],
)
@pytest.mark.parametrize("earlier_requests", [0, 2])
async def test_invalid_request_gets_a_problem_and_closes_the_connection(
    client: Any, dial: Dial, sent: bytes, status: int, earlier_requests: int
) -> None:
    first, *more = [GET.replace(b"Connection: close\r\n", b"")] * earlier_requests + [sent]
    reader, writer = await dial(first)
    for request in more:
        await reader.readuntil(b'{"status":"ok"}')
        writer.write(request)
    response = await read_until_closed(reader)
    assert response.startswith((b"HTTP/1.1 %d " % status, b"HTTP/1.0 %d " % status)), response
    if status != 200:
        assert PROBLEM in response
        assert b"X-Registry-Node: n1" in response
        assert b"nosniff" in response
    assert response.count(b"HTTP/1.") == 1
    assert (await client.request("GET", "/healthz")).revision == 0


@pytest.mark.parametrize("line", [b"GET /healthz", b"GET /healthz HTTP/0.9", b"PUT /api/v1/kv/a HTTP/2.0"])
async def test_unsupported_http_version_is_400(client: Any, line: bytes) -> None:
    response = await client.raw(line + b"\r\nHost: localhost\r\nConnection: close\r\n\r\n")
    assert b" 400 Bad Request" in response.partition(b"\r\n")[0]
    assert PROBLEM in response
    assert (await client.request("GET", "/healthz")).revision == 0


async def test_incomplete_head_is_408(client: Any, dial: Dial) -> None:
    for sent in (b"", b"GET /healthz HT", b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nX-Slow: "):
        reader, writer = await dial(sent)
        response = await read_until_closed(reader)
        assert response.startswith(b"HTTP/1.1 408 ")
        assert PROBLEM in response
        writer.close()


async def test_trickling_does_not_extend_the_head_timeout(client: Any, dial: Dial) -> None:
    reader, writer = await dial(b"GET /healthz HTTP/1.1\r\n")

    async def trickle() -> None:
        while not reader.at_eof():
            writer.write(b"X: a\r\n")
            await asyncio.sleep(0.02)

    started = time.monotonic()
    trickling = asyncio.create_task(trickle())
    assert (await read_until_closed(reader)).startswith(b"HTTP/1.1 408 ")
    assert time.monotonic() - started < 20
    trickling.cancel()


async def test_head_timeout_does_not_apply_to_idle_connections(client: Any, dial: Dial) -> None:
    reader, writer = await dial(GET.replace(b"Connection: close\r\n", b""))
    assert (await reader.readuntil(b'{"status":"ok"}')).startswith(b"HTTP/1.1 200 ")
    await asyncio.sleep(0.25)
    writer.write(GET)
    assert (await read_until_closed(reader)).startswith(b"HTTP/1.1 200 ")


async def test_head_timeout_does_not_apply_to_a_read_that_waits_to_be_parsed(
    client: Any, dial: Dial, monkeypatch: pytest.MonkeyPatch
) -> None:
    read = GET.replace(b"/healthz", b"/api/v1/namespaces")
    monkeypatch.setattr(limits, "READ_ARRIVALS_MAX", 0)
    held, _ = await dial(read)
    silent, _ = await dial()
    assert (await read_until_closed(silent)).startswith(b"HTTP/1.1 408 ")
    monkeypatch.setattr(limits, "READ_ARRIVALS_MAX", 1)
    await dial(read)  # reaches the limit, so the next iteration parses the held read
    assert (await read_until_closed(held)).startswith(b"HTTP/1.1 200 ")


async def test_head_timeout_applies_to_later_requests(client: Any, dial: Dial) -> None:
    reader, writer = await dial(GET.replace(b"Connection: close\r\n", b""))
    await reader.readuntil(b'{"status":"ok"}')
    writer.write(b"GET /hea")
    assert (await read_until_closed(reader)).startswith(b"HTTP/1.1 408 ")


async def test_oversized_head_is_431(client: Any, dial: Dial, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HTTP_HEADER_S_MAX", 60.0)
    reader, writer = await dial(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n")
    for number in range(17):
        writer.write(b"X-%d: %s\r\n" % (number, b"a" * 1000))
    assert (await read_until_closed(reader)).startswith(b"HTTP/1.1 431 ")


async def test_incomplete_body_is_408(client: Any, dial: Dial) -> None:
    reader, _ = await dial(b"PUT /api/v1/kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 10\r\n\r\nabc")
    response = await asyncio.wait_for(reader.readuntil(b"}"), 10)
    assert response.startswith(b"HTTP/1.1 408 ")
    assert PROBLEM in response
    await until(lambda: client.server.app.bodies.bytes == 0)


async def test_expect_100_continue(client: Any, dial: Dial) -> None:
    head = b"PUT /api/v1/kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\nExpect: 100-continue\r\n\r\n"
    reader, writer = await dial(head % 3)
    assert await reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
    writer.write(b"abc")
    assert (await reader.readuntil(b"}")).startswith(b"HTTP/1.1 200 ")
    reader, writer = await dial(head % 104_857_600)
    assert (await reader.readuntil(b"}")).startswith(b"HTTP/1.1 413 ")


async def test_upload_limit_evicts_the_client_with_the_most_bytes(
    client: Any, dial: Dial, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a client with only read permission could block the writes of others with unfinished bodies."""
    monkeypatch.setattr(limits, "HTTP_BODIES_BYTES_MAX", 250_000)
    monkeypatch.setattr(limits, "HTTP_BODY_S_MAX", 60.0)
    head = b"PUT /api/v1/kv/%b HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n"
    bodies = client.server.app.bodies
    mine, writer = await dial(head % (b"mine", 50_000) + b"x" * 49_999)
    await until(lambda: bodies.bytes == 49_999)
    greedy = []
    for number in (1, 2, 3):
        greedy.append(await dial(head % (b"greedy", 200_000) + b"x" * 100_000, source="127.0.0.9"))
        await until(lambda: bodies.bytes == 49_999 + 100_000 * min(number, 2))  # noqa: B023
    response = await asyncio.wait_for(greedy[0][0].readuntil(b"}"), 10)
    assert response.startswith(b"HTTP/1.1 503 ")
    assert b"Retry-After: 1" in response
    writer.write(b"x")
    assert (await mine.readuntil(b"}")).startswith(b"HTTP/1.1 200 ")
    for _, greedy_writer in greedy:
        greedy_writer.close()
    await until(lambda: bodies.bytes == 0)


@pytest.mark.parametrize(
    "unfinished",
    [b"", b"GET /healthz HT", b"PUT /api/v1/kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 50000\r\n\r\nabc"],
)
async def test_connection_limit_evicts_incomplete_requests(
    client: Any, dial: Dial, monkeypatch: pytest.MonkeyPatch, caplog: Any, unfinished: bytes
) -> None:
    monkeypatch.setattr(limits, "HTTP_HEADER_S_MAX", 60.0)
    monkeypatch.setattr(limits, "HTTP_BODY_S_MAX", 60.0)
    monkeypatch.setattr(limits, "HTTP_CONNECTIONS_PER_CLIENT_MAX", 20 // limits.OWN_HOST_FACTOR)
    slow = [await dial(unfinished) for _ in range(60)]
    started = time.monotonic()
    for _ in range(5):
        assert (await client.raw(GET)).startswith(b"HTTP/1.1 200 ")
    assert time.monotonic() - started < 10
    assert client.server.connection_count <= 20
    for _, writer in slow:
        writer.close()
    await until(lambda: client.server.connection_count == 0)
    assert not client.server.peers
    assert not client.server.awaiting_head
    await until(lambda: not client.server.receiving and client.server.app.bodies.bytes == 0)
    assert not caplog.records


async def test_connection_limit_evicts_idle_connections(
    client: Any, dial: Dial, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "HTTP_CONNECTIONS_MAX", 3)
    idle = []
    for _ in range(3):
        idle.append(await dial(GET.replace(b"Connection: close\r\n", b"")))
        await idle[-1][0].readuntil(b'{"status":"ok"}')
    assert (await client.raw(GET)).startswith(b"HTTP/1.1 200 ")
    assert await read_until_closed(idle[0][0]) == b""


async def test_connection_limit_rejects_a_new_one_when_all_are_busy(
    client: Any, dial: Dial, registry: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "HTTP_CONNECTIONS_PER_CLIENT_MAX", 2)
    monkeypatch.setattr(limits, "OWN_HOST_FACTOR", 1)
    release = asyncio.Event()
    registry.barrier = release.wait
    strong = b"GET /api/v1/namespaces?consistency=strong HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
    busy = [await dial(strong) for _ in range(2)]
    await until(lambda: not client.server.awaiting_head)
    rejected = await client.raw(b"")
    assert rejected.startswith(b"HTTP/1.1 503 ")
    assert PROBLEM in rejected
    release.set()
    for reader, _ in busy:
        assert (await read_until_closed(reader)).startswith(b"HTTP/1.1 200 ")


async def fill(client: Any) -> None:
    for number in range(8):
        await client.request("PUT", f"/api/v1/kv/{number}", b"x" * limits.VALUE_BYTES_MAX)


LIST = b"GET /api/v1/kv/?prefix=true HTTP/1.1\r\nHost: localhost\r\n\r\n"  # 5.6 MB


async def test_client_that_does_not_read_gets_no_further_responses(client: Any, dial: Dial, caplog: Any) -> None:
    await fill(client)
    reader, writer = await dial(LIST * 20)
    await until(lambda: client.server.sending)
    assert client.server.app.dispatcher.transfers.size < 6_000_000
    assert client.server.requests_count <= 8 + 3
    head = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), 10)
    assert head.startswith(b"HTTP/1.1 200 ")
    writer.transport.abort()
    await until(lambda: client.server.app.dispatcher.transfers.size == 0)
    assert not caplog.records


async def test_unread_response_is_dropped_after_the_send_timeout(
    client: Any, dial: Dial, monkeypatch: pytest.MonkeyPatch
) -> None:
    await fill(client)
    await dial(LIST)
    await until(lambda: client.server.sending)
    monkeypatch.setattr(limits, "HTTP_SEND_S_MAX", 0.05)
    await until(lambda: not client.server.sending)
    await until(lambda: client.server.app.dispatcher.transfers.size == 0)


async def test_unread_responses_share_one_memory_limit(
    client: Any, dial: Dial, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "READ_BODIES_BYTES_MAX", 8_000_000)
    await fill(client)
    for number in range(6):
        await client.request("PUT", "/api/v1/kv/version", b"%d" % number)
        reader, _ = await dial(LIST)
        await reader.readline()
        assert client.server.app.dispatcher.transfers.size <= 8_000_000
    assert len(client.server.sending) < 6
    assert (await client.request("GET", "/healthz")).status == 200


@pytest.mark.parametrize(
    ("address", "client_name"),
    [
        ("10.0.0.7", "10.0.0.7"),
        ("::ffff:10.0.0.7", "10.0.0.7"),
        ("2001:db8:1:2:3:4:5:6", "2001:db8:1:2::/64"),
        ("fe80::1%eth0", "fe80::/64"),
        ("::1", "::/64"),
    ],
)
def test_client_is_an_ipv4_address_or_an_ipv6_64(address: str, client_name: str) -> None:
    assert server_module.client_of(address) == client_name


async def test_pipelined_responses_are_in_order(client: Any) -> None:
    keep_alive = GET.replace(b"Connection: close\r\n", b"")
    response = await client.raw(keep_alive * 3 + b"GET /nowhere HTTP/1.1\r\nHost: localhost\r\n\r\n" + GET)
    statuses = [part[:3] for part in response.split(b"HTTP/1.1 ")[1:]]
    assert statuses == [b"200", b"200", b"200", b"404", b"200"]


async def test_connection_burst_is_accepted_in_few_loop_iterations(client: Any) -> None:
    """When a node fails, its clients connect to the others, whose loop iterations are long at that moment."""
    clients, iterations = 80, 0
    with contextlib.ExitStack() as stack:
        for _ in range(clients):  # the kernel accepts them while the loop is blocked
            stack.enter_context(socket.create_connection(("127.0.0.1", client.port)))
        while client.server.connection_count < clients:
            await asyncio.sleep(0)
            iterations += 1
        assert iterations <= clients / 4
