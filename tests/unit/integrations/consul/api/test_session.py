"""Sessions and locks of the Consul API."""

from typing import Any

import pytest

from discovery.base.command import Evict, Put


async def create(client: Any, **fields: Any) -> str:
    response = await client.request("PUT", "/v1/session/create", fields or None)
    assert response.status == 200, response.body
    return str(response.json["ID"])


async def put(client: Any, key: str, query: str, value: bytes = b"v") -> Any:
    return (await client.request("PUT", f"/v1/kv/{key}?{query}", value)).json


async def get_entry(client: Any, key: str) -> Any:
    [record] = (await client.request("GET", f"/v1/kv/{key}")).json
    return record


def expire(registry: Any) -> None:
    """Expire all leases."""
    pairs = tuple((lease.id, lease.version, None) for lease in registry.store.leases())
    registry.apply(Evict(1, pairs))


async def test_create_list_renew_and_destroy_session(client: Any, registry: Any) -> None:
    id = await create(client, Name="mine", TTL="15s", LockDelay="5s", Behavior="delete")
    [record] = (await client.request("GET", f"/v1/session/info/{id}")).json
    assert record == {
        "ID": id, "Name": "mine", "Node": "n1", "LockDelay": 5_000_000_000, "Behavior": "delete", "TTL": "15s",
        "NodeChecks": ["serfHealth"], "ServiceChecks": None,
        "CreateIndex": record["ModifyIndex"], "ModifyIndex": record["ModifyIndex"],
    }  # fmt: skip
    for path in ("list", "node/n1"):
        assert (await client.request("GET", f"/v1/session/{path}")).json == [record]
    assert (await client.request("GET", "/v1/session/node/other")).json == []
    index_before = registry.index
    assert (await client.request("PUT", f"/v1/session/renew/{id}")).json == [record]
    assert registry.index == index_before
    assert (await client.request("PUT", f"/v1/session/destroy/{id}")).json is True
    assert (await client.request("PUT", f"/v1/session/destroy/{id}")).json is True
    missing = await client.request("GET", f"/v1/session/info/{id}")
    assert (missing.status, missing.json, int(missing.headers["X-Consul-Index"]) > record["ModifyIndex"]) == (
        200,
        [],
        True,
    )
    assert (await client.request("PUT", f"/v1/session/renew/{id}")).status == 404


async def test_empty_body_creates_session_without_ttl(client: Any, registry: Any) -> None:
    id = await create(client)
    [record] = (await client.request("GET", f"/v1/session/info/{id}")).json
    assert (record["TTL"], record["LockDelay"], record["Behavior"]) == ("", 15_000_000_000, "release")
    assert list(registry.store.leases()) == []
    assert (await client.request("PUT", f"/v1/session/renew/{id}")).status == 200


async def test_lock_has_one_holder_and_counts_acquisitions(client: Any) -> None:
    first, second = await create(client, LockDelay="0s"), await create(client, LockDelay="0s")
    assert await put(client, "lead", f"acquire={first}&flags=7", b"first") is True
    held = await get_entry(client, "lead")
    assert (held["Session"], held["LockIndex"], held["Flags"]) == (first, 1, 7)
    assert await put(client, "lead", f"acquire={second}") is False
    assert await put(client, "lead", f"release={second}") is False
    assert await put(client, "lead", f"acquire={first}", b"again") is True
    assert (await get_entry(client, "lead"))["LockIndex"] == 1
    assert await put(client, "lead", "", b"advice") is True
    assert (await get_entry(client, "lead"))["Session"] == first
    assert await put(client, "lead", f"release={first}", b"free") is True
    free = await get_entry(client, "lead")
    assert ("Session" in free, free["LockIndex"]) == (False, 1)
    assert await put(client, "lead", f"acquire={second}") is True
    assert (await get_entry(client, "lead"))["LockIndex"] == 2


async def test_destroy_releases_locks_and_starts_lock_delay(client: Any, registry: Any) -> None:
    first, second = await create(client, LockDelay="5s"), await create(client)
    await put(client, "lead", f"acquire={first}", b"mine")
    before = (await get_entry(client, "lead"))["ModifyIndex"]
    await client.request("PUT", f"/v1/session/destroy/{first}")
    free = await get_entry(client, "lead")
    assert ("Session" in free, free["ModifyIndex"] > before) == (False, True)
    assert (await client.request("GET", "/v1/kv/lead?raw")).body == b"mine"
    assert await put(client, "lead", f"acquire={second}") is False
    [lease] = registry.store.leases()
    assert lease.ttl_ms == 5000
    expire(registry)
    assert await put(client, "lead", f"acquire={second}") is True


async def test_delete_behavior_removes_only_locked_keys(client: Any, registry: Any) -> None:
    first, second = await create(client, LockDelay=1, Behavior="delete"), await create(client)
    for key in ("a", "b"):
        await put(client, key, f"acquire={first}")
    await put(client, "b", f"release={first}")
    await client.request("PUT", f"/v1/session/destroy/{first}")
    assert (await client.request("GET", "/v1/kv/?keys")).json == ["b"]
    assert await put(client, "a", f"acquire={second}") is False
    assert await put(client, "b", f"acquire={second}") is True
    assert registry.store.keys("consul/lock/") != []
    await client.request("PUT", f"/v1/session/destroy/{second}")
    assert registry.store.keys("consul/lock/") == []


async def test_deleting_key_frees_its_lock(client: Any, registry: Any) -> None:
    first, second = await create(client), await create(client)
    await put(client, "a", f"acquire={first}")
    assert (await client.request("DELETE", "/v1/kv/a")).json is True
    assert registry.store.keys("consul/lock/") == []
    assert await put(client, "a", f"acquire={second}") is True
    await put(client, "t/b", f"acquire={first}")
    await client.request("DELETE", "/v1/kv/t/?recurse")
    assert await put(client, "t/b", f"acquire={second}") is True
    await client.request("PUT", f"/v1/session/destroy/{first}")
    assert (await get_entry(client, "t/b"))["Session"] == second
    assert await put(client, "t/b", f"release={second}") is True


async def test_lock_of_expired_session_shows_no_holder_but_cannot_be_acquired(client: Any, registry: Any) -> None:
    first, second = await create(client, TTL="10s"), await create(client)
    await put(client, "lead", f"acquire={first}")
    expire(registry)
    assert "Session" not in await get_entry(client, "lead")
    assert await put(client, "lead", f"acquire={second}") is False
    response = await client.request("PUT", f"/v1/kv/lead?acquire={first}", b"")
    assert (response.status, response.body.decode()) == (500, f'invalid session "{first}"')


async def test_invalid_session_record_is_ignored(client: Any, registry: Any) -> None:
    id = await create(client)
    stored = registry.store.key(f"consul/session/{id}").value
    for name, value in (("other", stored), ("odd", b"{"), ("long", b'{"id":"long","node":"n","lock_delay_ms":1e300}')):
        await registry.write(Put(f"consul/session/{name}", value))
        assert (await client.request("PUT", f"/v1/kv/a?acquire={name}", b"")).status == 500
        assert (await client.request("GET", f"/v1/session/info/{name}")).json == []
        assert (await client.request("PUT", f"/v1/session/renew/{name}")).status == 404
    assert [session["ID"] for session in (await client.request("GET", "/v1/session/list")).json] == [id]


async def test_create_fails_for_unknown_node_or_missing_or_critical_check(client: Any, registry: Any) -> None:
    body = {"Name": "web", "Address": "10.0.0.7", "Check": {"TTL": "10s"}}
    await client.request("PUT", "/v1/agent/service/register", body)
    index_before = registry.index
    for fields, text in (
        ({"Node": "none"}, "Missing node registration"),
        ({"NodeChecks": ["none"]}, "Missing check 'none' registration"),
        ({"ServiceChecks": [{"ID": "service:web"}]}, "Check 'service:web' is in critical state"),
    ):
        response = await client.request("PUT", "/v1/session/create", fields)
        assert (response.status, response.body.decode()) == (500, text)
    assert registry.index == index_before
    await client.request("PUT", "/v1/agent/check/pass/service:web")
    id = await create(client, Checks=["serfHealth", "service:web"])
    [record] = (await client.request("GET", f"/v1/session/info/{id}")).json
    assert record["NodeChecks"] == ["serfHealth", "service:web"]


@pytest.mark.parametrize(
    ("body", "text"),
    [
        ({"TTL": "500ms"}, "Invalid Session TTL"),
        ({"TTL": "25h"}, "Invalid Session TTL"),
        ({"TTL": "soon"}, "Invalid TTL"),
        ({"TTL": 10}, "TTL must be a string"),
        ({"Behavior": "keep"}, "Invalid Behavior"),
        ({"LockDelay": "-1s"}, "Invalid LockDelay"),
        ({"LockDelay": []}, "Invalid LockDelay"),
        ({"LockDelay": True}, "Invalid LockDelay"),
        ({"LockDelay": -1}, "Invalid LockDelay"),
        ({"NodeChecks": "serfHealth"}, "NodeChecks must be a list"),
        ({"ServiceChecks": [{}]}, "ServiceChecks must contain check IDs"),
        ({"Name": "x" * 600}, "Invalid Name"),
        ({"Name": "a\nb"}, "Invalid Name"),
        (b"[1]", "must be a JSON object"),
        (b"{", "Request decode failed"),
    ],
)
async def test_invalid_session_is_rejected(client: Any, registry: Any, body: Any, text: str) -> None:
    index_before = registry.index
    response = await client.request("PUT", "/v1/session/create", body)
    assert (response.status, text in response.body.decode()) == (400, True), response.body
    assert registry.index == index_before


@pytest.mark.parametrize(
    ("lock_delay", "seconds"), [("5s", 5), (15, 15), (2_000_000_000, 2), ("10m", 60), ("0s", 0), (0, 0)]
)
async def test_lock_delay_accepts_duration_seconds_and_nanoseconds(
    client: Any, lock_delay: object, seconds: int
) -> None:
    id = await create(client, LockDelay=lock_delay)
    [record] = (await client.request("GET", f"/v1/session/info/{id}")).json
    assert record["LockDelay"] == seconds * 10**9
