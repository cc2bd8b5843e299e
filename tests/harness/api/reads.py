"""Read the addresses of the service ``web`` through each interface that chooses instances."""

from typing import Any

import msgspec

from discovery.base.traffic.hosts import NetworkedHost

SERVICE = "/api/v1/namespaces/default/services/web"
JSON = {"Accept": "application/json"}


async def describe(client: Any, member: NetworkedHost) -> None:
    body = msgspec.json.encode({"address": member.address, "network": member.network})
    response = await client.request("PUT", f"/api/v1/agents/{member.name}", body)
    assert response.status == 200, response.body


async def get(client: Any, path: str) -> Any:
    response = await client.request("GET", path, headers=JSON)
    assert response.status == 200, response.body
    return response.json


async def prepared_query(client: Any) -> list[str]:
    created = await client.request("POST", "/v1/query", {"Service": {"Service": "web"}})
    result = await get(client, f"/v1/query/{created.json['ID']}/execute")
    return [entry["Service"]["Address"] for entry in result["Nodes"]]


async def eureka(client: Any) -> list[str]:
    return [each["ipAddr"] for each in (await get(client, "/eureka/apps/WEB"))["application"]["instance"]]


async def selection(client: Any) -> list[str]:
    [group] = (await get(client, f"{SERVICE}/selection"))["groups"]
    return [each["addresses"][0] for each in group["instances"]]


async def consul_passing(client: Any) -> list[str]:
    return [entry["Service"]["Address"] for entry in await get(client, "/v1/health/service/web?passing")]


async def envoy_healthy(client: Any) -> list[str]:
    response = await client.request("POST", "/v3/discovery:endpoints", {"resource_names": ["web.default"]})
    first = [group for group in response.json["resources"][0]["endpoints"] if not group.get("priority")]
    healthy = [each for group in first for each in group["lb_endpoints"] if each["health_status"] == "HEALTHY"]
    return [each["endpoint"]["address"]["socket_address"]["address"] for each in healthy]
