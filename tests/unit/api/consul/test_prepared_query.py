"""Prepared queries: kept under an id and a name, executed by either, refused where they ask for what is not here."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest


async def create(client: Any, **fields: Any) -> Any:
    return await client.ask("POST", "/v1/query", {"Name": "near", "Service": {"Service": "web"}, **fields})


async def register(client: Any, id: str, **fields: Any) -> None:
    body = {"Name": "web", "ID": id, "Address": "10.0.0.7", "Port": 8080, **fields}
    assert (await client.ask("PUT", "/v1/agent/service/register", body)).status == 200


async def found(client: Any, query: str, more: str = "") -> list[str]:
    told = (await client.ask("GET", f"/v1/query/{query}/execute{more}")).json
    return [one["Service"]["ID"] for one in told["Nodes"]]


async def test_a_query_is_kept_changed_and_deleted(client: Any) -> None:
    id = (await create(client, DNS={"TTL": "10s"})).json["ID"]
    [shown] = (await client.ask("GET", f"/v1/query/{id}")).json
    assert (shown["ID"], shown["Name"], shown["Service"]["Service"], shown["DNS"]) == (
        id,
        "near",
        "web",
        {"TTL": "10s"},
    )
    body = {"Name": "other", "Service": {"Service": "db", "OnlyPassing": True, "Tags": ["a"]}}
    assert (await client.ask("PUT", f"/v1/query/{id}", body)).status == 200
    [listed] = (await client.ask("GET", "/v1/query")).json
    assert (listed["Name"], listed["Service"]["OnlyPassing"], listed["Service"]["Tags"]) == ("other", True, ["a"])
    assert (await client.ask("DELETE", f"/v1/query/{id}")).status == 200
    assert (await client.ask("GET", f"/v1/query/{id}")).status == 404
    assert (await client.ask("GET", "/v1/query")).json == []


async def test_it_is_executed_by_id_and_by_name(client: Any) -> None:
    await register(client, "web-1")
    id = (await create(client)).json["ID"]
    answer = await client.ask("GET", f"/v1/query/{id}/execute")
    assert (answer.json["Service"], answer.json["Datacenter"], answer.json["Failovers"]) == ("web", "dc1", 0)
    assert [check["CheckID"] for check in answer.json["Nodes"][0]["Checks"]] == ["serfHealth"]
    assert await found(client, "near") == ["web-1"]
    await register(client, "web-2")
    assert len(await found(client, "near", "?limit=1")) == 1
    explained = (await client.ask("GET", "/v1/query/near/explain")).json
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
async def test_what_it_names_is_what_it_finds(client: Any, service: dict[str, Any], ids: list[str] | None) -> None:
    for status, more in (
        ("passing", {"Tags": ["v1"]}),
        ("warning", {"Meta": {"zone": "b"}, "Tags": ["V2"]}),
        ("critical", {}),
    ):
        await register(client, status, Check={"TTL": "20s", "Status": status}, **more)
    await register(client, "bare")
    await create(client, Service={"Service": "web", **service})
    expected = ["bare", "critical", "passing", "warning"] if ids is None else ids
    assert sorted(await found(client, "near")) == expected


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
async def test_what_cannot_be_is_refused_and_changes_nothing(
    client: Any, registry: Any, body: Any, status: int, text: str
) -> None:
    written = registry.index
    answer = await client.ask("POST", "/v1/query", body)
    assert (answer.status, text in answer.body.decode(), registry.index) == (status, True, written), answer.body


async def test_what_says_nothing_is_no_reason_to_refuse(client: Any) -> None:
    empty = {"Service": "web", "Failover": {"NearestN": 0, "Datacenters": None}, "Tags": None}
    body = {"Name": "", "Session": "", "Template": {"Type": "", "Regexp": ""}, "Service": empty}
    assert (await client.ask("POST", "/v1/query", body)).status == 200


async def test_a_name_is_taken_once_also_by_two_at_once(client: Any) -> None:
    answers = await asyncio.gather(*(create(client) for _ in range(3)))
    assert sorted(one.status for one in answers) == [200, 500, 500]


@pytest.mark.parametrize("path", ["none", "none/execute", "none/explain"])
async def test_an_unknown_query_is_404(client: Any, path: str) -> None:
    assert (await client.ask("GET", f"/v1/query/{path}")).status == 404


async def test_an_unknown_query_is_not_made_by_an_update(client: Any) -> None:
    answer = await client.ask("PUT", "/v1/query/none", {"Service": {"Service": "web"}})
    assert (answer.status, (await client.ask("GET", "/v1/query")).json) == (404, [])
