"""``min_healthy`` holds back the expiry of Consul TTL checks and agents, but never an explicit failure report."""

import pytest

from discovery.base.command import Evict
from discovery.cluster.catalog.check_reaper import CheckReaper


@pytest.fixture(params=["default/services/web", "system/services/defaults"])
async def expire(request, client, registry):
    """Set the brake, and return a function that expires all leases."""
    reaper = CheckReaper(registry)
    assert (await client.request("PUT", f"/api/v1/namespaces/{request.param}", {"min_healthy": 0.5})).status == 201

    async def expire(overdue=False):
        for lease in list(registry.store.leases()):
            registry.apply(Evict(1, ((lease.id, lease.version, None),), (lease.id,) if overdue else ()))
        assert await reaper.try_work()

    return expire


async def add_six_instances(client, checks=1):
    for number in range(6):
        definitions = [{"CheckID": f"c{number}-{n}", "TTL": "3s", "Status": "passing"} for n in range(checks)]
        await client.remote("10.0.0.7").register_consul(ID=f"web-{number}", Address="10.0.0.7", Checks=definitions)


async def healthy(client, registry):
    """Count the passing instances, and check that the registry, which feeds DNS, agrees."""
    passing = len((await client.request("GET", "/v1/health/service/web?passing")).json)
    assert registry.store.counts("default", "web") == (6, passing)
    return passing


@pytest.mark.parametrize("checks", [1, 2])
async def test_expired_ttl_checks_are_held_until_the_timeout(client, registry, expire, checks):
    await add_six_instances(client, checks)
    await expire()
    assert await healthy(client, registry) == 3
    assert {event.id for event in registry.store.events() if event.kind == "braked"} == {"web-3", "web-4", "web-5"}
    await expire(overdue=True)
    assert await healthy(client, registry) == 0


async def test_explicit_failure_bypasses_the_brake(client, registry, expire):
    await add_six_instances(client)
    await expire()
    assert (await client.request("PUT", "/v1/agent/check/fail/c5-0")).status == 200
    assert await healthy(client, registry) == 2
    assert registry.store.braked("default", "web") == 2


async def test_recovered_instance_releases_one_held_check(client, registry, expire):
    await add_six_instances(client)
    await expire()
    assert registry.store.unbraked_leases() == []
    assert (await client.request("PUT", "/v1/agent/check/pass/c0-0")).status == 200
    assert await healthy(client, registry) == 4
    assert len(registry.store.unbraked_leases()) == 1


@pytest.fixture
async def dead_host(client, registry, expire):
    """Fail an edge that has the only instance of ``web``, one of two of ``db``, and a lock. Return its client."""
    registry.enable_agents()
    edge = await client.add_edge("e1", "10.0.0.7")
    for name in ("web", "db"):
        assert (await edge.request("PUT", "/v1/agent/service/register", {"Name": name})).status == 200
    native = {"address": "10.0.0.8", "ttl": None}
    assert (await client.request("PUT", "/api/v1/namespaces/default/services/db/instances/other", native)).status == 201
    session = (await edge.request("PUT", "/v1/session/create", {"LockDelay": "0s"})).json["ID"]
    assert (await edge.request("PUT", f"/v1/kv/lock?acquire={session}", b"")).json is True
    await expire()
    return edge


async def passing(client, registry, name):
    count = len((await client.request("GET", f"/v1/health/service/{name}?passing")).json)
    assert registry.store.counts("default", name)[1] == count
    return count


async def test_dead_host_keeps_only_the_service_that_needs_it(client, registry, expire, dead_host):
    assert (await passing(client, registry, "web"), await passing(client, registry, "db")) == (1, 1)
    assert "Session" not in (await client.request("GET", "/v1/kv/lock")).json[0]
    [result] = (await client.request("GET", "/api/v1/namespaces/default/services/web/checks")).json["instances"]
    assert result["braked"]
    await expire()
    assert await passing(client, registry, "web") == 1
    await expire(overdue=True)
    assert await passing(client, registry, "web") == 0


@pytest.mark.parametrize("ending", ["return", "deregistration"])
async def test_brake_of_a_dead_host_ends_early(client, registry, dead_host, ending):
    assert registry.store.braked("default", "web") == 1
    if ending == "return":
        await client.add_edge("e1", "10.0.0.7")
    else:
        assert (await dead_host.request("PUT", "/v1/agent/service/deregister/web")).status == 200
    assert not registry.store.braked_leases()
    assert await passing(client, registry, "web") == (ending == "return")
