"""The clients on an agent's host get its view of that host."""

from typing import Any

from discovery.base.traffic.hosts import HostNetwork, NetworkedHost
from discovery.cluster.registry.agent_directory import AgentDirectory
from discovery.host.agent.view import HostView
from discovery.integrations.envoy.xds.messages import ENDPOINTS
from harness.bench.call_counts import counting


async def test_stale_node_pushes_its_view_to_a_local_client(xds: Any, services: Any) -> None:
    registry = services.registry
    await services.put("web", "a")
    elsewhere = await xds.envoy()  # without a description of the host, no client is local
    elsewhere.send(ENDPOINTS, "web.default")
    stored = await elsewhere.receive()
    elsewhere.accept(stored, "web.default")
    AgentDirectory.of(registry).set_own(NetworkedHost("n1", "10.0.0.1", HostNetwork()))
    registry.stale_ms = 3_600_000

    HostView.of(registry).show({("default", "web", "a"): None})
    local = await xds.envoy()
    local.send(ENDPOINTS, "web.default", version=stored.version)
    hidden = await local.receive()
    assert hidden.resources == {"web.default": []}
    assert await elsewhere.receives_nothing()

    local.accept(hidden, "web.default")
    HostView.of(registry).show({})
    assert (await local.receive()).resources == stored.resources


async def test_new_edition_updates_only_the_services_that_it_changes(xds: Any, services: Any) -> None:
    registry = services.registry
    await services.put("web", "a")
    await services.put("db", "a")
    AgentDirectory.of(registry).set_own(NetworkedHost("n1", "10.0.0.1", HostNetwork()))
    local = await xds.envoy()
    local.send(ENDPOINTS, "web.default", "db.default")
    local.accept(await local.receive(), "web.default", "db.default")

    with counting() as calls:
        HostView.of(registry).show({("default", "web", "a"): None})
        hidden = await local.receive()

    assert hidden.resources["web.default"] == []
    assert calls["integrations/envoy/xds/resource_cache.py ResourceCache._invalidate"] == 1
