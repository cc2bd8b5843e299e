"""Prometheus HTTP service discovery: the target format, filters, and 503 instead of a misleading empty list."""

from __future__ import annotations

from typing import Any

import pytest

from discovery.api.handlers.prometheus import target
from discovery.store import Store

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
    assert [group["targets"] for group in response.json] == [
        ["10.0.0.7:8080", "[2001:db8::7]:8080"],
        ["10.0.0.7:9100", "[2001:db8::7]:9100"],
    ]
    assert response.json[0]["labels"] == {
        "__meta_discovery_namespace": "default",
        "__meta_discovery_service": "web",
        "__meta_discovery_instance": "web-0",
        "__meta_discovery_port_name": "http",
        "__meta_discovery_port": "8080",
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


async def test_node_without_state_returns_503(client: Any, registry: Any) -> None:
    registry.store = Store()
    response = await client.request("GET", PATH)
    assert (response.status, "not received its state" in response.json["detail"]) == (503, True)


@pytest.mark.parametrize("query", ["service=No.Label", "status=fine", "since=1", "namespace="])
async def test_invalid_query_is_rejected(client: Any, query: str) -> None:
    assert (await client.request("GET", f"{PATH}?{query}")).status == 400


async def test_index_is_that_of_the_requested_service(client: Any) -> None:
    first = await client.request("PUT", f"{WEB}/web-0", FULL)
    await client.request("PUT", "/api/v1/namespaces/other/services/db/instances/db-0", {"address": "10.0.0.9"})
    response = await client.request("GET", f"{PATH}?namespace=default&service=web")
    assert response.headers["X-Registry-Index"] == str(first.json["revision"])


def test_ipv6_target_has_brackets() -> None:
    assert (target("10.0.0.7", 80), target("2001:db8::7", 80)) == ("10.0.0.7:80", "[2001:db8::7]:80")
