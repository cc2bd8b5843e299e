"""The blocking and the asyncio transport make the same decisions about servers and tokens."""

import asyncio
import contextlib
import socket

import pytest

from discovery.client import async_http, http
from discovery.client.protocol import Request, Unreachable
from harness.waiting import until

WRITE = Request("PUT", "/x", b"{}", {"Idempotency-Key": "a"})


@pytest.fixture(params=["blocking", "asyncio"])
async def connect(request):
    """Return a function that creates a transport, as a function that performs a request."""

    def blocking(*urls, token_file=None):
        client = stack.enter_context(http.Client(urls, token_file=token_file))
        return lambda step: asyncio.to_thread(client.send, step.method, step.path, step.body, step.headers)

    def with_asyncio(*urls, token_file=""):
        client = async_http.AsyncClient(urls, token_file=str(token_file))
        stack.push_async_callback(client.close)
        return client.perform

    async with contextlib.AsyncExitStack() as stack:
        yield blocking if request.param == "blocking" else with_asyncio


@pytest.fixture
def closed_url():
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{sock.getsockname()[1]}"


@pytest.fixture
def token_file(tmp_path):
    file = tmp_path / "token"
    file.write_text("old\n")
    return file


def tokens(server):
    return [request.headers.get("Authorization") for request in server.requests]


async def rotate_during(sending, server, token_file):
    """Replace the token while the server holds back its first response."""
    with server.gate:
        task = asyncio.create_task(sending)
        await until(lambda: server.requests)
        token_file.write_text("new\n")
    return await task


@pytest.mark.parametrize("status", [429, 502, 503, 504])
async def test_unavailable_server_is_skipped_and_then_tried_last(connect, server, second_server, status):
    server.respond_with((status, {}))
    send = connect(server.url, second_server.url)

    for _ in range(3):
        assert (await send(WRITE)).server == second_server.url

    assert len(server.requests) == 1
    assert second_server.requests[0].headers["Idempotency-Key"] == "a"


@pytest.mark.parametrize("status", [400, 401, 409, 500])
async def test_other_error_ends_the_request(connect, server, second_server, token_file, status):
    server.respond_with((status, {}))

    response = await connect(server.url, second_server.url, token_file=token_file)(WRITE)

    assert response.status == status
    assert len(server.requests) == 1
    assert second_server.requests == []


async def test_server_that_refuses_connections_is_skipped(connect, closed_url, server):
    assert (await connect(closed_url, server.url)(WRITE)).server == server.url


async def test_write_that_reached_no_server_was_not_sent(connect, closed_url):
    with pytest.raises(Unreachable, match=f"(?s)^the write was not sent: .*{closed_url}: ") as caught:
        await connect(closed_url)(WRITE)

    assert not caught.value.may_be_applied


async def test_refusal_after_an_unknown_outcome_may_be_applied(connect, server, second_server):
    server.respond_with((504, {}))
    second_server.respond_with((403, {}))

    response = await connect(server.url, second_server.url)(WRITE)

    assert response.status == 403
    assert response.may_be_applied


@pytest.mark.parametrize("second_status", [200, 401])
async def test_refused_request_is_repeated_once_if_the_token_file_has_changed(
    connect, server, token_file, second_status
):
    server.respond_with((401, {}), (second_status, {}))
    send = connect(server.url, token_file=token_file)

    response = await rotate_during(send(WRITE), server, token_file)

    assert response.status == second_status
    assert tokens(server) == ["Bearer old", "Bearer new"]


async def test_next_server_gets_the_current_token(connect, server, second_server, token_file):
    server.respond_with((503, {}))
    send = connect(server.url, second_server.url, token_file=token_file)

    await rotate_during(send(WRITE), server, token_file)

    assert tokens(server) == ["Bearer old"]
    assert tokens(second_server) == ["Bearer new"]


async def test_last_valid_token_is_kept_while_the_file_is_rewritten(connect, server, tmp_path):
    file = tmp_path / "token"
    send = connect(server.url, token_file=file)

    for text in (None, "first", "", "two\nlines", "\u00e9", "second"):
        if text is not None:
            file.write_text(f"{text}\n")
        await send(Request("GET", "/x"))

    assert tokens(server) == [None, *["Bearer first"] * 4, "Bearer second"]
