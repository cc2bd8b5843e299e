"""Prepared queries and service settings are refused only on current state."""

import contextlib
from collections.abc import Iterator

from discovery.base.command import Delete
from discovery.base.reserved_keys import catalog_names
from discovery.cluster.store import Store

QUERY = {"Name": "q", "Service": {"Service": "web"}}


@contextlib.contextmanager
def missed(registry) -> Iterator[None]:
    """Hide the block's writes from the node until its next read barrier."""
    stale, current = Store.load(registry.store.snapshot().chunks()), registry.store
    yield

    async def catch_up() -> None:
        registry.store = current

    registry.store, registry.barrier = stale, catch_up


async def test_query_created_at_another_node_can_be_updated(client, registry) -> None:
    with missed(registry):
        id = (await client.request("POST", "/v1/query", QUERY)).json["ID"]
    assert (await client.request("PUT", f"/v1/query/{id}", QUERY)).status == 200


async def test_query_name_freed_at_another_node_can_be_used(client, registry) -> None:
    id = (await client.request("POST", "/v1/query", QUERY)).json["ID"]
    with missed(registry):
        await client.request("DELETE", f"/v1/query/{id}")
    assert (await client.request("POST", "/v1/query", QUERY)).status == 200


async def test_query_update_does_not_undo_a_concurrent_delete(client, registry) -> None:
    id = (await client.request("POST", "/v1/query", QUERY)).json["ID"]
    write = registry.write

    async def delete_first(command, **options):
        await write(Delete(catalog_names.QUERIES + id))
        return await write(command, **options)

    registry.write = delete_first
    assert (await client.request("PUT", f"/v1/query/{id}", QUERY)).status == 404
    assert registry.store.keys(catalog_names.QUERIES) == []


async def test_repeated_query_creation_returns_an_id_that_exists(client) -> None:
    for _ in range(2):
        response = await client.request("POST", "/v1/query", {**QUERY, "Name": ""}, {"Idempotency-Key": "k"})
        assert [query["ID"] for query in (await client.request("GET", "/v1/query")).json] == [response.json["ID"]]


async def test_repeated_query_creation_does_not_undo_an_update(client) -> None:
    create = ("POST", "/v1/query", QUERY, {"Idempotency-Key": "k"})
    id = (await client.request(*create)).json["ID"]
    await client.request("PUT", f"/v1/query/{id}", {**QUERY, "Name": "renamed"})
    assert (await client.request(*create)).json["ID"] == id
    assert [query["Name"] for query in (await client.request("GET", "/v1/query")).json] == ["renamed"]


async def test_alias_loop_is_checked_on_current_state(client, registry) -> None:
    services = "/api/v1/namespaces/default/services"

    async def alias(name: str, target: str) -> int:
        body = {"type": "external", "external_name": f"{target}.default.svc.cluster.local"}
        return (await client.request("PUT", f"{services}/{name}", body)).status

    assert await alias("a", "b") == 201
    with missed(registry):
        await client.request("DELETE", f"{services}/a")
    assert await alias("b", "a") == 201
