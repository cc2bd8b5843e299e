"""A TTL check update that an edge repeated or gave up on never takes effect after a later one."""

import asyncio
import contextlib
import copy
from types import SimpleNamespace

import pytest

from discovery.api.edge import forwarder
from discovery.api.edge.forwarder import Link
from discovery.api.edge.upstream import Upstream
from discovery.base import feature_levels
from discovery.base.reserved_keys.agents import AgentInfo
from discovery.client.servers import to_list
from harness.api.server import serving

AGENT = SimpleNamespace(registered=True, is_contested=False, refusal="")


@pytest.fixture
async def hosts(registry, agent_scope, client, monkeypatch):
    """Two nodes with one state, of which one is paused within each request, and a way to start edges."""
    registry.level = registry.apply_level = feature_levels.LEVEL
    monkeypatch.setattr(forwarder, "RENEWAL_ATTEMPT_S", 1.0)
    local = await client.add_edge("e1", "10.0.0.4")
    await local.request("PUT", "/v1/agent/service/register", {"Name": "web", "Check": {"CheckID": "c", "TTL": "10m"}})
    slow, resumed = copy.copy(registry), asyncio.Event()
    slow.barrier, slow.write = resumed.wait, registry.write

    async def caught_up(history, revision):
        return True

    async with contextlib.AsyncExitStack() as stack:
        paused = await stack.enter_async_context(serving(slow))
        handle, handled = paused.server.app.dispatcher.counters.count, asyncio.Event()
        monkeypatch.setattr(type(paused.server.app.dispatcher.counters), "count", _notifying(handle, handled))

        async def edge(*nodes, state=None):
            urls, replica = [f"http://127.0.0.1:{target.port}" for target in nodes], copy.copy(registry)
            replica.anonymous, replica.store = "operate", state or registry.store
            servers = to_list(urls)
            upstream = Upstream(lambda: [url for url in servers.order() if url in urls] or urls, servers)
            link, agent = Link(upstream, AGENT, str, caught_up), AgentInfo("e1", "10.0.0.4", "edge")
            return await stack.enter_async_context(serving(replica, "inherit", link=link, agent=agent)), urls

        async def resume():
            resumed.set()
            await asyncio.wait_for(handled.wait(), 30)

        async def result():
            check = (await local.request("GET", "/v1/agent/checks")).json["c"]
            return check["Status"], check["Output"]

        yield SimpleNamespace(paused=paused, edge=edge, resume=resume, result=result)


def _notifying(count, counted):
    """Return a replacement for a bound ``count`` method that sets an event when its own node ends a request."""

    def replacement(counters, *args):
        count.__func__(counters, *args)
        if counters is count.__self__:
            counted.set()

    return replacement


async def report(edge, result):
    return (await edge.request("PUT", f"/v1/agent/check/{result}")).status


@pytest.mark.parametrize("chained", [False, True])
@pytest.mark.parametrize(("later", "expected"), [("fail/c", ("critical", "")), ("pass/c?note=b", ("passing", "b"))])
async def test_repeated_update_does_not_undo_a_later_one(hosts, client, chained, later, expected) -> None:
    edge, urls = await hosts.edge(hosts.paused, client)
    if chained:
        edge, _ = await hosts.edge(edge)
    assert await report(edge, "pass/c?note=a") == 200
    del urls[0]
    assert await report(edge, later) == 200
    await hosts.resume()
    assert await hosts.result() == expected


@pytest.mark.parametrize("restarts", [False, True])
async def test_abandoned_update_does_not_undo_a_later_one_that_changes_nothing(
    hosts, client, monkeypatch, restarts
) -> None:
    monkeypatch.setattr(forwarder, "RETRY_S", 0.0)
    edge, urls = await hosts.edge(client)
    assert [await report(edge, f"fail/c?note={note}") for note in ("first", "down")] == [200, 200]
    urls[:] = [f"http://127.0.0.1:{hosts.paused.port}"]
    assert await report(edge, "pass/c") == 500
    urls[:] = [f"http://127.0.0.1:{client.port}"]
    if restarts:
        edge, _ = await hosts.edge(client)
    assert await report(edge, "fail/c?note=down") == 200
    await hosts.resume()
    assert await hosts.result() == ("critical", "down")


async def test_steady_updates_write_nothing(hosts, registry, client) -> None:
    edge, urls = await hosts.edge(hosts.paused, client)
    await report(edge, "pass/c")
    del urls[0]
    await report(edge, "pass/c")
    revision = registry.store.revision
    assert await asyncio.gather(*(report(edge, "pass/c") for _ in range(10))) == [200] * 10
    assert registry.store.revision == revision


async def test_edge_whose_copy_lags_can_update(hosts, registry, client) -> None:
    edge, _ = await hosts.edge(client, state=type(registry.store).load(registry.store.snapshot().chunks()))
    for verb, status in (("pass", "passing"), ("warn", "warning"), ("fail", "critical")):
        assert await report(edge, f"{verb}/c") == 200
        assert await hosts.result() == (status, "")


async def test_malformed_fence_is_refused(hosts, client) -> None:
    response = await client.via("e1").request("PUT", "/v1/agent/check/pass/c", None, {"X-Registry-Fence": "1"})
    assert (response.status, await hosts.result()) == (400, ("critical", ""))
