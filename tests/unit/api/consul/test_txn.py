"""Consul KV transactions are atomic, and each operation sees the effects of the earlier ones."""

from __future__ import annotations

import base64
from typing import Any

import pytest


def kv(verb: str, key: str, value: str = "", **fields: Any) -> dict[str, Any]:
    return {"KV": {"Verb": verb, "Key": key, "Value": base64.b64encode(value.encode()).decode(), **fields}}


async def txn(client: Any, *ops: Any) -> Any:
    response = await client.request("PUT", "/v1/txn", list(ops))
    assert response.status in (200, 409), response.body
    return response


async def test_set_result_omits_value_and_get_result_includes_it(client: Any) -> None:
    response = (await txn(client, kv("set", "a", "1", Flags=3), kv("get", "a"), kv("get-or-empty", "none"))).json
    assert response["Errors"] is None
    set_result, get_result, empty_result = (item["KV"] for item in response["Results"])
    index = get_result["ModifyIndex"]
    assert set_result == {"LockIndex": 0, "Key": "a", "Flags": 3, "CreateIndex": index, "ModifyIndex": index}
    assert get_result == {**set_result, "Value": "MQ=="}
    assert empty_result == {
        "LockIndex": 0,
        "Key": "none",
        "Flags": 0,
        "Value": None,
        "CreateIndex": 0,
        "ModifyIndex": 0,
    }
    [stored] = (await client.request("GET", "/v1/kv/a")).json
    assert stored == get_result


async def test_failed_operation_aborts_transaction_and_all_errors_are_listed(client: Any, registry: Any) -> None:
    index_before = registry.index
    response = await txn(client, kv("set", "a", "1"), kv("get", "none"), kv("cas", "b", "1", Index=9))
    assert (response.status, response.json["Results"]) == (409, None)
    assert response.json["Errors"] == [
        {"OpIndex": 1, "What": 'key "none" doesn\'t exist'},
        {"OpIndex": 2, "What": 'failed to set key "b", index is stale'},
    ]
    assert registry.index == index_before


async def test_operations_see_earlier_operations(client: Any) -> None:
    await txn(client, kv("set", "t/1"), kv("set", "t/2"))
    ops = [kv("delete", "t/1"), kv("check-not-exists", "t/1"), kv("set", "t/3"), kv("get-tree", "t/")]
    response = (await txn(client, *ops, kv("set", "t/1", "x"), kv("get", "t/1"))).json
    assert [item["KV"]["Key"] for item in response["Results"]] == ["t/3", "t/2", "t/3", "t/1", "t/1"]
    ops = [kv("delete-tree", "t/"), kv("check-not-exists", "t/2"), kv("set", "u")]
    assert (await txn(client, *ops)).status == 200
    assert (await client.request("GET", "/v1/kv/?keys")).json == ["u"]


async def test_lock_check_session_and_unlock(client: Any) -> None:
    first = (await client.request("PUT", "/v1/session/create")).json["ID"]
    second = (await client.request("PUT", "/v1/session/create")).json["ID"]
    response = (await txn(client, kv("lock", "l", Session=first), kv("check-session", "l", Session=first))).json
    assert [item["KV"]["Session"] for item in response["Results"]] == [first, first]
    for op in (
        kv("lock", "l", Session=second),
        kv("unlock", "l", Session=second),
        kv("check-session", "l", Session=second),
        kv("check-session", "none", Session=second),
        kv("lock", "m", Session="none"),
    ):
        assert (await txn(client, op)).status == 409
    assert (await txn(client, kv("unlock", "l", Session=first), kv("lock", "l", Session=second))).status == 200
    [entry] = (await client.request("GET", "/v1/kv/l")).json
    assert (entry["Session"], entry["LockIndex"]) == (second, 2)


async def test_index_conditions(client: Any) -> None:
    [result] = (await txn(client, kv("set", "a", "1"))).json["Results"]
    index = result["KV"]["ModifyIndex"]
    assert (await txn(client, kv("check-index", "a", Index=index))).json["Results"] == [result]
    assert (await txn(client, kv("check-index", "a", Index=index + 1))).status == 409
    assert (await txn(client, kv("check-index", "none", Index=1))).status == 409
    assert (await txn(client, kv("check-not-exists", "a"))).status == 409
    assert (await txn(client, kv("delete-cas", "a", Index=index + 1))).status == 409
    assert (await txn(client, kv("delete-cas", "a", Index=index))).status == 200


async def test_get_tree_returns_state_at_commit(client: Any, registry: Any) -> None:
    write, others = registry.write, list[int]()

    async def interrupted(command: Any, **options: Any) -> Any:
        if not others:
            others.append(1)
            await client.request("PUT", "/v1/kv/t/2", b"other")
        return await write(command, **options)

    await client.request("PUT", "/v1/kv/t/1", b"one")
    registry.write = interrupted
    response = (await txn(client, kv("get-tree", "t/"), kv("set", "x"))).json
    assert [item["KV"]["Key"] for item in response["Results"]] == ["t/1", "t/2", "x"]


@pytest.mark.parametrize(
    ("body", "status", "text"),
    [
        ({}, 400, "must be a JSON list"),
        ([1], 400, "must be an object"),
        ([{}], 400, "Unsupported operation type none"),
        ([{"Node": {"Verb": "get"}}], 400, "Unsupported operation type node: only KV"),
        ([{"Service": {"Verb": "get"}}], 400, "Unsupported operation type service"),
        ([{"Check": {"Verb": "get"}}], 400, "Unsupported operation type check"),
        ([{"KV": []}], 400, "KV must be an object"),
        ([{"KV": {"Verb": "swap", "Key": "a"}}], 400, "Unknown KV verb 'swap'"),
        ([{"KV": {"Verb": "set"}}], 400, "Missing key name"),
        ([{"KV": {"Verb": "set", "Key": "a", "Value": "?"}}], 400, "Value must be base64"),
        ([{"KV": {"Verb": "set", "Key": "a", "Value": 1}}], 400, "Value must be a string"),
        ([{"KV": {"Verb": "set", "Key": "a", "Flags": -1}}], 400, "Flags must be a non-negative integer"),
        ([{"KV": {"Verb": "cas", "Key": "a", "Index": True}}], 400, "Index must be a non-negative integer"),
        ([kv("set", "a")] * 129, 413, "too many operations"),
        ([kv("delete-tree", "t/"), kv("set", "t/1")], 400, "split it into two"),
        ([kv("set", "x" * 600)], 400, "Key is too long"),
        (b'[{"KV": {"Verb": "set", "Key": "\\ud800"}}]', 400, ""),
        (b"[" * 100_000, 400, ""),
    ],
)
async def test_invalid_transaction_is_rejected(client: Any, registry: Any, body: Any, status: int, text: str) -> None:
    index_before = registry.index
    response = await client.request("PUT", "/v1/txn", body)
    assert (response.status, text in response.body.decode()) == (status, True), response.body
    assert registry.index == index_before
