"""Every interface that chooses instances gives a caller the same addresses, and lists for operators stay complete."""

import asyncio

import pytest

from discovery.base.command import Register
from discovery.base.traffic.hosts import SubnetRoute
from discovery.client import AsyncClient
from discovery.cluster.registry.agent_directory import AgentDirectory
from harness.api.mounted import if_mounted
from harness.api.reads import SERVICE, describe, eureka, get, prepared_query, selection
from harness.fakes.container_hosts import DOCKER, container, host

REGISTERED = ["172.17.0.2", "172.17.0.3", "172.17.0.4"]
AT_H2 = ["10.0.0.1", "172.17.0.4"]
WITH_OVERLAY = ["10.0.0.1", "10.210.1.2", "172.17.0.4"]


@pytest.fixture(autouse=True)
async def containers(client, registry):
    await describe(client, host(1, DOCKER))
    await describe(client, host(2, DOCKER))
    for spec in (
        container("a", "h1", "172.17.0.2", cluster_address="10.210.1.2"),
        container("b", "h1", "172.17.0.3", published="10.0.0.1"),
        container("c", "h2", "172.17.0.4"),
    ):
        await registry.write(Register(spec, True, None, True, 0, 0, 0))


async def consul_health(client):
    return [entry["Service"]["Address"] for entry in await get(client, "/v1/health/service/web")]


async def consul_catalog(client):
    return [entry["ServiceAddress"] for entry in await get(client, "/v1/catalog/service/web")]


async def prometheus(client):
    return [group["targets"][0].removesuffix(":80") for group in await get(client, "/api/v1/sd/prometheus")]


async def envoy(client):
    response = await client.request("POST", "/v3/discovery:endpoints", {"resource_names": ["web.default"]})
    [group] = response.json["resources"][0]["endpoints"]
    return [each["endpoint"]["address"]["socket_address"]["address"] for each in group["lb_endpoints"]]


@pytest.mark.parametrize(
    "read",
    [
        consul_health,
        consul_catalog,
        prepared_query,
        selection,
        prometheus,
        *if_mounted("eureka", eureka),
        *if_mounted("envoy", envoy),
    ],
)
async def test_addresses_follow_the_callers_host(client, read):
    h2 = client.remote("10.0.0.2")
    stranger = client.remote("10.9.9.9")
    for _ in range(2):
        at_h2, elsewhere = await asyncio.gather(read(h2), read(stranger))
        assert sorted(at_h2) == AT_H2
        assert sorted(elsewhere) == REGISTERED
    await describe(client, host(2, DOCKER, has_overlay=True))
    assert sorted(await read(h2)) == WITH_OVERLAY


async def test_list_of_instances_stays_complete(client):
    listed = await get(client.remote("10.0.0.2"), f"{SERVICE}/instances")
    assert [each["addresses"][0] for each in listed["instances"]] == REGISTERED


async def test_new_viewpoint_ends_a_blocking_consul_query(client):
    h2 = client.remote("10.0.0.2")
    index = (await h2.request("GET", "/v1/health/service/web")).headers["X-Consul-Index"]
    waiting = asyncio.create_task(get(h2, f"/v1/health/service/web?index={index}"))
    await describe(client, host(2, DOCKER, has_overlay=True))
    assert len(await asyncio.wait_for(waiting, 30)) == 3


def selected(result):
    return sorted(instance.address for instance in result.groups[0].instances)


async def test_python_client_chooses_by_its_host_and_follows_a_change(client, registry):
    AgentDirectory.of(registry).set_own(host(2, DOCKER))
    async with AsyncClient(f"http://127.0.0.1:{client.port}") as python, python.watch("web") as cache:
        assert selected(await python.select("web")) == AT_H2
        assert selected(cache.select()) == AT_H2
        assert [instance.address for instance in cache.instances()] == REGISTERED
        AgentDirectory.of(registry).set_own(host(2, DOCKER, has_overlay=True))
        async with asyncio.timeout(30):
            while selected(cache.select()) != WITH_OVERLAY:
                await asyncio.sleep(0.01)


async def test_restarted_edge_keeps_its_network_until_it_reports_one(client):
    await client.request("PUT", "/api/v1/agents/h2", {"address": "10.0.0.2"})
    assert sorted(await consul_health(client.remote("10.0.0.2"))) == AT_H2


async def test_upgraded_edge_keeps_its_network_until_it_reports_one(client):
    await client.request("PUT", "/api/v1/agents/h2", {"address": "10.0.0.2", "version": "0.11.0"})
    assert sorted(await consul_health(client.remote("10.0.0.2"))) == AT_H2


async def test_malformed_subnet_is_refused(client):
    body = {"address": "10.0.0.3", "network": {"bridges": ["docker0"]}}
    response = await client.request("PUT", "/api/v1/agents/h3", body)
    assert response.errors == [("network.bridges[0]", "must be a subnet, such as 172.17.0.0/16")]


async def test_consul_node_of_a_container_has_the_address_of_its_host(client, registry):
    for spec in (
        container("a", "h1", "172.18.0.2", host_address="10.0.0.1"),
        container("b", "h2", "172.19.0.2", host_address="10.0.0.2"),
        container("c", "", "172.20.0.2", host_address="not an address"),
    ):
        await registry.write(Register(spec, True, None, True, 0, 0, 0))
    expected = ["10.0.0.1", "10.0.0.2", "127.0.0.1"]
    assert [each["Node"]["Address"] for each in await get(client, "/v1/health/service/web")] == expected
    assert [each["Address"] for each in await get(client, "/v1/catalog/service/web")] == expected


async def test_reported_summary_route_replaces_the_cluster_address(client, registry):
    await describe(client, host(1, "10.77.17.0/24"))
    await describe(client, host(2, DOCKER, has_overlay=True, routes=(SubnetRoute("10.77.16.0/20", "10.0.0.1"),)))
    spec = container("a", "h1", "10.77.17.2", cluster_address="10.210.1.2")
    await registry.write(Register(spec, True, None, True, 0, 0, 0))
    assert "10.77.17.2" in await consul_health(client.remote("10.0.0.2"))
