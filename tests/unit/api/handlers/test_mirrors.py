"""Mirrored instances and mirror namespaces over HTTP."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from discovery.api.request import candidate_cache
from discovery.base.command import PutToken
from discovery.base.credentials import tokens
from discovery.base.traffic import placement
from harness.api.server import serving
from harness.waiting import until

SHOP = "/api/v1/namespaces/shop/services/web"
EAST = "/api/v1/namespaces/shop@east/services/web"
EAST_STALE = "/api/v1/kv/sync/cluster/east/stale"
MIRROR = {
    "sync": "consul/old",
    "node": "Host 1",
    "node_address": "10.0.0.1",
    "node_meta": {"rack": "7"},
    "id": "web:80",
    "name": "Web",
    "checks": [
        {"id": "serfHealth", "name": "Serf", "status": "passing", "of_node": True},
        {"id": "a", "status": "warning"},
    ],
}


@pytest.mark.parametrize("mirror", [MIRROR, {"sync": "cluster/east"}])
async def test_mirror_is_returned_as_it_was_registered(client: Any, mirror: dict[str, Any]) -> None:
    body = {"address": "10.0.0.7", "mirror": mirror, "warning": True}
    assert (await client.request("PUT", f"{EAST}/instances/a", body)).status == 201
    view = (await client.request("GET", "/api/v1/namespaces/Shop%40East/services/web/instances/a")).json
    assert (view["namespace"], view["mirror"], view["warning"], view["dns"]) == ("shop@east", mirror, True, [])
    assert (await client.request("PUT", f"{EAST}/instances/a", view)).json["revision"] == view["revision"]
    assert (await client.request("GET", f"{SHOP}/instances")).json["instances"] == []


async def test_failover_is_part_of_the_settings(client: Any) -> None:
    assert (await client.request("PUT", SHOP, {})).json["failover"] == []
    assert (await client.request("PUT", SHOP, {"failover": ["East", "*"]})).json["failover"] == ["east", "*"]
    assert (await client.request("GET", f"{SHOP}/instances")).json["settings"]["failover"] == ["east", "*"]


async def add(client: Any, namespace: str, id: str, **fields: Any) -> Any:
    body = {"address": "10.0.0.7", "port": 80, "ttl": None, **fields}
    response = await client.request("PUT", f"/api/v1/namespaces/{namespace}/services/web/instances/{id}", body)
    assert response.status < 300, response.body
    return response.json


async def selected(client: Any, query: str = "", service: str = SHOP) -> tuple[str | None, bool, list[str]]:
    body = (await client.request("GET", f"{service}/selection{query}")).json
    return body["site"], body["stale"], [instance["id"] for group in body["groups"] for instance in group["instances"]]


async def test_bulk_registration_accepts_mirrors_with_the_tags_of_consul(client: Any) -> None:
    body = {"address": "10.0.0.7", "tags": ["", "t" * 300, *map(str, range(70))]}
    items = [
        {"namespace": "shop@east", "service": "web", "id": "a", "body": body | {"mirror": MIRROR}},
        {"namespace": "shop", "service": "web", "id": "a", "body": body},
        {"namespace": "shop", "service": "web", "id": "b", "body": {"mirror": {"node": "n"}}},
    ]
    results = (await client.request("POST", "/api/v1/registrations", {"instances": items})).json["results"]
    assert results[0]["instance"]["tags"] == body["tags"]
    assert [result["problem"]["errors"][0]["field"] for result in results[1:]] == ["tags[0]", "mirror.sync"]


async def test_mirrored_instance_inherits_no_host(client: Any, registry: Any) -> None:
    assert (await add(client, "shop", "local"))["host"] == "n1"
    assert "host" not in await add(client, "shop@east", "a")
    assert "host" not in await add(client, "shop", "b", mirror=MIRROR)
    agents = SimpleNamespace(at=lambda spec: "n1", locality=lambda name: "eu/a")
    specs = [registry.store.instance("shop", "web", id).spec for id in ("local", "b")]
    assert [placement.follow(spec, agents) for spec in specs] == [("n1", "eu/a"), None]


async def test_reads_of_a_mirror_namespace_show_that_the_site_is_stale(client: Any) -> None:
    await add(client, "shop@east", "a")
    headers = (await client.request("GET", f"{EAST}/instances")).headers
    assert headers["X-Registry-Site-Stale"] == "false"
    await client.request("PUT", EAST_STALE, {})
    unchanged = await client.request("GET", f"{EAST}/instances", headers={"If-None-Match": headers["ETag"]})
    assert (unchanged.status, unchanged.headers["X-Registry-Site-Stale"]) == (304, "true")
    services = await client.request("GET", "/api/v1/namespaces/shop%40EAST/services")
    assert services.headers["X-Registry-Site-Stale"] == "true"
    assert "X-Registry-Site-Stale" not in (await client.request("GET", f"{SHOP}/instances")).headers


async def test_selection_fails_over_in_order_and_back(client: Any) -> None:
    await add(client, "shop", "local", status="not_ready")
    await add(client, "shop@east", "e0", tags=["v1"])
    await add(client, "shop@east", "e1", priority=1)
    await add(client, "shop@west", "w0", tags=["v2"])
    assert await selected(client) == (None, False, [])
    await client.request("PUT", SHOP, {"failover": ["east", "*"], "use_priority": True})
    assert await selected(client) == ("east", False, ["e0"])
    assert await selected(client, "?tag=v2") == ("west", False, ["w0"])
    await client.request("PUT", EAST_STALE, {})
    assert await selected(client) == ("west", False, ["w0"])
    assert await selected(client, "?tag=v1") == ("east", True, ["e0"])
    for query, rules in (("", ["failover", "priority"]), ("?tag=v3", ["failover"])):
        steps = (await client.request("GET", f"{SHOP}/selection{query}")).json["steps"]
        assert [step["rule"] for step in steps] == rules
    await add(client, "shop", "local", status="ready")
    assert await selected(client) == (None, False, ["local"])


async def test_publish_not_ready_applies_only_to_local_instances(client: Any) -> None:
    await client.request("PUT", SHOP, {"failover": ["east"], "publish_not_ready": True})
    await add(client, "shop@east", "e0", status="not_ready")
    assert await selected(client) == (None, False, [])
    await add(client, "shop@east", "e1")
    await add(client, "shop", "local", status="not_ready")
    assert await selected(client) == (None, False, ["local"])


async def test_selection_for_one_site(client: Any) -> None:
    await client.request("PUT", SHOP, {"failover": ["east"], "use_priority": True})
    await add(client, "shop@east", "e0")
    await add(client, "shop@east", "e1", priority=1)
    assert await selected(client, "?site=East") == ("east", False, ["e0"])
    assert await selected(client, "?site=west") == ("west", False, [])
    assert await selected(client, "?site=dc1") == (None, False, [])
    assert await selected(client, service=EAST) == ("east", False, ["e0", "e1"])
    for path in (f"{SHOP}/selection?site=*", f"{SHOP}/selection?site=", f"{EAST}/selection?site=east"):
        assert (await client.request("GET", path)).errors[0][0] == "site"


async def test_cached_candidates_follow_each_site(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(candidate_cache, "INSTANCES_MIN", 1)
    await client.request("PUT", SHOP, {"failover": ["*"]})
    await add(client, "shop", "a", status="not_ready")
    for site in ("east", "west"):
        await add(client, f"shop@{site}", site)
    assert await selected(client) == ("east", False, ["east"])
    await add(client, "shop@east", "east", status="draining")
    assert await selected(client) == ("west", False, ["west"])
    await add(client, "shop", "a", status="ready")
    assert await selected(client) == (None, False, ["a"])


@pytest.mark.parametrize(("settings", "query"), [({"failover": ["east"]}, ""), ({}, "site=east&")])
async def test_blocking_selection_ends_when_another_site_changes(
    client: Any, settings: dict[str, Any], query: str
) -> None:
    await client.request("PUT", SHOP, settings)
    response = await client.request("GET", f"{SHOP}/selection?{query}")
    for method, path, body, expected in (
        ("PUT", f"{EAST}/instances/a", {"address": "10.0.0.7"}, (1, False)),
        ("PUT", EAST_STALE, {}, (1, True)),
        ("DELETE", EAST_STALE, None, (1, False)),
        ("DELETE", f"{EAST}/instances/a", None, (0, False)),
    ):
        url = f"{SHOP}/selection?{query}index={response.headers['X-Registry-Index']}&wait=5m"
        headers = {"If-None-Match": response.headers["ETag"]}
        async with asyncio.timeout(30):
            poll = asyncio.create_task(client.request("GET", url, headers=headers))
            await until(lambda: client.server.app.long_polls.count)
            revision = (await client.request(method, path, body)).revision
            response = await poll
        assert (len(response.json["groups"]), response.json["stale"]) == expected
        assert response.headers["X-Registry-Index"] == str(revision)


async def test_selection_without_failover_ignores_other_sites(client: Any) -> None:
    revision = (await add(client, "shop", "a"))["revision"]
    await add(client, "shop@east", "a")
    await client.request("PUT", EAST_STALE, {})
    assert (await client.request("GET", f"{SHOP}/selection")).headers["X-Registry-Index"] == str(revision)


async def test_prometheus_lists_another_site_only_if_it_is_named(client: Any) -> None:
    await add(client, "shop", "a")
    await add(client, "shop@east", "b", address="10.9.0.1", mirror={"sync": "cluster/east"})
    for query in ("", "?service=web", "?namespace=shop"):
        groups = (await client.request("GET", f"/api/v1/sd/prometheus{query}")).json
        assert [group["targets"] for group in groups] == [["10.0.0.7:80"]]
    [group] = (await client.request("GET", "/api/v1/sd/prometheus?namespace=shop%40east")).json
    labels = group["labels"]
    assert (labels["__meta_discovery_site"], labels["__meta_discovery_sync"]) == ("east", "cluster/east")


async def test_metrics_count_each_site(client: Any) -> None:
    for namespace in ("shop", "shop@east", "other@east", "shop@west"):
        await add(client, namespace, "a")
    await client.request("PUT", EAST_STALE, {})
    lines = (await client.request("GET", "/metrics")).body.decode().splitlines()
    assert [line for line in lines if line.startswith("discovery_site_")] == [
        'discovery_site_instances{site="east"} 2.0',
        'discovery_site_instances{site="west"} 1.0',
        'discovery_site_stale{site="east"} 1.0',
        'discovery_site_stale{site="west"} 0.0',
    ]


@pytest.mark.parametrize(
    ("rule", "statuses"),
    [
        ("read:shop", [200, 200, 403, 403]),
        ("operate:*", [200, 200, 403, 201]),
        ("register:*@east", [403, 200, 201, 403]),
        ("register:shop@west", [403, 403, 403, 403]),
    ],
)
async def test_token_rules_for_mirror_namespaces(registry: Any, rule: str, statuses: list[int]) -> None:
    text, token = tokens.generate("one", (rule,))
    await registry.write(PutToken(token))
    async with serving(registry, "none") as client:
        client.headers = {"Authorization": f"Bearer {text}"}
        responses = [await client.request("GET", f"{service}/instances") for service in (SHOP, EAST)]
        responses += [await client.request("PUT", f"{service}/instances/a", {}) for service in (EAST, SHOP)]
        assert [response.status for response in responses] == statuses
        assert (await client.request("GET", "/api/v1/cluster")).json["datacenter"] == "dc1"


@pytest.mark.parametrize(
    ("rule", "status"),
    [
        ("read", 403),
        ("register:key:sync/consul/other/*", 403),
        ("register:key:sync/consul/old/*", 201),
        ("register:shop", 201),
    ],
)
async def test_token_for_one_service_cannot_describe_a_node(registry: Any, rule: str, status: int) -> None:
    text, token = tokens.generate("one", ("register:shop/web", rule))
    await registry.write(PutToken(token))
    body = {"address": "10.0.0.1", "mirror": MIRROR}
    async with serving(registry, "none") as client:
        client.headers = {"Authorization": f"Bearer {text}"}
        assert (await client.request("PUT", f"{SHOP}/instances/a", body)).status == status
