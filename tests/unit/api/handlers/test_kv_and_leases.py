"""Leases, keys and transactions over HTTP."""

import base64
from typing import Any
from urllib.parse import quote

import pytest

from discovery.base import limits
from discovery.base.command import Put

KV = "/api/v1/kv"
TXN = "/api/v1/txn"


def b64(value: bytes) -> str:
    return base64.b64encode(value).decode()


async def test_lease_grant_renew_get_and_revoke(client: Any) -> None:
    granted = await client.request("POST", "/api/v1/leases", {"ttl": "10s"})
    assert (granted.status, granted.json["ttl"], len(granted.json["id"])) == (201, 10, 16)
    path = f"/api/v1/leases/{granted.json['id']}"
    renewed = await client.request("PUT", path)
    assert (renewed.status, renewed.json) == (200, {"id": granted.json["id"], "ttl": 10, "remaining": 10})
    await client.request("PUT", f"{KV}/a?lease={granted.json['id']}", b"1")
    details = await client.request("GET", path)
    assert details.json == granted.json | {"remaining": 9.98, "instances": [], "keys": ["a"]}
    assert (await client.request("DELETE", path)).status == 204
    assert (await client.request("GET", f"{KV}/a")).status == 404
    for method in ("GET", "PUT"):
        assert (await client.request(method, path)).status == 404


@pytest.mark.parametrize(
    ("body", "field", "rule"),
    [
        ({}, "ttl", "is required"),
        ({"ttl": 0}, "ttl", "must be 1s..24h"),
        ({"ttl": 31_536_000}, "ttl", "must be 1s..24h"),
        ({"ttl": None}, "ttl", "is required"),
        ({"ttl": 10, "id": "x"}, "id", "is unknown"),
    ],
)
async def test_invalid_lease_is_rejected(client: Any, body: Any, field: str, rule: str) -> None:
    response = await client.request("POST", "/api/v1/leases", body)
    assert response.status == 400
    assert response.errors[0][0] == field
    assert rule in response.errors[0][1]


async def test_value_round_trips_as_bytes(client: Any) -> None:
    value = bytes(range(256))
    put = await client.request("PUT", f"{KV}/config/a", value)
    assert (put.status, put.json) == (200, {"revision": 1})
    await client.request("PUT", f"{KV}/config/a", value)
    get_response = await client.request("GET", f"{KV}/config/a")
    assert (get_response.status, get_response.body) == (200, value)
    assert get_response.headers["Content-Type"] == "application/octet-stream"
    names = ("X-Key-Revision", "X-Key-Create-Revision", "X-Key-Version", "X-Registry-Index")
    assert [get_response.headers[name] for name in names] == ["2", "1", "2", "2"]
    assert "X-Key-Lease" not in get_response.headers
    missing = await client.request("GET", f"{KV}/config/b")
    assert (missing.status, missing.headers["Content-Type"]) == (404, "application/problem+json")
    assert "X-Registry-Index" in missing.headers


async def test_empty_value_is_stored(client: Any) -> None:
    await client.request("PUT", f"{KV}/empty", b"")
    get_response = await client.request("GET", f"{KV}/empty")
    assert (get_response.status, get_response.body) == (200, b"")


@pytest.mark.parametrize(
    ("raw", "key"),
    [
        ("a", "a"),
        ("a/b", "a/b"),
        ("a//b", "a//b"),
        ("/a", "/a"),
        ("a/", "a/"),
        ("a+b", "a+b"),
        ("a%2Bb", "a+b"),
        ("a%2Fb", "a/b"),
        ("a%252Fb", "a%2Fb"),
        ("%C3%A9", "é"),
        ("a%20b", "a b"),
        ("...", "..."),
        ("a.b/..c", "a.b/..c"),
        ("a%0D%0Ab", "a\r\nb"),
        ("%3Fprefix=true", "?prefix=true"),
        ("<script>", "<script>"),
        ("x" * 512, "x" * 512),
    ],
)
async def test_key_is_the_rest_of_the_raw_path_decoded_once(client: Any, raw: str, key: str) -> None:
    assert (await client.request("PUT", f"{KV}/{raw}", b"1")).status == 200
    listed = (await client.request("GET", f"{KV}/?prefix=true")).json["items"]
    assert [item["key"] for item in listed] == [key]
    assert (await client.request("GET", f"{KV}/{quote(key, safe='')}")).body == b"1"


@pytest.mark.parametrize(
    ("raw", "rule"),
    [
        ("", "must be 1..512 bytes"),
        ("a%00b", "NUL"),
        (".", "segment"),
        ("a/../b", "segment"),
        ("a/%2E%2E/b", "segment"),
        ("..%2Fa", "segment"),
        ("./a", "segment"),
        ("%ff", "must be UTF-8"),
        ("a%zz", "percent-encoded"),
        ("x" * 513, "must be 1..512 bytes"),
        ("%C3%A9" * 257, "must be 1..512 bytes"),
    ],
)
@pytest.mark.parametrize("method", ["PUT", "GET", "DELETE"])
async def test_invalid_key_is_rejected(client: Any, method: str, raw: str, rule: str) -> None:
    response = await client.request(method, f"{KV}/{raw}", b"1" if method == "PUT" else None)
    assert (response.status, response.revision) == (400, 0)
    assert response.errors[0][0] == "key"
    assert rule in response.errors[0][1]


async def test_if_revision_guards_keys(client: Any) -> None:
    assert (await client.request("PUT", f"{KV}/a?if_revision=0", b"1")).status == 200
    assert (await client.request("PUT", f"{KV}/a?if_revision=0", b"2")).status == 412
    assert (await client.request("PUT", f"{KV}/a?if_revision=1", b"2")).json == {"revision": 2}
    late = await client.request("DELETE", f"{KV}/a?if_revision=1")
    assert (late.status, late.revision) == (412, 2)
    assert (await client.request("DELETE", f"{KV}/a?if_revision=2")).json == {"deleted": 1, "revision": 3}
    absent = await client.request("DELETE", f"{KV}/a")
    assert (absent.status, absent.json) == (200, {"deleted": 0, "revision": 3})


async def test_if_none_match_star_only_creates(client: Any) -> None:
    """If the header were ignored, two clients could both take a lock."""
    new = {"If-None-Match": "*"}
    instance = "/api/v1/namespaces/default/services/web/instances/a"
    for path, body in ((f"{KV}/a", b"1"), (instance, {"address": "10.0.0.7"}), (instance.rpartition("/inst")[0], {})):
        assert (await client.request("PUT", path, body, new)).status in (200, 201)
        assert (await client.request("PUT", path, body, new)).status == 412
        assert (await client.request("PUT", f"{path}?if_revision=0", body, new)).status == 412
    assert (await client.request("GET", f"{KV}/a")).revision == 3


@pytest.mark.parametrize(
    ("method", "path", "headers"),
    [
        ("PUT", "/kv/a", {"If-Match": "*"}),
        ("PUT", "/kv/a", {"If-Match": 'W/"h1-1"'}),
        ("PUT", "/kv/a?if_revision=1", {"If-Match": '"other"'}),
        ("PUT", "/kv/a?if_revision=1", {"If-None-Match": "*"}),
        ("DELETE", "/kv/a", {"If-None-Match": 'W/"h1-1"'}),
        ("POST", "/txn", {"If-None-Match": "*"}),
    ],
)
async def test_unsupported_precondition_is_rejected(
    client: Any, method: str, path: str, headers: dict[str, str]
) -> None:
    await client.request("PUT", f"{KV}/a", b"1")
    body = b'{"then": [{"delete": {"key": "a"}}]}' if method == "POST" else b"2" if method == "PUT" else None
    rejected = await client.request(method, f"/api/v1{path}", body, headers)
    assert (rejected.status, rejected.errors[0][0]) == (400, *headers)
    assert "?if_revision=N" in rejected.json["detail"]
    assert (await client.request("GET", f"{KV}/a")).body == b"1"


async def test_key_can_be_attached_to_a_lease(client: Any) -> None:
    lease = (await client.request("POST", "/api/v1/leases", {"ttl": 10})).json["id"]
    await client.request("PUT", f"{KV}/a?lease={lease}", b"1")
    assert (await client.request("GET", f"{KV}/a")).headers["X-Key-Lease"] == lease
    assert (await client.request("PUT", f"{KV}/b?lease=ff", b"1")).status == 404


@pytest.mark.parametrize("limit", [1, 2, 100])
@pytest.mark.parametrize("prefix", ["", "a", "a/", "a/b", "a/b/", "x/"])
async def test_folders_are_listed_once_across_pages(client: Any, prefix: str, limit: int) -> None:
    last = "\U0010ffff"
    keys = [
        "a",
        "a-",
        "a/",
        "a//",
        "a/b",
        "a/b/c",
        "a/b/d",
        f"a/b/{last}1",
        f"a/b/{last}2",
        "a/b0",
        "a/c/d/e",
        "a0",
        "b",
    ]
    await client.request("POST", TXN, {"then": [{"put": {"key": key, "value_base64": ""}} for key in keys]})
    items, folders, after = [], [], ""
    while after is not None:
        page = (await client.request("GET", f"{KV}/{prefix}?prefix=true&folders=true&limit={limit}{after}")).json
        assert len(page["items"]) + len(page["folders"]) <= limit
        items += [item["key"] for item in page["items"]]
        folders += page["folders"]
        after = f"&after={quote(page['next'])}" if "next" in page else None
    rests = [key.removeprefix(prefix) for key in keys if key.startswith(prefix)]
    assert items == [prefix + rest for rest in rests if "/" not in rest]
    assert folders == sorted({f"{prefix}{rest.partition('/')[0]}/" for rest in rests if "/" in rest})


async def test_list_cuts_values_after_it_hides_secrets(
    client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "LIST_BYTES_MAX", 10)
    for key in ("a", "b"):
        await client.request("PUT", f"{KV}/{key}", b"0123456789")
    items = (await client.request("GET", f"{KV}/?prefix=true&value_bytes=3")).json["items"]
    assert [(item["value_base64"], item["size"]) for item in items] == [(b64(b"012"), 10)] * 2
    registry.apply(Put("consul/check/x", b'{"definition":{"body":"secret"},"notes":"long enough"}'))
    [item] = (await client.request("GET", f"{KV}/consul/check/x?prefix=true&value_bytes=31")).json["items"]
    assert item["value_base64"] == b64(b'{"definition":{"body":"<hidden>')
    for query in ("value_bytes=3", "folders=true"):
        assert (await client.request("GET", f"{KV}/a?{query}")).status == 400


async def test_prefix_is_listed_in_pages_and_deleted_atomically(client: Any) -> None:
    for number in range(5):
        await client.request("PUT", f"{KV}/p/{number}", b"%d" % number)
    await client.request("PUT", f"{KV}/q", b"q")
    page = (await client.request("GET", f"{KV}/p/?prefix=true&limit=2&after=p/1")).json
    assert [item["key"] for item in page["items"]] == ["p/2", "p/3"]
    assert (page["next"], page["revision"]) == ("p/3", 6)
    assert page["items"][0] == {
        "key": "p/2",
        "value_base64": "Mg==",
        "revision": 3,
        "create_revision": 3,
        "version": 1,
        "lease": None,
    }
    assert (await client.request("DELETE", f"{KV}/p/?prefix=true")).json == {"deleted": 5, "revision": 7}
    assert [item["key"] for item in (await client.request("GET", f"{KV}/?prefix=true")).json["items"]] == ["q"]


async def test_large_prefix_is_deleted_in_steps(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "DELETIONS_PER_COMMAND_MAX", 3)
    for number in range(5):
        await client.request("PUT", f"{KV}/p/{number}", b"")
    rejected = await client.request("DELETE", f"{KV}/p/?prefix=true")
    assert rejected.status == 413
    assert "repeat DELETE with ?prefix=true&limit=3" in rejected.json["detail"]
    path = f"{KV}/p/?prefix=true&limit=3"
    assert (await client.request("DELETE", path)).json == {"deleted": 3, "revision": 6, "more": True}
    assert (await client.request("DELETE", path)).json == {"deleted": 2, "revision": 7, "more": False}
    for query, rule in (("prefix=true&limit=4", "must be 1..3"), ("limit=1", "is only for ?prefix=true")):
        response = await client.request("DELETE", f"{KV}/p/?{query}")
        assert (response.status, response.json["errors"][0]["rule"]) == (400, rule)


async def test_page_of_large_values_ends_early(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LIST_BYTES_MAX", 250_000)
    for number in range(5):
        await client.request("PUT", f"{KV}/{number}", b"x" * 100_000)
    keys, after = [], ""
    while after is not None:
        page = (await client.request("GET", f"{KV}/?prefix=true{after}")).json
        assert 1 <= len(page["items"]) <= 2
        keys += [item["key"] for item in page["items"]]
        after = f"&after={page['next']}" if "next" in page else None
    assert keys == ["0", "1", "2", "3", "4"]


async def test_oversized_value_is_413(client: Any) -> None:
    at_limit = await client.request("PUT", f"{KV}/a", b"x" * limits.VALUE_BYTES_MAX)
    assert at_limit.status == 200
    response = await client.request("PUT", f"{KV}/a", b"x" * (limits.VALUE_BYTES_MAX + 1))
    assert (response.status, response.revision) == (413, 1)


async def test_transaction_compare_and_swap(client: Any) -> None:
    lock = {
        "compare": [{"key": "lock", "target": "version", "op": "==", "value": 0}],
        "then": [{"put": {"key": "lock", "value_base64": b64(b"me")}}],
        "else": [{"get": {"key": "lock"}}],
    }
    first, second = await client.request("POST", TXN, lock), await client.request("POST", TXN, lock)
    assert (first.status, first.json) == (
        200,
        {"succeeded": True, "results": [{"put": {"revision": 1}}], "revision": 1},
    )
    assert (second.json["succeeded"], second.revision) == (False, 1)
    assert second.json["results"][0]["get"]["items"][0]["value_base64"] == b64(b"me")


@pytest.mark.parametrize(
    ("compare", "holds"),
    [
        ({"target": "revision", "op": "==", "value": 2}, True),
        ({"target": "revision", "op": "<", "value": 2}, False),
        ({"target": "create_revision", "op": "==", "value": 1}, True),
        ({"target": "version", "op": ">", "value": 1}, True),
        ({"target": "version", "op": "!=", "value": 2}, False),
        ({"target": "value_base64", "op": "==", "value": b64(b"2")}, True),
        ({"target": "value_base64", "op": "<", "value": b64(b"1")}, False),
        ({"target": "lease", "op": "==", "value": None}, True),
        ({"target": "lease", "op": "==", "value": "00000000000000ff"}, False),
    ],
)
async def test_transaction_comparison_targets_and_operators(client: Any, compare: dict[str, Any], holds: bool) -> None:
    await client.request("PUT", f"{KV}/a", b"1")
    await client.request("PUT", f"{KV}/a", b"2")
    response = await client.request("POST", TXN, {"compare": [{"key": "a", **compare}]})
    assert (response.status, response.json["succeeded"], response.revision) == (200, holds, 2)


async def test_transaction_is_one_revision(client: Any) -> None:
    await client.request("PUT", f"{KV}/old/1", b"")
    await client.request("PUT", f"{KV}/old/2", b"")
    operations = [
        {"put": {"key": "a", "value_base64": ""}},
        {"put": {"key": "b", "value_base64": ""}},
        {"delete": {"key": "old/", "prefix": True}},
        {"get": {"key": "old/", "prefix": True}},
    ]
    response = await client.request("POST", TXN, {"then": operations})
    assert response.json == {
        "succeeded": True,
        "results": [
            {"put": {"revision": 3}},
            {"put": {"revision": 3}},
            {"delete": {"deleted": 2}},
            {"get": {"items": []}},
        ],
        "revision": 3,
    }


PUT = {"put": {"key": "a", "value_base64": ""}}
COMPARE = {"key": "a", "target": "version", "op": "==", "value": 0}


@pytest.mark.parametrize(
    ("body", "field", "rule"),
    [
        ({}, "body", "at least one"),
        ({"when": []}, "when", "is unknown"),
        ({"then": {}}, "then[0]", "must be one of put, delete, get"),
        ({"then": [PUT] * 129}, "then", "at most 128"),
        ({"then": [PUT, PUT]}, "then", "must not put a key twice"),
        ({"else": [PUT, {"delete": {"key": "", "prefix": True, "all": True}}]}, "else", "must not put and delete"),
        ({"then": [[]]}, "then[0]", "must be a JSON object"),
        ({"then": [{}]}, "then[0]", "must be one of put, delete, get"),
        ({"then": [{**PUT, "get": {"key": "a"}}]}, "then[0]", "must be one of"),
        ({"then": [{"post": {}}]}, "then[0].post", "is unknown"),
        ({"then": [{"put": {"key": "a"}}]}, "then[0].put.value_base64", "is required"),
        ({"then": [{"put": {"key": "a", "value_base64": "?"}}]}, "then[0].put.value_base64", "must be base64"),
        ({"then": [{"put": {"key": "../a", "value_base64": ""}}]}, "then[0].put.key", "segment"),
        ({"then": [{"put": {**PUT["put"], "lease": "x"}}]}, "then[0].put.lease", "must be a lease id"),
        ({"else": [{"get": {"key": ""}}]}, "else[0].get.key", "must be 1..512"),
        ({"else": [{"get": {"key": "a", "prefix": 1}}]}, "else[0].get.prefix", "must be true or false"),
        ({"compare": [{**COMPARE, "op": "="}]}, "compare[0].op", "must be one of"),
        ({"compare": [{**COMPARE, "target": "value"}]}, "compare[0].target", "must be one of"),
        ({"compare": [{**COMPARE, "value": "0"}]}, "compare[0].value", "must be a whole number"),
        ({"compare": [{**COMPARE, "target": "value_base64"}]}, "compare[0].value", "must be a string"),
        ({"compare": [{"key": "a"}]}, "compare[0].target", "is required"),
    ],
)
async def test_invalid_transaction_is_rejected(client: Any, body: Any, field: str, rule: str) -> None:
    response = await client.request("POST", TXN, body)
    assert (response.status, response.revision) == (400, 0)
    assert response.errors[0][0] == field
    assert rule in response.errors[0][1]


async def test_oversized_transaction_is_413(client: Any) -> None:
    half = {"put": {"key": "a", "value_base64": b64(b"x" * limits.VALUE_BYTES_MAX)}}
    assert (await client.request("POST", TXN, {"then": [half]})).status == 200
    response = await client.request("POST", TXN, {"then": [half, half]})
    assert (response.status, response.revision) == (413, 1)
    above = {"put": {"key": "a", "value_base64": b64(b"x" * (limits.VALUE_BYTES_MAX + 1))}}
    assert (await client.request("POST", TXN, {"then": [above]})).status == 413


async def test_remaining_times_of_several_leases_in_one_request(client: Any, registry: Any) -> None:
    web = "/api/v1/namespaces/default/services/web/instances"
    await client.request("PUT", f"{web}/web-0", {"address": "10.0.0.1", "ttl": 10})
    await client.request("PUT", f"{web}/web-1", {"address": "10.0.0.2", "ttl": None})
    path = "/api/v1/namespaces/default/leases?instances=Web/web-0,web/web-1,web/gone"
    assert (await client.request("GET", path)).json == {
        "leases": [
            {"service": "web", "id": "web-0", "ttl": 10, "remaining": 9.98},
            {"service": "web", "id": "web-1", "ttl": None, "remaining": None},
        ],
        "revision": 2,
    }
    registry.remaining_known = False
    assert (await client.request("GET", path)).json["leases"][0]["remaining"] is None


@pytest.mark.parametrize(
    "query", ["", "?instances=", "?instances=web", "?instances=web/%20", "?instances=" + ",".join(["web/a"] * 1001)]
)
async def test_remaining_times_reject_an_invalid_instance_list(client: Any, query: str) -> None:
    rejected = await client.request("GET", f"/api/v1/namespaces/default/leases{query}")
    assert (rejected.status, rejected.errors[0][0]) in {(400, "instances"), (400, "id")}


async def test_operations_on_all_keys_skip_the_records_of_agents(client: Any, registry: Any) -> None:
    registry.enable_agents()
    await client.add_edge("e1", "10.0.0.4")
    records = registry.store.keys("")
    assert registry.store.occupied() is None, "the store must recognize every record that an agent writes"
    await client.request("PUT", f"{KV}/z", b"1")
    assert [item["key"] for item in (await client.request("GET", f"{KV}/?prefix=true&limit=1")).json["items"]] == ["z"]
    assert len((await client.request("GET", f"{KV}/consul/?prefix=true")).json["items"]) == len(records) > 1
    async with client.watch("?key_prefix=") as watch:
        assert [(await watch.next()).get("key") for _ in range(2)] == ["z", None]
    deleted = (await client.request("DELETE", f"{KV}/?prefix=true&all=true&limit=10")).json
    assert (deleted["deleted"], deleted["more"], registry.store.keys("")) == (1, False, records)


async def test_consul_keys_can_be_longer_and_larger(client: Any) -> None:
    key, value = "consul/kv/" + "k" * 4_096, bytes(limits.CONSUL_STORED_VALUE_BYTES_MAX)
    assert (await client.request("PUT", f"{KV}/{key}", value)).status == 200
    assert (await client.request("GET", f"{KV}/{key}")).body == value
    for data, status in ((value, 200), (value + b"x", 413)):
        txn = {"then": [{"put": {"key": key, "value_base64": b64(data)}}]}
        assert (await client.request("POST", "/api/v1/txn", txn)).status == status
    assert (await client.request("DELETE", f"{KV}/{key}")).json["deleted"] == 1


async def test_secrets_of_a_consul_check_are_hidden_in_every_read(client: Any, registry: Any) -> None:
    key, hidden = "consul/check/web/a/http", b'{"definition":{"header":"<hidden>"}}'
    registry.apply(Put(key, b'{"definition":{"header":{"X-Key":["secret"]}}}'))
    assert (await client.request("GET", f"{KV}/{key}")).body == hidden
    listed = (await client.request("GET", f"{KV}/consul/?prefix=true")).json["items"]
    read = (await client.request("POST", "/api/v1/txn", {"then": [{"get": {"key": key}}]})).json["results"]
    async with client.watch("?key_prefix=consul/") as watch:
        items = [*listed, *read[0]["get"]["items"], await watch.next()]
    assert [item["value_base64"] for item in items] == [b64(hidden)] * 3
