"""Blocking queries, watches and ``resolve`` while a host's view differs from the store."""

import asyncio
import json

import pytest
from msgspec.structs import replace

from discovery.api.request import editions
from discovery.base.traffic.hosts import HostNetwork, NetworkedHost
from discovery.cli.root import group
from discovery.cli.services import watch as watch_command
from discovery.client import AsyncClient
from discovery.cluster.registry.agent_directory import AgentDirectory
from discovery.dns.lookup.resolver import Resolver
from discovery.dns.zone.settings import DnsSettings
from discovery.host.agent import view as view_module
from discovery.host.agent.entries import Entry
from discovery.host.agent.view import HostView
from harness.api.server import EchoResolver, serving
from harness.waiting import until

INSTANCES = "/api/v1/namespaces/default/services/web/instances"
WATCH = "?namespace=default&service=web"
both_apis = pytest.mark.parametrize(
    ("path", "header"), [(INSTANCES, "X-Registry-Index"), ("/v1/health/service/web", "X-Consul-Index")]
)


@pytest.fixture
async def local(registry):
    """A client on the agent's host. The cluster has the instance ``a``."""
    AgentDirectory.of(registry).set_own(NetworkedHost("n1", "10.0.0.1", HostNetwork()))
    async with serving(registry) as client:
        for port in range(70, 81):
            await client.request("PUT", f"{INSTANCES}/a", {"address": "10.0.0.1", "port": port})
        yield client


def show(registry, *ids, service="web"):
    """Make the view have exactly these instances."""
    stored = registry.store.instance("default", "web", "a")
    own = {("default", service, "a"): None}
    for id in ids:
        spec = replace(stored.spec, service=service, id=id)
        own["default", service, id] = Entry(replace(stored, spec=spec))
    HostView.of(registry).show(own)


async def index_at(client, path, header):
    response = await asyncio.wait_for(client.request("GET", path), 20)
    assert response.status == 200
    return int(response.headers[header])


@both_apis
@pytest.mark.parametrize("service", ["web", "new"])
async def test_each_edition_has_another_index_that_the_cluster_has_reached(registry, local, path, header, service):
    path = path.replace("web", service)
    indexes = [await index_at(local, path, header)]

    for id in "bcd":
        show(registry, id, service=service)
        indexes.append(await index_at(local, path, header))

    assert len(set(indexes)) == 4
    assert max(indexes) <= registry.store.revision


@both_apis
@pytest.mark.parametrize("view_has_ended", [False, True])
async def test_client_that_keeps_the_highest_index_waits(registry, local, path, header, view_has_ended, monkeypatch):
    monkeypatch.setattr(editions, "OUTDATED_WAIT_S", 60)
    highest = await index_at(local, path, header)
    show(registry, "b")
    highest = max(highest, await index_at(local, path, header))
    show(registry, "a" if view_has_ended else "c")

    query = asyncio.create_task(local.request("GET", f"{path}?index={highest}&wait=5m"))
    await until(lambda: query.done() or registry.waiting._topics.members)
    assert not query.done()

    await local.request("PUT", f"{INSTANCES}/z", {"address": "10.0.0.26"})
    assert b"10.0.0.26" in (await query).body


@both_apis
async def test_change_between_two_queries_ends_the_second(registry, local, path, header, monkeypatch):
    monkeypatch.setattr(editions, "OUTDATED_WAIT_S", 0.01)
    index = await index_at(local, path, header)

    for id in "bca":
        show(registry, id)
        known, index = index, await index_at(local, f"{path}?index={index}&wait=5m", header)
        assert index != known


@both_apis
async def test_index_of_the_view_waits_only_in_the_view(registry, local, path, header, monkeypatch):
    monkeypatch.setattr(editions, "OUTDATED_WAIT_S", 0)
    show(registry, "b")
    index = await index_at(local, path, header)
    path += f"?index={index}&wait=5m"
    query = asyncio.create_task(index_at(local, path, header))

    assert await index_at(local.remote("10.0.0.9"), path, header) == registry.store.revision
    await until(lambda: registry.waiting._topics.members)
    assert not query.done()

    show(registry, "c")
    assert await query != index


def apply(ids, messages):
    for message in messages:
        if message["kind"] == "put":
            ids.add(message["id"])
        elif message["kind"] == "delete":
            ids.discard(message["id"])


@pytest.mark.parametrize("shown", ["ba", "abca", "bcb"])
@pytest.mark.parametrize("has_commits", [False, True])
async def test_watch_that_resumes_without_history_follows_the_view(registry, local, shown, has_commits):
    ids, committed, query = set(), set(), WATCH

    for step, id in enumerate(shown):
        show(registry, id)
        if has_commits:
            await local.request("PUT", f"{INSTANCES}/z{step}", {"address": "10.0.0.26"})
            committed.add(f"z{step}")
        async with local.watch(query) as watch:
            messages = await watch.until("synced")
        apply(ids, messages)
        revisions = [message["revision"] for message in messages]
        assert ids == {id, *committed}
        assert revisions == sorted(revisions)
        query = f"{WATCH}&since={revisions[-1]}"


async def test_resumed_watch_of_another_host_service_or_history_gets_no_correction(registry, local):
    since = f"&since={registry.store.revision}"
    show(registry, "b")
    show(registry, "c")

    for client, query in [
        (local.remote("10.0.0.9"), WATCH),
        (local, "?namespace=default&service=db"),
        (local, f"{WATCH}&history={registry.store.history}"),
    ]:
        async with client.watch(query + since, client.headers) as watch:
            assert (await watch.next())["kind"] == "synced"


async def test_watch_gets_410_if_the_view_has_forgotten_what_it_showed(registry, local, monkeypatch):
    monkeypatch.setattr(view_module, "FORMER_MAX", 1)
    for id in "bca":
        show(registry, id)

    async with local.watch(f"{WATCH}&since={registry.store.revision}") as watch:
        assert watch.response.status == 410


async def test_watch_command_prints_each_change_of_the_view_once(registry, local, monkeypatch):
    printed = []

    def collect(changes):
        for change in (json.loads(line) for line, _ in changes):
            if change.get("id") == "last":
                raise KeyboardInterrupt
            if "id" in change:
                printed.append(f"{change['kind']} {change['id']}")

    monkeypatch.setattr(watch_command, "_print_json", collect)
    arguments = ["watch", "web", "--json", "--server", f"http://127.0.0.1:{local.port}"]
    command = asyncio.create_task(asyncio.to_thread(group.main, arguments, standalone_mode=False))
    steps = {"a": "put a", "ab": "put b", "b": "delete a", "bc": "put c", "c": "delete b", "ac": "put a"}
    try:
        for ids, line in steps.items():
            show(registry, *ids)
            await until(lambda line=line: printed[-1:] == [line], 10)
    finally:
        await local.request("PUT", f"{INSTANCES}/last", {"address": "10.0.0.26"})
        await command

    assert printed == list(steps.values())


async def test_python_cache_picks_from_the_view_of_a_stale_agent(registry, local):
    async with AsyncClient(f"http://127.0.0.1:{local.port}") as python, python.watch("web") as cache:
        registry.stale_ms = 3_600_000
        for id in "bca":
            show(registry, id)
            await until(lambda id=id: cache.pick().id == id, 20)


@pytest.mark.parametrize(("client", "rcode"), [("10.0.0.9", "NXDOMAIN"), ("10.0.0.1", "NOERROR"), ("::1", "NOERROR")])
async def test_resolve_shows_the_view_only_for_a_client_on_this_host(registry, local, client, rcode, monkeypatch):
    resolver = Resolver("cluster.local", DnsSettings(), lambda: registry.store, lambda: False)
    monkeypatch.setattr(EchoResolver, "query", resolver.query)
    show(registry, "b")

    response = await local.request("GET", f"/api/v1/resolve?name=b.web.default.svc.cluster.local&client={client}")

    assert response.json["rcode"] == rcode
