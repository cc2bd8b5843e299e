"""Eureka's timestamps and statuses, when two processes have one ID."""

import pytest

from harness.api.processes import ID, TTL_S, EurekaProcess
from tests.unit.api.test_holders import NEW, OLD, registry, run_for, started

__all__ = ["registry"]


@pytest.mark.parametrize("address", [OLD, NEW])
async def test_successor_with_a_slow_clock_takes_over(client, registry, address):
    old = await started(EurekaProcess, client, OLD)
    await old.withdraw()  # and is killed before it deregisters
    new = EurekaProcess(client.remote(address), address)
    new.skew_ms = -3_600_000
    await new.start()
    assert registry.answers() == [f"{address}:8080"]


async def test_late_shutdown_at_the_same_address_lasts_until_the_next_heartbeat(client, registry):
    old = await started(EurekaProcess, client, OLD)
    new = await started(EurekaProcess, client, OLD)
    await old.withdraw()
    assert await new.beat() == 404
    assert registry.answers() == [f"{OLD}:8080"]


async def test_timestamp_tells_two_processes_of_one_host_apart(client, registry):
    old = await started(EurekaProcess, client, OLD)
    await started(EurekaProcess, client, OLD, 9090)
    await run_for(registry, TTL_S, old)
    assert registry.answers() == [f"{OLD}:8080"]


async def test_shutdown_on_the_host_of_the_successor_does_not_fail_it(client, registry):
    old = await started(EurekaProcess, client, OLD)
    await started(EurekaProcess, client, OLD, 9090)
    await old.withdraw()
    assert registry.answers() == [f"{OLD}:9090"]


async def test_starting_process_waits_until_it_is_up(client, registry):
    old = await started(EurekaProcess, client, OLD)
    new = EurekaProcess(client.remote(NEW), NEW)
    new.status = "STARTING"
    await new.start()
    await run_for(registry, 2 * TTL_S, old, new)
    assert registry.answers() == [f"{OLD}:8080"]

    new.status = "UP"
    await new.start()
    assert registry.answers() == [f"{NEW}:8080"]


async def test_starting_process_does_not_keep_a_dead_one_in_dns(client, registry):
    await started(EurekaProcess, client, OLD)
    new = EurekaProcess(client.remote(NEW), NEW)
    new.status = "STARTING"
    await new.start()
    await run_for(registry, TTL_S, new)
    assert registry.answers() == []


@pytest.mark.parametrize("address", [OLD, NEW])
async def test_refused_successor_does_not_keep_a_dead_process_in_dns(client, registry, address):
    await started(EurekaProcess, client, OLD)
    new = EurekaProcess(client.remote(address), address, 9090)
    new.metadata = {"huge": "x" * 100_000}
    assert (await new.register()).status >= 400
    for _ in range(TTL_S):
        await new.renew()
        await registry.tick()
    assert registry.answers() == []


async def test_client_whose_source_varies_reports_its_failure(client, registry):
    process = await started(EurekaProcess, client, OLD)
    process.client = client.remote(NEW)
    await process.start()
    process.client = client.remote(OLD)
    await process.withdraw()
    process.client = client.remote(NEW)
    await process.beat()
    assert registry.answers() == []


@pytest.mark.parametrize(("method", "query"), [("PUT", "value=UP&"), ("DELETE", "")])
async def test_replaced_process_ends_no_drain_of_its_successor(client, registry, method, query):
    old = await started(EurekaProcess, client, OLD)
    await started(EurekaProcess, client, NEW)
    path = f"/eureka/apps/WEB/{ID}/status"
    await client.request("PUT", f"{path}?value=OUT_OF_SERVICE")
    response = await old.client.request(method, f"{path}?{query}lastDirtyTimestamp={old.stamp}")
    assert response.status == 409
    assert registry.answers() == []
