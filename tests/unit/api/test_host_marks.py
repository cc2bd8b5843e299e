"""The marks that count for the callers on a host, and the writes that must leave marks alone."""

import asyncio

import pytest

from discovery.base.command import MarkHost, MarkPorts, PortState
from discovery.base.reserved_keys.agents import AgentInfo
from discovery.cluster.catalog import agent_membership
from harness.api.agent import Agent
from harness.api.server import serving
from harness.waiting import until

INSTANCES = "/api/v1/namespaces/default/services/web/instances"
OWN = ("default", "web", "web")
FAR = ("default", "web", "far")
CONSUL = {"Name": "web", "Address": "10.0.0.1", "Port": 80, "Check": {"TTL": "1h", "Status": "passing"}}


@pytest.fixture
async def agent(registry, agent_scope, tmp_path):
    agent = Agent(registry, tmp_path)
    async with serving(registry, agent=agent.info, host=agent.host) as agent.client:
        await agent.register()
        await agent_membership.register(registry, AgentInfo("e2", "10.0.0.2", "edge"), "e2")
        await agent.run_for(3)
        assert await agent.put("/v1/agent/service/register", CONSUL) == 200
        assert await agent.put(f"{INSTANCES}/far", {"address": "10.0.0.2", "port": 80, "host": "e2"}) == 201
        watch = asyncio.create_task(agent.host.watch())
        yield agent
        watch.cancel()


async def mark_host(agent, host):
    await agent.registry.write(MarkHost(host, True, agent.registry.store.revision))


async def close_port(agent):
    agent.host.publisher.set_port_findings({OWN: "port"})
    revision = agent.registry.store.instance(*OWN).mod_revision
    await agent.registry.write(MarkPorts("n1", (PortState(*OWN, revision, True),)))


async def test_host_ignores_the_marks_of_others_during_a_cut(agent):
    view = agent.host.view
    await mark_host(agent, "e2")
    assert view.store.suspects == {FAR}

    agent.cut()
    await until(lambda: not view.store.suspects)
    assert agent.registry.store.suspects == {FAR}
    assert not view.has_news

    agent.heal()
    await until(lambda: view.store.suspects == {FAR})


async def test_host_does_not_believe_that_it_is_silent(agent):
    await mark_host(agent, "n1")

    await until(lambda: not agent.host.view.store.suspects)
    assert agent.registry.store.suspects == {OWN}


async def test_own_ports_count_at_once_during_a_cut(agent):
    await close_port(agent)
    await until(lambda: not agent.host.view.edition)
    agent.cut()

    agent.host.publisher.set_port_findings({})
    assert not agent.host.view.store.suspects
    assert agent.overrides == {"web": "ready"}

    agent.host.publisher.set_port_findings({OWN: "port"})
    assert agent.host.view.store.suspects == {OWN}


async def test_stale_agent_keeps_its_stored_marks_until_it_has_seen_its_ports(agent):
    view = agent.host.view
    revision = agent.registry.store.instance(*OWN).mod_revision
    await agent.registry.write(MarkPorts("n1", (PortState(*OWN, revision, True),)))
    await mark_host(agent, "e2")

    agent.cut()
    await until(lambda: FAR not in view.store.suspects)
    assert view.store.suspects == {OWN}

    agent.host.publisher.set_port_findings({})
    assert not view.store.suspects


async def test_marks_are_neither_recorded_nor_corrected(agent):
    await close_port(agent)
    await mark_host(agent, "n1")
    revision = agent.registry.store.revision

    agent.cut()
    agent.heal()
    await agent.run_for(5)

    (row,) = agent.host.record.rows.values()
    assert not row.entry.instance.spec.marks
    assert agent.registry.store.revision == revision


async def test_consul_check_keeps_a_mark_and_a_new_registration_ends_it(agent):
    await close_port(agent)

    assert await agent.put("/v1/agent/check/warn/service:web") == 200
    assert agent.registry.store.suspects == {OWN}

    assert await agent.put("/v1/agent/service/register", CONSUL | {"Tags": ["v2"]}) == 200
    assert not agent.registry.store.suspects


async def test_setting_ends_all_marks(agent):
    await mark_host(agent, "e2")

    assert await agent.put("/api/v1/settings", {"suspects": False}) == 200

    assert not agent.registry.store.suspects
    assert not agent.registry.store.suspect_hosts
