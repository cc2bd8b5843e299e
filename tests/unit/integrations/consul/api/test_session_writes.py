"""Session, key and event writes are one command each and are decided on current state."""

import pytest

from discovery.base import limits
from discovery.base.command import Revoke
from discovery.base.reserved_keys import catalog_names
from discovery.cluster.store import Store


async def holder(client, *keys: str, value: bytes = b"v", **fields) -> str:
    session = (await client.request("PUT", "/v1/session/create", fields)).json["ID"]
    for key in keys:
        assert (await client.request("PUT", f"/v1/kv/{key}?acquire={session}", value)).json
    return session


async def test_create_and_destroy_are_one_command_each(client, registry) -> None:
    index = registry.index
    session = await holder(client, "a", "b", TTL="10s")
    assert registry.index == index + 3
    assert (await client.request("PUT", f"/v1/session/destroy/{session}")).json
    assert registry.index == index + 4
    assert registry.store.keys(catalog_names.LOCKS) == registry.store.keys(catalog_names.SESSIONS) == []
    assert [lease.ttl_ms for lease in registry.store.leases()] == [15_000, 15_000]


async def test_refused_create_leaves_no_lease(client, registry, monkeypatch) -> None:
    monkeypatch.setattr(limits, "KEYS_MAX", 0)
    monkeypatch.setattr(limits, "CONSUL_RECORDS_MAX", 0)
    assert (await client.request("PUT", "/v1/session/create", {"TTL": "10s"})).status >= 400
    assert list(registry.store.leases()) == []


async def test_destroy_succeeds_in_a_full_store(client, registry, monkeypatch) -> None:
    session = await holder(client, "a")
    monkeypatch.setattr(limits, "LEASES_MAX", 0)
    assert (await client.request("PUT", f"/v1/session/destroy/{session}")).status == 200
    assert registry.store.keys(catalog_names.SESSIONS) == []


async def test_destroy_releases_more_than_fits_one_command(client, registry) -> None:
    session = await holder(client, *"abcde", value=bytes(limits.CONSUL_VALUE_BYTES_MAX - 512))
    assert (await client.request("PUT", f"/v1/session/destroy/{session}")).json
    assert registry.store.keys(catalog_names.LOCKS) == []


async def test_expired_session_fails_check_session_before_its_locks_are_released(client, registry) -> None:
    session = await holder(client, "a", TTL="10s")
    await registry.write(Revoke(registry.store.key(catalog_names.SESSIONS + session).lease))
    ops = [{"KV": {"Verb": "check-session", "Key": "a", "Session": session}}, {"KV": {"Verb": "set", "Key": "b"}}]
    assert (await client.request("PUT", "/v1/txn", ops)).status == 409


async def test_tree_with_a_dot_prefix_is_deleted_in_one_command(client, registry) -> None:
    ops = [{"KV": {"Verb": "set", "Key": key}} for key in ("t/.", "t/.hidden", "t/other")]
    await client.request("PUT", "/v1/txn", ops)
    index = registry.index
    assert (await client.request("DELETE", "/v1/kv/t/%2E?recurse")).json
    assert (registry.index, (await client.request("GET", "/v1/kv/?keys")).json) == (index + 1, ["t/other"])


@pytest.mark.parametrize(
    ("missed", "request_line", "status", "body"),
    [
        ("PUT session/destroy/{session}", "PUT session/renew/{session}", 404, b"not found"),
        ("PUT session/destroy/{session}", "PUT kv/a?acquire={session}", 500, b"invalid session"),
        ("DELETE kv/a", "PUT kv/a?cas=0", 200, b"true"),
        ("PUT kv/b", "DELETE kv/b?cas=1", 200, b"false"),
        ("PUT kv/b?acquire={session}", "PUT kv/b?release={session}", 200, b"true"),
        ("PUT event/fire/e", "PUT event/fire/e", 200, b'"LTime":2'),
    ],
)
async def test_lagging_node_decides_on_current_state(client, registry, missed, request_line, status, body) -> None:
    session = await holder(client, "a", value=b"")

    async def send(line: str):
        method, path = line.format(session=session).split()
        return await client.request(method, f"/v1/{path}")

    stale = Store.load(registry.store.snapshot().chunks())
    assert (await send(missed)).status == 200
    current, write = registry.store, registry.write

    async def catch_up() -> None:
        registry.store = current

    async def write_after_catching_up(command, **options):
        await catch_up()
        return await write(command, **options)

    registry.store, registry.barrier, registry.write = stale, catch_up, write_after_catching_up
    response = await send(request_line)
    assert (response.status, body in response.body) == (status, True)
