"""What reads have in common: not sent again when the client has it, compressed when large, made once for many."""

from __future__ import annotations

import asyncio
import gzip
import json
from typing import Any

import pytest

from discovery import limits
from discovery.api.handlers import instances as handlers
from discovery.api.request import coalescing
from discovery.api.request.coalescing import ResponseReady
from discovery.command import Put, Register
from discovery.model import Instance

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
async def test_what_the_client_has_is_not_sent_again(client: Any, registry: Any, path: str) -> None:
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
async def test_what_has_changed_is_sent(client: Any, registry: Any, path: str) -> None:
    await fill(registry)
    tag = (await client.request("GET", path)).headers["ETag"]
    await client.request("PUT", f"{WEB}/instances/web-0/status", {"status": "draining"})
    await registry.write(Put("a", b"2"))
    again = await client.request("GET", path, headers={"If-None-Match": tag})
    assert again.status == 200
    assert again.headers["ETag"] != tag


async def test_a_change_elsewhere_leaves_the_tag_as_it_is(client: Any, registry: Any) -> None:
    await fill(registry)
    tag = (await client.request("GET", f"{WEB}/instances")).headers["ETag"]
    await registry.write(Put("b", b"2"))
    assert (await client.request("GET", f"{WEB}/instances", headers={"If-None-Match": tag})).status == 304


async def test_what_is_gone_is_404_whatever_the_client_has(client: Any, registry: Any) -> None:
    await fill(registry)
    tag = (await client.request("GET", "/api/v1/kv/a")).headers["ETag"]
    await client.request("DELETE", "/api/v1/kv/a")
    gone = await client.request("GET", "/api/v1/kv/a", headers={"If-None-Match": tag})
    assert (gone.status, "ETag" in gone.headers) == (404, False)


async def test_what_shows_more_than_its_index_tells_has_no_tag(client: Any, registry: Any) -> None:
    await fill(registry)
    for path in ("/api/v1/cluster", "/api/v1/events", "/api/v1/leases/0000000000000001"):
        assert "ETag" not in (await client.request("GET", path)).headers


async def ask_raw(client: Any, path: str, accept: str) -> Any:
    """An answer whose body stays as it came."""
    url = f"http://127.0.0.1:{client.port}{path}"
    async with client.session.get(url, headers={"Accept-Encoding": accept}, auto_decompress=False) as answer:
        return answer.status, answer.headers, await answer.read()


async def test_a_large_answer_is_compressed_for_a_client_that_takes_it(client: Any, registry: Any) -> None:
    await fill(registry, 60)
    _, plain, body = await ask_raw(client, f"{WEB}/instances", "identity")
    assert ("Content-Encoding" in plain, plain["Vary"]) == (False, "Accept-Encoding")
    _, headers, small = await ask_raw(client, f"{WEB}/instances", "br, gzip;q=0.5")
    assert (headers["Content-Encoding"], headers["Vary"]) == ("gzip", "Accept-Encoding")
    assert headers["ETag"] == plain["ETag"]
    assert len(small) < len(body) / 4
    assert gzip.decompress(small) == body


@pytest.mark.parametrize("accept", ["", "identity", "br", "gzip;q=0", "gzip; q=0.000"])
async def test_nobody_gets_gzip_who_did_not_ask_for_it(client: Any, registry: Any, accept: str) -> None:
    await fill(registry, 60)
    _, headers, _ = await ask_raw(client, f"{WEB}/instances", accept)
    assert "Content-Encoding" not in headers


async def test_a_small_answer_is_sent_as_it_is(client: Any, registry: Any) -> None:
    await fill(registry)
    _, headers, _ = await ask_raw(client, f"{WEB}/instances", "gzip")
    assert ("Content-Encoding" in headers, "Vary" in headers) == (False, False)


async def test_when_the_thread_has_enough_to_do_answers_are_sent_as_they_are(
    client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "GZIP_WAITING_MAX", 0)
    await fill(registry, 60)
    _, headers, _ = await ask_raw(client, f"{WEB}/instances", "gzip")
    assert "Content-Encoding" not in headers


async def waiting(client: Any, count: int, path: str, index: int) -> list[asyncio.Task[Any]]:
    """So many more who wait for a path to change."""
    before = client.server.app.long_polls.count
    tasks = [asyncio.ensure_future(client.request("GET", f"{path}index={index}&wait=60s")) for _ in range(count)]
    async with asyncio.timeout(30):
        while client.server.app.long_polls.count < before + count:
            await asyncio.sleep(0.002)
    return tasks


async def test_those_who_waited_for_one_thing_get_one_answer(
    client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = []

    async def counted(*arguments: Any) -> Any:
        made.append(arguments)
        return await shown(*arguments)

    shown = handlers._instance_views
    monkeypatch.setattr(handlers, "_instance_views", counted)
    await fill(registry)
    alike = await waiting(client, 30, f"{WEB}/instances?", 1)
    other = await waiting(client, 31, f"{WEB}/instances?tag=v2&", 1)
    await registry.write(Register(Instance("default", "web", "web-9", ("10.0.0.9",)), True, None, True, 0, 0, 9))
    answers = await asyncio.gather(*alike)
    assert len({answer.body for answer in answers}) == 1
    assert {len(answer.json["instances"]) for answer in answers} == {2}
    assert {answer.headers["X-Registry-Index"] for answer in answers} == {"3"}
    assert [answer.json["instances"] for answer in await asyncio.gather(*other)] == [[]] * 31
    assert len(made) <= 6, "a revision, and what is asked for, makes an answer"


class ByClient:
    """A resolver for which each client is on a network of its own."""

    def query(self, name: str, type: str, client: str = "") -> dict[str, Any]:
        return {"rcode": "NOERROR", "answers": [{"name": name, "data": client}], "stale": False}


async def test_who_waits_for_what_dns_answers_is_told_what_is_for_his_address(client: Any, registry: Any) -> None:
    client.server.app.resolver = ByClient()
    path = f"/api/v1/resolve?name=web.default.svc.cluster.local&index={registry.store.revision}&wait=30s"
    head = f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()

    async def ask(source: str) -> bytes:
        reader, writer = await asyncio.open_connection("127.0.0.1", client.port, local_addr=(source, 0))
        writer.write(head)
        told = await reader.readuntil(b"}]")
        writer.close()
        return told

    sources = ["127.0.0.1", "127.0.0.2", "127.0.0.2", "127.0.0.3"]
    asked = [asyncio.create_task(ask(source)) for source in sources]
    while client.server.app.long_polls.count < len(sources):
        await asyncio.sleep(0.01)
    await fill(registry)
    told = await asyncio.gather(*asked)
    assert [json.loads(one.partition(b'"data":')[2][:-2]) for one in told] == sources


async def test_who_was_told_and_is_not_woken_can_go_on_soon(client: Any, registry: Any) -> None:
    await registry.write(Put("a", b"0"))
    [one] = await waiting(client, 1, "/api/v1/kv/a?", 1)
    [other] = await waiting(client, 1, "/api/v1/kv/b?", 1)
    server = client.server.app
    key, at = list(server.coalescer._subscribers)
    [seat] = server.coalescer._subscribers[at]
    request = seat.connection._current_request
    made = await server.coalescer.admit(request, lambda: key, woken=True)
    with pytest.raises(ResponseReady):
        await server.coalescer.publish(made, server.respond(200, b"told", "text/plain"), 99, request)
    assert [(await task).body for task in (one, other)] == [b"told"] * 2
    async with asyncio.timeout(30):
        while key in server.coalescer._subscribers:
            await asyncio.sleep(0.05)


async def test_an_answer_is_shared_only_while_nothing_changes(client: Any, registry: Any) -> None:
    for number in range(1, 6):
        tasks = await waiting(client, 5, "/api/v1/kv/a?", number - 1)
        await registry.write(Put("a", b"%d" % number))
        assert {answer.body for answer in await asyncio.gather(*tasks)} == {b"%d" % number}


async def test_a_connection_goes_on_after_a_shared_answer(client: Any, registry: Any) -> None:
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


async def test_answers_kept_for_others_are_bounded(client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "SHARED_ANSWERS_BYTES_MAX", 3_000)
    reading = client.server.app.coalescer
    for number in range(8):
        tasks = await waiting(client, 1, f"/api/v1/kv/k{number}?", number)
        await registry.write(Put(f"k{number}", bytes(1_000)))
        await asyncio.gather(*tasks)
        assert reading._bytes == sum(made.size for made in reading._flights.values()) <= 3_000
    async with asyncio.timeout(30):
        while reading._flights:
            await asyncio.sleep(0.02)
    assert reading._bytes == 0


async def test_one_clock_forgets_them_however_often_the_same_is_asked(
    client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each change of a thing that others waited for began one more, and none ended while it went on."""
    monkeypatch.setattr(coalescing, "REUSE_S", 0.05)
    reading = client.server.app.coalescer
    cleared, clear = [], reading._expire
    monkeypatch.setattr(reading, "_expire", lambda: (cleared.append(1), clear()))
    loop = asyncio.get_running_loop()
    began = loop.time()
    for number in range(60):
        tasks = await waiting(client, 2, "/api/v1/kv/a?", number)
        await registry.write(Put("a", b"%d" % number))
        await asyncio.gather(*tasks)
    assert len(cleared) <= (loop.time() - began) / 0.05
