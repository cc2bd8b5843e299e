"""Which Eureka clients get the view of a host that is cut off."""

from harness.api.agent import Agent
from tests.unit.api.test_host_view import OWN, STARTS, agent

__all__ = ["agent"]


async def test_eureka_client_behind_a_local_proxy_does_not_get_the_view(agent: Agent) -> None:
    agent.cut()
    await agent.client.request(*STARTS["eureka"])

    local = await agent.client.request("GET", "/eureka/apps/WEB")
    proxied = await agent.client.request("GET", "/eureka/apps/WEB", None, {"X-Forwarded-For": OWN})

    assert local.status == 200
    assert proxied.status == 404
