"""The async API client's failover between servers that refuse connections, hang or return errors."""

import asyncio
import gc
import ssl
from collections.abc import AsyncIterator
from typing import Any

import pytest
from aiohttp import web

from discovery.client import async_http
from discovery.client.async_http import AsyncClient, Response, Unreachable
from discovery.client.protocol import instance_path
from harness.cluster.certificates import Authority
from harness.fakes import http_server

CLOSED_PORT = "http://127.0.0.1:1"


class Server:
    """A scripted HTTP server."""

    def __init__(self) -> None:
        self.requests: list[str] = []
        self.status = 200
        self.body: Any = {}
        self.hangs = False
        self.url = ""

    async def handle(self, request: web.Request) -> web.Response:
        self.requests.append(f"{request.method} {request.raw_path}")
        if self.hangs:
            await asyncio.Event().wait()
        body = self.body.pop(0) if isinstance(self.body, list) else self.body
        return web.json_response(body, status=self.status, headers={"X-Registry-Node": "n1"})


@pytest.fixture
async def servers() -> AsyncIterator[list[Server]]:
    instances, runners = [Server(), Server()], []
    for server in instances:
        app = web.Application()
        app.router.add_route("*", "/{path:.*}", server.handle)
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
        await runner.setup()
        site = web.TCPSite(runner, "127.0.0.1", 0)
        await site.start()
        server.url = f"http://127.0.0.1:{runner.addresses[0][1]}"
        runners.append(runner)
    yield instances
    for runner in runners:
        await runner.cleanup()


async def test_client_fails_over_and_sticks_to_working_server(servers: list[Server]) -> None:
    async with AsyncClient([CLOSED_PORT, servers[0].url, servers[1].url]) as client:
        for _ in range(3):
            assert (await client.send("GET", "/x", {"a": "1 b", "none": None})).ok
    assert servers[0].requests == ["GET /x?a=1+b"] * 3
    assert servers[1].requests == []


async def test_hung_server_delays_only_the_first_request(
    servers: list[Server], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(async_http, "FAILOVER_TIMEOUT_S", 0.2)
    servers[0].hangs = True
    async with AsyncClient([server.url for server in servers]) as client:
        for _ in range(5):
            assert (await client.send("GET", "/x")).server == servers[1].url
    assert len(servers[0].requests) == 1


async def test_non_object_response_fails_over(servers: list[Server]) -> None:
    servers[0].body = "welcome"
    async with AsyncClient([server.url for server in servers]) as client:
        assert (await client.send("GET", "/x")).server == servers[1].url


async def test_unreachable_error_names_every_server(servers: list[Server]) -> None:
    servers[0].status, servers[0].body = 503, {"detail": "no leader"}
    async with AsyncClient([CLOSED_PORT, servers[0].url]) as client:
        with pytest.raises(Unreachable) as caught:
            await client.send("GET", "/x")
        assert not client.reachable
    assert CLOSED_PORT in str(caught.value)
    assert f"{servers[0].url}: 503 no leader" in str(caught.value)


def test_closed_client_leaves_no_socket_wherever_a_request_was_cancelled(tmp_path, recwarn):
    """TLS closes a connection only once the server confirms, but an application ends its event loop at once."""
    files = Authority(tmp_path).files("n1", "127.0.0.1")
    server_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server_context.load_cert_chain(files.cert, files.key)
    client_context = ssl.create_default_context(cafile=files.ca)

    async def cancel_request(turns):
        async with AsyncClient([server.url], tls_context=lambda: client_context) as client:
            request = asyncio.create_task(client.send("GET", "/x"))
            for _ in range(turns):
                await asyncio.sleep(0)
            request.cancel()
            await asyncio.wait([request])

    with http_server.server(server_context) as server, server.gate:
        turns = 0
        while not server.requests:
            asyncio.run(cancel_request(turns))
            turns += 1 + turns // 10
    gc.collect()

    assert [str(warning.message) for warning in recwarn] == []


async def test_list_follows_pagination(servers: list[Server]) -> None:
    first, second = {"instances": [{"id": "a"}], "next": "default/web/a"}, {"instances": [{"id": "b"}]}
    servers[0].body = [first, second]
    async with AsyncClient([servers[0].url]) as client:
        assert [instance["id"] for instance in await client.list_instances("container.host=h1")] == ["a", "b"]
    assert servers[0].requests[0] == "GET /api/v1/instances?meta=container.host%3Dh1&limit=1000"
    assert servers[0].requests[1].endswith("&after=default%2Fweb%2Fa")


async def test_rejected_list_raises_unreachable(servers: list[Server]) -> None:
    servers[0].status = 400
    async with AsyncClient([servers[0].url]) as client:
        with pytest.raises(Unreachable):
            await client.list_instances("container.host=h1")


def test_names_are_encoded_in_paths() -> None:
    assert instance_path(("default", "web", "a:b")) == "/api/v1/namespaces/default/services/web/instances/a%3Ab"


def test_error_text_lists_violated_rules() -> None:
    errors = {"errors": [{"field": "ttl", "rule": "must be 1 s to 24 h"}]}
    assert Response(400, errors, "s").error_text() == "400 ttl must be 1 s to 24 h"
    assert Response(500, None, "s").error_text() == "500"
