"""Consistent reads stop waiting when the quorum is lost, and only then."""

import asyncio

import pytest

from discovery.api.request import quorum
from discovery.base.errors import Unavailable
from harness.waiting import until

PATHS = [
    "/v1/kv/a?consistent", "/v1/kv/a?recurse&consistent", "/v1/kv/?keys&consistent", "/v1/session/list?consistent",
    "/v1/session/info/a?consistent", "/v1/catalog/services?consistent", "/v1/catalog/nodes?consistent",
    "/v1/catalog/service/web?consistent", "/v1/health/service/web?consistent", "/v1/health/state/any?consistent",
    "/api/v1/kv/a?consistency=strong", "/api/v1/namespaces/default/services/web/instances?consistency=strong",
]  # fmt: skip


@pytest.fixture(autouse=True)
def _short_timeouts(monkeypatch) -> None:
    monkeypatch.setattr(quorum, "POLL_S", 0.01)
    monkeypatch.setattr(quorum, "CONFIRM_S", 0.1)


async def start_queries(registry, client, paths):
    await client.request("PUT", "/v1/kv/a", b"1")
    blocking = f"&index={registry.store.revision}&wait=20s"
    queries = [asyncio.ensure_future(client.request("GET", path + blocking)) for path in paths]
    await until(lambda: client.server.app.reads.waiting == len(paths))
    return queries


def lose_quorum(registry) -> None:
    registry.stale_ms, registry.failure = 60_000, Unavailable("no leader")


async def test_consistent_queries_fail_and_others_keep_waiting(registry, client) -> None:
    *queries, stale = await start_queries(registry, client, [*PATHS, "/v1/kv/a?stale"])
    lose_quorum(registry)
    for path, response in zip(PATHS, await asyncio.gather(*queries), strict=True):
        assert response.status == (500 if path.startswith("/v1/") else 503), path
        assert b"lost contact with a quorum" in response.body, path
    assert client.server.app.reads.waiting == 1
    stale.cancel()


async def test_strong_watch_ends(registry, client) -> None:
    async with client.watch("?consistency=strong") as watch:
        await watch.until("synced")
        lose_quorum(registry)
        assert (await watch.next())["reason"] == "quorum"


async def test_queries_share_one_barrier_and_outlast_an_election(registry, client, monkeypatch) -> None:
    monkeypatch.setattr(quorum, "CONFIRM_S", 60)
    queries = await start_queries(registry, client, [PATHS[0]] * 50)
    barriers, elected = [], asyncio.Event()

    async def barrier() -> None:
        barriers.append(None)
        await elected.wait()

    registry.barrier = barrier
    await asyncio.sleep(5 * quorum.POLL_S)
    assert barriers == [], "a fresh copy needs no barrier"
    registry.stale_ms = 3_000
    await until(lambda: barriers)
    await asyncio.sleep(5 * quorum.POLL_S)
    assert len(barriers) == 1
    registry.stale_ms = 0
    elected.set()
    await client.request("PUT", "/v1/kv/a", b"2")
    assert {response.status for response in await asyncio.gather(*queries)} == {200}


async def test_retry_in_the_same_outage_does_not_wait_for_a_leader(registry, client, monkeypatch) -> None:
    [query] = await start_queries(registry, client, PATHS[:1])
    lose_quorum(registry)
    await query
    monkeypatch.setattr(quorum, "CONFIRM_S", 3_600)
    registry.barrier = asyncio.Event().wait
    async with asyncio.timeout(30):
        assert (await client.request("GET", PATHS[0])).status == 500
