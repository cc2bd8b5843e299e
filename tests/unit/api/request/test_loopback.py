"""The native and Consul APIs tell a client on another host that it has registered a loopback address."""

import pytest

from discovery.base.reserved_keys.agents import AgentInfo
from harness.api.server import serving


async def native(client, address):
    return "".join((await client.register("a", address=address)).json.get("notes", ()))


async def consul(client, address):
    response = await client.request("PUT", "/v1/agent/service/register", {"Name": "web", "Address": address})
    assert response.status == 200
    return response.headers.get("X-Registry-Note", "")


@pytest.mark.parametrize("register", [native, consul])
async def test_only_a_remote_client_gets_a_note(registry, register):
    async with serving(registry, agent=AgentInfo("n1", "10.0.0.1")) as client:
        remote = client.remote("10.0.0.9")
        assert "127.0.1.1 is a loopback address" in await register(remote, "127.0.1.1")
        assert await register(remote, "10.0.0.9") == ""
        assert await register(client, "127.0.1.1") == ""


@pytest.mark.parametrize("register", [native, consul])
async def test_cluster_on_loopback_gives_no_note(registry, register):
    async with serving(registry, agent=AgentInfo("n1", "127.0.0.1")) as client:
        assert await register(client.remote("10.0.0.9"), "127.0.0.1") == ""
