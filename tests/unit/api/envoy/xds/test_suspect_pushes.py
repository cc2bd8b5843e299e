"""xDS pushes each change in which suspects are left out."""

from discovery.api.envoy.xds.messages import ENDPOINTS
from discovery.command import MarkHost, SetService
from discovery.model import DEFAULTS_SERVICE, Instance, Port, Service


async def test_mark_and_default_min_healthy_are_pushed(xds, registry, client, agent_scope):
    async def first_priority():
        response = await envoy.receive()
        envoy.accept(response, "web.default")
        return {host for priority, host, _, _ in response.resources["web.default"] if priority == 0}

    await client.request("PUT", "/api/v1/agents/h1", {"address": "10.0.0.1"})
    registry.register(Instance("default", "web", "a", ("10.0.0.1",), (Port("http", 80),), host="h1"))
    registry.register(Instance("default", "web", "b", ("10.0.0.2",), (Port("http", 80),)))
    envoy = await xds.envoy()
    envoy.send(ENDPOINTS, "web.default")
    assert await first_priority() == {"10.0.0.1", "10.0.0.2"}

    registry.apply(MarkHost("h1", True, registry.store.revision))
    assert await first_priority() == {"10.0.0.2"}

    registry.apply(SetService(Service(*DEFAULTS_SERVICE, min_healthy_ppm=900_000)))
    assert await first_priority() == {"10.0.0.1", "10.0.0.2"}
