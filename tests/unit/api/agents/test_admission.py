"""Edges that return together take turns, so that no event loop iteration has to plan or apply all their writes."""

import asyncio
from collections.abc import AsyncIterator, Awaitable
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.reserved_keys import catalog_records
from discovery.base.reserved_keys.agents import FILE_CLIENT, AgentInfo
from discovery.cluster.catalog import agent_membership
from discovery.cluster.catalog.checks.results import ConsulResult, ResultBatch
from discovery.cluster.registry import write_locks
from discovery.host.agent import entries
from discovery.host.agent.entries import Correction, Entry, Name
from harness.waiting import until

EDGES, AT_ONCE, WEB = 10, 4, Name("service", "web")
KINDS = ("correction", "results", "registration")


class Site:
    """Edges with one service each, and a log that holds the writes until it is released."""

    def __init__(self, client: Any, registry: Any) -> None:
        self.client, self.registry, self._write = client, registry, registry.write
        self.released = asyncio.Event()
        self.held = 0

    async def write(self, *arguments: Any, **options: Any) -> Any:
        self.held += 1
        await self.released.wait()
        return await self._write(*arguments, **options)

    async def start(self, kind: str) -> Awaitable[list[Any]]:
        """Send a request from each of the edges for that kind, and wait until each is in the log or queued."""
        before, first = self.held + queued(), KINDS.index(kind) * EDGES
        responses = asyncio.gather(*(getattr(self, kind)(f"e{first + number}") for number in range(EDGES)))
        await until(lambda: self.held + queued() >= before + EDGES)
        return responses

    def registration(self, name: str) -> Awaitable[Any]:
        body = msgspec.json.encode(
            AgentInfo(name, agent_membership.find(self.registry.store, name).address, "edge", version="new")
        )
        return self.client.request("PUT", f"/api/v1/agents/{name}", body)

    def correction(self, name: str) -> Awaitable[Any]:
        entry = entries.read(self.registry.store, name, WEB)
        checks = tuple(replace(check, status="passing") for check in entry.checks if check.kind == "ttl")
        body = msgspec.json.encode(Correction("report", WEB, "h1", entry.created, Entry(checks=checks)))
        return self.client.via(name, FILE_CLIENT).request("POST", f"/api/v1/agents/{name}/corrections", body)

    def results(self, name: str, count: int = 1) -> Awaitable[Any]:
        checks = [check for check in entries.read(self.registry.store, name, WEB).checks if check.kind == "tcp"]
        results = tuple(
            ConsulResult(catalog_records.key_of(check), check.modify, "passing", "") for check in checks[:count]
        )
        return self.client.request(
            "POST", f"/api/v1/agents/{name}/checks", msgspec.json.encode(ResultBatch(consul=results))
        )


def queued() -> int:
    return sum(len(waiters or ()) for waiters in write_locks._WAITERS.values())


@pytest.fixture
async def site(client: Any, registry: Any, agent_scope: None, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setattr(limits, "AGENT_WRITES_MAX", AT_ONCE)
    checks = [{"TTL": "1m"}, *[{"TCP": "127.0.0.1:80", "Interval": "1s"}] * AT_ONCE]
    for number in range(EDGES * len(KINDS)):
        await (await client.add_edge(f"e{number}", f"10.0.0.{number + 1}")).register_consul(Checks=checks)
    site = Site(client, registry)
    monkeypatch.setattr(registry, "write", site.write)
    yield site
    site.released.set()


@pytest.mark.parametrize("kind", KINDS)
async def test_burst_reaches_the_log_a_few_writes_at_a_time(site: Site, kind: str) -> None:
    responses = await site.start(kind)
    at_once = site.held
    site.released.set()
    assert [response.status for response in await responses] == [200] * EDGES
    assert (at_once, site.held) == (AT_ONCE, EDGES)


async def test_each_result_of_a_report_counts(site: Site) -> None:
    large = asyncio.ensure_future(site.results("e0", AT_ONCE))
    await until(lambda: site.held)
    before, small = site.held + queued(), asyncio.ensure_future(site.results("e1"))
    await until(lambda: site.held + queued() > before)
    at_once = site.held
    site.released.set()
    assert [(await response).status for response in (large, small)] == [200, 200]
    assert at_once == 1  # the results for one service wait for each other


async def test_other_requests_do_not_wait_behind_corrections(site: Site) -> None:
    pending = [await site.start(kind) for kind in KINDS]
    pending.append(asyncio.ensure_future(site.client.register_consul(Name="db")))
    await until(lambda: site.held == 3 * AT_ONCE + 1)
    site.released.set()
    await asyncio.gather(*pending)


async def test_report_without_results_does_not_wait(site: Site) -> None:
    responses = await site.start("results")
    assert (await site.results("e0", 0)).status == 200
    site.released.set()
    await responses


async def test_request_is_dropped_if_its_edge_gives_up_in_the_queue(site: Site, monkeypatch: Any) -> None:
    responses = await site.start("registration")
    monkeypatch.setattr("discovery.api.http.server.Connection.is_abandoned", lambda _: True)
    site.released.set()
    assert sorted(response.status for response in await responses) == [200] * AT_ONCE + [503] * (EDGES - AT_ONCE)
    assert sum(agent.version == "new" for agent in agent_membership.all_agents(site.registry.store)) == AT_ONCE
