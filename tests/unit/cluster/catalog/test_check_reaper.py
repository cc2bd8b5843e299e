"""The check reaper: TTL expiry, deregistration of critical services, concurrent writes and invalid records."""

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace

from discovery.base import errors, feature_levels
from discovery.base.command import Batch, Delete, Evict, Put
from discovery.base.reserved_keys import catalog_names, core_keys, own_keys
from discovery.base.reserved_keys.agents import liveness_key
from discovery.cluster.catalog import check_plan
from discovery.cluster.catalog.check_reaper import BATCH_SIZE, CheckReaper
from discovery.cluster.catalog.writer import CatalogWriter
from discovery.cluster.registry import write_locks

NATIVE = "/api/v1/namespaces/default/services/web/instances"
PASS = "/v1/agent/check/pass/c"


@pytest.fixture
def now() -> list[float]:
    return [100.0]


@pytest.fixture
def reaper(registry: Any, now: list[float]) -> CheckReaper:
    registry.lead = SimpleNamespace(ready=True, term=1, now=lambda: now[0])
    return CheckReaper(registry, lambda: now[0])


async def add_checked(client: Any, id: str = "web-1", check: str = "c", **options: Any) -> None:
    await client.register_consul(ID=id, Address="10.0.0.7", Check={"CheckID": check, "TTL": "10s", **options})


async def status(client: Any, id: str = "web-1") -> Any:
    return (await client.request("GET", f"{NATIVE}/{id}")).json["status"]


async def checks(client: Any) -> dict[str, str]:
    return {id: check["Status"] for id, check in (await client.request("GET", "/v1/agent/checks")).json.items()}


def expire(registry: Any) -> None:
    """Expire all leases but that of the agent."""
    own = registry.store.key(liveness_key("n1")).lease
    leases = tuple((lease.id, lease.version, None) for lease in registry.store.leases() if lease.id != own)
    registry.apply(Evict(1, leases))


def interrupt(registry: Any, action: Any) -> None:
    """Run ``action`` once, as if on another node, just before the first batch is written."""
    write = registry.write
    done: list[int] = []

    async def interrupted(command: Any, **options: Any) -> Any:
        if isinstance(command, Batch) and not done:
            done.append(1)
            with mock.patch.object(write_locks, "_WAITERS", {}):
                await action()
        return await write(command, **options)

    registry.write = interrupted


async def test_expired_check_is_critical_until_next_pass(client: Any, registry: Any, reaper: CheckReaper) -> None:
    await add_checked(client)
    await client.request("PUT", PASS)
    expire(registry)
    assert await reaper.try_work()
    assert (await checks(client), await status(client)) == ({"c": "critical"}, "not_ready")
    await client.request("PUT", PASS)
    assert await reaper.try_work()
    assert (await checks(client), await status(client)) == ({"c": "passing"}, "ready")


async def test_report_that_changes_the_instance_is_not_planned_again(
    client: Any, registry: Any, reaper: CheckReaper
) -> None:
    await add_checked(client)
    assert await reaper.try_work()
    await client.request("PUT", PASS)
    with mock.patch.object(reaper, "_writer", wraps=reaper._writer) as writer:
        assert await reaper.try_work()
    assert not writer.called


async def test_expiry_is_retried_after_failed_write(client: Any, registry: Any, reaper: CheckReaper) -> None:
    await add_checked(client)
    await client.request("PUT", PASS)
    assert await reaper.try_work()
    expire(registry)

    async def no_leader() -> None:
        raise errors.NotApplied("no leader")

    interrupt(registry, no_leader)
    assert not await reaper.try_work()
    assert await status(client) == "ready"
    assert await reaper.try_work()
    assert await status(client) == "not_ready"


async def test_check_changed_during_processing_is_processed_again(
    client: Any, registry: Any, reaper: CheckReaper
) -> None:
    await add_checked(client)
    await client.request("PUT", PASS)
    expire(registry)

    async def pass_and_expire() -> None:
        await client.request("PUT", PASS)
        expire(registry)

    interrupt(registry, pass_and_expire)
    while reaper._due:
        assert await reaper.try_work()
    assert (await checks(client), await status(client)) == ({"c": "critical"}, "not_ready")


async def test_failed_deregistration_is_retried(
    client: Any, registry: Any, reaper: CheckReaper, now: list[float]
) -> None:
    await add_checked(client, DeregisterCriticalServiceAfter="5s")
    assert await reaper.try_work()
    now[0] += 4.9
    assert await reaper.try_work()
    assert await status(client) == "not_ready"

    async def no_leader() -> None:
        raise errors.NotApplied("no leader")

    interrupt(registry, no_leader)
    now[0] += 0.2
    assert not await reaper.try_work()
    assert await reaper.try_work()
    assert (await client.request("GET", f"{NATIVE}/web-1")).status == 404


async def test_stall_of_the_cluster_does_not_count_as_critical_time(
    client: Any, registry: Any, reaper: CheckReaper, now: list[float]
) -> None:
    await add_checked(client, DeregisterCriticalServiceAfter="5s")
    assert await reaper.try_work()

    now[0] += 60
    registry.lead.now = lambda: now[0] - 60  # lease time has stood still
    assert await reaper.try_work()
    assert (await client.request("GET", f"{NATIVE}/web-1")).status == 200

    now[0] += 5
    assert await reaper.try_work()
    assert (await client.request("GET", f"{NATIVE}/web-1")).status == 404


async def test_acknowledged_pass_prevents_concurrent_deregistration(
    client: Any, registry: Any, reaper: CheckReaper, now: list[float]
) -> None:
    await add_checked(client, DeregisterCriticalServiceAfter="5s")
    assert await reaper.try_work()
    now[0] += 5
    statuses = []

    async def report_pass() -> None:
        statuses.append((await client.request("PUT", PASS)).status)

    interrupt(registry, report_pass)
    for _ in range(2):
        assert await reaper.try_work()
    assert statuses == [200]
    assert (await client.request("GET", f"{NATIVE}/web-1")).status == 200
    assert (await client.request("PUT", PASS)).status == 200


async def test_registering_again_restarts_the_time_until_deregistration(client, reaper, now):
    await add_checked(client, DeregisterCriticalServiceAfter="5s")
    assert await reaper.try_work()
    now[0] += 4

    await add_checked(client, DeregisterCriticalServiceAfter="5s")
    assert await reaper.try_work()

    now[0] += 4
    assert await reaper.try_work()
    assert await checks(client) == {"c": "critical"}
    now[0] += 1
    assert await reaper.try_work()
    assert await checks(client) == {}


@pytest.mark.parametrize("is_busy", [False, True], ids=["during the removal", "during other work"])
async def test_acknowledged_registration_prevents_concurrent_deregistration(client, registry, reaper, now, is_busy):
    await add_checked(client, DeregisterCriticalServiceAfter="5s")
    await add_checked(client, "web-2", "other", Status="passing")
    assert await reaper.try_work()
    now[0] += 5
    if is_busy:
        expire(registry)

    interrupt(registry, lambda: add_checked(client, DeregisterCriticalServiceAfter="5s"))
    assert await reaper.try_work()
    assert await reaper.try_work()

    assert "c" in await checks(client)


async def test_failure_that_an_agent_delivers_late_does_not_postpone_deregistration(client, registry, reaper, now):
    await add_checked(client, DeregisterCriticalServiceAfter="5s")
    assert await reaper.try_work()
    now[0] += 5

    def deliver(catalog):
        check_plan.replay(catalog, catalog.check("n1", "c"), "critical", "still down")

    await CatalogWriter(registry, "test").run(deliver)
    assert await reaper.try_work()

    assert await checks(client) == {}


async def test_registering_again_writes_nothing_once_the_check_passes(client, registry):
    await add_checked(client, DeregisterCriticalServiceAfter="5s")
    await add_checked(client, DeregisterCriticalServiceAfter="5s")
    await client.request("PUT", PASS)
    revision = registry.store.revision

    await add_checked(client, DeregisterCriticalServiceAfter="5s")

    assert registry.store.revision == revision


@pytest.mark.parametrize("options", [{}, {"Status": "passing", "DeregisterCriticalServiceAfter": "5s"}])
async def test_registering_again_writes_nothing_unless_a_deregistration_is_ahead(client, registry, options):
    await add_checked(client, **options)
    revision = registry.store.revision

    await add_checked(client, **options)

    assert registry.store.revision == revision


DRAINED = {"status": "draining"}


async def test_drain_survives_check_reports_and_reregistration(client: Any, registry: Any, reaper: CheckReaper) -> None:
    await add_checked(client)
    await client.request("PUT", PASS)
    assert (await client.request("PUT", f"{NATIVE}/web-1/status", DRAINED)).status == 200
    for path in (PASS, "/v1/agent/check/warn/c", "/v1/agent/check/fail/c", PASS):
        await client.request("PUT", path)
        assert await reaper.try_work()
        assert await status(client) == "draining"
    await add_checked(client)
    await reaper.start_term()
    assert await reaper.try_work()
    assert await status(client) == "draining"
    assert (await client.request("GET", "/v1/health/service/web?passing")).json == []


@pytest.mark.parametrize(("last", "after"), [("fail", "not_ready"), ("pass", "ready")])
async def test_status_follows_checks_after_drain_ends(
    client: Any, registry: Any, reaper: CheckReaper, last: str, after: str
) -> None:
    await add_checked(client)
    await client.request("PUT", f"{NATIVE}/web-1/status", DRAINED)
    await client.request("PUT", f"/v1/agent/check/{last}/c")
    await client.request("PUT", f"{NATIVE}/web-1/status", {"status": "ready"})
    assert await reaper.try_work()
    assert await status(client) == after


ROUTER = {"Node": "router", "Address": "192.0.2.1"}
CRITICAL_CHECK = {"CheckID": "ping", "Name": "ping", "Status": "critical"}


@pytest.mark.parametrize("new_term", [False, True])
@pytest.mark.parametrize("removed", [False, True])
async def test_interrupted_node_check_change_is_reconciled(
    client: Any, registry: Any, reaper: CheckReaper, removed: bool, new_term: bool
) -> None:
    """The request that adds or removes a node check fails before it has updated the node's services."""
    name = catalog_names.instance_id("router", "dns1")
    service = {"Service": "dns", "ID": "dns1", "Port": 53}
    assert (await client.request("PUT", "/v1/catalog/register", {**ROUTER, "Service": service})).status == 200
    if removed:
        await client.request("PUT", "/v1/catalog/register", {**ROUTER, "Check": CRITICAL_CHECK})
    assert await reaper.try_work()

    write = registry.write

    async def write_only_keys(command: Batch, **options: Any) -> None:
        registry.write = write
        await write(replace(command, instances=()), **options)
        raise errors.Unavailable("no quorum")

    registry.write = write_only_keys
    path = "deregister" if removed else "register"
    body = {"Node": "router", "CheckID": "ping"} if removed else {**ROUTER, "Check": CRITICAL_CHECK}
    assert (await client.request("PUT", f"/v1/catalog/{path}", body)).status == 500
    if new_term:
        reaper._due.clear()
        await reaper.start_term()
    assert await reaper.try_work()
    instance = (await client.request("GET", f"/api/v1/namespaces/default/services/dns/instances/{name}")).json
    assert instance["status"] == ("ready" if removed else "not_ready")


async def test_warning_check_selects_warning_weight(client: Any, registry: Any) -> None:
    await add_checked(client, Status="passing")
    body = {"Name": "web", "ID": "web-1", "Address": "10.0.0.7", "Weights": {"Passing": 10, "Warning": 2}}
    check = {"CheckID": "c", "TTL": "10s", "Status": "passing"}
    await client.request("PUT", "/v1/agent/service/register", {**body, "Check": check})
    for verb, weight in (("warn", 2), ("pass", 10)):
        await client.request("PUT", f"/v1/agent/check/{verb}/c")
        assert (await client.request("GET", f"{NATIVE}/web-1")).json["weight"] == weight


async def test_registration_does_not_undo_concurrent_pass(client: Any, registry: Any) -> None:
    await add_checked(client)

    async def report_pass() -> None:
        await client.request("PUT", PASS)

    interrupt(registry, report_pass)
    moved = {"Name": "web", "ID": "web-1", "Address": "10.0.0.8", "Check": {"CheckID": "c", "TTL": "10s"}}
    assert (await client.request("PUT", "/v1/agent/service/register", moved)).status == 200
    assert (await checks(client), await status(client)) == ({"c": "passing"}, "ready")


async def test_registration_does_not_undo_concurrent_failure(client: Any, registry: Any) -> None:
    await add_checked(client, Status="passing")

    async def report_failure() -> None:
        await client.request("PUT", "/v1/agent/check/fail/c")

    interrupt(registry, report_failure)
    await add_checked(client, Notes="other")
    assert (await checks(client), await status(client)) == ({"c": "critical"}, "not_ready")


async def test_check_id_moves_to_newly_registered_service(client: Any, registry: Any) -> None:
    await add_checked(client)
    await add_checked(client, "web-2", "c")
    assert await checks(client) == {"c": "critical"}
    assert (await status(client), await status(client, "web-2")) == ("ready", "not_ready")


async def test_reaper_yields_to_event_loop_between_batches(client: Any, registry: Any, reaper: CheckReaper) -> None:
    for number in range(4 * BATCH_SIZE):
        await add_checked(client, f"web-{number}", f"c{number}", Status="passing")
    turns = []

    async def count() -> None:
        while True:
            turns.append(1)
            await asyncio.sleep(0)

    other = asyncio.create_task(count())
    await reaper.start_term()
    assert await reaper.try_work()
    other.cancel()
    assert len(turns) >= 4


INVALID_VALUES = [
    b"\xff\xfe",
    b'{"node":"\xff"}',
    b"[" * 5000,
    b'{"node":"discovery","id":"c","label":"web","instance":"web-1","name":"x","definition":{"a":' + b"[" * 5000,
    b'{"node":"discovery","id":"c","label":"web","instance":"web-1","name":"x","kind":"ttl","status":"passing",'
    b'"ttl_ms":-5}',
    b'{"node":"discovery","id":"c","label":"web","instance":"web-1","name":"x","kind":"ttl","status":"passing",'
    b'"lease":77}',
    b'{"node":"discovery","id":"c","label":"web","instance":"web-1","name":"x","kind":"ttl","status":"passing",'
    b'"lease":99999999999999999999999}',
    b'{"node":"\\ud800","id":"\\u0000","label":"","instance":"../..","name":"x","kind":"ttl","status":"passing"}',
    b'{"node":"n","id":"c","label":"w","name":"x","instance":"","deregister_after_ms":1e300}',
    b'{"node":"n","id":"c","label":"","name":"x","instance":"n","status":"critical","deregister_after_ms":1}',
    b'{"name":"other","address":"nonsense"}',
    b'{"node":"n","id":"web-1","label":"other","name":"web"}',
]
KEYS = [
    "service-id/web-1", "service-id/n1.web-1", "check-id/n1/c",
    "service/web/web-1", "service/web/web-2", "check/web/web-1/c", "check//n/c", "check/x",
    "check/%2F/%00/%zz", "check-id/discovery/c", "alive/web/web-1/c", "node/n",
    "says/web/web-1/c",
]  # fmt: skip
READS = [
    "agent/services", "agent/service/web-1", "agent/checks", "agent/health/service/name/web", "catalog/services",
    "catalog/service/web", "catalog/nodes", "catalog/node/n", "catalog/node-services/n", "health/service/web",
    "health/checks/web", "health/node/n", "health/state/any",
]  # fmt: skip
WRITES = ["check/pass/c", "check/deregister/c", "service/maintenance/web-1?enable=true", "service/deregister/web-1"]


@pytest.mark.parametrize("key", KEYS)
async def test_invalid_record_under_any_key_is_ignored(
    client: Any, registry: Any, reaper: CheckReaper, key: str, caplog: Any
) -> None:
    """A value that is not UTF-8 or is nested deeply must not crash the reaper, which would stop every new leader."""
    for value in INVALID_VALUES:
        await add_checked(client)
        await client.request("PUT", PASS)
        await registry.write(Put(f"consul/{key}", value))  # as the API of an earlier release did
        await reaper.start_term()
        assert await reaper.try_work()
        for path in READS:
            response = await client.request("GET", f"/v1/{path}")
            reports_health = path.startswith("agent/health")  # these endpoints report health as 429 or 503
            assert response.status < 500 or reports_health, (path, value, response.body)
        for path in WRITES:
            response = await client.request("PUT", f"/v1/agent/{path}")
            assert response.status < 500, (path, value, response.body)
        await client.request("PUT", "/v1/catalog/deregister", {"Node": "n"})
        for entry in own_keys.TABLE:
            await registry.write(Delete(entry.prefix, prefix=True))
    assert "internal error" not in caplog.text


async def test_atomic_registration_is_not_reconciled_again(client: Any, reaper: CheckReaper) -> None:
    await client.register_consul(Name="first")  # this also registers the agent
    assert await reaper.try_work()
    await add_checked(client, Status="passing")
    assert reaper._due == {core_keys.key(catalog_names.CHECKS, "web", "web-1", "c"): False}


async def test_new_port_is_reconciled_only_if_it_comes_from_the_native_api(client: Any, reaper: CheckReaper) -> None:
    await client.register_consul(ID="web-1", Address="10.0.0.7", Port=80)
    assert await reaper.try_work()
    await client.register_consul(ID="web-1", Address="10.0.0.7", Port=81)
    assert not reaper._due
    await client.request("PUT", f"{NATIVE}/web-1", {"address": "10.0.0.7", "ports": {"http": 82}})
    assert list(reaper._due) == [core_keys.key(catalog_names.SERVICES, "web", "web-1")]


async def test_instance_without_its_node_is_converted_once_writes_resume(client, registry, reaper):
    """Old data opens below the floor, and the leader scans it before it has raised the level."""
    node = {**ROUTER, "NodeMeta": {"rack": "7"}, "Locality": {"Region": "eu", "Zone": "a"}}
    await client.request("PUT", "/v1/catalog/register", {**node, "Service": {"Service": "dns", "Address": "192.0.2.1"}})
    [converted] = [record.spec for record in registry.store.all_instances()]
    assert (converted.node, converted.locality) == ("router", "eu/a")
    registry.register(replace(converted, node="", locality="", inherits_locality=False))

    registry.level, registry.failure = feature_levels.EXACT, errors.NotApplied("the level is below the floor")
    await reaper.start_term()
    assert not await reaper.try_work()
    registry.level, registry.failure = feature_levels.FLOOR, None
    assert await reaper.try_work()

    assert [record.spec for record in registry.store.all_instances()] == [converted]
