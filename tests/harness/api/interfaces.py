"""Ask each HTTP interface for the addresses that it offers to the callers of a service."""

import json
from collections.abc import Awaitable, Callable
from typing import Any
from xml.etree import ElementTree

from harness.api.mounted import is_mounted

Send = Callable[[str, str, Any], Awaitable[bytes]]
"""Takes a method, a path and a JSON body, and returns the body of the response."""


async def offered(send: Send, service: str) -> dict[str, set[str]]:
    """Return the addresses of the healthy instances of a service in the default namespace, by interface."""
    native = json.loads(await send("GET", f"/api/v1/namespaces/default/services/{service}/instances", None))
    consul = json.loads(await send("GET", f"/v1/health/service/{service}?passing", None))
    found = {
        "native": {each["addresses"][0] for each in native["instances"] if each["status"] == "ready"},
        "Consul": {each["Service"]["Address"] for each in consul},
    }
    if is_mounted("eureka"):
        found["Eureka"] = await _offered_by_eureka(send, service)
    if is_mounted("envoy"):
        found["EDS"] = await _offered_by_eds(send, service)
    return found


async def _offered_by_eureka(send: Send, service: str) -> set[str]:
    eureka = ElementTree.fromstring(await send("GET", f"/eureka/apps/{service}", None) or b"<none/>")  # noqa: S314
    return {each.findtext("ipAddr", "") for each in eureka.iter("instance") if each.findtext("status") == "UP"}


async def _offered_by_eds(send: Send, service: str) -> set[str]:
    envoy = json.loads(await send("POST", "/v3/discovery:endpoints", {"resource_names": [f"{service}.default"]}))
    endpoints = [each for group in envoy["resources"][0]["endpoints"] for each in group["lb_endpoints"]]
    healthy = [each["endpoint"] for each in endpoints if each["health_status"] == "HEALTHY"]
    return {each["address"]["socket_address"]["address"] for each in healthy}
