"""A real API with container hosts, for the commands that diagnose them."""

import asyncio
import json

import msgspec
import pytest

from discovery.base.command import Register
from discovery.cluster.registry.agent_directory import AgentDirectory
from discovery.dns.lookup.resolver import Resolver
from discovery.dns.zone.settings import DnsSettings
from harness.api.registry import MemoryRegistry
from harness.api.server import serving
from harness.cluster.cli import run_cli


class Site:
    """The real API, and commands that run on the last of its hosts."""

    def __init__(self, registry, client):
        self.registry, self.client = registry, client

    async def add(self, hosts, *specs):
        for member in hosts:
            body = msgspec.json.encode({"address": member.address, "network": member.network})
            assert (await self.client.request("PUT", f"/api/v1/agents/{member.name}", body)).status == 200
        AgentDirectory.of(self.registry).hosts.set_own(hosts[-1])
        for spec in specs:
            await self.registry.write(Register(spec, True, None, True, 0, 0, 0))

    async def text(self, *arguments, code=0):
        server = f"http://127.0.0.1:{self.client.port}"
        return await asyncio.to_thread(run_cli, *arguments, "--server", server, code=code)

    async def run(self, *arguments, code=0):
        return json.loads((await self.text(*arguments, "--json", code=code)).stdout)

    async def explain(self, *arguments, code=0):
        return await self.run("explain", *arguments, "--skip-resolver", code=code)

    async def status(self):
        return (await self.run("status", code=None))["findings"]


@pytest.fixture
async def site(monkeypatch):
    registry = MemoryRegistry()
    hosts = AgentDirectory.of(registry).hosts
    resolver = Resolver("cluster.local", DnsSettings(), lambda: registry.store, lambda: False, hosts=hosts)
    monkeypatch.setattr("harness.api.server.EchoResolver", lambda: resolver)
    async with serving(registry) as client:
        yield Site(registry, client)
