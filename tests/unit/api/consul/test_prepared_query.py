"""Prepared queries: storage, execution by ID or name, and rejection of unsupported features."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest


async def create(client: Any, **fields: Any) -> Any:
    return await client.request("POST", "/v1/query", {"Name": "near", "Service": {"Service": "web"}, **fields})


async def register(client: Any, id: str, **fields: Any) -> None:
    body = {"Name": "web", "ID": id, "Address": "10.0.0.7", "Port": 8080, **fields}
    assert (await client.request("PUT", "/v1/agent/service/register", body)).status == 200


async def execute(client: Any, query: str, extra: str = "") -> list[str]:
    result = (await client.request("GET", f"/v1/query/{query}/execute{extra}")).json
    return [item["Service"]["ID"] for item in result["Nodes"]]


async def test_create_update_and_delete_query(client: Any) -> None:
    id = (await create(client, DNS={"TTL": "10s"})).json["ID"]
    [query] = (await client.request("GET", f"/v1/query/{id}")).json
    assert (query["ID"], query["Name"], query["Service"]["Service"], query["DNS"]) == (
        id,
        "near",
        "web",
        {"TTL": "10s"},
    )
    body = {"Name": "other", "Service": {"Service": "db", "OnlyPassing": True, "Tags": ["a"]}}
    assert (await client.request("PUT", f"/v1/query/{id}", body)).status == 200
    [listed] = (await client.request("GET", "/v1/query")).json
    assert (listed["Name"], listed["Service"]["OnlyPassing"], listed["Service"]["Tags"]) == ("other", True, ["a"])
    assert (await client.request("DELETE", f"/v1/query/{id}")).status == 200
    assert (await client.request("GET", f"/v1/query/{id}")).status == 404
    assert (await client.request("GET", "/v1/query")).json == []


async def test_query_is_executed_by_id_and_by_name(client: Any) -> None:
    await register(client, "web-1")
    id = (await create(client)).json["ID"]
    response = await client.request("GET", f"/v1/query/{id}/execute")
    assert (response.json["Service"], response.json["Datacenter"], response.json["Failovers"]) == ("web", "dc1", 0)
    assert [check["CheckID"] for check in response.json["Nodes"][0]["Checks"]] == ["serfHealth"]
    assert await execute(client, "near") == ["web-1"]
    await register(client, "web-2")
    assert len(await execute(client, "near", "?limit=1")) == 1
    explained = (await client.request("GET", "/v1/query/near/explain")).json
    assert explained["Query"]["ID"] == id


@pytest.mark.parametrize(
    ("service", "ids"),
    [
        ({}, ["bare", "passing", "warning"]),
        ({"OnlyPassing": True}, ["bare", "passing"]),
        ({"Tags": ["v1"]}, ["passing"]),
        ({"Tags": ["V2"]}, ["warning"]),
        ({"Tags": ["!v1"]}, ["bare", "warning"]),
        ({"Tags": ["!v2"]}, ["bare", "passing"]),
        ({"ServiceMeta": {"zone": "b"}}, ["warning"]),
        ({"NodeMeta": {"rack": "7"}}, []),
        ({"OnlyPassing": True, "IgnoreCheckIDs": ["service:warning", "service:critical"]}, None),
    ],
)
async def test_query_filters_by_tags_meta_and_health(
    client: Any, service: dict[str, Any], ids: list[str] | None
) -> None:
    for status, extra in (
        ("passing", {"Tags": ["v1"]}),
        ("warning", {"Meta": {"zone": "b"}, "Tags": ["V2"]}),
        ("critical", {}),
    ):
        await register(client, status, Check={"TTL": "20s", "Status": status}, **extra)
    await register(client, "bare")
    await create(client, Service={"Service": "web", **service})
    expected = ["bare", "critical", "passing", "warning"] if ids is None else ids
    assert sorted(await execute(client, "near")) == expected


@pytest.mark.parametrize(
    ("body", "status", "text"),
    [
        ({"Service": {}}, 400, "Must provide a Service name"),
        ({"Service": {"Service": "web", "Failover": {"NearestN": 2}}}, 400, "Service.Failover is not supported"),
        ({"Service": {"Service": "web"}, "Template": {"Type": "name_prefix_match"}}, 400, "Template is not supported"),
        ({"Service": {"Service": "web"}, "Session": "x"}, 400, "Session is not supported"),
        ({"Service": {"Service": "web", "Tags": [1]}}, 400, "Tags"),
        ({"Service": {"Service": "web", "OnlyPassing": 1}}, 400, "OnlyPassing"),
        ({"Service": [1]}, 400, "Service must be an object"),
        ({"Service": {"Service": "web"}, "Name": "n" * 200}, 400, "Invalid Name"),
        ({"Service": {"Service": "web"}, "DNS": {"TTL": "soon"}}, 400, "Invalid DNS.TTL"),
        (b"[]", 400, "must be a JSON object"),
    ],
)
async def test_invalid_query_is_rejected_and_writes_nothing(
    client: Any, registry: Any, body: Any, status: int, text: str
) -> None:
    index_before = registry.index
    response = await client.request("POST", "/v1/query", body)
    assert (response.status, text in response.body.decode(), registry.index) == (status, True, index_before), (
        response.body
    )


async def test_unsupported_fields_with_zero_values_are_accepted(client: Any) -> None:
    empty = {"Service": "web", "Failover": {"NearestN": 0, "Datacenters": None}, "Tags": None}
    body = {"Name": "", "Session": "", "Template": {"Type": "", "Regexp": ""}, "Service": empty}
    assert (await client.request("POST", "/v1/query", body)).status == 200


async def test_query_name_is_unique_under_concurrent_creation(client: Any) -> None:
    responses = await asyncio.gather(*(create(client) for _ in range(3)))
    assert sorted(item.status for item in responses) == [200, 500, 500]


@pytest.mark.parametrize("path", ["none", "none/execute", "none/explain"])
async def test_unknown_query_is_404(client: Any, path: str) -> None:
    assert (await client.request("GET", f"/v1/query/{path}")).status == 404


async def test_update_does_not_create_unknown_query(client: Any) -> None:
    response = await client.request("PUT", "/v1/query/none", {"Service": {"Service": "web"}})
    assert (response.status, (await client.request("GET", "/v1/query")).json) == (404, [])
