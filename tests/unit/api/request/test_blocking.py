"""Blocking queries: ``?index=N&wait=``, for every read, over HTTP."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from discovery import limits
from discovery.api.routes import ROUTES

WEB = "/api/v1/namespaces/default/services/web"
READS = [
    (f"{WEB}/instances", f"{WEB}/instances/web-1"),
    (f"{WEB}/instances/web-1", f"{WEB}/instances/web-1"),
    ("/api/v1/instances", f"{WEB}/instances/web-1"),
    (WEB, f"{WEB}/instances/web-1"),
    ("/api/v1/namespaces/default/services", f"{WEB}/instances/web-1"),
    ("/api/v1/namespaces", f"{WEB}/instances/web-1"),
    ("/api/v1/events", f"{WEB}/instances/web-1"),
    ("/api/v1/events?namespace=default", f"{WEB}/instances/web-1"),
    ("/api/v1/events?namespace=default&service=web", f"{WEB}/instances/web-1"),
    ("/api/v1/resolve?name=web.default.svc.cluster.local", f"{WEB}/instances/web-1"),
    ("/api/v1/cluster", "/api/v1/kv/other"),
    ("/api/v1/snapshot", "/api/v1/kv/other"),
    ("/api/v1/leases/00000000000000ff", "/api/v1/kv/other"),
    ("/api/v1/kv/a/b", "/api/v1/kv/a/b"),
    ("/api/v1/kv/a?prefix=true", "/api/v1/kv/a/b"),
    ("/api/v1/kv/?prefix=true", "/api/v1/kv/a/b"),
]


@pytest.fixture
def until(client: Any) -> Callable[[int], Awaitable[None]]:
    """Waits until so many requests wait for changes."""

    async def waited(count: int) -> None:
        async with asyncio.timeout(30):
            while client.server.app.long_polls.count != count:
                await asyncio.sleep(0.002)

    return waited


async def change(client: Any, path: str) -> None:
    body = b"v" if "/kv/" in path else {"address": "10.0.0.7"}
    assert (await client.request("PUT", path, body)).status in (200, 201)


def blocked(client: Any, path: str, index: int, wait: str = "30s") -> asyncio.Task[Any]:
    """A read that waits, as a task."""
    sign = "&" if "?" in path else "?"
    return asyncio.ensure_future(client.request("GET", f"{path}{sign}index={index}&wait={wait}"))


def test_every_read_says_what_its_index_is_the_index_of() -> None:
    reads = [endpoint for route in ROUTES for endpoint in route.methods.values() if endpoint.kind == "read"]
    assert all(endpoint.topic is not None for endpoint in reads)


@pytest.mark.parametrize(("path", "changed"), READS, ids=[path.removeprefix("/api/v1/") for path, _ in READS])
async def test_a_read_is_answered_once_what_it_asks_for_changes(
    client: Any, until: Any, path: str, changed: str
) -> None:
    before = await client.request("GET", path)
    index = int(before.headers["X-Registry-Index"])
    task = blocked(client, path, index)
    await until(1)
    await change(client, changed)
    answer = await asyncio.wait_for(task, 30)
    assert int(answer.headers["X-Registry-Index"]) == 1 > index
    await until(0)


async def test_a_change_of_something_else_does_not_end_the_wait(client: Any, until: Any) -> None:
    task = blocked(client, f"{WEB}/instances", 0)
    await until(1)
    await change(client, "/api/v1/namespaces/default/services/db/instances/db-0")
    await change(client, "/api/v1/kv/web")
    assert not task.done()
    await change(client, f"{WEB}/instances/web-0")
    assert [one["id"] for one in (await task).json["instances"]] == ["web-0"]


async def test_after_the_wait_the_answer_is_what_there_is(client: Any) -> None:
    answer = await client.request("GET", "/api/v1/kv/a?index=0&wait=10ms")
    assert (answer.status, answer.headers["X-Registry-Index"]) == (404, "0")


async def test_an_index_that_is_passed_already_is_answered_at_once(client: Any) -> None:
    await change(client, "/api/v1/kv/a")
    assert (await client.request("GET", "/api/v1/kv/a?index=0&wait=10m")).body == b"v"


async def test_a_deletion_is_a_change(client: Any, until: Any) -> None:
    await change(client, "/api/v1/kv/a")
    task = blocked(client, "/api/v1/kv/a", 1)
    await until(1)
    await client.request("DELETE", "/api/v1/kv/a")
    answer = await task
    assert (answer.status, answer.headers["X-Registry-Index"]) == (404, "2")


async def test_an_index_above_the_revision_waits_for_it_and_then_for_the_change(client: Any, until: Any) -> None:
    task = blocked(client, "/api/v1/kv/a", 2)
    await until(1)
    await change(client, "/api/v1/kv/a")
    await change(client, "/api/v1/kv/b")
    await until(1)
    assert not task.done()
    await change(client, "/api/v1/kv/a")
    assert (await task).headers["X-Registry-Index"] == "3"


async def test_an_index_that_this_node_does_not_reach_is_503(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "AHEAD_S_MAX", 0.01)
    answer = await client.request("GET", "/api/v1/kv/a?index=5")
    assert (answer.status, answer.headers["Retry-After"]) == (503, "1")
    assert "before 5" in answer.json["detail"]


async def test_a_strong_read_confirms_after_the_wait(client: Any, registry: Any, until: Any) -> None:
    task = blocked(client, "/api/v1/kv/a?consistency=strong", 0)
    await until(1)
    assert registry.barriers == 0
    await change(client, "/api/v1/kv/a")
    assert (await task).headers["X-Registry-Staleness-Ms"] == "0"
    assert registry.barriers == 1


async def test_head_waits_as_get_does(client: Any, until: Any) -> None:
    task = asyncio.ensure_future(client.request("HEAD", "/api/v1/kv/a?index=0"))
    await until(1)
    await change(client, "/api/v1/kv/a")
    answer = await task
    assert (answer.status, answer.body, answer.headers["X-Registry-Index"]) == (200, b"", "1")


async def test_who_goes_away_waits_no_longer(client: Any, registry: Any, until: Any) -> None:
    task = blocked(client, "/api/v1/kv/a", 0)
    await until(1)
    task.cancel()
    await until(0)
    assert not registry.waiting._topics


async def test_when_the_node_ends_those_that_wait_are_sent_to_another(client: Any, registry: Any, until: Any) -> None:
    tasks = [blocked(client, "/api/v1/kv/a", 0), blocked(client, WEB, 7)]
    await until(2)
    registry.waiting.close()
    answers = [*await asyncio.gather(*tasks), await client.request("GET", "/api/v1/kv/a?index=0")]
    assert [answer.status for answer in answers] == [503, 503, 503]
    assert all("this node is ending" in answer.json["detail"] for answer in answers)
    assert (await client.request("GET", "/api/v1/kv/a")).status == 404, "reads that do not wait are answered to the end"


async def test_more_than_may_wait_are_refused_and_the_others_go_on(
    client: Any, until: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "FOLLOWERS_PER_CLIENT_MAX", 2)
    tasks = [blocked(client, "/api/v1/kv/a", 0) for _ in range(2)]
    await until(2)
    refused = await client.request("GET", "/api/v1/kv/a?index=0")
    assert (refused.status, refused.json["type"]) == (503, "/problems/overloaded")
    await change(client, "/api/v1/kv/a")
    assert [answer.body for answer in await asyncio.gather(*tasks)] == [b"v", b"v"]
    monkeypatch.setattr(limits, "FOLLOWERS_PER_CLIENT_MAX", 4)
    monkeypatch.setattr(limits, "FOLLOWERS_MAX", 0)
    assert (await client.request("GET", "/api/v1/kv/a?index=1")).status == 503
