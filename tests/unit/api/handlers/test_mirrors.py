"""Mirrored instances and mirror namespaces over HTTP."""

from __future__ import annotations

from typing import Any

import pytest

SHOP = "/api/v1/namespaces/shop/services/web"
EAST = "/api/v1/namespaces/shop@east/services/web"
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
