"""A node as an agent, on real Raft members."""

import asyncio

import pytest

from discovery.base.errors import Conflict
from discovery.base.reserved_keys.agents import AgentInfo
from discovery.cluster.catalog import agent_membership
from discovery.daemon.node.agent import REGISTERING, NodeAgent
from harness.waiting import until


async def test_node_in_another_datacenter_is_refused(start_members, leader, followers):
    nodes = await start_members(3)
    await until(lambda: all(node.registry.status().level >= 8 for node in nodes))
    infos = {node: AgentInfo(node.name, "10.0.0.1") for node in nodes}
    same, other = followers(nodes)
    infos[other] = AgentInfo(other.name, "10.0.0.1", datacenter="eu")
    agents = {node: NodeAgent(node.registry, info) for node, info in infos.items()}
    with pytest.raises(Conflict, match=f"eu, but the leader {leader(nodes).name} is in dc1"):
        await agents[other].register(infos[other])
    await agents[same].register(infos[same])
    assert [agent.name for agent in agent_membership.all_agents(same.registry.store)] == [same.name]


async def test_node_is_not_ready_for_writes_while_it_registers(start_members):
    [node] = await start_members(1)
    agent = NodeAgent(node.registry, AgentInfo("n1", "10.0.0.1"))
    task = asyncio.create_task(agent.loop.run())
    assert REGISTERING in node.registry.readiness()
    await agent.finish_startup()
    await until(lambda: agent.loop.registered)
    task.cancel()
    assert REGISTERING not in node.registry.readiness()
