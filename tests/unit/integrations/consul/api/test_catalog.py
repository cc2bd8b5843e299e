"""The Consul catalog: external nodes and services, native instances, filters and indexes."""

import asyncio
from typing import Any

import pytest

from discovery.base.model import InstanceRecord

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
    return (await client.request("GET", f"/v1/{path}")).json


async def test_register_node_with_service_and_checks(client: Any) -> None:
    response = await client.request("PUT", "/v1/catalog/register", ROUTER)
    assert (response.status, response.json) == (200, True)
    [item] = await get(client, "catalog/service/dns")
    assert (item["Node"], item["Address"], item["ServiceAddress"]) == ("router", "192.0.2.1", "")
    assert item["NodeMeta"] == {"rack": "7"}
    assert "router" in [node["Node"] for node in await get(client, "catalog/nodes")]
    assert list((await get(client, "catalog/node/router"))["Services"]) == ["dns1"]
    assert [item["ID"] for item in (await get(client, "catalog/node-services/router"))["Services"]] == ["dns1"]
    assert [item["CheckID"] for item in await get(client, "health/node/router")] == ["up", "dns"]
    [instance] = await get(client, "health/service/dns?passing")
    assert [check["CheckID"] for check in instance["Checks"]] == ["up", "dns"]


async def test_critical_node_check_makes_its_services_not_ready(client: Any) -> None:
    await client.request("PUT", "/v1/catalog/register", ROUTER)
    down = {"Node": "router", "Address": "192.0.2.1", "Check": {"Name": "up", "CheckID": "up", "Status": "critical"}}
    await client.request("PUT", "/v1/catalog/register", down)
    assert await get(client, "health/service/dns?passing") == []
    native = await client.request("GET", "/api/v1/namespaces/default/services/dns/instances")
    assert native.json["instances"][0]["status"] == "not_ready"
    assert [item["CheckID"] for item in await get(client, "health/state/critical")] == ["up"]


@pytest.mark.parametrize("owner", [{"ServiceID": "dns1"}, {}])
async def test_critical_service_is_never_ready_during_registration(client: Any, registry: Any, owner: Any) -> None:
    """This holds for the first registration and for repeated ones, with or without the check."""
    check = {"Name": "dns", "CheckID": "dns", "Status": "critical", **owner}
    body = {key: ROUTER[key] for key in ("Node", "Address", "Service")}
    revisions = []
    for fields in ({"Check": check}, {"Check": check}, {}):
        assert (await client.request("PUT", "/v1/catalog/register", {**body, **fields})).status == 200
        revisions.append(registry.store.revision)
    changes = [change.record for group in registry.store.changes_since(0) for change in group.changes]
    assert {record.spec.status for record in changes if isinstance(record, InstanceRecord)} == {"not_ready"}
    assert revisions == revisions[:1] * 3  # a repeated registration writes nothing


async def test_deregister_check_service_and_node(client: Any, registry: Any) -> None:
    await client.request("PUT", "/v1/catalog/register", ROUTER)
    await client.request("PUT", "/v1/catalog/deregister", {"Node": "router", "CheckID": "up"})
    assert [item["CheckID"] for item in await get(client, "health/node/router")] == ["dns"]
    await client.request("PUT", "/v1/catalog/deregister", {"Node": "router", "ServiceID": "dns1"})
    assert (await get(client, "catalog/node/router"))["Services"] == {}
    await client.request("PUT", "/v1/catalog/register", ROUTER)
    response = await client.request("PUT", "/v1/catalog/deregister", {"Node": "router"})
    assert (response.json, await get(client, "catalog/node/router"), registry.store.keys("consul/")) == (True, None, [])
    assert (await client.request("PUT", "/v1/catalog/deregister", {"Node": "router"})).json is True


async def test_native_instance_is_listed_with_synthetic_check(client: Any) -> None:
    await client.request("PUT", f"{NATIVE}/web-0", {"address": "10.0.0.7", "ports": {"http": 80}, "status": "draining"})
    [instance] = await get(client, "health/service/web")
    assert (instance["Service"]["ID"], instance["Service"]["Port"]) == ("web:web-0", 80)
    assert [(item["CheckID"], item["Status"]) for item in instance["Checks"]] == [
        ("serfHealth", "passing"),
        ("service:web:web-0", "critical"),
    ]
    assert await get(client, "health/service/web?passing") == []


async def test_cluster_members_are_listed_as_consul_service(client: Any) -> None:
    [item] = await get(client, "catalog/service/consul")
    assert (item["Node"], item["ServicePort"], item["ServiceName"]) == ("n1", 8300, "consul")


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
async def test_service_list_is_filtered_by_query_parameters(client: Any, query: str, count: int) -> None:
    await client.request("PUT", "/v1/catalog/register", ROUTER)
    assert len(await get(client, f"catalog/service/dns?{query}")) == count


async def test_service_index_ignores_other_services(client: Any) -> None:
    await client.request("PUT", "/v1/catalog/register", ROUTER)
    before = (await client.request("GET", "/v1/health/service/dns")).headers["X-Consul-Index"]
    await client.request("PUT", f"{NATIVE}/web-0", {"address": "10.0.0.7"})
    assert (await client.request("GET", "/v1/health/service/dns")).headers["X-Consul-Index"] == before
    waiting = asyncio.create_task(client.request("GET", f"/v1/health/service/dns?index={before}&wait=30s"))
    check = {"Name": "dns", "ServiceID": "dns1", "Status": "critical"}
    body = {"Node": "router", "Address": "192.0.2.1", "Check": check}
    await client.request("PUT", "/v1/catalog/register", body)
    response = await waiting
    assert int(response.headers["X-Consul-Index"]) > int(before)


async def test_blocking_query_waits_for_missing_service(client: Any) -> None:
    await client.request("PUT", f"{NATIVE}/web-0", {"address": "10.0.0.7"})
    first = await client.request("GET", "/v1/health/service/late")
    assert first.json == []
    index = first.headers["X-Consul-Index"]
    waiting = asyncio.create_task(client.request("GET", f"/v1/health/service/late?index={index}&wait=30s"))
    await client.request("PUT", "/v1/agent/service/register", {"Name": "late", "Address": "10.0.0.8"})
    assert len((await waiting).json) == 1


@pytest.mark.parametrize(
    ("body", "status", "text"),
    [
        ({}, 400, "Must provide node and address"),
        ({"Node": "a", "Address": "10.0.0.1", "Datacenter": "dc9"}, 500, "No path to datacenter"),
        ({"Node": "discovery", "Address": "10.0.0.1"}, 400, "is reserved for the cluster"),
        ({"Node": "n1", "Address": "10.0.0.1"}, 400, "is reserved for the cluster"),
        ({"Node": "a", "Address": "10.0.0.1", "Service": [1]}, 400, "Service must be an object"),
        ({"Node": "a", "Address": "10.0.0.1", "Check": {"ServiceID": "x", "Name": "y"}}, 404, "does not exist"),
        ({"Node": "a", "Address": "no address", "Service": {"Service": "x"}}, 400, "no valid address"),
    ],
)
async def test_invalid_registration_is_rejected_and_writes_nothing(
    client: Any, registry: Any, body: Any, status: int, text: str
) -> None:
    index_before = registry.index
    response = await client.request("PUT", "/v1/catalog/register", body)
    assert (response.status, text in response.body.decode(), registry.index) == (status, True, index_before)
