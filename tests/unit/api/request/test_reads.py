"""Features of all reads: ETags, compression, and shared responses for blocking queries."""

import asyncio
import gzip
import json
from typing import Any

import pytest

from discovery.api.handlers import instances as handlers
from discovery.api.request import coalescing
from discovery.api.request.coalescing import ResponseReady
from discovery.base import limits
from discovery.base.command import Put, Register
from discovery.base.model import Instance
from harness.waiting import until

WEB = "/api/v1/namespaces/default/services/web"
TAGGED = [
    "/api/v1/namespaces",
    "/api/v1/namespaces/default/services",
    WEB,
    f"{WEB}/instances",
    f"{WEB}/instances/web-0",
    "/api/v1/instances?limit=5",
    "/api/v1/kv/a",
    "/api/v1/kv/?prefix=true",
]


async def fill(registry: Any, count: int = 1) -> None:
    for number in range(count):
        spec = Instance("default", "web", f"web-{number}", ("10.0.0.7",))
        await registry.write(Register(spec, True, 10_000, True, 0, 0, number + 1))
    await registry.write(Put("a", b"1"))


@pytest.mark.parametrize("path", TAGGED)
async def test_matching_etag_is_304(client: Any, registry: Any, path: str) -> None:
    await fill(registry)
    first = await client.request("GET", path)
    tag = first.headers["ETag"]
    for known in (tag, tag.removeprefix("W/"), f'"other", {tag}'):
        same = await client.request("GET", path, headers={"If-None-Match": known})
        assert (same.status, same.body, same.headers["ETag"]) == (304, b"", tag)
        assert same.headers["X-Registry-Index"] == first.headers["X-Registry-Index"]
    head = await client.request("HEAD", path, headers={"If-None-Match": tag})
    assert head.status == 304


@pytest.mark.parametrize("path", TAGGED)
async def test_changed_resource_has_a_new_etag(client: Any, registry: Any, path: str) -> None:
    await fill(registry)
    tag = (await client.request("GET", path)).headers["ETag"]
    await client.request("PUT", f"{WEB}/instances/web-0/status", {"status": "draining"})
    await registry.write(Put("a", b"2"))
    again = await client.request("GET", path, headers={"If-None-Match": tag})
    assert again.status == 200
    assert again.headers["ETag"] != tag


async def test_unrelated_change_keeps_the_etag(client: Any, registry: Any) -> None:
    await fill(registry)
    tag = (await client.request("GET", f"{WEB}/instances")).headers["ETag"]
    await registry.write(Put("b", b"2"))
    assert (await client.request("GET", f"{WEB}/instances", headers={"If-None-Match": tag})).status == 304


async def test_deleted_resource_is_404_despite_if_none_match(client: Any, registry: Any) -> None:
    await fill(registry)
    tag = (await client.request("GET", "/api/v1/kv/a")).headers["ETag"]
    await client.request("DELETE", "/api/v1/kv/a")
    gone = await client.request("GET", "/api/v1/kv/a", headers={"If-None-Match": tag})
    assert (gone.status, "ETag" in gone.headers) == (404, False)


async def test_resources_that_change_without_their_index_have_no_etag(client: Any, registry: Any) -> None:
    await fill(registry)
    for path in ("/api/v1/cluster", "/api/v1/events", "/api/v1/leases/0000000000000001"):
        assert "ETag" not in (await client.request("GET", path)).headers


async def get_raw(client: Any, path: str, accept: str) -> Any:
    """Return status, headers and the body without decompressing it."""
    url = f"http://127.0.0.1:{client.port}{path}"
    async with client.session.get(url, headers={"Accept-Encoding": accept}, auto_decompress=False) as response:
        return response.status, response.headers, await response.read()


async def test_large_response_is_compressed(client: Any, registry: Any) -> None:
    await fill(registry, 60)
    _, plain, body = await get_raw(client, f"{WEB}/instances", "identity")
    assert ("Content-Encoding" in plain, plain["Vary"]) == (False, "Accept-Encoding")
    _, headers, small = await get_raw(client, f"{WEB}/instances", "br, gzip;q=0.5")
    assert (headers["Content-Encoding"], headers["Vary"]) == ("gzip", "Accept-Encoding")
    assert headers["ETag"] == plain["ETag"]
    assert len(small) < len(body) / 4
    assert gzip.decompress(small) == body


@pytest.mark.parametrize("accept", ["", "identity", "br", "gzip;q=0", "gzip; q=0.000"])
async def test_no_gzip_unless_accepted(client: Any, registry: Any, accept: str) -> None:
    await fill(registry, 60)
    _, headers, _ = await get_raw(client, f"{WEB}/instances", accept)
    assert "Content-Encoding" not in headers


async def test_small_response_is_not_compressed(client: Any, registry: Any) -> None:
    await fill(registry)
    _, headers, _ = await get_raw(client, f"{WEB}/instances", "gzip")
    assert ("Content-Encoding" in headers, "Vary" in headers) == (False, False)


async def test_compression_is_skipped_when_the_thread_is_busy(
    client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "GZIP_WAITING_MAX", 0)
    await fill(registry, 60)
    _, headers, _ = await get_raw(client, f"{WEB}/instances", "gzip")
    assert "Content-Encoding" not in headers


async def waiting(client: Any, count: int, path: str, index: int) -> list[asyncio.Task[Any]]:
    """Start ``count`` more blocking queries and wait until they block."""
    before = client.server.app.long_polls.count
    tasks = [asyncio.ensure_future(client.request("GET", f"{path}index={index}&wait=60s")) for _ in range(count)]
    await until(lambda: client.server.app.long_polls.count >= before + count)
    return tasks


async def test_identical_blocking_queries_share_a_response(
    client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    builds = []

    async def counted(*arguments: Any) -> Any:
        builds.append(arguments)
        return await original(*arguments)

    original = handlers.instance_views
    monkeypatch.setattr(handlers, "instance_views", counted)
    await fill(registry)
    identical = await waiting(client, 30, f"{WEB}/instances?", 1)
    other = await waiting(client, 31, f"{WEB}/instances?tag=v2&", 1)
    registry.register("web-9", addresses=("10.0.0.9",))
    responses = await asyncio.gather(*identical)
    assert len({response.body for response in responses}) == 1
    assert {len(response.json["instances"]) for response in responses} == {2}
    assert {response.headers["X-Registry-Index"] for response in responses} == {"3"}
    assert [response.json["instances"] for response in await asyncio.gather(*other)] == [[]] * 31
    assert len(builds) <= 6, "responses are built per revision and query"


class ByClient:
    """A resolver for which each client is on a network of its own."""

    service_zones = ("cluster.local",)

    def query(self, name: str, type: str, client: str = "", source: object = None) -> dict[str, Any]:
        return {"rcode": "NOERROR", "answers": [{"name": name, "type": "A", "ttl": 5, "data": client}], "stale": False}


async def test_blocking_resolve_is_not_shared_across_client_addresses(client: Any, registry: Any) -> None:
    client.server.app.resolver = ByClient()
    path = f"/api/v1/resolve?name=web.default.svc.cluster.local&index={registry.store.revision}&wait=30s"
    head = f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()

    async def resolve(source: str) -> bytes:
        reader, writer = await asyncio.open_connection("127.0.0.1", client.port, local_addr=(source, 0))
        writer.write(head)
        data = await reader.readuntil(b"}]")
        writer.close()
        return data

    sources = ["127.0.0.1", "127.0.0.2", "127.0.0.2", "127.0.0.3"]
    tasks = [asyncio.create_task(resolve(source)) for source in sources]
    await until(lambda: client.server.app.long_polls.count >= len(sources))
    await fill(registry)
    data = await asyncio.gather(*tasks)
    assert [json.loads(response.partition(b'"data":')[2][:-2]) for response in data] == sources


async def test_served_subscriber_is_released_without_a_wakeup(client: Any, registry: Any) -> None:
    await registry.write(Put("a", b"0"))
    [first] = await waiting(client, 1, "/api/v1/kv/a?", 1)
    [other] = await waiting(client, 1, "/api/v1/kv/b?", 1)
    server = client.server.app
    key, other_key = list(server.coalescer._subscribers)
    [subscriber] = server.coalescer._subscribers[other_key]
    request = subscriber.connection._current_request  # private in aiohttp; only this test needs it
    flight = await server.coalescer.admit(request, lambda: key, woken=True)
    with pytest.raises(ResponseReady):
        await server.coalescer.publish(flight, server.responses.build(200, b"shared", "text/plain"), 99, request)
    assert [(await task).body for task in (first, other)] == [b"shared"] * 2
    await until(lambda: key not in server.coalescer._subscribers)


async def test_response_is_shared_only_within_one_revision(client: Any, registry: Any) -> None:
    for number in range(1, 6):
        tasks = await waiting(client, 5, "/api/v1/kv/a?", number - 1)
        await registry.write(Put("a", b"%d" % number))
        assert {response.body for response in await asyncio.gather(*tasks)} == {b"%d" % number}


async def test_connection_is_reusable_after_a_shared_response(client: Any, registry: Any) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", client.port)
    for number in range(3):
        writer.write(b"GET /api/v1/kv/a?index=%d HTTP/1.1\r\nHost: localhost\r\n\r\n" % number)
        tasks = await waiting(client, 2, "/api/v1/kv/a?", number)
        await registry.write(Put("a", b"value%d" % number))
        head = (await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), 30)).lower()
        assert head.startswith(b"http/1.1 200 ok\r\n")
        assert b"content-length: 6\r\n" in head
        assert b"date: " in head
        assert await asyncio.wait_for(reader.readexactly(6), 30) == b"value%d" % number
        await asyncio.gather(*tasks)
    writer.close()


async def test_cached_shared_responses_are_bounded(client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "SHARED_ANSWERS_BYTES_MAX", 3_000)
    coalescer = client.server.app.coalescer
    for number in range(8):
        tasks = await waiting(client, 1, f"/api/v1/kv/k{number}?", number)
        await registry.write(Put(f"k{number}", bytes(1_000)))
        await asyncio.gather(*tasks)
        assert coalescer._bytes == sum(flight.size for flight in coalescer._flights.values()) <= 3_000
    await until(lambda: not coalescer._flights)
    assert coalescer._bytes == 0


async def test_shared_responses_use_one_expiry_timer(
    client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A timer per change would pile up as long as the key keeps changing."""
    monkeypatch.setattr(coalescing, "REUSE_S", 0.05)
    coalescer = client.server.app.coalescer
    cleared, clear = [], coalescer._expire
    monkeypatch.setattr(coalescer, "_expire", lambda: (cleared.append(1), clear()))
    loop = asyncio.get_running_loop()
    started = loop.time()
    for number in range(60):
        tasks = await waiting(client, 2, "/api/v1/kv/a?", number)
        await registry.write(Put("a", b"%d" % number))
        await asyncio.gather(*tasks)
    assert len(cleared) <= (loop.time() - started) / 0.05
