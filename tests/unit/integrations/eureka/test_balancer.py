"""Eureka clients behind the external URL."""

import pytest

from tests.unit.api.test_balancer import client, outside

__all__ = ["client", "outside"]
pytestmark = pytest.mark.usefixtures("agent_scope")


async def test_eureka_client_cannot_register_its_loopback_address(outside):
    instance = {"instanceId": "web-0", "app": "WEB", "hostName": "localhost", "ipAddr": "127.0.0.1", "status": "UP"}
    instance["dataCenterInfo"] = {"name": "MyOwn"}
    response = await outside.request("POST", "/eureka/apps/WEB", {"instance": instance})
    assert response.status == 400
    assert b"external URL" in response.body
