"""Blocking queries (``?index=N&wait=``) for every read, over HTTP."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from discovery import limits
from discovery.api.routes import ROUTES
from harness.waiting import until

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
def waiters(client: Any) -> Callable[[int], Awaitable[None]]:
    """A function that waits until exactly ``count`` requests are blocked."""

    async def wait(count: int) -> None:
        await until(lambda: client.server.app.long_polls.count == count)

    return wait


async def change(client: Any, path: str) -> None:
    body = b"v" if "/kv/" in path else {"address": "10.0.0.7"}
    assert (await client.request("PUT", path, body)).status in (200, 201)


def blocked(client: Any, path: str, index: int, wait: str = "30s") -> asyncio.Task[Any]:
    """Start a blocking query as a task."""
    sign = "&" if "?" in path else "?"
    return asyncio.ensure_future(client.request("GET", f"{path}{sign}index={index}&wait={wait}"))


def test_every_read_has_a_topic() -> None:
    reads = [endpoint for route in ROUTES for endpoint in route.methods.values() if endpoint.kind == "read"]
    assert all(endpoint.topic is not None for endpoint in reads)


@pytest.mark.parametrize(("path", "changed"), READS, ids=[path.removeprefix("/api/v1/") for path, _ in READS])
async def test_blocking_query_returns_when_its_topic_changes(
    client: Any, waiters: Any, path: str, changed: str
) -> None:
    before = await client.request("GET", path)
    index = int(before.headers["X-Registry-Index"])
    task = blocked(client, path, index)
    await waiters(1)
    await change(client, changed)
    response = await asyncio.wait_for(task, 30)
    assert int(response.headers["X-Registry-Index"]) == 1 > index
    await waiters(0)


async def test_unrelated_change_does_not_end_the_wait(client: Any, waiters: Any) -> None:
    task = blocked(client, f"{WEB}/instances", 0)
    await waiters(1)
    await change(client, "/api/v1/namespaces/default/services/db/instances/db-0")
    await change(client, "/api/v1/kv/web")
    assert not task.done()
    await change(client, f"{WEB}/instances/web-0")
    assert [item["id"] for item in (await task).json["instances"]] == ["web-0"]


async def test_timeout_returns_the_current_state(client: Any) -> None:
    response = await client.request("GET", "/api/v1/kv/a?index=0&wait=10ms")
    assert (response.status, response.headers["X-Registry-Index"]) == (404, "0")


async def test_old_index_returns_at_once(client: Any) -> None:
    await change(client, "/api/v1/kv/a")
    assert (await client.request("GET", "/api/v1/kv/a?index=0&wait=10m")).body == b"v"


async def test_deletion_ends_the_wait(client: Any, waiters: Any) -> None:
    await change(client, "/api/v1/kv/a")
    task = blocked(client, "/api/v1/kv/a", 1)
    await waiters(1)
    await client.request("DELETE", "/api/v1/kv/a")
    response = await task
    assert (response.status, response.headers["X-Registry-Index"]) == (404, "2")


async def test_future_index_waits_for_the_revision_and_then_for_a_change(client: Any, waiters: Any) -> None:
    task = blocked(client, "/api/v1/kv/a", 2)
    await waiters(1)
    await change(client, "/api/v1/kv/a")
    await change(client, "/api/v1/kv/b")
    await waiters(1)
    assert not task.done()
    await change(client, "/api/v1/kv/a")
    assert (await task).headers["X-Registry-Index"] == "3"


async def test_unreachable_index_is_503(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "AHEAD_S_MAX", 0.01)
    response = await client.request("GET", "/api/v1/kv/a?index=5")
    assert (response.status, response.headers["Retry-After"]) == (503, "1")
    assert "has not reached 5" in response.json["detail"]


async def test_strong_read_passes_the_barrier_after_the_wait(client: Any, registry: Any, waiters: Any) -> None:
    task = blocked(client, "/api/v1/kv/a?consistency=strong", 0)
    await waiters(1)
    assert registry.barriers == 0
    await change(client, "/api/v1/kv/a")
    assert (await task).headers["X-Registry-Staleness-Ms"] == "0"
    assert registry.barriers == 1


async def test_head_blocks_like_get(client: Any, waiters: Any) -> None:
    task = asyncio.ensure_future(client.request("HEAD", "/api/v1/kv/a?index=0"))
    await waiters(1)
    await change(client, "/api/v1/kv/a")
    response = await task
    assert (response.status, response.body, response.headers["X-Registry-Index"]) == (200, b"", "1")


async def test_disconnect_ends_the_wait(client: Any, registry: Any, waiters: Any) -> None:
    task = blocked(client, "/api/v1/kv/a", 0)
    await waiters(1)
    task.cancel()
    await waiters(0)
    assert not registry.waiting._topics


async def test_shutdown_ends_blocking_queries_with_503(client: Any, registry: Any, waiters: Any) -> None:
    tasks = [blocked(client, "/api/v1/kv/a", 0), blocked(client, WEB, 7)]
    await waiters(2)
    registry.waiting.close()
    responses = [*await asyncio.gather(*tasks), await client.request("GET", "/api/v1/kv/a?index=0")]
    assert [response.status for response in responses] == [503, 503, 503]
    assert all("this node is shutting down" in response.json["detail"] for response in responses)
    assert (await client.request("GET", "/api/v1/kv/a")).status == 404, "non-blocking reads are still served"


async def test_blocking_query_limit_rejects_only_new_ones(
    client: Any, waiters: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "FOLLOWERS_PER_CLIENT_MAX", 1)
    monkeypatch.setattr(limits, "OWN_HOST_FACTOR", 2)
    tasks = [blocked(client, "/api/v1/kv/a", 0) for _ in range(2)]
    await waiters(2)
    rejected = await client.request("GET", "/api/v1/kv/a?index=0")
    assert (rejected.status, rejected.json["type"]) == (503, "/problems/overloaded")
    await change(client, "/api/v1/kv/a")
    assert [response.body for response in await asyncio.gather(*tasks)] == [b"v", b"v"]
    monkeypatch.setattr(limits, "FOLLOWERS_PER_CLIENT_MAX", 4)
    monkeypatch.setattr(limits, "FOLLOWERS_MAX", 0)
    assert (await client.request("GET", "/api/v1/kv/a?index=1")).status == 503
