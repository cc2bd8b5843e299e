"""xDS pushes each change in which suspects are left out."""

import pytest

from discovery.base.command import MarkHost, SetService
from discovery.base.model import DEFAULTS_SERVICE, Instance, Port, Service
from discovery.integrations.envoy.xds.messages import ENDPOINTS


async def first_priority(envoy):
    response = await envoy.receive()
    envoy.accept(response, "web.default")
    return {host for priority, host, _, _ in response.resources["web.default"] if priority == 0}


@pytest.fixture(autouse=True)
async def two_instances(registry, client, agent_scope, monkeypatch):
    monkeypatch.setattr("discovery.integrations.envoy.xds.server.TICK_S", 0.01)
    await client.request("PUT", "/api/v1/agents/h1", {"address": "10.0.0.1"})
    registry.register(Instance("default", "web", "a", ("10.0.0.1",), (Port("http", 80),), host="h1"))
    registry.register(Instance("default", "web", "b", ("10.0.0.2",), (Port("http", 80),)))


async def test_mark_and_default_min_healthy_are_pushed(xds, registry):
    envoy = await xds.envoy()
    envoy.send(ENDPOINTS, "web.default")
    assert await first_priority(envoy) == {"10.0.0.1", "10.0.0.2"}

    registry.apply(MarkHost("h1", True, registry.store.revision))
    assert await first_priority(envoy) == {"10.0.0.2"}

    registry.apply(SetService(Service(*DEFAULTS_SERVICE, min_healthy_ppm=900_000)))
    assert await first_priority(envoy) == {"10.0.0.1", "10.0.0.2"}


async def test_remote_client_of_a_stale_node_gets_the_suspects_back(xds, registry, monkeypatch):
    monkeypatch.setattr(xds.server, "cache_for", lambda address: xds.server.cache)
    registry.apply(MarkHost("h1", True, registry.store.revision))
    envoy = await xds.envoy()
    envoy.send(ENDPOINTS, "web.default")
    assert await first_priority(envoy) == {"10.0.0.2"}

    registry.stale_ms = 3_000
    assert await first_priority(envoy) == {"10.0.0.1", "10.0.0.2"}

    registry.stale_ms = 0
    assert await first_priority(envoy) == {"10.0.0.2"}
