"""``GET /api/v1/watch`` over HTTP: content, order and resumption."""

import asyncio
from typing import Any

import aiohttp
import pytest

from discovery.api.watch.encoding import ChangeEncoder
from discovery.api.watch.fanout import Fanout
from discovery.base import limits
from discovery.base.command import Delete, Meta, Put, StartHistory, Txn, TxnOp, encode
from discovery.cluster.store import Store
from harness.waiting import until

WEB = "/api/v1/namespaces/default/services/web"
WEB_QUERY = "?namespace=default&service=web"
SSE = {"Accept": "text/event-stream"}


async def put(client: Any, key: str, value: bytes = b"1") -> int:
    response = await client.request("PUT", f"/api/v1/kv/{key}", value)
    return int(response.json["revision"])


async def test_watch_without_state_starts_with_the_next_change(client: Any) -> None:
    await client.register("web-0")
    async with client.watch(f"{WEB_QUERY}&state=false") as watch:
        assert await watch.take(1) == [{"kind": "synced", "revision": 1}]
        await client.register("web-1")
        [put] = await watch.take(1)
    assert put["id"] == "web-1"


async def test_watch_sends_the_state_then_synced_then_changes(client: Any) -> None:
    await client.register("web-1")
    await client.register("web-0")
    await client.register("db-0", "db")
    async with client.watch(WEB_QUERY) as watch:
        state = await watch.take(3)
        assert [(line["kind"], line["revision"], line.get("id")) for line in state] == [
            ("put", 1, "web-1"),
            ("put", 2, "web-0"),
            ("synced", 3, None),
        ]
        await client.register("db-1", "db")
        await client.register("web-2")
        await client.request("DELETE", f"{WEB}/instances/web-1")
        put, delete = await watch.take(2)
    assert (put["kind"], put["revision"], put["id"]) == ("put", 5, "web-2")
    view = (await client.request("GET", f"{WEB}/instances/web-2")).json
    assert put["instance"] == {**view, "lease": {**view["lease"], "remaining": None}}
    assert delete == {
        "kind": "delete",
        "revision": 6,
        "resource": "instance",
        "namespace": "default",
        "service": "web",
        "id": "web-1",
        "reason": "deregistered",
    }


async def test_keys_are_watched_by_prefix(client: Any) -> None:
    await put(client, "config/a")
    async with client.watch("?key_prefix=config/") as watch:
        first, synced = await watch.take(2)
        assert first == {
            "kind": "put",
            "revision": 1,
            "resource": "key",
            "key": "config/a",
            "value_base64": "MQ==",
            "lease": None,
            "create_revision": 1,
            "version": 1,
        }
        assert synced == {"kind": "synced", "revision": 1}
        await put(client, "other")
        await client.request("DELETE", "/api/v1/kv/config/a")
        gone = await watch.next()
    assert (gone["kind"], gone["revision"], gone["key"], gone["reason"]) == ("delete", 3, "config/a", "deleted")


async def test_changes_of_one_revision_are_adjacent_and_only_the_last_has_an_id(client: Any, registry: Any) -> None:
    async with client.watch("?key_prefix=", SSE) as watch:
        assert await watch.next() == {"kind": "synced", "revision": 0, "#": 0}
        await registry.write(Txn((), (Put("a", b""), Put("b", b""), Put("c", b"")), ()))
        lines = await watch.take(3)
    assert [(line["key"], line["revision"], line.get("more"), line.get("#")) for line in lines] == [
        ("a", 1, True, None),
        ("b", 1, True, None),
        ("c", 1, None, 1),
    ]


async def test_service_settings_are_watched_with_the_service(client: Any) -> None:
    async with client.watch(WEB_QUERY) as watch:
        await watch.next()
        await client.request("PUT", WEB, {"dns_ttl": 7})
        await client.request("DELETE", WEB)
        put, delete = await watch.take(2)
    assert (put["kind"], put["resource"], put["service"], put["settings"]["dns_ttl"]) == ("put", "service", "web", 7)
    assert (delete["kind"], delete["resource"], "id" in delete) == ("delete", "service", False)


@pytest.mark.parametrize("query", ["", "?namespace=default", WEB_QUERY])
async def test_watch_covers_a_service_a_namespace_or_everything(client: Any, query: str) -> None:
    async with client.watch(query) as watch:
        await watch.next()
        await put(client, "key")
        await client.register("web-0")
        assert (await watch.next())["id"] == "web-0"


async def test_since_sends_later_changes_without_the_state(client: Any) -> None:
    for number in range(3):
        await client.register(f"web-{number}")
        await client.register(f"db-{number}", "db")
    async with client.watch(f"{WEB_QUERY}&since=2") as watch:
        assert [(line["kind"], line["revision"]) for line in await watch.take(3)] == [
            ("put", 3),
            ("put", 5),
            ("synced", 6),
        ]


async def test_last_event_id_overrides_since(client: Any) -> None:
    for number in range(3):
        await client.register(f"web-{number}")
    async with client.watch(f"{WEB_QUERY}&since=0", {**SSE, "Last-Event-ID": "2"}) as watch:
        assert [line["revision"] for line in await watch.until("synced")] == [3, 3]


async def test_watch_resumes_from_a_partial_initial_state(client: Any) -> None:
    """The state is sent in revision order, so a client can resume after any complete revision."""
    for number in (1, 0, 2):
        await client.register(f"web-{number}")
    await client.request("PUT", f"{WEB}/instances/web-1/status", {"status": "draining"})
    async with client.watch(WEB_QUERY) as watch:
        first = await watch.next()
    assert (first["id"], first["revision"]) == ("web-0", 2)
    async with client.watch(f"{WEB_QUERY}&since=2") as watch:
        rest = await watch.until("synced")
    assert [line.get("id") for line in rest] == ["web-2", "web-1", None]


async def test_compacted_revision_is_410(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "CHANGE_LOG_CHANGES_MAX", 8)
    for number in range(12):
        await put(client, f"k{number}")
    response = await client.request("GET", f"/api/v1/watch{WEB_QUERY}&since=1")
    assert (response.status, response.json["type"]) == (410, "/problems/compacted")
    assert "was compacted" in response.json["detail"]


async def test_other_history_is_410(client: Any) -> None:
    response = await client.request("GET", "/api/v1/watch?since=0&history=h0")
    assert (response.status, response.json["type"]) == (410, "/problems/compacted")
    async with client.watch("?since=0&history=h1") as watch:
        assert (await watch.next())["kind"] == "synced"
    async with asyncio.timeout(limits.AHEAD_S_MAX / 2):  # the history must be checked before waiting for the revision
        assert (await client.request("GET", "/api/v1/watch?since=5000&history=h0")).status == 410


async def test_future_revision_is_waited_for(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def first_change() -> Any:
        async with client.watch("?key_prefix=&since=2") as watch:
            lines = await watch.until("put")
            assert all(line["kind"] == "synced" for line in lines[:-1])
            return lines[-1]

    task = asyncio.ensure_future(first_change())
    await until(lambda: client.server.app.long_polls.count)
    for _ in range(3):
        assert not task.done()
        await put(client, "a")
    assert (await asyncio.wait_for(task, 30))["revision"] == 3
    monkeypatch.setattr(limits, "AHEAD_S_MAX", 0.01)
    assert (await client.request("GET", "/api/v1/watch?since=9")).status == 503


@pytest.mark.parametrize(
    ("query", "headers", "field"),
    [
        ("?key_prefix=a&namespace=default", {}, "namespace"),
        ("?key_prefix=a&service=web", {}, "service"),
        ("?service=web", {}, "service"),
        ("?namespace=_", {}, "namespace"),
        ("?namespace=default&service=_", {}, "service"),
        ("?key_prefix=a/../b", {}, "key_prefix"),
        ("?since=-1", {}, "since"),
        ("?since=soon", {}, "since"),
        ("?index=1", {}, "index"),
        ("?wait=1s", {}, "wait"),
        ("", {"Last-Event-ID": "soon"}, "Last-Event-ID"),
        ("", {"Last-Event-ID": ""}, "Last-Event-ID"),
    ],
)
async def test_invalid_watch_names_the_parameter(client: Any, query: str, headers: dict[str, str], field: str) -> None:
    response = await client.request("GET", f"/api/v1/watch{query}", headers=headers)
    assert response.status == 400
    assert response.errors[0][0] == field


async def test_watch_does_not_support_head(client: Any) -> None:
    response = await client.request("HEAD", "/api/v1/watch")
    assert (response.status, response.headers["Allow"]) == (405, "GET, OPTIONS")
    assert (await client.request("OPTIONS", "/api/v1/watch")).headers["Allow"] == "GET, OPTIONS"


async def test_http_1_0_watch_is_not_chunked(client: Any) -> None:
    await put(client, "a")
    reader, writer = await asyncio.open_connection("127.0.0.1", client.port)
    writer.write(b"GET /api/v1/watch?key_prefix= HTTP/1.0\r\n\r\n")
    head = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), 30)
    assert b"chunked" not in head
    assert (await asyncio.wait_for(reader.readline(), 30)).startswith(b'{"kind":"put"')
    assert await asyncio.wait_for(reader.readline(), 30) == b'{"kind":"synced","revision":1}\n'
    writer.close()


async def test_quiet_watch_gets_progress(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "WATCH_PROGRESS_S", 0.0)
    async with client.watch(WEB_QUERY, SSE) as watch:
        await watch.next()
        await put(client, "a")
        line = await watch.next()
        if line["revision"] == 0:  # the timer fired before the change
            line = await watch.next()
    assert line == {"kind": "progress", "revision": 1, "#": 1}


async def test_shutdown_ends_a_watch_with_the_revision_to_resume(client: Any, registry: Any) -> None:
    await client.register("web-0")
    async with client.watch(WEB_QUERY) as watch:
        await watch.until("synced")
        registry.waiting.close()
        last = await watch.next()
        assert (last["kind"], last["revision"], last["reason"]) == ("end", 1, "shutdown")
        assert await watch.next() is None
    assert (await client.request("GET", "/api/v1/watch")).status == 503


async def test_snapshot_install_continues_a_watch_without_a_gap(client: Any, registry: Any) -> None:
    """The revisions that the node skipped are read from the snapshot's change log."""
    async with client.watch("?key_prefix=") as watch:
        await put(client, "a")
        assert [line["revision"] for line in await watch.take(2)] == [0, 1]
        registry.store = Store.load(advanced(registry.store, 5).snapshot().chunks())
        registry.waiting.replaced()
        await put(client, "b")
        assert [line["revision"] for line in await watch.take(6)] == [2, 3, 4, 5, 6, 7]


def advanced(store: Store, count: int) -> Store:
    """Return a copy of the store after ``count`` more writes."""
    later = Store.load(store.snapshot().chunks())
    for number in range(count):
        later.apply(encode(Put("a", b"%d" % number)), Meta(100 + number, 1, 1_000))
    return later


async def test_snapshot_beyond_the_change_log_ends_a_watch(
    client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "CHANGE_LOG_CHANGES_MAX", 8)
    async with client.watch("?key_prefix=") as watch:
        await watch.next()
        registry.store = Store.load(advanced(registry.store, 20).snapshot().chunks())
        registry.waiting.replaced()
        last = await watch.next()
    assert (last["kind"], last["revision"], last["reason"]) == ("end", 0, "compacted")


async def test_new_history_ends_a_watch(client: Any, registry: Any) -> None:
    async with client.watch() as watch:
        await watch.next()
        registry.store = Store()
        registry.store.apply(encode(StartHistory("h2")), Meta(1, 1, 1_000))
        registry.waiting.replaced()
        last = await watch.next()
    assert (last["kind"], last["reason"]) == ("end", "history")


async def test_large_deletion_is_one_revision(client: Any, registry: Any) -> None:
    ops: list[TxnOp] = []
    for number in range(3_000):
        ops.append(Put(f"k{number:04}", b""))
        if len(ops) == 100:
            await registry.write(Txn((), tuple(ops), ()))
            ops = []
    async with client.watch("?key_prefix=k") as watch:
        state = await watch.until("synced")
        assert len(state) == 3_001
        await registry.write(Delete("k", True))
        group = await watch.take(3_000)
    assert {line["revision"] for line in group} == {31}
    assert [line.get("more", False) for line in group] == [True] * 2_999 + [False]


async def test_watch_group_receives_only_its_own_changes(
    client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """When thousands of instances expire at once, each watched service must not scan all of their deletions."""
    sizes, add = [], Fanout.add
    monkeypatch.setattr(Fanout, "add", lambda self, group: (sizes.append(len(group.changes)), add(self, group)))
    async with client.watch("?key_prefix=a/") as watch:
        await watch.next()
        await registry.write(Txn((), tuple(Put(f"{name}/{n}", b"") for name in "abc" for n in range(9)), ()))
        assert [line["key"] for line in await watch.take(9)] == [f"a/{n}" for n in range(9)]
    assert sizes == [9]


async def test_disconnected_watcher_is_removed(client: Any) -> None:
    app = client.server.app
    async with client.watch(WEB_QUERY) as watch:
        await watch.next()
        assert (app.watches.count, app.long_polls.count) == (1, 1)
    await until(lambda: not app.watches.count and not app.long_polls.count)
    assert not app.watches._fanouts
    assert not app.watches._topics


async def test_disconnect_before_the_watch_starts_is_not_an_internal_error(
    client: Any, registry: Any, caplog: pytest.LogCaptureFixture
) -> None:
    waiting, gone = asyncio.Event(), asyncio.Event()

    async def barrier() -> None:
        waiting.set()
        await gone.wait()

    registry.barrier = barrier
    _, writer = await asyncio.open_connection("127.0.0.1", client.port)
    writer.write(b"GET /api/v1/watch?consistency=strong HTTP/1.1\r\nHost: localhost\r\n\r\n")
    await asyncio.wait_for(waiting.wait(), 30)
    writer.transport.abort()
    await until(lambda: not client.server.connection_count)
    gone.set()
    counted = await until(lambda: client.server.app.dispatcher.counters.requests)
    assert list(counted) == [("watch", "GET", 400)]
    assert not caplog.records


async def test_transient_internal_error_loses_no_change(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    failures = [ValueError("injected")]

    def line(self: Any, *arguments: Any) -> bytes:
        if failures:
            raise failures.pop()
        return original(self, *arguments)

    original = ChangeEncoder.line
    async with client.watch("?key_prefix=") as watch:
        await watch.next()
        monkeypatch.setattr(ChangeEncoder, "line", line)
        await put(client, "a")
        await put(client, "b")
        assert [(item["key"], item["revision"]) for item in await watch.take(2)] == [("a", 1), ("b", 2)]
    assert not failures


async def test_persistent_internal_error_aborts_the_connection(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def line(self: Any, *arguments: Any) -> bytes:
        raise ValueError("injected")

    async with client.watch("?key_prefix=") as watch:
        await watch.next()
        monkeypatch.setattr(ChangeEncoder, "line", line)
        await put(client, "a")
        with pytest.raises(aiohttp.ClientError):
            await watch.next()
    assert (await client.request("GET", "/api/v1/kv/a")).body == b"1"
