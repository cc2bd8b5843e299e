"""``min_healthy`` holds back the expiry of Consul TTL checks. An explicit failure report is never held back."""

from types import SimpleNamespace

import pytest

from discovery.api.consul.backend.check_reaper import CheckReaper
from discovery.command import Evict, encode


@pytest.fixture(params=["default/services/web", "system/services/defaults"])
async def expire(request, client, registry):
    """Set the brake, and return a function that expires all leases."""
    registry.lead = SimpleNamespace(ready=True, term=1)
    reaper = CheckReaper(registry)
    assert (await client.request("PUT", f"/api/v1/namespaces/{request.param}", {"min_healthy": 0.5})).status == 201

    async def expire(overdue=False):
        for lease in list(registry.store.leases()):
            registry._apply(encode(Evict(1, ((lease.id, lease.version, None),), (lease.id,) if overdue else ())))
        assert await reaper._process_due()

    return expire


async def register(client, checks=1):
    for number in range(6):
        definitions = [{"CheckID": f"c{number}-{n}", "TTL": "3s", "Status": "passing"} for n in range(checks)]
        body = {"Name": "web", "ID": f"web-{number}", "Address": "10.0.0.7", "Checks": definitions}
        assert (await client.request("PUT", "/v1/agent/service/register", body)).status == 200


async def healthy(client, registry):
    """Count the passing instances, and check that the registry, which feeds DNS, agrees."""
    passing = len((await client.request("GET", "/v1/health/service/web?passing")).json)
    assert registry.store.counts("default", "web") == (6, passing)
    return passing


@pytest.mark.parametrize("checks", [1, 2])
async def test_expired_ttl_checks_are_held_until_the_timeout(client, registry, expire, checks):
    await register(client, checks)
    await expire()
    assert await healthy(client, registry) == 3
    assert {event.id for event in registry.store.events() if event.kind == "braked"} == {"web-3", "web-4", "web-5"}
    await expire(overdue=True)
    assert await healthy(client, registry) == 0


async def test_explicit_failure_bypasses_the_brake(client, registry, expire):
    await register(client)
    await expire()
    assert (await client.request("PUT", "/v1/agent/check/fail/c5-0")).status == 200
    assert await healthy(client, registry) == 2
    assert registry.store.braked("default", "web") == 2


async def test_recovered_instance_releases_one_held_check(client, registry, expire):
    await register(client)
    await expire()
    assert registry.store.unbraked_leases() == []
    assert (await client.request("PUT", "/v1/agent/check/pass/c0-0")).status == 200
    assert await healthy(client, registry) == 4
    assert len(registry.store.unbraked_leases()) == 1
