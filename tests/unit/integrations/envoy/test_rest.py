"""Endpoints for Envoy over REST: names, health, priorities, versions and limits."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.base import limits
from discovery.base.errors import InvalidInput
from discovery.cluster.store import Store
from discovery.integrations.envoy.endpoints.resources import TYPE, ResourceName, parse

PATH = "/v3/discovery:endpoints"
SERVICE = "/api/v1/namespaces/default/services/web"
WEB = f"{SERVICE}/instances"


async def discover(client: Any, *names: str, **more: Any) -> Any:
    return await client.request("POST", PATH, {"resource_names": list(names), "type_url": TYPE, **more})


def addresses(assignment: dict[str, Any]) -> list[tuple[int, str, int, str]]:
    return [
        (group["priority"], address["address"], address["port_value"], endpoint["health_status"])
        for group in assignment["endpoints"]
        for endpoint in group["lb_endpoints"]
        for address in [endpoint["endpoint"]["address"]["socket_address"]]
    ]


async def test_assignment_has_health_weight_and_priority(client: Any) -> None:
    for id, more in (
        ("a", {"weight": 7, "priority": 10}),
        ("b", {"priority": 20, "status": "draining"}),
        ("c", {"priority": 10, "status": "not_ready"}),
        ("d", {"priority": 10, "status": "maintenance"}),
    ):
        await client.request("PUT", f"{WEB}/{id}", {"address": f"10.0.0.{ord(id)}", "ports": {"http": 8080}, **more})
    response = await discover(client, "web.default")
    [assignment] = response.json["resources"]
    assert response.headers["Content-Type"] == "application/json"
    assert (response.json["type_url"], assignment["@type"], assignment["cluster_name"]) == (TYPE, TYPE, "web.default")
    assert addresses(assignment) == [
        (0, "10.0.0.97", 8080, "HEALTHY"),
        (0, "10.0.0.99", 8080, "UNHEALTHY"),
        (0, "10.0.0.100", 8080, "UNHEALTHY"),
        (1, "10.0.0.98", 8080, "DRAINING"),
    ]
    weights = [item["load_balancing_weight"] for item in assignment["endpoints"][0]["lb_endpoints"]]
    assert weights == [7, 1, 1]


async def test_priorities_are_capped_at_envoys_limit(client: Any) -> None:
    """Envoy would reject the entire response, including the endpoints of other services."""
    for priority in range(130):
        await client.request(
            "PUT", f"{WEB}/{priority}", {"address": f"10.0.1.{priority}", "ports": [{"port": 80}], "priority": priority}
        )
    assignment = (await discover(client, "web.default")).json["resources"][0]
    assert [rank for rank, *_ in addresses(assignment)] == [*range(128), 127, 127]


async def test_dual_stack_endpoints_beyond_the_priority_limit_keep_their_localities(client: Any) -> None:
    for number in range(1, 131):
        body = {"addresses": [f"10.0.1.{number}", f"fd00::{number}"], "ports": [{"port": 80}], "priority": number}
        await client.request("PUT", f"{WEB}/{number}", body)
    groups = (await discover(client, "web.default")).json["resources"][0]["endpoints"]
    expected = [(min(number - 1, 127), {"sub_zone": f"fd00::{number}"}) for number in range(1, 131)]
    assert [(group["priority"], group["locality"]) for group in groups] == expected


async def test_container_on_two_subnets_is_one_endpoint(client: Any) -> None:
    networks = ["subnet-0a1b2c3d-172-18-0-0-16", "subnet-0a1b2c3d-172-19-0-0-16"]
    body = {"addresses": ["172.18.0.2", "172.19.0.2"], "networks": networks, "ports": {"http": 80}}
    await client.request("PUT", f"{WEB}/a", body)
    [assignment] = (await discover(client, "web.default")).json["resources"]
    assert addresses(assignment) == [(0, "172.18.0.2", 80, "HEALTHY")]


async def test_service_without_instances_has_empty_endpoints(client: Any) -> None:
    response = await discover(client, "gone.default")
    assert response.json["resources"] == [{"@type": TYPE, "cluster_name": "gone.default", "endpoints": []}]


async def test_version_changes_only_with_the_endpoints(client: Any) -> None:
    await client.request("PUT", f"{WEB}/a", {"address": "10.0.0.7", "ports": {"http": 8080}})
    first = (await discover(client, "web.default")).json["version_info"]
    assert (await discover(client, "web.default", version_info=first)).status == 304
    await client.request("PUT", "/api/v1/namespaces/default/services/db/instances/x", {"address": "10.0.0.9"})
    assert (await discover(client, "web.default", version_info=first)).status == 304
    assert (await discover(client, "db.default", "web.default", version_info=first)).status == 200
    await client.request("DELETE", f"{WEB}/a")
    assert (await discover(client, "web.default", version_info=first)).json["version_info"] != first


async def test_port_is_the_named_one_or_http_or_the_first(client: Any) -> None:
    ports = [{"name": "dns", "port": 53, "protocol": "udp"}, {"name": "admin", "port": 9}, {"name": "http", "port": 8}]
    await client.request("PUT", f"{WEB}/a", {"address": "10.0.0.7", "ports": ports})
    await client.request(
        "PUT", "/api/v1/namespaces/default/services/db/instances/a", {"address": "10.0.0.8", "ports": {"pg": 5}}
    )
    names = ["web.default", "_admin._tcp.web.default", "_dns._udp.web.default", "_no._tcp.web.default", "db.default"]
    response = await discover(client, *names)
    result = {item["cluster_name"]: [port for _, _, port, _ in addresses(item)] for item in response.json["resources"]}
    assert result == {names[0]: [8], names[1]: [9], names[2]: [53], names[3]: [], names[4]: [5]}


async def test_publish_not_ready_reports_instances_as_healthy(client: Any) -> None:
    await client.request("PUT", "/api/v1/namespaces/default/services/web", {"publish_not_ready": True})
    await client.request("PUT", f"{WEB}/a", {"address": "10.0.0.7", "ports": {"http": 8080}, "status": "not_ready"})
    assert addresses((await discover(client, "web.default")).json["resources"][0])[0][3] == "HEALTHY"


async def test_shared_address_is_one_endpoint_of_the_best_instance(client: Any) -> None:
    for id, more in (
        ("a", {"status": "draining", "weight": 9}),
        ("b", {"priority": 1, "weight": 2}),
        ("c", {"priority": 1, "weight": 5, "hostname": "best"}),
        ("d", {"priority": 2, "weight": 7}),
        ("e", {"priority": 3, "ports": {"http": 81}}),
    ):
        await client.request("PUT", f"{WEB}/{id}", {"address": "10.0.0.7", "ports": {"http": 80}, **more})
    [assignment] = (await discover(client, "web.default")).json["resources"]
    assert addresses(assignment) == [(0, "10.0.0.7", 80, "HEALTHY"), (1, "10.0.0.7", 81, "HEALTHY")]
    [best] = assignment["endpoints"][0]["lb_endpoints"]
    assert (best["load_balancing_weight"], best["endpoint"]["hostname"]) == (5, "best")


@pytest.mark.parametrize(
    ("registered", "expected"),
    [
        (["fd00::1", "10.0.0.1"], [["10.0.0.1", "fd00::1"]]),
        (["10.0.0.1", "fd00::1", "fd00::2"], [["10.0.0.1", "fd00::1", "fd00::2"]]),
        (["10.0.0.1", "10.0.0.2", "fd00::1", "fd00::2"], [["10.0.0.1", "fd00::1"], ["10.0.0.2", "fd00::2"]]),
        (["10.0.0.1", "10.0.0.2"], [["10.0.0.1"], ["10.0.0.2"]]),
        (["fd00::1", "fd00::2"], [["fd00::1"], ["fd00::2"]]),
    ],
)
@pytest.mark.parametrize("virtual", [False, True])
async def test_ipv6_addresses_are_additional_to_ipv4_addresses(
    client: Any, registered: list[str], expected: list[list[str]], virtual: bool
) -> None:
    if virtual:
        await client.request("PUT", SERVICE, {"type": "virtual", "virtual_ips": registered, "ports": {"http": 80}})
    else:
        await client.request("PUT", f"{WEB}/a", {"addresses": registered, "ports": {"http": 80}})
    groups = (await discover(client, "web.default")).json["resources"][0]["endpoints"]
    assert [
        [item["address"]["socket_address"]["address"] for item in (endpoint, *endpoint.get("additional_addresses", ()))]
        for endpoint in (member["endpoint"] for group in groups for member in group["lb_endpoints"])
    ] == expected


VIRTUAL = {"type": "virtual", "virtual_ips": ["10.96.0.1", "fd00::1"], "ports": {"grpc": 90, "http": 80}}


@pytest.mark.parametrize(
    ("settings", "name", "expected"),
    [
        (VIRTUAL, "web.default", [("10.96.0.1", 80)]),
        (VIRTUAL, "_grpc._tcp.web.default", [("10.96.0.1", 90)]),
        (VIRTUAL, "_ipv6.web.default", [("fd00::1", 80)]),
        (VIRTUAL, "_ipv6._instances.web.default", [("10.0.0.7", 8080)]),
        (VIRTUAL, "_admin._tcp.web.default", []),
        (VIRTUAL, "_instances.web.default", [("10.0.0.7", 8080)]),
        (VIRTUAL, "_instances._admin._tcp.web.default", [("10.0.0.7", 9)]),
        (VIRTUAL | {"ports": {}}, "web.default", [("10.0.0.7", 8080)]),
    ],
)
async def test_virtual_service_has_its_own_addresses_and_ports(
    client: Any, settings: dict[str, Any], name: str, expected: list[tuple[str, int]]
) -> None:
    await client.request("PUT", f"{WEB}/a", {"address": "10.0.0.7", "ports": {"http": 8080, "admin": 9}})
    assert (await client.request("PUT", SERVICE, settings)).status < 300
    [assignment] = (await discover(client, name)).json["resources"]
    assert addresses(assignment) == [(0, address, port, "HEALTHY") for address, port in expected]


async def test_large_request_from_envoy_is_accepted(client: Any) -> None:
    extension = {"name": "envoy.filters.http.router", "category": "x" * 100, "type_urls": ["a", "b"]}
    node = {"id": "e", "cluster": "c", "metadata": {}, "extensions": [extension] * 516}
    assert (await discover(client, "web.default", node=node)).status == 200


@pytest.mark.parametrize(
    ("body", "field"),
    [
        (b"", "body"),
        (b"[]", "body"),
        (b'{"resource_names": [5]}', "body"),
        (b'{"resource_names": ["web"]}', "resource_names[0]"),
        (b'{"resource_names": ["web.default", "a.b.c"]}', "resource_names[1]"),
        (b'{"resource_names": ["_ipv6._ipv6.web.default"]}', "resource_names[0]"),
        (b'{"resource_names": ["_x._icmp.web.default"]}', "resource_names[0]"),
        (b'{"resource_names": ["web.default", "b.a", "Web.default"]}', "resource_names[2]"),
        (b'{"type_url": "type.googleapis.com/envoy.config.cluster.v3.Cluster"}', "type_url"),
        (b'{"resource_names": [' + b'"a.b",' * limits.ENVOY_RESOURCES_MAX + b'"a.b"]}', "resource_names"),
    ],
)
async def test_invalid_request_names_the_field(client: Any, body: bytes, field: str) -> None:
    response = await client.request("POST", PATH, body)
    assert (response.status, response.json["errors"][0]["field"]) == (400, field)


async def test_response_size_is_limited_except_for_a_single_service(
    client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "ENVOY_ANSWER_BYTES_MAX", 500)
    for id in "abc":
        await client.request(
            "PUT", f"{WEB}/{id}", {"address": f"10.0.0.{ord(id)}", "ports": {"http": 8080, "admin": 9}}
        )
    assert len(addresses((await discover(client, "web.default")).json["resources"][0])) == 3
    rejected = await discover(client, "web.default", "_admin._tcp.web.default")
    assert (rejected.status, rejected.json["type"]) == (413, "/problems/too-large")


async def test_node_without_state_returns_503(client: Any, registry: Any) -> None:
    registry.store = Store()
    assert (await discover(client, "web.default")).status == 503


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("web.default", ResourceName("default", "web")),
        ("web.default.svc", ResourceName("default", "web")),
        ("Web.Default.svc.cluster.local.", ResourceName("default", "web")),
        ("_http._tcp.web.default.svc.cluster.local", ResourceName("default", "web", "http", "tcp")),
        ("_instances._tcp.web.default", ResourceName("default", "web", "instances", "tcp")),
        ("_ipv6._instances._ipv6._tcp.web.default", ResourceName("default", "web", "ipv6", "tcp", True, True)),
    ],
)
def test_resource_names_follow_dns(name: str, expected: ResourceName) -> None:
    assert parse("name", name, "cluster.local") == expected


@given(st.text(max_size=40).filter(lambda name: name.count(".") not in (1, 3)))
def test_malformed_resource_name_is_rejected(name: str) -> None:
    if not name.lower().endswith((".svc", ".svc.cluster.local", ".")):
        with pytest.raises(InvalidInput):
            parse("name", name, "cluster.local")
