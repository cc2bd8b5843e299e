"""Prepared queries: storage, execution by ID or name, templates and sessions."""

import asyncio
from typing import Any

import pytest

ENDPOINT = {"Address": "10.0.0.7", "Port": 8080}

TEMPLATE = {"Type": "name_prefix_match"}


async def create(client: Any, **fields: Any) -> Any:
    return await client.request("POST", "/v1/query", {"Name": "near", "Service": {"Service": "web"}, **fields})


async def execute(client: Any, query: str, extra: str = "") -> list[str]:
    result = (await client.request("GET", f"/v1/query/{query}/execute{extra}")).json
    return [item["Service"]["ID"] for item in result["Nodes"]]


@pytest.mark.parametrize("ttl", ["1m", "60s", "0s", "1500ms", ""])
async def test_ttl_is_returned_as_written(client: Any, ttl: str) -> None:
    """Otherwise every plan of Terraform would show a change."""
    id = (await create(client, DNS={"TTL": ttl})).json["ID"]
    [query] = (await client.request("GET", f"/v1/query/{id}")).json
    assert query["DNS"] == {"TTL": ttl}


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
    await client.register_consul(ID="web-1", **ENDPOINT)
    id = (await create(client)).json["ID"]
    response = await client.request("GET", f"/v1/query/{id}/execute")
    assert (response.json["Service"], response.json["Datacenter"], response.json["Failovers"]) == ("web", "dc1", 0)
    assert [check["CheckID"] for check in response.json["Nodes"][0]["Checks"]] == ["serfHealth"]
    assert await execute(client, "near") == ["web-1"]
    await client.register_consul(ID="web-2", **ENDPOINT)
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
        await client.register_consul(ID=status, **ENDPOINT, Check={"TTL": "20s", "Status": status}, **extra)
    await client.register_consul(ID="bare", **ENDPOINT)
    await create(client, Service={"Service": "web", **service})
    expected = ["bare", "critical", "passing", "warning"] if ids is None else ids
    assert sorted(await execute(client, "near")) == expected


@pytest.mark.parametrize(
    ("body", "status", "text"),
    [
        ({"Service": {}}, 400, "Must provide a Service name"),
        ({"Service": {"Service": "web", "Failover": {"NearestN": -1}}}, 400, "Invalid Failover.NearestN"),
        ({"Service": {"Service": "web", "Connect": True}}, 400, "Service.Connect is not supported"),
        ({"Service": {"Service": "web", "Tag": "a"}}, 400, 'did you mean "Tags"?'),
        ({"Service": {"Service": "web"}, "Template": {"Regexp": "a"}}, 400, "Invalid Template.Type"),
        ({"Service": {"Service": "web"}, "Template": {**TEMPLATE, "Regexp": "("}}, 400, "invalid regular expression"),
        ({"Service": {"Service": "${nme}"}, "Template": TEMPLATE}, 400, "invalid placeholder"),
        ({"Service": {"Service": "web", "Tags": ["t" * 9000] * 2}, "Template": TEMPLATE}, 413, "too large"),
        ({"Service": {"Service": "web"}, "Session": "x"}, 500, 'invalid session "x"'),
        ({"Service": {"Service": "web", "Tags": [1]}}, 400, "Tags"),
        ({"Service": {"Service": "web", "OnlyPassing": 1}}, 400, "OnlyPassing"),
        ({"Service": [1]}, 400, "Service must be an object"),
        ({"Service": {"Service": "web"}, "Name": "n" * 600}, 400, "Invalid Name"),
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


async def test_template_with_longest_prefix_is_rendered(client: Any, agent_scope: None) -> None:
    await client.register_consul(ID="web-1", **ENDPOINT, Tags=["v1"])
    await client.register_consul(ID="web-2", **ENDPOINT, Tags=["v2"])
    template = {**TEMPLATE, "Regexp": "^geo-([^-]*)(-(.*))?$", "RemoveEmptyTags": True}
    service = {"Service": "${match(1)}", "Tags": ["${match(3)}"]}
    id = (await create(client, Name="geo-", Template=template, Service=service)).json["ID"]
    await create(client, Name="", Template=TEMPLATE, Service={"Service": "${name.full}"})
    await create(client, Name="geo-web-v3", Service={"Service": "web", "Tags": ["v1"]})
    assert await execute(client, "geo-web-v2") == ["web-2"]
    assert await execute(client, "geo-web") == await execute(client, "web") == ["web-1", "web-2"]
    assert await execute(client, "GEO-web-v3") == ["web-1"]
    assert await execute(client, "a/b") == []
    explained = (await client.request("GET", "/v1/query/geo-db-main/explain")).json["Query"]
    assert (explained["ID"], explained["Service"]["Service"], explained["Service"]["Tags"]) == (id, "db", ["main"])
    [stored] = (await client.request("GET", f"/v1/query/{id}")).json
    assert (stored["Template"], stored["Service"]["Tags"]) == (template, service["Tags"])
    assert (await client.request("GET", f"/v1/query/{id}/execute")).status == 400
    assert (await create(client, Name="", Template=TEMPLATE)).status == 500
    assert (await create(client, Name="GEO-")).status == 500


async def test_failover_is_stored_and_finds_nothing(client: Any) -> None:
    failover = {"NearestN": 2, "Datacenters": ["dc2"]}
    await create(client, Service={"Service": "web", "Failover": failover})
    assert (await client.request("GET", "/v1/query")).json[0]["Service"]["Failover"] == failover
    result = (await client.request("GET", "/v1/query/near/execute")).json
    assert (result["Nodes"], result["Failovers"]) == ([], 0)


async def test_query_ends_with_its_session(client: Any, registry: Any) -> None:
    session = (await client.request("PUT", "/v1/session/create")).json["ID"]
    await create(client, Session=session)
    released = (await create(client, Name="released", Session=session)).json["ID"]
    await client.request("PUT", f"/v1/query/{released}", {"Service": {"Service": "web"}})
    assert sorted(item["Session"] for item in (await client.request("GET", "/v1/query")).json) == ["", session]
    await client.request("PUT", f"/v1/session/destroy/{session}")
    assert (await client.request("GET", "/v1/query/near/execute")).status == 404
    assert [key for key, _ in registry.store.keys("consul/query/")] == [f"consul/query/{released}"]


async def test_query_name_is_unique_under_concurrent_creation(client: Any) -> None:
    responses = await asyncio.gather(*(create(client) for _ in range(3)))
    assert sorted(item.status for item in responses) == [200, 500, 500]


@pytest.mark.parametrize("path", ["none", "none/execute", "none/explain"])
async def test_unknown_query_is_404(client: Any, path: str) -> None:
    assert (await client.request("GET", f"/v1/query/{path}")).status == 404


async def test_update_does_not_create_unknown_query(client: Any) -> None:
    response = await client.request("PUT", "/v1/query/none", {"Service": {"Service": "web"}})
    assert (response.status, (await client.request("GET", "/v1/query")).json) == (404, [])


@pytest.mark.parametrize(("only_passing", "expected"), [(False, ["failing", "native-not_ready"]), (True, [])])
async def test_query_follows_publish_not_ready(client, only_passing, expected):
    service = "/api/v1/namespaces/default/services/web"
    await client.request("PUT", service, {"publish_not_ready": True})
    for id in ("failing", "drained"):
        await client.register_consul(ID=id, **ENDPOINT, Check={"TTL": "10s"})
    await client.request("PUT", f"{service}/instances/drained/status", {"status": "draining"})
    for status in ("not_ready", "draining", "maintenance"):
        await client.request("PUT", f"{service}/instances/native-{status}", {"address": "10.0.0.8", "status": status})
    await create(client, Service={"Service": "web", "OnlyPassing": only_passing})
    assert [id.removeprefix("web:") for id in await execute(client, "near")] == expected


async def test_query_for_a_name_of_both_apis_selects_the_service_that_dns_does(client):
    await client.request("PUT", "/api/v1/namespaces/default/services/my_db/instances/a", {"address": "10.0.0.8"})
    await client.register_consul(ID="b", **ENDPOINT, Name="my_db", Check={"TTL": "10s"})
    await create(client, Service={"Service": "my_db"})
    assert await execute(client, "near") == ["my_db:a"]
    await client.request("PUT", "/v1/agent/check/pass/service:b")
    assert await execute(client, "near") == ["b"]
