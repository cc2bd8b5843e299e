"""The identity of an edge, and the connection over which it renews its lease."""

import asyncio
import contextlib
import uuid
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from discovery.base.errors import NotFound
from discovery.client.servers import to_list
from discovery.cluster.feed.server import FeedHub
from discovery.daemon.edge import agent
from discovery.daemon.edge.replica import Replica


def test_id_is_kept_in_the_data_directory(tmp_path: Path) -> None:
    first = agent.load_id(tmp_path)
    assert agent.load_id(tmp_path) == first == str(uuid.UUID(first))
    (tmp_path / agent.ID_FILE).write_bytes(b"\xff")
    assert agent.load_id(tmp_path) not in ("", first)
    assert agent.load_id(tmp_path / "missing") == ""


def test_edge_is_a_copy_after_long_refusal_and_until_its_original_is_overdue() -> None:
    standing = agent.Standing()
    standing.refused(0.0)
    assert standing.held(1.0) == ""
    standing.refused(agent.COPY_AFTER_S)
    assert standing.held(agent.COPY_WAIT_S) == "false"
    assert standing.held(agent.COPY_AFTER_S + agent.COPY_WAIT_S) == ""


def test_edge_that_has_lost_its_name_is_no_copy() -> None:
    standing = agent.Standing()
    standing.accepted()
    assert standing.held(0.0) == "true"
    standing.refused(0.0)
    standing.refused(agent.COPY_AFTER_S)
    assert standing.held(agent.COPY_AFTER_S) == ""


async def test_edge_that_follows_loopback_keeps_its_fallback_address() -> None:
    found: asyncio.Future[str] = asyncio.get_running_loop().create_future()
    replica = Replica("e1", FeedHub())
    task = asyncio.create_task(agent.track_address(to_list([":1"]), "10.0.0.4", found.set_result, replica))
    assert await found == "10.0.0.4"
    task.cancel()


async def test_renewals_leave_a_silent_node_and_stay_with_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agent, "ATTEMPT_S", 1.0)
    ports: list[int | None] = []

    async def handle(request: web.BaseRequest) -> web.Response:
        ports.append(request.url.port)
        if ports[-1] == ports[0]:
            await asyncio.Event().wait()
        assert (request.headers["Authorization"], await request.json()) == (
            "Bearer t",
            {"registration": "r", "revision": 7},
        )
        problem = {"type": "/problems/not-found", "detail": "register again"}
        return web.json_response(problem, status=404 if len(ports) > 3 else 200, headers={"X-Registry-History": "h"})

    async with RawTestServer(handle) as first, RawTestServer(handle) as second:
        urls = [f"http://127.0.0.1:{server.port}" for server in (first, second)]
        async with contextlib.AsyncExitStack() as stack:
            client = agent.ClusterClient(to_list(urls), list, lambda: "t", lambda: 7)
            stack.push_async_callback(client.close)
            await client.renew("e1", "r")
            await client.renew("e1", "r")
            with pytest.raises(NotFound, match="register again"):
                await client.renew("e1", "r")
    assert ports.count(ports[0]) == 1
