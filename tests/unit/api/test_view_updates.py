"""The view of a host follows each change, and does work only for the instances that the change concerns."""

import asyncio
import random

import pytest

from discovery.base.traffic.hosts import HostNetwork, NetworkedHost
from discovery.cluster.registry.agent_directory import AgentDirectory
from discovery.host.agent import entries
from discovery.host.agent.entries import Name
from discovery.host.agent.view import HostView
from harness.api.server import serving
from harness.bench.call_counts import counting
from harness.waiting import until

IDS = [f"s{number}" for number in range(12)]


@pytest.fixture
async def client(registry):
    """A client on the agent's host."""
    AgentDirectory.of(registry).set_own(NetworkedHost("n1", "10.0.0.1", HostNetwork()))
    async with serving(registry) as client:
        yield client


async def register(client, id, *, name=None, notes="", tag_override=False):
    """Register a Consul service. The notes change only the key of its check, and the flag only its own key."""
    check = {"TTL": "600s", "Status": "passing", "Notes": notes}
    service = {"ID": id, "Name": name or id, "Port": 80, "Check": check, "EnableTagOverride": tag_override}
    response = await client.request("PUT", "/v1/agent/service/register", service)
    assert response.status == 200


async def deregister(client, id):
    await client.request("PUT", f"/v1/agent/service/deregister/{id}")


def read(registry, id):
    return entries.read(registry.store, "n1", Name("service", id))


@pytest.fixture
async def lost(registry, client):
    """The entries of services that the view shows, and that the store has lost."""
    own = {}
    for id in IDS:
        await register(client, id)
        entry = read(registry, id)
        own[entry.location] = entry
        await deregister(client, id)
    HostView.of(registry).show(own)
    return own


def content(store, service):
    """Return the instances of a service, as Consul's clients know them."""
    return [entries.read(store, "n1", Name("service", id)) for id in sorted(store.instances("default", service))]


@pytest.mark.parametrize("seed", range(3))
async def test_view_equals_one_that_is_built_from_scratch(registry, client, seed):
    dice = random.Random(seed)
    view = HostView.of(registry)
    services = ["a", "b", "c"]
    own = {}
    for _ in range(150):
        number = dice.randrange(6)
        id = IDS[number]
        service = services[number % len(services)]
        entry = read(registry, id)
        match dice.choice(["register", "register", "deregister", "show", "show", "hide", "forget"]):
            case "register":
                await register(client, id, name=service, notes=dice.choice("xy"), tag_override=dice.random() < 0.5)
            case "deregister":
                await deregister(client, id)
            case "show" if entry:
                own[entry.location] = entry
            case "hide" if entry:
                own[entry.location] = None
            case "forget" if own:
                del own[dice.choice(sorted(own))]
        stored = {service: content(registry.store, service) for service in services}
        on_host = registry.store.host_instances("n1")

        view.show(own.copy())
        fresh = HostView(registry)
        fresh.show(own.copy())

        assert set(view.locations) == set(fresh.locations)
        assert view.editions.keys() == fresh.editions.keys()
        for service in dice.sample(services, len(services)):
            assert content(view.store_of([("default", service)]), service) == content(fresh.store, service)
            assert content(registry.store, service) == stored[service]
        assert view.store.host_instances("n1") == fresh.store.host_instances("n1")
        assert registry.store.host_instances("n1") == on_host


async def test_only_a_changed_entry_is_compared_again(registry, lost):
    view = HostView.of(registry)
    editions = view.editions.copy()
    first = next(iter(lost))

    with counting() as calls:
        view.show(lost | {first: None})

    assert calls["host/agent/view.py _difference"] == 1
    del editions[first[:2]]
    assert view.editions == editions


async def test_only_a_changed_instance_of_the_store_is_compared_again(registry, client, lost):
    await register(client, IDS[0])

    with counting() as calls:
        HostView.of(registry).show(lost.copy())

    assert calls["host/agent/view.py _difference"] == 1


async def test_read_of_one_service_builds_no_other(client, lost):
    with counting() as calls:
        response = await client.request("GET", f"/v1/health/service/{IDS[0]}")

    assert [row["Service"]["ID"] for row in response.json] == [IDS[0]]
    assert calls["cluster/store/tables/catalog.py Catalog.put_instance"] == 1

    response = await client.request("GET", "/v1/catalog/services")
    assert response.json.keys() >= set(IDS)


async def test_new_edition_skips_the_queries_that_wait_for_other_services(registry, client, lost):
    first, second, *_ = lost
    path = f"/v1/health/service/{IDS[1]}"
    index = (await client.request("GET", path)).headers["X-Consul-Index"]
    query = asyncio.create_task(client.request("GET", f"{path}?index={index}"))
    await until(lambda: client.server.app.long_polls.count)

    with counting() as calls:
        HostView.of(registry).show(lost | {first: None})
    assert calls["api/request/local_reads.py edition_for"] == 0

    HostView.of(registry).show(lost | {second: None})
    assert (await asyncio.wait_for(query, 20)).json == []
