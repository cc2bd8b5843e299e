"""Nodes and services registered from outside, natives seen by Consul's clients, filters, and what moves which index."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from discovery.model import InstanceRecord

pytestmark = pytest.mark.usefixtures("level")

NATIVE = "/api/v1/namespaces/default/services/web/instances"
ROUTER = {
    "Node": "router",
    "Address": "192.0.2.1",
    "NodeMeta": {"rack": "7"},
    "Service": {"ID": "dns1", "Service": "dns", "Port": 53, "Tags": ["a", "B"]},
    "Checks": [
        {"Name": "up", "CheckID": "up", "Status": "passing"},
        {"Name": "dns", "ServiceID": "dns1", "Status": "passing"},
    ],
}


async def get(client: Any, path: str) -> Any:
    return (await client.ask("GET", f"/v1/{path}")).json


async def test_a_node_is_registered_with_a_service_and_checks(client: Any) -> None:
    answer = await client.ask("PUT", "/v1/catalog/register", ROUTER)
    assert (answer.status, answer.json) == (200, True)
    [one] = await get(client, "catalog/service/dns")
    assert (one["Node"], one["Address"], one["ServiceAddress"]) == ("router", "192.0.2.1", "192.0.2.1")
    assert one["NodeMeta"] == {"rack": "7"}
    assert "router" in [node["Node"] for node in await get(client, "catalog/nodes")]
    assert list((await get(client, "catalog/node/router"))["Services"]) == ["dns1"]
    assert [one["ID"] for one in (await get(client, "catalog/node-services/router"))["Services"]] == ["dns1"]
    assert [one["CheckID"] for one in await get(client, "health/node/router")] == ["serfHealth", "up", "dns"]
    [found] = await get(client, "health/service/dns?passing")
    assert [check["CheckID"] for check in found["Checks"]] == ["serfHealth", "up", "dns"]


async def test_a_check_of_the_node_takes_its_services_out(client: Any) -> None:
    await client.ask("PUT", "/v1/catalog/register", ROUTER)
    down = {"Node": "router", "Address": "192.0.2.1", "Check": {"Name": "up", "CheckID": "up", "Status": "critical"}}
    await client.ask("PUT", "/v1/catalog/register", down)
    assert await get(client, "health/service/dns?passing") == []
    native = await client.ask("GET", "/api/v1/namespaces/default/services/dns/instances")
    assert native.json["instances"][0]["status"] == "not_ready"
    assert [one["CheckID"] for one in await get(client, "health/state/critical")] == ["up"]


@pytest.mark.parametrize("of", [{"ServiceID": "dns1"}, {}])
async def test_a_critical_service_is_never_ready_while_it_is_registered(client: Any, registry: Any, of: Any) -> None:
    """Neither at first nor when it is registered again, with its check or without."""
    check = {"Name": "dns", "CheckID": "dns", "Status": "critical", **of}
    body = {key: ROUTER[key] for key in ("Node", "Address", "Service")}
    revisions = []
    for fields in ({"Check": check}, {"Check": check}, {}):
        assert (await client.ask("PUT", "/v1/catalog/register", {**body, **fields})).status == 200
        revisions.append(registry.store.revision)
    changes = [change.record for group in registry.store.changes_since(0) for change in group.changes]
    assert {one.spec.status for one in changes if isinstance(one, InstanceRecord)} == {"not_ready"}
    assert revisions == revisions[:1] * 3  # and what is said again moves nothing


async def test_services_checks_and_nodes_are_deregistered_one_by_one_or_whole(client: Any, registry: Any) -> None:
    await client.ask("PUT", "/v1/catalog/register", ROUTER)
    await client.ask("PUT", "/v1/catalog/deregister", {"Node": "router", "CheckID": "up"})
    assert [one["CheckID"] for one in await get(client, "health/node/router")] == ["serfHealth", "dns"]
    await client.ask("PUT", "/v1/catalog/deregister", {"Node": "router", "ServiceID": "dns1"})
    assert (await get(client, "catalog/node/router"))["Services"] == {}
    await client.ask("PUT", "/v1/catalog/register", ROUTER)
    answer = await client.ask("PUT", "/v1/catalog/deregister", {"Node": "router"})
    assert (answer.json, await get(client, "catalog/node/router"), registry.store.keys("consul/")) == (True, None, [])
    assert (await client.ask("PUT", "/v1/catalog/deregister", {"Node": "router"})).json is True


async def test_what_was_registered_by_our_own_api_is_seen_with_one_check(client: Any) -> None:
    await client.ask("PUT", f"{NATIVE}/web-0", {"address": "10.0.0.7", "ports": {"http": 80}, "status": "draining"})
    [found] = await get(client, "health/service/web")
    assert (found["Service"]["ID"], found["Service"]["Port"]) == ("web:web-0", 80)
    assert [(one["CheckID"], one["Status"]) for one in found["Checks"]] == [
        ("serfHealth", "passing"),
        ("service:web:web-0", "critical"),
    ]
    assert await get(client, "health/service/web?passing") == []


async def test_the_servers_are_the_service_consul(client: Any) -> None:
    [one] = await get(client, "catalog/service/consul")
    assert (one["Node"], one["ServicePort"], one["ServiceName"]) == ("n1", 8300, "consul")


@pytest.mark.parametrize(
    ("query", "count"),
    [
        ("tag=a", 1),
        ("tag=a&tag=b", 1),
        ("tag=A", 1),
        ("tag=a&tag=z", 0),
        ("node-meta=rack:7", 1),
        ("node-meta=rack:8", 0),
        ("filter=%22a%22+in+ServiceTags", 1),
        ("filter=ServicePort+!=+53", 0),
        ("near=_agent", 1),
    ],
)
async def test_a_catalog_is_narrowed(client: Any, query: str, count: int) -> None:
    await client.ask("PUT", "/v1/catalog/register", ROUTER)
    assert len(await get(client, f"catalog/service/dns?{query}")) == count


async def test_an_index_moves_with_its_service_and_not_with_another(client: Any) -> None:
    await client.ask("PUT", "/v1/catalog/register", ROUTER)
    before = (await client.ask("GET", "/v1/health/service/dns")).headers["X-Consul-Index"]
    await client.ask("PUT", f"{NATIVE}/web-0", {"address": "10.0.0.7"})
    assert (await client.ask("GET", "/v1/health/service/dns")).headers["X-Consul-Index"] == before
    waiting = asyncio.create_task(client.ask("GET", f"/v1/health/service/dns?index={before}&wait=30s"))
    check = {"Name": "dns", "ServiceID": "dns1", "Status": "critical"}
    body = {"Node": "router", "Address": "192.0.2.1", "Check": check}
    await client.ask("PUT", "/v1/catalog/register", body)
    answer = await waiting
    assert int(answer.headers["X-Consul-Index"]) > int(before)


async def test_a_service_that_is_not_there_can_be_waited_for(client: Any) -> None:
    await client.ask("PUT", f"{NATIVE}/web-0", {"address": "10.0.0.7"})
    first = await client.ask("GET", "/v1/health/service/late")
    assert first.json == []
    index = first.headers["X-Consul-Index"]
    waiting = asyncio.create_task(client.ask("GET", f"/v1/health/service/late?index={index}&wait=30s"))
    await client.ask("PUT", "/v1/agent/service/register", {"Name": "late", "Address": "10.0.0.8"})
    assert len((await waiting).json) == 1


@pytest.mark.parametrize(
    ("body", "status", "text"),
    [
        ({}, 400, "Must provide node and address"),
        ({"Node": "a", "Address": "10.0.0.1", "Datacenter": "dc9"}, 500, "No path to datacenter"),
        ({"Node": "discovery", "Address": "10.0.0.1"}, 400, "one of the registry's own"),
        ({"Node": "n1", "Address": "10.0.0.1"}, 400, "one of the registry's own"),
        ({"Node": "a", "Address": "10.0.0.1", "Service": [1]}, 400, "Service must be an object"),
        ({"Node": "a", "Address": "10.0.0.1", "Check": {"ServiceID": "x", "Name": "y"}}, 404, "does not exist"),
        ({"Node": "a", "Address": "host.example.com", "Service": {"Service": "x"}}, 400, "is no IP address"),
    ],
)
async def test_a_registration_that_makes_no_sense_changes_nothing(
    client: Any, registry: Any, body: Any, status: int, text: str
) -> None:
    written = registry.index
    answer = await client.ask("PUT", "/v1/catalog/register", body)
    assert (answer.status, text in answer.body.decode(), registry.index) == (status, True, written)
