"""DNS and every other interface that chooses instances leave out the same suspects, and lists stay complete."""

import asyncio
from functools import partial

import msgspec
import pytest

from discovery.api.request import candidate_cache, local_reads
from discovery.api.schema.responses.agents import AgentView
from discovery.base.command import MarkHost, SetService
from discovery.base.model import DEFAULTS_SERVICE, Instance, Policy, Port, Service
from discovery.base.traffic.selection import Position
from discovery.cli.admin.cluster import edge_table
from discovery.cli.explain.collect import Collector
from discovery.cli.explain.diagnosis import diagnose
from discovery.client import AsyncClient, http
from harness.api.mounted import is_mounted
from harness.api.reads import eureka
from harness.fakes.dns_selection import selected_groups
from harness.waiting import until

SERVICE = "/api/v1/namespaces/default/services/web"
PASSING = "/v1/health/service/web?passing"
ALL = {1, 2, 3, 4}


def register(registry, number, **fields):
    address = f"10.0.0.{number}"
    registry.register(
        Instance("default", "web", f"i{number}", (address,), (Port("http", 80),), host=f"h{number}", **fields)
    )


def mark(registry, *hosts, is_suspect=True):
    for number in hosts:
        registry.apply(MarkHost(f"h{number}", is_suspect, registry.store.revision))


@pytest.fixture(autouse=True)
async def four_hosts(client, registry, agent_scope, monkeypatch):
    """Run one instance on each host, and use the caches of large services."""
    if is_mounted("envoy"):
        monkeypatch.setattr("discovery.integrations.envoy.endpoints.assignment.CACHED_INSTANCES_MIN", 0)
    monkeypatch.setattr(candidate_cache, "INSTANCES_MIN", 0)
    for number in ALL:
        await client.request("PUT", f"/api/v1/agents/h{number}", {"address": f"10.0.0.{number}"})
        register(registry, number)
    await client.request("POST", "/v1/query", {"Name": "web", "Service": {"Service": "web"}})


def numbers(ids_or_addresses):
    return {int(text[-1]) for text in ids_or_addresses}


async def get(client, path):
    response = await client.request("GET", path, headers={"Accept": "application/json"})
    assert response.status == 200, response.body
    return response.json


async def consul(client, path=PASSING):
    return numbers(each["Service"]["Address"] for each in await get(client, path))


async def envoy(client, name="web.default"):
    """Return the first priority. It must be all healthy, or else Envoy would send some calls to the next."""
    response = await client.request("POST", "/v3/discovery:endpoints", {"resource_names": [name]})
    groups = response.json["resources"][0]["endpoints"]
    first = [each for group in groups if group["priority"] == 0 for each in group["lb_endpoints"]]
    assert {each["health_status"] for each in first} == {"HEALTHY"}
    return numbers(each["endpoint"]["address"]["socket_address"]["address"] for each in first)


def dns(store):
    record = store.service("default", "web")
    service = Service(
        "default", "web", policy=record and record.spec.policy, min_healthy_ppm=store.min_healthy_ppm("default", "web")
    )
    specs = [each.spec for each in store.instances("default", "web").values()]
    [group] = selected_groups(service, specs, Position(), queries=10)
    return numbers(group)


async def chosen_over_http(client):
    selection = await get(client, f"{SERVICE}/selection")
    query = await get(client, "/v1/query/web/execute")
    async with AsyncClient(f"http://127.0.0.1:{client.port}") as python:
        selected = await python.select("web")
        cached = (await python.watch("web")).select()
    found = {
        "selection": numbers(each["id"] for each in selection["groups"][0]["instances"]),
        "Consul": await consul(client),
        "prepared query": numbers(each["Service"]["Address"] for each in query["Nodes"]),
        "Python": numbers(each.id for each in selected.groups[0].instances),
        "Python's cache": numbers(each.id for each in cached.groups[0].instances),
    }
    if is_mounted("eureka"):
        found["Eureka"] = numbers(await eureka(client))
    if is_mounted("envoy"):
        found["Envoy"] = await envoy(client)
        found["gRPC"] = await envoy(client, "_proxyless.web.default")
    return found


async def expect(client, registry, expected):
    found = await chosen_over_http(client) | {"DNS": dns(registry.store)}
    assert found == dict.fromkeys(found, expected)


@pytest.mark.parametrize("policy", [None, Policy(use_priority=True)], ids=["no policy", "policy"])
async def test_all_interfaces_hide_at_most_half(client, registry, policy):
    if policy:
        registry.apply(SetService(Service("default", "web", policy=policy)))
    await expect(client, registry, ALL)
    mark(registry, 1, 2)
    await expect(client, registry, {3, 4})
    mark(registry, 3)
    await expect(client, registry, ALL)
    mark(registry, 1, 2, is_suspect=False)
    await expect(client, registry, {1, 2, 4})
    mark(registry, 3, is_suspect=False)
    await expect(client, registry, ALL)


async def test_all_interfaces_respect_min_healthy_and_its_default(client, registry):
    mark(registry, 1)
    await expect(client, registry, {2, 3, 4})
    registry.apply(SetService(Service(*DEFAULTS_SERVICE, min_healthy_ppm=750_001)))
    await expect(client, registry, ALL)
    registry.apply(SetService(Service("default", "web", min_healthy_ppm=0)))
    await expect(client, registry, {2, 3, 4})
    registry.apply(SetService(Service("default", "web", min_healthy_ppm=800_000)))
    await expect(client, registry, ALL)


@pytest.mark.parametrize("query", ["tag=v2", "filter=v2+in+Service.Tags"])
async def test_consul_filter_keeps_its_only_match(client, registry, query):
    register(registry, 1, tags=("v2",))
    mark(registry, 1)
    assert await consul(client, f"{PASSING}&{query}") == {1}


async def test_lists_stay_complete_and_show_the_mark(client, registry):
    mark(registry, 1)
    instances = (await get(client, f"{SERVICE}/instances"))["instances"]
    agents = (await get(client, "/api/v1/agents"))["agents"]
    assert [each.get("suspect") for each in instances] == ["host", None, None, None]
    assert [each["name"] for each in agents if each["suspect"]] == ["h1"]
    [table] = edge_table(msgspec.convert(agents, list[AgentView]))
    assert [row.split()[1] for row in table.splitlines()] == ["ALIVE", "suspect", "yes", "yes", "yes"]
    assert await consul(client, "/v1/health/service/web") == ALL
    assert len(await get(client, "/api/v1/sd/prometheus")) == 4


async def test_registration_cannot_set_the_mark(client):
    shown = await get(client, f"{SERVICE}/instances/i1")
    response = await client.request("PUT", f"{SERVICE}/instances/i1", shown | {"suspect": "port"})
    assert response.status == 200
    assert "suspect" not in response.json


@pytest.mark.parametrize(
    ("path", "header"), [(f"{SERVICE}/selection?limit=9", "X-Registry-Index"), (PASSING, "X-Consul-Index")]
)
async def test_blocking_query_wakes_when_a_mark_starts_and_ends(client, registry, path, header):
    response = await client.request("GET", path)
    for is_suspect in (True, False):
        query = asyncio.create_task(client.request("GET", f"{path}&index={response.headers[header]}&wait=5m"))
        await until(lambda: registry.waiting._topics.members)
        mark(registry, 1, is_suspect=is_suspect)
        response = await asyncio.wait_for(query, 30)
        assert (b"10.0.0.1" not in response.body) == is_suspect


async def test_python_cache_follows_the_mark(client, registry):
    async with AsyncClient(f"http://127.0.0.1:{client.port}") as python:
        cache = await python.watch("web")
        mark(registry, 1)
        await until(lambda: cache.instances()[0].suspect == "host")
        assert 1 not in numbers(cache.pick().id for _ in range(100))
        assert cache.pick(exclude=cache.instances()[1:]).id == "i1"
        mark(registry, 1, is_suspect=False)
        await until(lambda: len(cache.select().groups[0].instances) == 4)


def get_without_dns(api, path):
    """Send a request to a server that has no DNS worker."""
    return api.get("/absent" if path.startswith("/api/v1/resolve") else path)


async def explain(client, name):
    with http.Client([f"http://127.0.0.1:{client.port}"], "", 30) as api:
        facts = await asyncio.to_thread(Collector(partial(get_without_dns, api)).collect, name, "default")
    return diagnose(facts)


@pytest.mark.parametrize(
    ("name", "in_dns", "effect"),
    [
        ("web", False, "other instances get its traffic"),
        ("web.query.consul", False, "other instances get its traffic"),
        ("default/web/i2", True, "it is still served under its own name"),
    ],
)
async def test_explain_gives_the_mark_and_its_effect(client, registry, name, in_dns, effect):
    mark(registry, 2)
    explanation = await explain(client, name)
    [report] = [each for each in explanation.instances if each.id == "i2"]
    assert report.in_dns == in_dns
    assert report.reason == f"is suspect, because its host does not respond; {effect}"
    assert "suspect_host" in [finding.code for finding in explanation.findings]


async def test_explain_says_why_suspects_are_still_served(client, registry):
    mark(registry, 1, 2, 3)
    explanation = await explain(client, "web")
    assert all(report.in_dns for report in explanation.instances)
    assert "more than half" in explanation.selection.steps[0].detail


async def test_stale_server_hides_nothing_from_remote_callers(client, registry, monkeypatch):
    monkeypatch.setattr(local_reads, "follows_view", lambda call: False)
    mark(registry, 1)
    await expect(client, registry, {2, 3, 4})

    registry.stale_ms = 5_000
    found = await chosen_over_http(client)
    assert found == dict.fromkeys(found, ALL)
    [step] = (await get(client, f"{SERVICE}/selection"))["steps"]
    assert "stale" in step["detail"]

    registry.stale_ms = 0
    await expect(client, registry, {2, 3, 4})
