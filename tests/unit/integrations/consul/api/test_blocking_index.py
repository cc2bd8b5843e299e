"""Which writes move the ``X-Consul-Index`` of a health or catalog query, and so wake it."""

import asyncio
from typing import Any

import pytest

from discovery.base import limits
from discovery.base.command import Delete, Put
from discovery.base.reserved_keys import catalog_names, core_keys
from discovery.cluster.catalog import index as catalog_index
from discovery.cluster.store import Store
from harness.api.registry import MemoryRegistry
from harness.api.server import serving
from harness.waiting import until

pytestmark = pytest.mark.usefixtures("agent_scope")

OF_SERVICE = ["health/service/web", "health/service/web?passing", "health/checks/web", "catalog/service/web"]
OF_NODE = ["health/node/h1", "catalog/node/h1", "catalog/node-services/h1"]
OF_OTHERS = ["health/service/absent", "health/node/absent", "health/service/consul"]
OF_ALL = ["health/state/any", "catalog/services", "catalog/nodes"]
NODE = {"Node": "h1", "Address": "192.0.2.1"}
WEB = {"ID": "web1", "Service": "web", "Port": 80}
SERVICE_CHECK = {"CheckID": "up", "Name": "up", "ServiceID": "web1", "Status": "passing"}
NODE_CHECK = {"CheckID": "disk", "Name": "disk", "Status": "passing"}


async def put(client: Any, path: str, body: Any) -> None:
    response = await client.request("PUT", f"/v1/{path}", body)
    assert response.status == 200, response.body


async def index(client: Any, path: str) -> int:
    return int((await client.request("GET", f"/v1/{path}")).headers["X-Consul-Index"])


async def indexes(client: Any, paths: list[str]) -> dict[str, int]:
    return {path: await index(client, path) for path in paths}


async def block(client: Any, known: dict[str, int]) -> list[asyncio.Task[Any]]:
    """Start a blocking query for each path, and return once all of them wait."""
    paths = [f"{path}{'&' if '?' in path else '?'}index={number}&wait=60s" for path, number in known.items()]
    queries = [asyncio.create_task(index(client, path)) for path in paths]
    await until(lambda: client.server.app.long_polls.count >= len(queries))
    return queries


async def assert_undisturbed(client: Any, known: dict[str, int], queries: list[asyncio.Task[Any]]) -> None:
    assert await indexes(client, list(known)) == known
    assert client.server.app.long_polls.count == len(queries)
    for query in queries:
        query.cancel()


async def compact(client: Any, registry: Any) -> None:
    """Write keys until all earlier revisions have left the change log."""
    revision = registry.store.revision
    while registry.store.floor <= revision:
        await put(client, "kv/filler", str(registry.store.revision).encode())


def restart(registry: Any) -> Any:
    """Return a registry that has loaded a snapshot of this one."""
    restarted = MemoryRegistry()
    restarted.store, restarted.level = Store.load(registry.store.snapshot().chunks()), registry.level
    return restarted


@pytest.fixture(autouse=True)
async def web(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "CHANGE_LOG_CHANGES_MAX", 16)
    await put(client, "catalog/register", NODE | {"Service": WEB, "Checks": [SERVICE_CHECK, NODE_CHECK]})


async def test_unrelated_writes_wake_no_query(client: Any, registry: Any) -> None:
    known = await indexes(client, [*OF_SERVICE, *OF_NODE, *OF_OTHERS])
    queries = await block(client, known)
    for name in ("h2", "h1.example", "h"):
        service = {"ID": "web1", "Service": "web2"}
        checks = [SERVICE_CHECK, NODE_CHECK]
        await put(client, "catalog/register", NODE | {"Node": name, "Service": service, "Checks": checks})
    await put(client, "catalog/deregister", {"Node": "h2", "ServiceID": "web1"})
    edge = await client.add_edge("e1", "192.0.2.9")
    await put(edge, "agent/service/register", {"Name": "db", "Check": {"TTL": "10s"}})
    await put(edge, "agent/check/pass/service:db", None)
    await client.request("PUT", "/api/v1/namespaces/other/services/web/instances/a", {"address": "10.0.0.7"})
    await compact(client, registry)
    await assert_undisturbed(client, known, queries)


async def test_keys_and_compaction_wake_no_list_of_everything(client: Any, registry: Any) -> None:
    known = await indexes(client, [*OF_ALL, "health/node/discovery", "agent/services", "agent/checks"])
    queries = await block(client, known)
    await compact(client, registry)
    await assert_undisturbed(client, known, queries)


async def test_registration_without_checks_wakes_no_list_of_checks(client: Any) -> None:
    known = await indexes(client, ["health/state/any"])
    queries = await block(client, known)
    await put(client, "catalog/register", NODE | {"Node": "h2", "Service": WEB})
    await assert_undisturbed(client, known, queries)


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("register", NODE | {"Service": WEB | {"Port": 81}}),
        ("register", NODE | {"NodeMeta": {"rack": "7"}}),
        ("register", NODE | {"Check": SERVICE_CHECK | {"Status": "warning"}}),
        ("register", NODE | {"Check": NODE_CHECK | {"Notes": "new"}}),
        ("deregister", {"Node": "h1", "CheckID": "up"}),
        ("deregister", {"Node": "h1", "CheckID": "disk"}),
        ("deregister", {"Node": "h1", "ServiceID": "web1"}),
        ("deregister", {"Node": "h1"}),
    ],
)
async def test_related_write_wakes_query_and_outlasts_compaction(
    client: Any, registry: Any, path: str, body: Any
) -> None:
    paths = [*OF_SERVICE, *OF_NODE, "health/state/any"]
    queries = await block(client, await indexes(client, paths))
    await put(client, f"catalog/{path}", body)
    revision = registry.store.revision
    assert await asyncio.wait_for(asyncio.gather(*queries), 30) == [revision] * len(paths)
    await compact(client, registry)
    assert await indexes(client, paths) == dict.fromkeys(paths, revision)


async def test_forgotten_removals_move_only_the_index_of_absent_services(
    client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "CONSUL_REMOVED_NAMES_MAX", 4)
    web, removals = await index(client, "health/service/web"), {}
    for path in (f"health/service/s{number}" for number in range(10)):
        await put(client, "catalog/register", NODE | {"Service": {"Service": (name := path.rpartition("/")[2])}})
        await put(client, "catalog/deregister", {"Node": "h1", "ServiceID": name})
        removals[path] = await index(client, path)
    now = await indexes(client, list(removals))
    assert all(now[path] >= removals[path] for path in removals)
    assert len(set(now.values())) <= 5
    assert await index(client, "health/service/web") == web


async def test_index_does_not_go_backwards_after_a_response_of_a_restarted_node(client: Any, registry: Any) -> None:
    await compact(client, registry)
    async with serving(restart(registry)) as other:
        known = await index(other, "health/service/web")
    assert known > await index(client, "health/service/web")
    await compact(client, registry)
    assert await index(client, f"health/service/web?index={known}&wait=1ms") >= known


@pytest.mark.parametrize("edit", ["DELETE", "PUT"])
async def test_node_change_reaches_a_service_whose_id_key_was_edited(client: Any, registry: Any, edit: str) -> None:
    paths = ["health/service/web", "catalog/service/web"]
    await indexes(client, [*paths, "catalog/services"])
    key = catalog_names.service_id_key("h1", "web1")
    await registry.write(Delete(key) if edit == "DELETE" else Put(key, b"other"))
    queries = await block(client, await indexes(client, paths))
    await put(client, "catalog/register", NODE | {"NodeMeta": {"rack": "7"}})
    for path in paths:
        assert b'"rack":"7"' in (await client.request("GET", f"/v1/{path}")).body
    assert await asyncio.wait_for(asyncio.gather(*queries), 30) == [registry.store.revision] * len(paths)
    assert "web" in (await client.request("GET", "/v1/catalog/services")).json
    await registry.write(Delete(core_keys.key(core_keys.NODES, "h1")))
    assert "web" not in (await client.request("GET", "/v1/catalog/services")).json


async def test_edited_id_key_wakes_queries(client: Any, registry: Any) -> None:
    queries = await block(client, await indexes(client, OF_SERVICE))
    await registry.write(Delete(catalog_names.service_id_key("h1", "web1")))
    assert await asyncio.wait_for(asyncio.gather(*queries), 30) == [registry.store.revision] * len(queries)


async def test_restart_lists_the_services_of_a_node_once(
    client: Any, registry: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    for notes in "abcd":
        await put(client, "catalog/register", NODE | {"Check": NODE_CHECK | {"Notes": notes}})
    await put(client, "catalog/register", NODE | {"Service": WEB | {"Port": 81}})
    instances_on, nodes = catalog_index._instances_on, []
    monkeypatch.setattr(catalog_index, "_instances_on", lambda *args: nodes.append(args[1]) or instances_on(*args))
    async with serving(restart(registry)) as other:
        assert await index(other, "health/service/web") == registry.store.revision
    assert nodes == ["h1"]
