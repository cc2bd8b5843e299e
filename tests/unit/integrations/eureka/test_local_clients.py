"""Eureka's deltas at an agent that is cut off."""

from harness.api.agent import Agent
from harness.waiting import until
from tests.unit.api.test_local_clients import agent, register_lease

__all__ = ["agent"]


async def test_agent_that_is_cut_off_right_after_a_restore_refuses_eureka_deltas(agent: Agent) -> None:
    backup = (await agent.client.request("GET", "/api/v1/snapshot")).body
    await register_lease(agent)
    assert await agent.put("/api/v1/snapshot?force=true", backup) == 200
    agent.host.replaced()
    assert agent.host.view.has_news
    await agent.run_for(2)
    assert agent.status("db") == "ready"
    await until(lambda: not agent.host.view.edition)

    agent.cut()

    assert (await agent.client.request("GET", "/eureka/apps/delta")).status == 503
