"""The native API keeps the product's own keys apart from those of users."""

import base64
from typing import Any

import pytest

from discovery.base.command import Put

KV = "/api/v1/kv/"
HOLD = "consul/hold/default/db/db-0"
INSTANCE = "/api/v1/namespaces/default/services/db/instances/db-0"
OWN = [
    "consul/hold/e1",
    "consul/issuer/ci",
    "consul/opening/shop/proxy",
    "consul/overlay",
    "consul/rebuilt",
    "consul/revoked/joined-edge-a",
    "consul/service/web/a",
    "consul/session/s",
    "consul/session/\U0010ffff/last",
    "drill/writes/1/a",
    "sync-kv/consul/a",
    "sync/cluster/east/stale",
    "sync/kubernetes-export/id",
]
OF_USERS = [
    "a",
    "consul/holder",
    "consul/kv/a",
    "consul/overlay/a",
    "consulting",
    "drill/notes",
    "sync/jobs/a",
    "z",
]
WIDE_PREFIXES = ["", "c", "consul", "d", "s", "sync"]


@pytest.fixture
def filled(registry: Any) -> None:
    for key in (*OWN, *OF_USERS):
        registry.apply(Put(key, b"{}"))


def of_users(prefix: str) -> list[str]:
    return [key for key in OF_USERS if key.startswith(prefix)]


def stored(registry: Any) -> list[str]:
    return [key for key, _ in registry.store.keys("")]


async def listed(client: Any, prefix: str, query: str = "") -> list[str]:
    page = (await client.request("GET", f"{KV}{prefix}?prefix=true{query}")).json
    return [item["key"] for item in page["items"]]


async def transact(client: Any, **operation: Any) -> Any:
    return await client.request("POST", "/api/v1/txn", {"then": [operation]})


async def start_maintenance(client: Any, registry: Any) -> None:
    await client.register("db-0", "db")
    await client.request("PUT", f"{INSTANCE}/holds/maintenance")
    assert registry.store.instance("default", "db", "db-0").spec.status == "maintenance"


@pytest.mark.usefixtures("filled")
@pytest.mark.parametrize("prefix", WIDE_PREFIXES)
async def test_reads_of_a_wider_prefix_have_only_the_keys_of_users(client: Any, prefix: str) -> None:
    assert await listed(client, prefix) == of_users(prefix)
    [result] = (await transact(client, get={"key": prefix, "prefix": True})).json["results"]
    assert [item["key"] for item in result["get"]["items"]] == of_users(prefix)
    async with client.watch(f"?key_prefix={prefix}") as watch:
        *state, _ = await watch.until("synced")
    assert [line["key"] for line in state] == of_users(prefix)


@pytest.mark.usefixtures("filled")
async def test_pages_continue_past_own_keys(client: Any) -> None:
    keys = await listed(client, "", "&limit=1")
    while page := await listed(client, "", f"&limit=1&after={keys[-1]}"):
        keys += page
    assert keys == OF_USERS


async def test_folder_with_only_own_keys_is_not_listed(client: Any, registry: Any) -> None:
    for key in (*OWN, "app/a"):
        registry.apply(Put(key, b"{}"))
    assert (await client.request("GET", f"{KV}?prefix=true&folders=true")).json["folders"] == ["app/"]


async def test_watch_of_all_keys_skips_the_start_and_end_of_a_maintenance(client: Any, registry: Any) -> None:
    async with client.watch("?key_prefix=") as watch:
        await watch.until("synced")
        await start_maintenance(client, registry)
        await client.request("DELETE", f"{INSTANCE}/holds/maintenance")
        await client.request("PUT", f"{KV}a", b"")
        assert (await watch.next())["key"] == "a"


@pytest.mark.usefixtures("filled")
@pytest.mark.parametrize("prefix", ["consul/", "consul/hold/", "sync/", "sync-kv/", "drill/"])
async def test_read_that_names_the_folder_has_own_keys(client: Any, registry: Any, prefix: str) -> None:
    expected = [key for key in stored(registry) if key.startswith(prefix)]
    assert await listed(client, prefix) == expected
    async with client.watch(f"?key_prefix={prefix}") as watch:
        *state, _ = await watch.until("synced")
    assert sorted(line["key"] for line in state) == expected


@pytest.mark.usefixtures("filled")
@pytest.mark.parametrize("prefix", [*WIDE_PREFIXES, "consul/", "consul/hold", "sync/"])
@pytest.mark.parametrize("way", ["request", "batches", "transaction"])
async def test_delete_of_a_wider_prefix_spares_own_keys(client: Any, registry: Any, prefix: str, way: str) -> None:
    expected = sorted({*OWN, *OF_USERS} - set(of_users(prefix)))
    if way == "transaction":
        await transact(client, delete={"key": prefix, "prefix": True, "all": True})
    elif way == "batches":
        responses = [
            await client.request("DELETE", f"{KV}{prefix}?prefix=true&all=true&limit=1") for _ in of_users(prefix)
        ]
        assert not responses[-1].json["more"]
    else:
        await client.request("DELETE", f"{KV}{prefix}?prefix=true&all=true")
    assert stored(registry) == expected


@pytest.mark.parametrize("path", [HOLD, "consul/hold/?prefix=true"])
async def test_delete_that_names_a_hold_ends_it(client: Any, registry: Any, path: str) -> None:
    await start_maintenance(client, registry)
    assert (await client.request("DELETE", KV + path)).json["deleted"] == 1
    assert registry.store.instance("default", "db", "db-0").spec.status == "ready"


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("consul/settings", b"x"),
        ("consul/settings", b""),
        ("consul/settings", b'{"consul_zon": true}'),
        ("consul/settings", b'{"consul_zone": "yes"}'),
        ("consul/settings", b"[" * 100_000),
        (HOLD, b"{}"),
        (HOLD, b'{"holds": ["weight"], "weight": -1}'),
        ("consul/hold/default/db", b'{"holds": ["maintenance"]}'),
        ("consul/suspect/e1", b"yesterday"),
        ("consul/issuer/ci", b'{"name": "other", "issuer": "i", "audience": "a", "allow": [], "ttl_ms": 1}'),
        ("consul/overlay", b'{"range": "8.8.0.0/16"}'),
        ("consul/overlay", b'{"range": "10.210.0.0/16", "holders": {"x": ["e1", "r"]}}'),
        ("consul/withheld", b""),
        ("consul/node/a", b'{"name": "b", "address": "10.0.0.1"}'),
        ("consul/session/s", b"\xff"),
        ("sync/cluster/east/stale", b"x"),
        ("sync/kubernetes/blue/service/default/web", b"x"),
    ],
    ids=lambda part: str(part)[:40],
)
async def test_invalid_record_is_refused(client: Any, registry: Any, key: str, value: bytes) -> None:
    refusal = await client.request("PUT", KV + key, value)
    assert refusal.status == 400
    assert "must be a valid record" in refusal.json["detail"]
    put = {"key": key, "value_base64": base64.b64encode(value).decode()}
    assert (await transact(client, put=put)).status == 400
    assert (await client.request("POST", "/api/v1/txn", {"else": [{"put": put}]})).status == 400
    assert stored(registry) == []


@pytest.mark.parametrize("key", OF_USERS)
async def test_key_of_users_takes_any_value(client: Any, key: str) -> None:
    assert (await client.request("PUT", KV + key, b"\xff")).status == 200


@pytest.mark.usefixtures("agent_scope")
async def test_records_that_the_product_writes_are_hidden_and_can_be_written_back(client: Any, registry: Any) -> None:
    await start_maintenance(client, registry)
    edge = await client.add_edge("e1", "10.0.0.1")
    await edge.register_consul(Name="web", Port=80, Check={"TTL": "1h"})
    for note in ("first", "second"):
        await edge.request("PUT", f"/v1/agent/check/pass/service:web?note={note}")
    session = (await client.request("PUT", "/v1/session/create", {"Checks": []})).json["ID"]
    await client.request("PUT", f"/v1/kv/lead?acquire={session}", b"")
    await client.request("PUT", "/v1/event/fire/deploy?service=web", b"")
    await client.request("POST", "/v1/query", {"Name": "best", "Service": {"Service": "web"}})

    assert await listed(client, "") == ["consul/kv/lead"]
    records = registry.store.keys("consul/")
    assert len({key.split("/")[1] for key, _ in records}) >= 17
    for key, record in records:
        put = {"key": key, "value_base64": base64.b64encode(record.value).decode()}
        assert (await transact(client, put=put)).status == 200, key
