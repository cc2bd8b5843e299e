"""Consul transactions are atomic, and each operation sees the effects of the earlier ones."""

import base64
from typing import Any

import pytest

from discovery.base import limits
from discovery.base.command import Put, PutToken, Txn
from discovery.base.credentials import tokens
from harness.api.server import serving


def kv(verb: str, key: str, value: str = "", **fields: Any) -> dict[str, Any]:
    return {"KV": {"Verb": verb, "Key": key, "Value": base64.b64encode(value.encode()).decode(), **fields}}


def node(verb: str, **fields: Any) -> dict[str, Any]:
    return {"Node": {"Verb": verb, "Node": {"Node": "db", "Address": "10.0.0.1", **fields}}}


def service(verb: str, **fields: Any) -> dict[str, Any]:
    return {"Service": {"Verb": verb, "Node": "db", "Service": {"ID": "pg-1", "Service": "pg", **fields}}}


def check(verb: str, **fields: Any) -> dict[str, Any]:
    return {"Check": {"Verb": verb, "Check": {"Node": "db", "CheckID": "up", "Status": "passing", **fields}}}


async def txn(client: Any, *ops: Any) -> Any:
    response = await client.request("PUT", "/v1/txn", list(ops))
    assert response.status in (200, 409), response.body
    return response


async def test_set_result_omits_value_and_get_result_includes_it(client: Any) -> None:
    response = (await txn(client, kv("set", "a", "1", Flags=3), kv("get", "a"), kv("get-or-empty", "none"))).json
    assert response["Errors"] is None
    set_result, get_result, empty_result = (item["KV"] for item in response["Results"])
    index = get_result["ModifyIndex"]
    assert set_result == {
        "LockIndex": 0,
        "Key": "a",
        "Flags": 3,
        "Value": None,
        "CreateIndex": index,
        "ModifyIndex": index,
    }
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


async def test_delete_tree_then_set_replaces_tree_in_one_revision(client: Any, registry: Any) -> None:
    await txn(client, kv("set", "t/1", "old", Flags=1), kv("set", "t/2"), kv("set", "u"))
    revision = registry.store.revision
    ops = [kv("delete-tree", "t/"), kv("set", "t/1", "new"), kv("cas", "t/3", "new"), kv("get-tree", "t/")]
    results = [item["KV"] for item in (await txn(client, *ops)).json["Results"]]
    assert registry.store.revision == revision + 1
    assert (await client.request("GET", "/v1/kv/t/?recurse")).json == results[2:]
    assert [(item["Key"], item["Value"], item["Flags"]) for item in results[2:]] == [
        ("t/1", "bmV3", 0),
        ("t/3", "bmV3", 0),
    ]
    assert (await client.request("GET", "/v1/kv/u")).status == 200


async def test_delete_tree_then_set_deletes_key_added_before_commit(client: Any, registry: Any) -> None:
    write = registry.write

    async def interrupted(command: Any, **options: Any) -> Any:
        registry.write = write
        await client.request("PUT", "/v1/kv/t/late", b"other")
        return await write(command, **options)

    registry.write = interrupted
    assert (await txn(client, kv("delete-tree", "t/"), kv("set", "t/1"))).status == 200
    assert (await client.request("GET", "/v1/kv/?keys")).json == ["t/1"]


async def test_delete_tree_then_set_rejects_large_tree(client: Any, registry: Any, monkeypatch: Any) -> None:
    await registry.write(Txn((), tuple(Put(f"consul/kv/t/{number}", b"") for number in range(4)), ()))
    monkeypatch.setattr(limits, "DELETIONS_PER_COMMAND_MAX", 3)
    response = await client.request("PUT", "/v1/txn", [kv("delete-tree", "t/"), kv("set", "t/new")])
    assert (response.status, b"more than 3 keys" in response.body) == (413, True)
    assert len((await client.request("GET", "/v1/kv/?keys")).json) == 4


async def test_catalog_and_key_operations_commit_in_one_revision(client: Any, registry: Any) -> None:
    revision = registry.store.revision
    ops = [
        node("set", Meta={"rack": "7"}),
        kv("set", "a"),
        service("set", Port=5432, Tags=["main"]),
        check("set", ServiceID="pg-1"),
    ]
    results = (await txn(client, *ops)).json["Results"]
    assert registry.store.revision == revision + 1
    assert [kind for item in results for kind in item] == ["Node", "KV", "Service", "Check"]
    [health] = (await client.request("GET", "/v1/health/service/pg?passing")).json
    stored = [{"Node": health["Node"]}, {"Service": health["Service"]}, {"Check": health["Checks"][-1]}]
    assert [results[0], *results[2:]] == stored
    assert (health["Node"]["Meta"], health["Service"]["Port"]) == ({"rack": "7"}, 5432)
    assert (await txn(client, node("get"), service("get"), check("get"))).json["Results"] == stored
    assert (await txn(client, *ops)).json["Results"] == results
    assert registry.store.revision == revision + 1


@pytest.mark.parametrize(
    ("op", "text"),
    [
        (node("get", Node="x"), 'node "x" doesn\'t exist'),
        (service("get"), 'service "pg-1" on node "db" doesn\'t exist'),
        (check("get"), 'check "up" on node "db" doesn\'t exist'),
        (node("cas"), 'failed to set node "db", index is stale'),
        (service("cas", ModifyIndex=1), 'failed to set service "pg-1" on node "db", index is stale'),
        (check("delete-cas", ModifyIndex=1), 'failed to delete check "up" on node "db", index is stale'),
        (check("set", Node="x"), "Missing node registration"),
        (check("set", ServiceID="x"), "Missing service registration"),
        (node("set", Node="discovery"), "Node name discovery is reserved for the cluster: choose another name"),
    ],
)
async def test_failed_catalog_operation_aborts_transaction(client: Any, registry: Any, op: Any, text: str) -> None:
    index_before = registry.index
    response = await txn(client, kv("set", "a"), node("set"), op)
    assert (response.status, response.json["Errors"]) == (409, [{"OpIndex": 2, "What": text}])
    assert registry.index == index_before


@pytest.mark.parametrize(
    ("build", "change"),
    [
        (node, {"Address": "10.0.0.2"}),
        (service, {"Port": 1}),
        (service, {"EnableTagOverride": True}),
        (check, {"Status": "warning"}),
    ],
)
async def test_catalog_cas_succeeds_once_per_index(client: Any, build: Any, change: Any) -> None:
    async def index_after(*ops: Any) -> Any:
        [result] = (await txn(client, *ops)).json["Results"][-1].values()
        return result["ModifyIndex"]

    await txn(client, node("cas"), service("cas"), check("cas"))
    first = await index_after(build("get"))
    second = await index_after(build("cas", ModifyIndex=first, **change))
    assert first < second == await index_after(build("get"))
    assert f'"ModifyIndex":{second}' in (await client.request("GET", "/v1/health/service/pg")).body.decode()
    for verb in ("cas", "delete-cas"):
        assert (await txn(client, build(verb, ModifyIndex=first))).status == 409
    assert (await txn(client, build("delete-cas", ModifyIndex=second))).json["Results"] == []
    assert (await txn(client, build("get"))).status == 409


@pytest.mark.parametrize("removal", [[service("delete")], [node("delete"), node("set")]])
async def test_service_deleted_and_set_again_stays_registered(client: Any, removal: Any) -> None:
    await txn(client, node("set"), service("set"))
    [*_, result] = (await txn(client, *removal, service("set"))).json["Results"]
    [health] = (await client.request("GET", "/v1/health/service/pg?passing")).json
    assert result == {"Service": health["Service"]}


async def test_deleting_node_removes_service_of_same_transaction(client: Any, registry: Any) -> None:
    ops = [node("set"), service("set"), check("set", ServiceID="pg-1"), node("delete")]
    assert (await txn(client, *ops)).status == 200
    assert (registry.store.keys("consul/"), registry.store.totals().instances) == ([], 0)


async def test_agent_cannot_be_overwritten(client: Any, agent_scope: None) -> None:
    await client.add_edge("db", "10.0.0.4")
    for op in (node("set"), node("delete"), check("set", CheckID="serfHealth")):
        assert (await txn(client, op)).status == 409
    assert (await txn(client, node("get"))).json["Results"][0]["Node"]["Address"] == "10.0.0.4"


async def test_each_operation_needs_its_own_permission(registry: Any) -> None:
    async def status(rule: str, *ops: Any) -> Any:
        text, token = tokens.generate(f"app-{registry.index}", (rule,))
        await registry.write(PutToken(token))
        return (await client.request("PUT", "/v1/txn", list(ops), {"X-Consul-Token": text})).status

    async with serving(registry, anonymous="none") as client:
        assert await status("register:default", node("set"), service("set")) == 200
        assert await status("register:default", node("set"), kv("get-or-empty", "a")) == 403
        assert await status("register:key:consul/kv/*", kv("set", "a")) == 200
        assert await status("register:key:consul/kv/*", kv("set", "a"), node("set")) == 403
        assert await status("register:key:consul/kv/*", node("get")) == 409
        assert await status("register:default/web", service("get")) == 409
        assert await status("register:default/web", service("set")) == 403
        assert await status("register:default/web", service("delete")) == 403


@pytest.mark.parametrize(
    ("body", "status", "text"),
    [
        ({}, 400, "must be a JSON list"),
        ([1], 400, "must be an object"),
        ([{}], 400, "exactly one of KV, Node, Service and Check"),
        ([{**kv("get", "a"), **node("get")}], 400, "exactly one of"),
        ([{"Node": {"Verb": "get"}}], 400, "must provide Node"),
        ([{"Service": {"Verb": "get", "Node": "db"}}], 400, "must provide ID"),
        ([{"Check": {"Verb": "swap"}}], 400, "Unknown Check verb 'swap'"),
        ([check("set", TTL="10s")], 400, "cannot have a TTL"),
        ([service("set", Service="pg", Check={"TTL": "10s"})], 400, "cannot contain checks"),
        ([{"KV": {"Verb": "cas", "Key": "a", "Indx": 1}}], 400, 'unknown field "Indx" in KV: did you mean "Index"?'),
        ([{"KV": 1}], 400, "KV must be an object"),
        ([{"KV": {"Verb": "swap", "Key": "a"}}], 400, "Unknown KV verb 'swap'"),
        ([{"KV": {"Verb": "set"}}], 400, "Missing key name"),
        ([{"KV": {"Verb": "set", "Key": "a", "Value": "?"}}], 400, "Value must be base64"),
        ([{"KV": {"Verb": "set", "Key": "a", "Value": 1}}], 400, "Value must be a string"),
        ([{"KV": {"Verb": "set", "Key": "a", "Flags": -1}}], 400, "Flags: must be an integer from 0"),
        ([{"KV": {"Verb": "cas", "Key": "a", "Index": True}}], 400, "Index: must be an integer from 0"),
        ([kv("set", "a")] * 129, 413, "too many operations"),
        ([kv("set", "x" * 4097)], 400, "Key is too long"),
        (b'[{"KV": {"Verb": "set", "Key": "\\ud800"}}]', 400, ""),
        (b"[" * 100_000, 400, ""),
    ],
)
async def test_invalid_transaction_is_rejected(client: Any, registry: Any, body: Any, status: int, text: str) -> None:
    index_before = registry.index
    response = await client.request("PUT", "/v1/txn", body)
    assert (response.status, text in response.body.decode()) == (status, True), response.body
    assert registry.index == index_before
