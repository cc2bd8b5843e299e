"""What the callers on a host see while it is cut off, through every interface."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from discovery.agent import host as host_module
from discovery.agent.record_file import RecordFile
from discovery.checks.allowlist import Allowlist
from discovery.client import AsyncClient
from harness.api.agent import Agent
from harness.api.interfaces import offered
from harness.api.server import serving
from harness.waiting import until

REGISTER = "/v1/agent/service/register"
INSTANCES = "/api/v1/namespaces/default/services/web/instances"
WEB = f"{INSTANCES}/web"
HEALTH = "/v1/health/service/web"
OWN = "10.0.0.1"
CONSUL = {"Name": "web", "Address": OWN, "Port": 80, "Check": {"TTL": "1h", "Status": "passing"}}
NATIVE = {"address": OWN, "port": 80, "ttl": 30}
CONTAINER = {"address": "172.17.0.2", "port": 80, "ttl": 30, "meta": {"container.id": "c1"}}


@pytest.fixture
async def agent(registry: Any, agent_scope: None, tmp_path: Path, monkeypatch: Any) -> AsyncIterator[Agent]:
    monkeypatch.setattr(host_module, "DELIVERY_WAIT_S", 0)
    agent = Agent(registry, tmp_path)
    async with serving(registry, agent=agent.info, allowed=Allowlist(["10.0.0.0/8"]), host=agent.host) as agent.client:
        await agent.register()
        await agent.run_for(3)
        yield agent


async def expect(client: Any, *addresses: str) -> None:
    """Assert that every HTTP interface offers exactly these addresses of ``web``."""

    async def send(method: str, path: str, body: Any) -> bytes:
        return (await client.request(method, path, body)).body

    found = await offered(send, "web")
    assert found == {interface: set(addresses) for interface in found}


async def start(agent: Agent, body: dict[str, Any]) -> str:
    """Register a native instance, and return its lease."""
    response = await agent.client.request("PUT", WEB, body)
    assert response.status == 201
    return response.json["lease"]["id"]


@pytest.mark.parametrize("body", [NATIVE, CONTAINER], ids=["process", "container"])
async def test_stopped_instance_leaves_every_interface_of_its_host(agent: Agent, body: Any) -> None:
    lease = await start(agent, body)
    agent.cut()
    await expect(agent.client, body["address"])
    digest = agent.registry.store.digest()

    await agent.client.request("DELETE", f"{WEB}?lease={lease}")

    await expect(agent.client)
    async with AsyncClient(f"http://127.0.0.1:{agent.client.port}") as python:
        assert (await python.select("web")).groups == ()
    assert agent.registry.store.digest() == digest


@pytest.mark.parametrize("path", ["/v1/agent/check/fail/service:web", "/v1/agent/service/deregister/web"])
async def test_consul_service_that_fails_or_leaves_does_so_only_for_its_host(agent: Agent, path: str) -> None:
    await agent.put(REGISTER, CONSUL)
    await expect(agent.client, OWN)
    agent.cut()
    digest = agent.registry.store.digest()

    assert await agent.put(path) == 200

    await expect(agent.client)
    assert "service:web" not in (await agent.client.request("GET", "/v1/health/state/passing")).body.decode()
    await expect(agent.client.remote("10.0.0.9"), OWN)
    await expect(agent.client)
    assert agent.registry.store.digest() == digest


@pytest.mark.parametrize(
    ("path", "headers"),
    [(f"{INSTANCES}?consistency=strong", {}), (f"{HEALTH}?consistent", {}), (INSTANCES, {"X-Registry-View": "off"})],
)
async def test_read_of_committed_state_ignores_the_view(agent: Agent, path: str, headers: Any) -> None:
    await agent.put(REGISTER, CONSUL)
    agent.cut()
    await agent.put("/v1/agent/service/deregister/web")
    agent.heal()

    response = await agent.client.request("GET", path, headers=headers)

    assert OWN in response.body.decode()


@pytest.mark.parametrize(("path", "header"), [(INSTANCES, "X-Registry-Index"), (HEALTH, "X-Consul-Index")])
async def test_blocking_query_wakes_when_the_view_starts_and_ends(agent: Agent, path: str, header: str) -> None:
    await agent.put(REGISTER, CONSUL)
    agent.cut()
    index = (await agent.client.request("GET", path)).headers[header]

    for verb in ("fail", "pass"):
        query = asyncio.create_task(agent.client.request("GET", f"{path}?index={index}&wait=5m"))
        await until(lambda: agent.registry.waiting._topics.members)
        await agent.put(f"/v1/agent/check/{verb}/service:web")
        woken = await asyncio.wait_for(query, 10)
        assert woken.headers[header] != index
        assert bool(re.search(b'"critical"|"not_ready"', woken.body)) == (verb == "fail")

        late = await asyncio.wait_for(agent.client.request("GET", f"{path}?index={index}&wait=5m"), 10)
        assert late.body == woken.body
        index = woken.headers[header]


async def test_view_leaves_the_index_of_another_service_alone(agent: Agent) -> None:
    await agent.put(REGISTER, CONSUL)
    await agent.put(REGISTER, {"Name": "db"})
    before = await agent.client.request("GET", HEALTH)
    agent.cut()

    await agent.put("/v1/agent/service/deregister/db")

    after = await agent.client.request("GET", HEALTH)
    assert after.headers["X-Consul-Index"] == before.headers["X-Consul-Index"]
    assert "db" not in (await agent.client.request("GET", "/v1/catalog/services")).json


async def test_watch_starts_again_with_each_edition(agent: Agent) -> None:
    query = "?namespace=default&service=web"
    await agent.put(REGISTER, CONSUL)
    agent.cut()
    async with agent.client.watch(query) as watch:
        await watch.until("synced")
        await agent.put("/v1/agent/check/fail/service:web")
        assert (await watch.next()).get("reason") == "view"

    async with agent.client.watch(query) as watch:
        put, synced = await watch.until("synced")
        assert put["instance"]["status"] == "not_ready"
        history = watch.response.headers["X-Registry-History"]
        await agent.put("/v1/agent/check/pass/service:web")
        assert (await watch.next())["reason"] == "view"

    async with agent.client.watch(f"{query}&since={synced['revision']}&history={history}") as watch:
        assert watch.response.status == 410


async def test_python_cache_follows_the_view_of_a_stale_agent(agent: Agent) -> None:
    await agent.put(REGISTER, CONSUL)
    async with AsyncClient(f"http://127.0.0.1:{agent.client.port}") as python, python.watch("web") as cache:
        assert len(cache.instances()) == 1
        agent.cut()

        await agent.put("/v1/agent/check/fail/service:web")
        await until(lambda: not cache.instances(), 10)

        await agent.put("/v1/agent/check/pass/service:web")
        await until(cache.instances, 10)


async def test_agent_with_a_new_id_names_the_former_one(agent: Agent, tmp_path: Path, caplog: Any) -> None:
    await agent.put(REGISTER, CONSUL)
    await agent.host.save()

    RecordFile(tmp_path, "other", "boot").open_record(0)

    assert "from 'n1' to 'other', so it drops the 1 services" in caplog.text
