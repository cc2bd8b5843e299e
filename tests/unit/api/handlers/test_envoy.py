"""Endpoints for Envoy: names, health, priorities, versions, and what it must never be told."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery import limits
from discovery.api.handlers.envoy_endpoints import TYPE, ResourceName, parse
from discovery.errors import InvalidInput
from discovery.store import Store

PATH = "/v3/discovery:endpoints"
WEB = "/api/v1/namespaces/default/services/web/instances"


async def ask(client: Any, *names: str, **more: Any) -> Any:
    return await client.request("POST", PATH, {"resource_names": list(names), "type_url": TYPE, **more})


def addresses(assignment: dict[str, Any]) -> list[tuple[int, str, int, str]]:
    return [
        (group["priority"], where["address"], where["port_value"], one["health_status"])
        for group in assignment["endpoints"]
        for one in group["lb_endpoints"]
        for where in [one["endpoint"]["address"]["socket_address"]]
    ]


async def test_a_service_is_an_assignment_with_health_weight_and_priority(client: Any) -> None:
    for id, more in (
        ("a", {"weight": 7, "priority": 10}),
        ("b", {"priority": 20, "status": "draining"}),
        ("c", {"priority": 10, "status": "not_ready", "weight": 0}),
        ("d", {"priority": 10, "status": "maintenance"}),
    ):
        await client.request("PUT", f"{WEB}/{id}", {"address": f"10.0.0.{ord(id)}", "ports": {"http": 8080}, **more})
    answer = await ask(client, "web.default")
    [found] = answer.json["resources"]
    assert answer.headers["Content-Type"] == "application/json"
    assert (answer.json["type_url"], found["@type"], found["cluster_name"]) == (TYPE, TYPE, "web.default")
    assert addresses(found) == [
        (0, "10.0.0.97", 8080, "HEALTHY"),
        (0, "10.0.0.99", 8080, "UNHEALTHY"),
        (0, "10.0.0.100", 8080, "UNHEALTHY"),
        (1, "10.0.0.98", 8080, "DRAINING"),
    ]
    weights = [one["load_balancing_weight"] for one in found["endpoints"][0]["lb_endpoints"]]
    assert weights == [7, 1, 1]


async def test_there_are_no_more_priorities_than_envoy_takes(client: Any) -> None:
    """It would refuse the whole response, with the endpoints of all others."""
    for priority in range(130):
        await client.request(
            "PUT", f"{WEB}/{priority}", {"address": "10.0.0.7", "ports": [{"port": 80}], "priority": priority}
        )
    found = (await ask(client, "web.default")).json["resources"][0]
    assert [rank for rank, *_ in addresses(found)] == [*range(128), 127, 127]


async def test_a_service_without_instances_is_answered_with_no_endpoints(client: Any) -> None:
    answer = await ask(client, "gone.default")
    assert answer.json["resources"] == [{"@type": TYPE, "cluster_name": "gone.default", "endpoints": []}]


async def test_a_version_is_the_same_until_the_endpoints_are_others(client: Any) -> None:
    await client.request("PUT", f"{WEB}/a", {"address": "10.0.0.7", "ports": {"http": 8080}})
    first = (await ask(client, "web.default")).json["version_info"]
    assert (await ask(client, "web.default", version_info=first)).status == 304
    await client.request("PUT", "/api/v1/namespaces/default/services/db/instances/x", {"address": "10.0.0.9"})
    assert (await ask(client, "web.default", version_info=first)).status == 304
    assert (await ask(client, "db.default", "web.default", version_info=first)).status == 200
    await client.request("DELETE", f"{WEB}/a")
    assert (await ask(client, "web.default", version_info=first)).json["version_info"] != first


async def test_the_port_is_the_one_named_or_http_or_the_first(client: Any) -> None:
    ports = [{"name": "dns", "port": 53, "protocol": "udp"}, {"name": "admin", "port": 9}, {"name": "http", "port": 8}]
    await client.request("PUT", f"{WEB}/a", {"address": "10.0.0.7", "ports": ports})
    await client.request(
        "PUT", "/api/v1/namespaces/default/services/db/instances/a", {"address": "10.0.0.8", "ports": {"pg": 5}}
    )
    names = ["web.default", "_admin._tcp.web.default", "_dns._udp.web.default", "_no._tcp.web.default", "db.default"]
    answer = await ask(client, *names)
    found = {one["cluster_name"]: [port for _, _, port, _ in addresses(one)] for one in answer.json["resources"]}
    assert found == {names[0]: [8], names[1]: [9], names[2]: [53], names[3]: [], names[4]: [5]}


async def test_what_is_not_ready_is_healthy_where_the_service_publishes_it(client: Any) -> None:
    await client.request("PUT", "/api/v1/namespaces/default/services/web", {"publish_not_ready": True})
    await client.request("PUT", f"{WEB}/a", {"address": "10.0.0.7", "ports": {"http": 8080}, "status": "not_ready"})
    assert addresses((await ask(client, "web.default")).json["resources"][0])[0][3] == "HEALTHY"


async def test_the_long_request_that_envoy_sends_is_taken(client: Any) -> None:
    extension = {"name": "envoy.filters.http.router", "category": "x" * 100, "type_urls": ["a", "b"]}
    node = {"id": "e", "cluster": "c", "metadata": {}, "extensions": [extension] * 516}
    assert (await ask(client, "web.default", node=node)).status == 200


@pytest.mark.parametrize(
    ("body", "field"),
    [
        (b"", "body"),
        (b"[]", "body"),
        (b'{"resource_names": [5]}', "body"),
        (b'{"resource_names": ["web"]}', "resource_names[0]"),
        (b'{"resource_names": ["web.default", "a.b.c"]}', "resource_names[1]"),
        (b'{"resource_names": ["_x._icmp.web.default"]}', "resource_names[0]"),
        (b'{"resource_names": ["web.default", "b.a", "Web.default"]}', "resource_names[2]"),
        (b'{"type_url": "type.googleapis.com/envoy.config.cluster.v3.Cluster"}', "type_url"),
        (b'{"resource_names": [' + b'"a.b",' * limits.ENVOY_RESOURCES_MAX + b'"a.b"]}', "resource_names"),
    ],
)
async def test_what_is_no_such_request_is_refused_by_name(client: Any, body: bytes, field: str) -> None:
    answer = await client.request("POST", PATH, body)
    assert (answer.status, answer.json["errors"][0]["field"]) == (400, field)


async def test_an_answer_is_limited_but_one_service_is_always_answered(
    client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "ENVOY_ANSWER_BYTES_MAX", 500)
    for id in "abc":
        await client.request("PUT", f"{WEB}/{id}", {"address": "10.0.0.7", "ports": {"http": 8080, "admin": 9}})
    assert len(addresses((await ask(client, "web.default")).json["resources"][0])) == 3
    refused = await ask(client, "web.default", "_admin._tcp.web.default")
    assert (refused.status, refused.json["type"]) == (413, "/problems/too-large")


async def test_a_node_that_knows_nothing_yet_answers_503(client: Any, registry: Any) -> None:
    registry.store = Store()
    assert (await ask(client, "web.default")).status == 503


@pytest.mark.parametrize(
    ("name", "wanted"),
    [
        ("web.default", ResourceName("default", "web")),
        ("web.default.svc", ResourceName("default", "web")),
        ("Web.Default.svc.cluster.local.", ResourceName("default", "web")),
        ("_http._tcp.web.default.svc.cluster.local", ResourceName("default", "web", "http", "tcp")),
    ],
)
def test_names_are_those_of_dns(name: str, wanted: ResourceName) -> None:
    assert parse("name", name, "cluster.local") == wanted


@given(st.text(max_size=40).filter(lambda name: name.count(".") not in (1, 3)))
def test_a_name_of_any_other_form_is_refused(name: str) -> None:
    if not name.lower().endswith((".svc", ".svc.cluster.local", ".")):
        with pytest.raises(InvalidInput):
            parse("name", name, "cluster.local")
