"""Prometheus HTTP service discovery: the target format, filters, and 503 instead of a misleading empty list."""

from typing import Any

import pytest

from discovery.cluster.store import Store

PATH = "/api/v1/sd/prometheus"
WEB = "/api/v1/namespaces/default/services/web/instances"
FULL = {
    "addresses": ["10.0.0.7", "2001:db8::7"],
    "ports": [{"name": "http", "port": 8080}, {"port": 9100}, {"name": "dns", "port": 53, "protocol": "udp"}],
    "tags": ["a", "b"],
    "meta": {"version": "2.1", "odd-key.x": "1"},
}


async def test_every_tcp_port_is_a_group_and_every_label_a_string(client: Any) -> None:
    await client.request("PUT", f"{WEB}/web-0", FULL)
    response = await client.request("GET", PATH)
    assert response.status == 200
    assert response.headers["Content-Type"] == "application/json"
    assert [group["targets"] for group in response.json] == [["10.0.0.7:8080"], ["10.0.0.7:9100"]]
    assert response.json[0]["labels"] == {
        "__meta_discovery_namespace": "default",
        "__meta_discovery_service": "web",
        "__meta_discovery_instance": "web-0",
        "__meta_discovery_port_name": "http",
        "__meta_discovery_port": "8080",
        "__meta_discovery_address_ipv4": "10.0.0.7",
        "__meta_discovery_address_ipv6": "2001:db8::7",
        "__meta_discovery_status": "ready",
        "__meta_discovery_tags": ",a,b,",
        "__meta_discovery_meta_version": "2.1",
        "__meta_discovery_meta_odd_key_x": "1",
    }


@pytest.mark.parametrize(
    ("query", "ports"),
    [
        ("", ["8080", "9100", "5432"]),
        ("port=http", ["8080"]),
        ("port=9100", ["9100"]),
        ("service=db", ["5432"]),
        ("namespace=other", ["5432"]),
        ("namespace=default&service=db", []),
        ("tag=a", ["8080", "9100"]),
        ("status=draining", ["5432"]),
        ("status=ready&service=db", []),
    ],
)
async def test_targets_are_filtered(client: Any, query: str, ports: list[str]) -> None:
    await client.request("PUT", f"{WEB}/web-0", FULL)
    other = {"address": "10.0.0.9", "ports": {"pg": 5432}, "status": "draining"}
    await client.request("PUT", "/api/v1/namespaces/other/services/db/instances/db-0", other)
    groups = (await client.request("GET", f"{PATH}?{query}")).json
    assert [group["labels"]["__meta_discovery_port"] for group in groups] == ports


async def test_container_on_two_subnets_is_one_target(client: Any) -> None:
    networks = ["subnet-0a1b2c3d-172-18-0-0-16", "subnet-0a1b2c3d-172-19-0-0-16"]
    body = {"addresses": ["172.18.0.2", "172.19.0.2"], "networks": networks, "ports": {"http": 80}}
    await client.request("PUT", f"{WEB}/a", body)
    [group] = (await client.request("GET", PATH)).json
    assert group["targets"] == ["172.18.0.2:80"]


async def labeled_targets(client: Any, query: str, label: str) -> list[tuple[str, str]]:
    groups = (await client.request("GET", f"{PATH}?{query}")).json
    return [(item, group["labels"][f"__meta_discovery_{label}"]) for group in groups for item in group["targets"]]


@pytest.mark.parametrize(
    ("query", "dual_stack"),
    [
        ("", ["10.0.0.1:80", "10.1.0.1:80"]),
        ("family=ipv4", ["10.0.0.1:80", "10.1.0.1:80"]),
        ("family=IPv6", ["[fd00::1]:80"]),
        ("family=all", ["[fd00::1]:80", "10.0.0.1:80", "10.1.0.1:80"]),
    ],
)
async def test_family_applies_only_to_dual_stack_instances(client: Any, query: str, dual_stack: list[str]) -> None:
    for id, addresses in (("a", ["fd00::1", "10.0.0.1", "10.1.0.1"]), ("b", ["10.0.0.2"]), ("c", ["fd00::3"])):
        await client.request("PUT", f"{WEB}/{id}", {"addresses": addresses, "ports": {"http": 80}})
    expected = [*((item, "a") for item in dual_stack), ("10.0.0.2:80", "b"), ("[fd00::3]:80", "c")]
    assert await labeled_targets(client, query, "instance") == expected


@pytest.mark.parametrize(
    ("query", "instances"),
    [("", ["db-0", "c"]), ("service=web", ["c"]), ("status=draining", ["d"]), ("tag=b", ["b"])],
)
async def test_shared_address_is_one_target_per_service(client: Any, query: str, instances: list[str]) -> None:
    """The filters apply first. Of the remaining instances, the newest with the best status provides the labels."""
    body = {"address": "10.0.0.7", "ports": {"http": 80}}
    for id, status in (("a", "draining"), ("b", "not_ready"), ("c", "not_ready"), ("d", "draining")):
        await client.request("PUT", f"{WEB}/{id}", body | {"status": status, "tags": [id]})
    await client.request("PUT", "/api/v1/namespaces/default/services/db/instances/db-0", body)
    assert await labeled_targets(client, query, "instance") == [("10.0.0.7:80", id) for id in instances]


@pytest.mark.parametrize(
    ("names", "query", "expected"),
    [
        (["admin", "http-metrics"], "", "http-metrics"),
        (["admin", "http-metrics"], "port=80", "http-metrics"),
        (["admin", "http-metrics"], "port=admin", "admin"),
        ([None, "admin", "http"], "", "admin"),
    ],
)
async def test_port_with_several_names_is_one_target(
    client: Any, names: list[str | None], query: str, expected: str
) -> None:
    ports = [{"name": name, "port": 80} for name in names]
    await client.request("PUT", f"{WEB}/a", {"address": "10.0.0.7", "ports": ports})
    assert await labeled_targets(client, query, "port_name") == [("10.0.0.7:80", expected)]


async def test_node_without_state_returns_503(client: Any, registry: Any) -> None:
    registry.store = Store()
    response = await client.request("GET", PATH)
    assert (response.status, "not received its state" in response.json["detail"]) == (503, True)


@pytest.mark.parametrize(
    "query",
    [
        "service=No.Label",
        "status=fine",
        "since=1",
        "namespace=",
        "family=ipv5",
        "family=",
        "family=x&index=999&wait=10m",
    ],
)
async def test_invalid_query_is_rejected(client: Any, query: str) -> None:
    assert (await client.request("GET", f"{PATH}?{query}")).status == 400


async def test_index_is_that_of_the_requested_service(client: Any) -> None:
    first = await client.request("PUT", f"{WEB}/web-0", FULL)
    await client.request("PUT", "/api/v1/namespaces/other/services/db/instances/db-0", {"address": "10.0.0.9"})
    response = await client.request("GET", f"{PATH}?namespace=default&service=web")
    assert response.headers["X-Registry-Index"] == str(first.json["revision"])


async def test_ipv6_target_has_brackets(client: Any) -> None:
    await client.request("PUT", f"{WEB}/web-0", {"address": "2001:db8::7", "port": 80})
    assert [group["targets"] for group in (await client.request("GET", PATH)).json] == [["[2001:db8::7]:80"]]


LISTENS = {"container.project": "web.shop", "container.listening": "10000/tcp,8080/tcp"}


@pytest.mark.parametrize(
    ("meta", "ports", "query", "expected"),
    [
        (LISTENS, [], "", ["8080"]),
        (LISTENS, [], "port=10000", ["10000"]),
        (LISTENS, [], "port=9100", []),
        (LISTENS, [], "port=metrics", []),
        (LISTENS, [80], "", ["80"]),
        (LISTENS, [80], "port=8080", ["8080"]),
        (LISTENS | {"container.listening": "none"}, [], "", []),
        (LISTENS | {"container.published": "10.0.0.7"}, [80], "port=8080", []),
        ({"container.listening": "8080/tcp"}, [], "", []),
    ],
)
async def test_container_of_a_project_gets_one_target_that_it_has_not_registered(
    client: Any, meta: dict[str, str], ports: list[int], query: str, expected: list[str]
) -> None:
    await client.register("web-0", meta=meta, ports=[{"port": port} for port in ports])
    groups = (await client.request("GET", f"{PATH}?{query}")).json
    assert [group["targets"] for group in groups] == [[f"10.0.0.7:{port}"] for port in expected]


async def test_observations_about_a_container_add_no_label(client: Any) -> None:
    await client.register("web-0", ports=[{"port": 80}])
    before = (await client.request("GET", PATH)).json
    observed = {f"container.{key}": "x" for key in ("listening", "dns", "unmapped", "traefik")}
    await client.register("web-0", ports=[{"port": 80}], meta=observed)
    assert (await client.request("GET", PATH)).json == before
