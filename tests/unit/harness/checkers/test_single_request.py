"""The single-request client never retries, and distinguishes unsent requests from unknown outcomes."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest

from harness.checkers.single_request import IncompleteResponse, NotSent, SingleRequestClient, parse_response


@contextlib.asynccontextmanager
async def server(reply: bytes | None) -> AsyncIterator[tuple[SingleRequestClient, list[bytes]]]:
    """Run a server that sends ``reply`` on each connection and closes it. With ``None`` it never responds."""
    requests: list[bytes] = []
    handlers: list[asyncio.Task[None] | None] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        handlers.append(asyncio.current_task())
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        if reply is None:
            await reader.read()
        else:
            writer.write(reply)
        writer.close()
        await writer.wait_closed()

    listener = await asyncio.start_server(serve, "127.0.0.1", 0)
    async with listener:
        port = listener.sockets[0].getsockname()[1]
        yield SingleRequestClient(f"http://127.0.0.1:{port}"), requests
        await asyncio.gather(*filter(None, handlers))


async def test_response_has_status_headers_and_body() -> None:
    async with server(b"HTTP/1.1 201 Created\r\nX-Registry-Revision: 7\r\nContent-Length: 2\r\n\r\nok") as (
        client,
        requests,
    ):
        response = await client.send("PUT", "/api/v1/kv/a", b"body", {"Idempotency-Key": "k"})
    assert (response.status, response.headers["x-registry-revision"], response.body) == (201, "7", b"ok")
    assert requests[0].startswith(b"PUT /api/v1/kv/a HTTP/1.1\r\n")
    assert b"Content-Length: 4\r\n" in requests[0]
    assert b"Idempotency-Key: k\r\n" in requests[0]


@pytest.mark.parametrize(
    "reply", [b"", b"HTTP/1.1 200 OK\r\nContent-Le", b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nok"]
)
async def test_write_is_sent_once_and_not_reported_unsent_when_server_dies(reply: bytes) -> None:
    async with server(reply) as (client, requests):
        with pytest.raises(IncompleteResponse):
            await client.send("PUT", "/", b"")
    assert len(requests) == 1


async def test_silent_server_times_out_after_one_request() -> None:
    async with server(None) as (client, requests):
        with pytest.raises(TimeoutError):
            await client.send("DELETE", "/", timeout_s=0.1)
    assert len(requests) == 1


async def test_refused_connection_raises_not_sent() -> None:
    async with server(b"") as (client, _):
        pass
    with pytest.raises(NotSent):
        await client.send("PUT", "/")


def test_response_without_a_body_is_complete() -> None:
    assert parse_response(b"HTTP/1.1 204 No Content\r\n\r\n").status == 204
