"""Every interface that chooses instances avoids the containers that the caller's tunnel does not reach."""

import asyncio

import pytest

from discovery.base.command import Register
from discovery.base.traffic.reach import Viewpoint
from discovery.base.traffic.selection import Position
from discovery.client import AsyncClient
from discovery.client.instance import Instance
from discovery.client.service_state import ServiceSettings, ServiceState
from discovery.cluster.registry.agent_directory import AgentDirectory
from harness.api.mounted import if_mounted
from harness.api.reads import SERVICE, consul_passing, describe, envoy_healthy, eureka, get, prepared_query, selection
from harness.fakes.container_hosts import DOCKER, container, host

BOTH = ["10.210.1.2", "10.210.2.2"]
REACHABLE = ["10.210.2.2"]
READS = [consul_passing, prepared_query, selection, *if_mounted("eureka", eureka), *if_mounted("envoy", envoy_healthy)]


def caller(*silent_peers):
    return host(3, DOCKER, has_overlay=True, silent_peers=silent_peers)


@pytest.fixture(autouse=True)
async def containers(client, registry):
    for number, id in enumerate("ab", 1):
        await describe(client, host(number, DOCKER, has_overlay=True))
        spec = container(id, f"h{number}", "172.17.0.2", cluster_address=f"10.210.{number}.2")
        await registry.write(Register(spec, True, None, True, 0, 0, 0))
    await describe(client, caller())


@pytest.mark.parametrize("read", READS)
async def test_container_on_a_silent_peer_is_left_out_for_that_caller_only(client, registry, read):
    h3 = client.remote("10.0.0.3")
    assert sorted(await read(h3)) == BOTH

    await describe(client, caller("h1"))
    assert await read(h3) == REACHABLE
    assert sorted(await read(client.remote("10.0.0.2"))) == BOTH
    assert not registry.store.suspects

    await describe(client, caller())
    assert sorted(await read(h3)) == BOTH


@pytest.mark.parametrize("read", READS)
async def test_silent_peers_never_empty_a_service(client, read):
    await describe(client, caller("h1", "h2"))
    assert sorted(await read(client.remote("10.0.0.3"))) == BOTH


@pytest.mark.parametrize("read", READS)
async def test_min_healthy_brings_back_a_container_on_a_silent_peer(client, read):
    h3 = client.remote("10.0.0.3")
    await describe(client, caller("h1"))
    assert await read(h3) == REACHABLE
    await client.request("PUT", SERVICE, {"min_healthy": 0.9})
    assert sorted(await read(h3)) == BOTH


async def test_silent_peer_ends_a_blocking_consul_query(client):
    h3 = client.remote("10.0.0.3")
    index = (await h3.request("GET", "/v1/health/service/web?passing")).headers["X-Consul-Index"]
    waiting = asyncio.create_task(get(h3, f"/v1/health/service/web?passing&index={index}"))
    await describe(client, caller("h1"))
    assert len(await asyncio.wait_for(waiting, 30)) == 1


def selected(result):
    return sorted(instance.address for instance in result.groups[0].instances)


async def test_python_client_avoids_a_silent_peer_and_keeps_min_healthy(client, registry):
    directory = AgentDirectory.of(registry)
    directory.set_own(caller())
    async with AsyncClient(f"http://127.0.0.1:{client.port}") as python, python.watch("web") as cache:
        assert selected(await python.select("web")) == BOTH
        directory.set_own(caller("h1"))
        assert selected(await python.select("web")) == REACHABLE
        async with asyncio.timeout(30):
            while selected(cache.select()) != REACHABLE:
                await asyncio.sleep(0.01)
        assert not any(instance.is_suspect for instance in cache.instances())

        await client.request("PUT", SERVICE, {"min_healthy": 0.9})
        await get(client, f"{SERVICE}/instances")  # fills the shared cache
        assert selected(await python.select("web")) == BOTH


async def test_stale_python_cache_believes_silent_peers_only_while_it_hears_its_own_agent(client):
    instances = map(Instance.from_json, (await get(client, f"{SERVICE}/instances"))["instances"])
    viewpoint = Viewpoint(("h3",), has_overlay=True, silent_peers=("h1",))
    state = ServiceState("web", instances, ServiceSettings(), Position(), viewpoint=viewpoint)
    assert selected(state.as_stale("h3").select((), None)) == REACHABLE
    assert selected(state.as_stale("").select((), None)) == BOTH
