"""Servers of the registry in turn: refused, silent, unable, and back again."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from discovery.client import async_http as room
from discovery.client.async_http import AsyncClient, Response, Unreachable, instance_path

NOWHERE = "http://127.0.0.1:1"


class Server:
    """One server that answers as it is told."""

    def __init__(self) -> None:
        self.asked: list[str] = []
        self.shown: list[str | None] = []
        self.status = 200
        self.answer: Any = {}
        self.silent = False
        self.elsewhere = ""
        self.url = ""

    async def handle(self, request: web.Request) -> web.Response:
        self.asked.append(f"{request.method} {request.raw_path}")
        self.shown.append(request.headers.get("Authorization"))
        if self.silent:
            await asyncio.Event().wait()
        if self.elsewhere:
            raise web.HTTPTemporaryRedirect(self.elsewhere + request.raw_path)
        answer = self.answer.pop(0) if isinstance(self.answer, list) else self.answer
        return web.json_response(answer, status=self.status)


@pytest.fixture
async def servers() -> AsyncIterator[list[Server]]:
    made, runners = [Server(), Server()], []
    for server in made:
        app = web.Application()
        app.router.add_route("*", "/{path:.*}", server.handle)
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
        await runner.setup()
        site = web.TCPSite(runner, "127.0.0.1", 0)
        await site.start()
        server.url = f"http://127.0.0.1:{runner.addresses[0][1]}"
        runners.append(runner)
    yield made
    for runner in runners:
        await runner.cleanup()


async def test_the_next_server_is_asked_when_one_is_not_there_and_stays_the_first(servers: list[Server]) -> None:
    async with AsyncClient([NOWHERE, servers[0].url, servers[1].url]) as registrar:
        for _ in range(3):
            assert (await registrar.send("GET", "/x", {"a": "1 b", "none": None})).ok
    assert servers[0].asked == ["GET /x?a=1+b"] * 3
    assert servers[1].asked == []


@pytest.mark.parametrize("status", [429, 502, 503, 504])
async def test_who_cannot_is_passed_over_and_who_will_not_is_not(servers: list[Server], status: int) -> None:
    servers[0].status = status
    async with AsyncClient([server.url for server in servers]) as registrar:
        assert (await registrar.send("PUT", "/x", None, {})).server == servers[1].url
        servers[1].status = 409
        assert (await registrar.send("PUT", "/x", None, {})).status == 409


async def test_a_silent_server_costs_one_wait_not_one_each(
    servers: list[Server], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(room, "FAILOVER_TIMEOUT_S", 0.2)
    servers[0].silent = True
    async with AsyncClient([server.url for server in servers]) as registrar:
        for _ in range(5):
            assert (await registrar.send("GET", "/x")).server == servers[1].url
    assert len(servers[0].asked) == 1


async def test_who_answers_something_else_is_no_server_of_the_registry(servers: list[Server]) -> None:
    servers[0].answer = "welcome"
    async with AsyncClient([server.url for server in servers]) as registrar:
        assert (await registrar.send("GET", "/x")).server == servers[1].url


async def test_the_node_that_an_edge_names_is_shown_the_token_as_well(servers: list[Server]) -> None:
    edge, node = servers
    edge.elsewhere = node.url
    async with AsyncClient([edge.url], "secret") as registrar:
        assert (await registrar.send("PUT", "/x", {"a": 1}, {})).ok
    assert (node.asked, node.shown) == (["PUT /x?a=1"], ["Bearer secret"])


@pytest.mark.parametrize("elsewhere", [NOWHERE, "/somewhere", "mailto:"])
async def test_an_edge_that_names_nobody_is_passed_over(servers: list[Server], elsewhere: str) -> None:
    servers[0].elsewhere = elsewhere
    async with AsyncClient([server.url for server in servers]) as registrar:
        assert (await registrar.send("PUT", "/x")).server == servers[1].url


async def test_when_none_answers_each_is_named(servers: list[Server]) -> None:
    servers[0].status, servers[0].answer = 503, {"detail": "no leader"}
    async with AsyncClient([NOWHERE, servers[0].url]) as registrar:
        with pytest.raises(Unreachable) as caught:
            await registrar.send("GET", "/x")
        assert not registrar.reachable
    assert NOWHERE in str(caught.value)
    assert f"{servers[0].url}: 503 no leader" in str(caught.value)


async def test_lists_are_read_page_by_page(servers: list[Server]) -> None:
    first, second = {"instances": [{"id": "a"}], "next": "default/web/a"}, {"instances": [{"id": "b"}]}
    servers[0].answer = [first, second]
    async with AsyncClient([servers[0].url]) as registrar:
        assert [one["id"] for one in await registrar.list_instances("container.host=h1")] == ["a", "b"]
    assert servers[0].asked[0] == "GET /api/v1/instances?meta=container.host%3Dh1&limit=1000"
    assert servers[0].asked[1].endswith("&after=default%2Fweb%2Fa")


async def test_a_list_that_is_refused_is_none(servers: list[Server]) -> None:
    servers[0].status = 400
    async with AsyncClient([servers[0].url]) as registrar:
        with pytest.raises(Unreachable):
            await registrar.list_instances("container.host=h1")


def test_names_are_encoded_in_paths() -> None:
    assert instance_path(("default", "web", "a:b")) == "/api/v1/namespaces/default/services/web/instances/a%3Ab"


def test_a_refusal_is_told_by_its_rules() -> None:
    errors = {"errors": [{"field": "ttl", "rule": "must be 1 s to 24 h"}]}
    assert Response(400, errors, "s").error_text() == "400 ttl must be 1 s to 24 h"
    assert Response(500, None, "s").error_text() == "500"


async def test_the_token_of_a_file_is_that_of_the_moment(servers: list[Server], tmp_path: Path) -> None:
    file = tmp_path / "operator-token"
    async with AsyncClient([servers[0].url], token_file=str(file)) as registrar:
        for text in (None, "first", "", "two\nlines", "\u00e9", "second"):
            if text is not None:
                file.write_text(f"{text}\n")
            await registrar.send("GET", "/x")
    assert servers[0].shown == [None, *["Bearer first"] * 4, "Bearer second"]
