"""The Consul KV API: reads, check-and-set, flags, trees, blocking queries and validation."""

import asyncio
import base64
import random
from typing import Any

import pytest

from discovery.base import limits
from discovery.base.command import Put, PutToken
from discovery.base.credentials import tokens
from harness.api.server import serving
from harness.waiting import until


async def put(client: Any, key: str, value: bytes = b"v", query: str = "") -> Any:
    response = await client.request("PUT", f"/v1/kv/{key}{query}", value)
    assert response.status == 200, response.body
    return response.json


async def get_entry(client: Any, key: str) -> Any:
    [entry] = (await client.request("GET", f"/v1/kv/{key}")).json
    return entry


async def get_list(client: Any, query: str) -> Any:
    response = await client.request("GET", f"/v1/kv/{query}")
    return response.json if response.status == 200 else response.status


async def test_key_is_returned_with_value_flags_and_indexes(client: Any) -> None:
    assert await put(client, "a/b", b"hello", "?flags=42") is True
    entry = await get_entry(client, "a/b")
    assert entry == {
        "LockIndex": 0, "Key": "a/b", "Flags": 42, "Value": base64.b64encode(b"hello").decode(),
        "CreateIndex": entry["ModifyIndex"], "ModifyIndex": entry["ModifyIndex"],
    }  # fmt: skip
    raw = await client.request("GET", "/v1/kv/a/b?raw")
    assert (raw.body, raw.headers["X-Consul-Index"]) == (b"hello", str(entry["ModifyIndex"]))
    await put(client, "a/b", b"")
    changed = await get_entry(client, "a/b")
    assert (changed["Value"], changed["CreateIndex"], changed["Flags"]) == (None, entry["CreateIndex"], 0)
    assert changed["ModifyIndex"] > entry["ModifyIndex"]


async def test_unchanged_put_keeps_index(client: Any) -> None:
    await put(client, "a")
    before = await get_entry(client, "a")
    assert await put(client, "a") is True
    assert await get_entry(client, "a") == before


async def test_missing_key_is_404_with_index_and_no_body(client: Any) -> None:
    for query in ("a", "a?recurse", "a?keys", "?recurse"):
        response = await client.request("GET", f"/v1/kv/{query}")
        assert (response.status, response.body) == (404, b"")
        assert int(response.headers["X-Consul-Index"]) >= 1
    assert await get_list(client, "?keys") == []


@pytest.mark.parametrize(
    "key", ["a%2Fb", "%25", "a%20b", "%2E%2E/%2E/x", "caf%C3%A9", "a//b/", "x%00y", "a%23b", "%2E"]
)
async def test_key_name_may_contain_any_text(client: Any, key: str) -> None:
    await put(client, key, b"found")
    assert (await client.request("GET", f"/v1/kv/{key}?raw")).body == b"found"
    [name] = await get_list(client, "?keys")
    assert [entry["Key"] for entry in await get_list(client, f"{key}?recurse")] == [name]
    assert (await client.request("DELETE", f"/v1/kv/{key}?recurse")).json is True
    assert await get_list(client, "?keys") == []


async def test_tree_is_sorted_and_keys_are_cut_at_separator(client: Any) -> None:
    for key in ("web/b", "web/a/1", "web/a/2", "web", "webs", "db"):
        await put(client, key)
    assert [entry["Key"] for entry in await get_list(client, "web/?recurse")] == ["web/a/1", "web/a/2", "web/b"]
    assert await get_list(client, "web?keys") == ["web", "web/a/1", "web/a/2", "web/b", "webs"]
    assert await get_list(client, "?keys&separator=/") == ["db", "web", "web/", "webs"]
    assert await get_list(client, "web/?keys&separator=/") == ["web/a/", "web/b"]
    assert await get_list(client, "?keys&separator=e") == ["db", "we"]


async def test_recurse_and_keys_flags_accept_any_value(client: Any) -> None:
    """Older clients, such as consulate, send ``recurse=None``."""
    await put(client, "a/b")
    for query in ("recurse=None", "recurse=", "recurse=1", "keys=None", "keys"):
        assert len(await get_list(client, f"a/?{query}")) == 1
    assert await get_list(client, "a/?recurse=false") == 404


async def test_prefix_may_end_in_dots(client: Any) -> None:
    for key in ("a/%2E", "a/%2E/b", "a/%2E%2E", "a/%2Ex", "a/x"):
        await put(client, key)
    assert await get_list(client, "a/%2E?keys") == ["a/.", "a/..", "a/./b", "a/.x"]
    assert [entry["Key"] for entry in await get_list(client, "a/?recurse")] == ["a/.", "a/..", "a/./b", "a/.x", "a/x"]
    assert (await client.request("DELETE", "/v1/kv/a/%2E?recurse")).json is True
    assert await get_list(client, "?keys") == ["a/x"]


async def test_key_limit_counts_folders_and_rejects_larger_lists(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "CONSUL_KEYS_MAX", 12)
    for number in range(20):
        await put(client, f"g{number % 3}/{number}")
    assert await get_list(client, "?keys&separator=/") == ["g0/", "g1/", "g2/"]
    assert await get_list(client, "?keys") == 413
    assert await get_list(client, "?recurse") == 413


async def test_cas_succeeds_once_per_index(client: Any) -> None:
    assert await put(client, "a", b"1", "?cas=0") is True
    assert await put(client, "a", b"2", "?cas=0") is False
    index = (await get_entry(client, "a"))["ModifyIndex"]
    assert await put(client, "a", b"3", f"?cas={index}") is True
    assert await put(client, "a", b"4", f"?cas={index}") is False
    assert await put(client, "none", b"4", f"?cas={index}") is False
    assert (await client.request("GET", "/v1/kv/a?raw")).body == b"3"
    assert (await client.request("DELETE", f"/v1/kv/a?cas={index}")).json is False
    assert (await client.request("DELETE", "/v1/kv/a?cas=0")).json is False
    assert (
        await client.request("DELETE", f"/v1/kv/a?cas={(await get_entry(client, 'a'))['ModifyIndex']}")
    ).json is True
    assert (await client.request("DELETE", "/v1/kv/a?cas=5")).json is True
    assert (await client.request("DELETE", "/v1/kv/a")).json is True


@pytest.mark.parametrize(
    "value",
    [
        b"one\ntwo",
        b'{"flags":-1,"lock_index":0,"session":""}\nx',
        b'{"flags":0,"lock_index":1e400,"session":""}\nx',
        b'{"flags":0,"lock_index":18446744073709551615,"session":""}\nx',
        b"[" * 100_000 + b"\n",
    ],
)
async def test_key_written_by_native_api_has_no_flags(client: Any, value: bytes) -> None:
    await client.request("PUT", "/api/v1/kv/consul/kv/plain", value)
    assert (await client.request("GET", "/v1/kv/plain?raw")).body == value
    await put(client, "plain", b"three")
    assert (await get_entry(client, "plain"))["Flags"] == 0


async def test_blocking_query_returns_on_key_creation_and_deletion(client: Any) -> None:
    index = (await client.request("GET", "/v1/kv/a")).headers["X-Consul-Index"]
    creation = asyncio.create_task(client.request("GET", f"/v1/kv/a?index={index}&wait=60s"))
    await put(client, "other")
    await put(client, "a")
    response = await creation
    assert (response.status, int(response.headers["X-Consul-Index"]) > int(index)) == (200, True)
    deletion = asyncio.create_task(
        client.request("GET", f"/v1/kv/a?index={response.headers['X-Consul-Index']}&wait=60s")
    )
    await client.request("DELETE", "/v1/kv/a")
    missing = await deletion
    assert missing.status == 404
    assert int(missing.headers["X-Consul-Index"]) > int(response.headers["X-Consul-Index"])
    tree = asyncio.create_task(
        client.request("GET", f"/v1/kv/b/?recurse&index={missing.headers['X-Consul-Index']}&wait=60s")
    )
    await put(client, "b/1")
    assert [entry["Key"] for entry in (await tree).json] == ["b/1"]


async def test_lagging_node_catches_up_before_failing_cas(client: Any, registry: Any) -> None:
    await put(client, "a", b"1")
    index = (await get_entry(client, "a"))["ModifyIndex"]
    key, write = registry.store.key, registry.write
    old = key("consul/kv/a")
    await put(client, "a", b"2")
    behind = [True]

    class StaleStore:
        """A store that lacks the last write until the node catches up."""

        def __getattr__(self, name: str) -> Any:
            return getattr(current, name)

        def key(self, name: str) -> Any:
            return old if behind and name == "consul/kv/a" else key(name)

    async def catch_up() -> None:
        behind.clear()

    current = registry.store
    registry.store, registry.barrier = StaleStore(), catch_up
    assert await put(client, "a", b"3", f"?cas={index + 1}") is True
    assert registry.write == write


async def test_concurrent_puts_all_succeed_but_only_one_cas(client: Any) -> None:
    results = await asyncio.gather(*(put(client, "a", str(number).encode()) for number in range(40)))
    assert all(results)
    results = await asyncio.gather(*(put(client, "b", str(number).encode(), "?cas=0") for number in range(40)))
    assert sum(results) == 1


async def test_put_is_retried_after_conflict_with_another_node(client: Any, registry: Any) -> None:
    write, others = registry.write, list[Any]()

    async def interrupted(command: Any, **options: Any) -> Any:
        if len(others) < 3:
            others.append(await write(Put("consul/kv/a", b"other %d" % len(others))))
        return await write(command, **options)

    registry.write = interrupted
    assert await put(client, "a", b"mine") is True
    assert (await client.request("GET", "/v1/kv/a?raw")).body == b"mine"


async def test_large_tree_is_deleted_in_steps(client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "DELETIONS_PER_COMMAND_MAX", 3)
    for number in range(8):
        await put(client, f"a/{number}")
    assert (await client.request("DELETE", "/v1/kv/a/?recurse")).json is True
    assert registry.store.keys("consul/") == []


async def test_value_of_maximum_size_round_trips(client: Any) -> None:
    value = bytes(range(256)) * 2048
    await put(client, "a", value, f"?flags={2**64 - 1}")
    assert (await client.request("GET", "/v1/kv/a?raw")).body == value
    assert (await get_entry(client, "a"))["Flags"] == 2**64 - 1


@pytest.mark.parametrize(
    ("method", "path", "status", "text"),
    [
        ("PUT", "", 400, "Missing key name"),
        ("GET", "", 400, "Missing key name"),
        ("DELETE", "", 400, "Missing key name"),
        ("PUT", "a?cas=x", 400, "Invalid cas"),
        ("PUT", "a?flags=-1", 400, "Invalid flags"),
        ("PUT", f"a?flags={2**64}", 400, "Invalid flags"),
        ("PUT", "a?cas=0&acquire=x", 400, "Conflicting flags"),
        ("PUT", "a?acquire=x&release=x", 400, "Conflicting flags"),
        ("PUT", "a?acquire=", 400, "Missing session"),
        ("PUT", "a?release", 400, "Missing session"),
        ("PUT", "a?acquire=none", 500, 'invalid session "none"'),
        ("PUT", "a?dc=other", 500, "No path to datacenter"),
        ("PUT", "x" * 4097, 400, "Key is too long"),
        ("PUT", "%FF", 400, "UTF-8"),
        ("PUT", "a%2", 400, "percent"),
        ("DELETE", "a?recurse&cas=1", 400, "Conflicting flags"),
        ("DELETE", "a?cas=-1", 400, "Invalid cas"),
        ("GET", "a?stale=2", 400, "Invalid stale"),
        ("GET", "a?index=1&wait=-1s", 400, "Invalid wait"),
        ("GET", "a?dc=other", 500, "No path to datacenter"),
        ("POST", "a", 405, ""),
    ],
)
async def test_invalid_request_is_rejected_in_plain_text(
    client: Any, registry: Any, method: str, path: str, status: int, text: str
) -> None:
    index_before = registry.index
    response = await client.request(method, f"/v1/kv/{path}", b"v" if method == "PUT" else None)
    assert (response.status, text in response.body.decode()) == (status, True), response.body
    assert registry.index == index_before


async def test_oversized_value_is_rejected(client: Any, registry: Any) -> None:
    index_before = registry.index
    response = await client.request("PUT", "/v1/kv/a", b"x" * (limits.CONSUL_VALUE_BYTES_MAX + 1))
    assert (response.status, registry.index) == (413, index_before)


async def index_of(client: Any, query: str, headers: dict[str, str] | None = None) -> int:
    return int((await client.request("GET", f"/v1/kv/{query}", None, headers)).headers["X-Consul-Index"])


@pytest.mark.parametrize(("key", "size"), [("k" * 4096, 1), ("k", 512 * 1024)], ids=["key", "value"])
async def test_largest_key_and_value_can_be_locked(client: Any, key: str, size: int) -> None:
    session = (await client.request("PUT", "/v1/session/create")).json["ID"]
    assert await put(client, key, b"v" * size, f"?flags={2**64 - 1}&acquire={session}") is True
    assert (await client.request("PUT", f"/v1/session/destroy/{session}")).status == 200
    assert (await client.request("GET", f"/v1/kv/{key}?raw")).body == b"v" * size
    assert (await client.request("DELETE", f"/v1/kv/{key}?recurse")).json is True
    assert await get_list(client, key) == 404


@pytest.mark.parametrize(
    ("path", "location"),
    [
        ("kv?keys", "/v1/kv/?keys"),
        ("kv//a/b?raw", "/v1/kv/a/b?raw"),
        ("kv/a//?recurse", "/v1/kv/a/?recurse"),
        ("kv//?keys", "/v1/kv/?keys"),
        ("kv/x/../a/./b%20c", "/v1/kv/a/b%20c"),
    ],
)
async def test_read_of_unclean_path_is_redirected(client: Any, path: str, location: str) -> None:
    response = await client.raw(f"GET /v1/{path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n".encode())
    assert response.startswith(b"HTTP/1.1 301")
    assert f"\r\nLocation: {location}\r\n".encode() in response


async def test_stored_key_with_empty_segment_is_not_redirected(client: Any) -> None:
    await put(client, "a/b", b"clean")
    await put(client, "a//b", b"literal")
    assert (await client.request("GET", "/v1/kv/a//b?raw")).body == b"literal"
    assert await get_list(client, "a//?keys") == ["a//b"]
    for _ in range(2):
        assert (await client.request("DELETE", "/v1/kv/a//b")).json is True
    assert await get_list(client, "?keys") == ["a/b"]
    assert await get_list(client, "a%2F%2Fb") == 404


async def test_stale_conflicts_with_consistent(client: Any) -> None:
    await put(client, "a")
    assert await get_list(client, "a?stale&consistent") == 400
    assert await get_list(client, "a?stale=false&consistent") == await get_list(client, "a")


async def test_index_without_value_does_not_block(client: Any) -> None:
    await put(client, "a")
    assert await get_list(client, "a?index=&wait=") == await get_list(client, "a")


@pytest.mark.parametrize("query", ["config/orders,default/?recurse", "config/orders,default/?keys", "config/none?"])
async def test_query_for_nothing_ends_when_neighbor_changes(client: Any, query: str) -> None:
    await put(client, "config/orders/greeting")
    index = await index_of(client, query)
    await put(client, "elsewhere")
    assert await index_of(client, query) == index
    waiting = asyncio.create_task(client.request("GET", f"/v1/kv/{query}&index={index}&wait=10m"))
    async with asyncio.timeout(30):
        await until(lambda: client.server.app.long_polls.count)
        await put(client, "config/orders/greeting", b"changed")
        response = await waiting
    assert (response.status, int(response.headers["X-Consul-Index"]) > index) == (404, True)


async def test_index_never_decreases_as_keys_come_and_go(client: Any) -> None:
    rng = random.Random(1)
    keys = ["a/b/c/1", "a/b/2", "a/3", "4"]
    indexes = dict.fromkeys([*keys, "a/b/c/?recurse", "a/b/?keys", "a/x/y"], 0)
    for step in range(60):
        await client.request(rng.choice(["PUT", "DELETE"]), f"/v1/kv/{rng.choice(keys)}", str(step).encode())
        for query, before in indexes.items():
            indexes[query] = await index_of(client, query)
            assert indexes[query] >= before, (step, query)


async def test_index_of_missing_key_hides_unreadable_neighbors(registry: Any) -> None:
    text, token = tokens.generate("app", ("read:key:consul/kv/config/app/*",))
    await registry.write(PutToken(token))
    headers = {"X-Consul-Token": text}
    async with serving(registry, anonymous="none") as client:
        index = await index_of(client, "config/app/dev/?recurse", headers)
        await registry.write(Put("consul/kv/config/secret", b""))
        assert await index_of(client, "config/app/dev/?recurse", headers) == index
        await registry.write(Put("consul/kv/config/app/a", b""))
        assert await index_of(client, "config/app/dev/?recurse", headers) > index


async def test_keys_are_listed_in_the_order_of_their_names_and_not_of_their_escapes(client: Any) -> None:
    for key in ("a/!", "a/%00"):
        await put(client, key)
    assert [entry["Key"] for entry in await get_list(client, "a/?recurse")] == ["a/\0", "a/!"]
