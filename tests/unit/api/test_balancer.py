"""A client of the external URL is never mistaken for the host of the load balancer, which is the node's own here."""

import pytest

from harness.api.server import Client, serving

pytestmark = pytest.mark.usefixtures("agent_scope")
BALANCERS = ("http://192.0.2.100:8500",)
EXTERNAL = {"Host": "192.0.2.100:8500"}


@pytest.fixture
async def client(registry):
    async with serving(registry, balancers=BALANCERS) as connected:
        yield connected


@pytest.fixture
def outside(client):
    return Client(client.session, client.port, client.server, EXTERNAL)


async def addresses(client):
    response = await client.request("GET", "/v1/catalog/service/web")
    return sorted(entry["ServiceAddress"] for entry in response.json)


async def test_consul_client_leaves_the_replica_on_the_balancers_host_alone(client, outside):
    on_balancer = await client.add_edge("balancer", "127.0.0.1")
    await on_balancer.register_consul(Address="192.0.2.100")

    await outside.register_consul(Address="192.0.2.1")
    assert await addresses(client) == ["192.0.2.1", "192.0.2.100"]

    for _ in range(2):
        await outside.request("PUT", "/v1/agent/service/deregister/web")
        assert await addresses(client) == ["192.0.2.100"]


async def test_client_of_an_untrusted_edge_must_state_its_address(registry):
    target = "/api/v1/namespaces/default/services/web/instances/web-0"
    async with serving(registry, "register", balancers=BALANCERS) as client:
        forwarded = EXTERNAL | {"X-Registry-Agent-Token": "revoked.secret"}
        response = await client.remote("192.0.2.1").request("PUT", target, {}, forwarded)
    assert b"external URL" in response.body
