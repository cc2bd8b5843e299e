"""Blocking queries (``?index=N&wait=``) for every read, over HTTP."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from discovery.api.routes import ROUTES
from discovery.base import limits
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


WAITING_PATHS = ["/api/v1/kv/a", WEB, "/v1/kv/lock", "/v1/health/service/web", "/v1/session/list"]


@pytest.mark.parametrize("path", WAITING_PATHS)
async def test_shutdown_ends_a_blocking_query_like_a_timeout(client, registry, path):
    await client.request("PUT", "/api/v1/kv/a", b"1")
    await client.request("PUT", "/v1/kv/lock", b"1")
    await client.register("web-0")
    target = f"{path}?index={registry.store.revision}"
    timed_out = await client.request("GET", f"{target}&wait=1ms")
    query = asyncio.ensure_future(client.request("GET", target))
    await until(lambda: registry.waiting._topics)

    registry.waiting.close()

    for response in (await query, await client.request("GET", target)):
        assert response.status == 200
        assert response.body == timed_out.body


@pytest.mark.parametrize("path", WAITING_PATHS)
async def test_shutdown_tells_waiting_clients_not_to_reuse_their_connections(client, registry, path):
    await client.request("PUT", "/api/v1/kv/a", b"1")
    query = blocked(client, path, registry.store.revision)
    await until(lambda: registry.waiting._topics)

    client.server.start_draining()
    registry.waiting.close()

    assert (await query).headers.get("Connection") == "close"


@pytest.mark.parametrize("path", WAITING_PATHS)
async def test_removal_fails_a_blocking_query(client, registry, path):
    await client.request("PUT", "/api/v1/kv/a", b"1")
    query = blocked(client, path, registry.store.revision)
    await until(lambda: registry.waiting._topics)

    registry.removal = "this node was removed"
    registry.waiting.close()

    response = await query
    assert response.status >= 500
    assert b"this node was removed" in response.body


async def test_shutdown_fails_a_query_for_a_revision_that_the_node_lacks(client, registry, waiters):
    query = blocked(client, WEB, 7)
    await waiters(1)
    registry.waiting.close()
    assert (await query).status == 503


async def test_forwarded_queries_do_not_keep_an_edge_from_its_feed(
    client: Any, registry: Any, waiters: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "FOLLOWERS_PER_CLIENT_MAX", 1)
    monkeypatch.setattr(limits, "OWN_HOST_FACTOR", 1)
    query = blocked(client, "/api/v1/kv/a", 0)
    await waiters(1)
    async with client.session.get(
        f"http://127.0.0.1:{client.port}/api/v1/feed?since={registry.store.revision}",
        headers={"X-Registry-Level": "99"},
    ) as feed:
        assert feed.status == 200
    await change(client, "/api/v1/kv/a")
    await query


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
