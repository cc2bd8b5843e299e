"""What expires, and what stands where anybody may write: no key makes the node fail, no moment loses what is due."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any
from urllib.parse import quote

import pytest

from discovery import errors
from discovery.api.consul.backend.check_reaper import BATCH_SIZE, CheckReaper
from discovery.api.consul.protocol import names
from discovery.command import Batch, Deregister, Evict, Register, SetStatus, Txn, encode
from discovery.core import feature_levels

pytestmark = pytest.mark.usefixtures("level")

NATIVE = "/api/v1/namespaces/default/services/web/instances"
PASS = "/v1/agent/check/pass/c"


@pytest.fixture
def now() -> list[float]:
    return [100.0]


@pytest.fixture
def warden(registry: Any, now: list[float]) -> CheckReaper:
    registry.lead = SimpleNamespace(ready=True, term=1)
    return CheckReaper(registry, lambda: now[0])


async def register(client: Any, id: str = "web-1", check: str = "c", **more: Any) -> None:
    body = {"Name": "web", "ID": id, "Address": "10.0.0.7", "Check": {"CheckID": check, "TTL": "10s", **more}}
    assert (await client.ask("PUT", "/v1/agent/service/register", body)).status == 200


async def status(client: Any, id: str = "web-1") -> Any:
    return (await client.ask("GET", f"{NATIVE}/{id}")).json["status"]


async def checks(client: Any) -> dict[str, str]:
    return {id: one["Status"] for id, one in (await client.ask("GET", "/v1/agent/checks")).json.items()}


def expire(registry: Any) -> None:
    """Let all leases end at once."""
    leases = tuple((lease.id, lease.version, None) for lease in registry.store.leases())
    registry._apply(encode(Evict(1, leases)))


def interrupt(registry: Any, kind: type, act: Any) -> None:
    """Let ``act`` come in between, just before the first batch or command of a kind."""
    write = registry.write
    done: list[int] = []

    async def interrupted(command: Any, **more: Any) -> Any:
        if isinstance(command, kind | Batch) and not done:
            done.append(1)
            await act()
        return await write(command, **more)

    registry.write = interrupted


async def test_what_expired_is_critical_and_out_of_dns_until_it_is_passed(
    client: Any, registry: Any, warden: CheckReaper
) -> None:
    await register(client)
    await client.ask("PUT", PASS)
    expire(registry)
    assert await warden._process_due()
    assert (await checks(client), await status(client)) == ({"c": "critical"}, "not_ready")
    await client.ask("PUT", PASS)
    assert await warden._process_due()
    assert (await checks(client), await status(client)) == ({"c": "passing"}, "ready")


async def test_what_is_due_is_judged_again_when_a_write_failed(client: Any, registry: Any, warden: CheckReaper) -> None:
    await register(client)
    await client.ask("PUT", PASS)
    assert await warden._process_due()
    expire(registry)

    async def no_leader() -> None:
        raise errors.NotApplied("no leader")

    interrupt(registry, SetStatus, no_leader)  # the check is critical, its service is not out yet
    assert not await warden._process_due()
    assert await status(client) == "ready"
    assert await warden._process_due()
    assert await status(client) == "not_ready"


async def test_what_changes_while_it_is_judged_is_judged_again(client: Any, registry: Any, warden: CheckReaper) -> None:
    await register(client)
    await client.ask("PUT", PASS)
    expire(registry)

    async def passed_and_gone() -> None:
        await client.ask("PUT", PASS)
        expire(registry)

    interrupt(registry, SetStatus, passed_and_gone)
    while warden._due:
        assert await warden._process_due()
    assert (await checks(client), await status(client)) == ({"c": "critical"}, "not_ready")


async def test_a_removal_that_failed_is_tried_again(
    client: Any, registry: Any, warden: CheckReaper, now: list[float]
) -> None:
    await register(client, DeregisterCriticalServiceAfter="5s")
    assert await warden._process_due()
    now[0] += 4.9
    assert await warden._process_due()
    assert await status(client) == "not_ready"

    async def no_leader() -> None:
        raise errors.NotApplied("no leader")

    interrupt(registry, Deregister, no_leader)
    now[0] += 0.2
    assert not await warden._process_due()
    assert await warden._process_due()
    assert (await client.ask("GET", f"{NATIVE}/web-1")).status == 404


@pytest.mark.parametrize(
    ("level", "before", "answer"),
    [(feature_levels.EXACT, Txn, 200), (feature_levels.EXACT, Deregister, 404), (feature_levels.ATOMIC, Batch, 200)],
    indirect=["level"],
)
async def test_a_pass_that_is_taken_saves_its_service_at_the_last_moment(
    client: Any, registry: Any, warden: CheckReaper, now: list[float], before: type, answer: int
) -> None:
    await register(client, DeregisterCriticalServiceAfter="5s")
    assert await warden._process_due()
    now[0] += 5
    told = []

    async def passed() -> None:
        told.append((await client.ask("PUT", PASS)).status)

    interrupt(registry, before, passed)
    for _ in range(2):
        assert await warden._process_due()
    assert told == [answer]
    assert (await client.ask("GET", f"{NATIVE}/web-1")).status == answer
    assert (await client.ask("PUT", PASS)).status == answer


DRAINED = {"status": "draining"}


async def test_who_is_drained_stays_so_whatever_his_checks_say(client: Any, registry: Any, warden: CheckReaper) -> None:
    await register(client)
    await client.ask("PUT", PASS)
    assert (await client.ask("PUT", f"{NATIVE}/web-1/status", DRAINED)).status == 200
    for act in (PASS, "/v1/agent/check/warn/c", "/v1/agent/check/fail/c", PASS):
        await client.ask("PUT", act)
        assert await warden._process_due()
        assert await status(client) == "draining"
    await register(client)
    await warden._start_term(2)
    assert await warden._process_due()
    assert await status(client) == "draining"
    assert (await client.ask("GET", "/v1/health/service/web?passing")).json == []


@pytest.mark.parametrize(("last", "after"), [("fail", "not_ready"), ("pass", "ready")])
async def test_who_is_called_ready_again_is_what_his_checks_say(
    client: Any, registry: Any, warden: CheckReaper, last: str, after: str
) -> None:
    await register(client)
    await client.ask("PUT", f"{NATIVE}/web-1/status", DRAINED)
    await client.ask("PUT", f"/v1/agent/check/{last}/c")
    await client.ask("PUT", f"{NATIVE}/web-1/status", {"status": "ready"})
    assert await warden._process_due()
    assert await status(client) == after


OF_NODE = {"Node": "router", "Address": "192.0.2.1"}
BAD = {"CheckID": "ping", "Name": "ping", "Status": "critical"}


@pytest.mark.parametrize("level", [feature_levels.EXACT], indirect=True)
@pytest.mark.parametrize("elected", [False, True])
@pytest.mark.parametrize("lost", [False, True])
async def test_a_check_of_a_node_that_came_or_went_half_way_is_made_good(
    client: Any, registry: Any, warden: CheckReaper, lost: bool, elected: bool
) -> None:
    """Whoever told of it, or took it away, fails before the services of the node are in step."""
    name = names.instance_id("router", "dns1")
    service = {"Service": "dns", "ID": "dns1", "Port": 53}
    assert (await client.ask("PUT", "/v1/catalog/register", {**OF_NODE, "Service": service})).status == 200
    if lost:
        await client.ask("PUT", "/v1/catalog/register", {**OF_NODE, "Check": BAD})
    assert await warden._process_due()

    async def dies() -> None:
        raise errors.NotApplied("no leader")

    interrupt(registry, SetStatus, dies)
    path = "deregister" if lost else "register"
    body = {"Node": "router", "CheckID": "ping"} if lost else {**OF_NODE, "Check": BAD}
    assert (await client.ask("PUT", f"/v1/catalog/{path}", body)).status == 500
    if elected:
        warden._due.clear()
        await warden._start_term(2)
    assert await warden._process_due()
    there = (await client.ask("GET", f"/api/v1/namespaces/default/services/dns/instances/{name}")).json
    assert there["status"] == ("ready" if lost else "not_ready")


async def test_what_warns_has_the_weight_for_it(client: Any, registry: Any) -> None:
    await register(client, Status="passing")
    body = {"Name": "web", "ID": "web-1", "Address": "10.0.0.7", "Weights": {"Passing": 10, "Warning": 2}}
    check = {"CheckID": "c", "TTL": "10s", "Status": "passing"}
    await client.ask("PUT", "/v1/agent/service/register", {**body, "Check": check})
    for act, weight in (("warn", 2), ("pass", 10)):
        await client.ask("PUT", f"/v1/agent/check/{act}/c")
        assert (await client.ask("GET", f"{NATIVE}/web-1")).json["weight"] == weight


async def test_who_registers_while_a_pass_comes_in_does_not_undo_it(client: Any, registry: Any) -> None:
    await register(client)

    async def passed() -> None:
        await client.ask("PUT", PASS)

    interrupt(registry, Register, passed)
    moved = {"Name": "web", "ID": "web-1", "Address": "10.0.0.8", "Check": {"CheckID": "c", "TTL": "10s"}}
    assert (await client.ask("PUT", "/v1/agent/service/register", moved)).status == 200
    assert (await checks(client), await status(client)) == ({"c": "passing"}, "ready")


async def test_who_registers_while_a_check_fails_does_not_revive_it(client: Any, registry: Any) -> None:
    await register(client, Status="passing")

    async def failed() -> None:
        await client.ask("PUT", "/v1/agent/check/fail/c")

    interrupt(registry, Txn, failed)
    await register(client, Notes="other")
    assert (await checks(client), await status(client)) == ({"c": "critical"}, "not_ready")


@pytest.mark.parametrize("level", [feature_levels.EXACT], indirect=True)
async def test_who_settles_late_sees_what_was_told_meanwhile(client: Any, registry: Any) -> None:
    await register(client)
    await client.ask("PUT", PASS)

    async def passed() -> None:
        await client.ask("PUT", PASS)

    interrupt(registry, SetStatus, passed)
    await client.ask("PUT", "/v1/agent/check/fail/c")
    assert (await checks(client), await status(client)) == ({"c": "passing"}, "ready")


async def test_an_id_of_a_check_is_one_check_wherever_it_was_before(client: Any, registry: Any) -> None:
    await register(client)
    await register(client, "web-2", "c")
    assert await checks(client) == {"c": "critical"}
    assert (await status(client), await status(client, "web-2")) == ("ready", "not_ready")


async def test_many_that_expire_leave_turns_to_others(client: Any, registry: Any, warden: CheckReaper) -> None:
    for number in range(4 * BATCH_SIZE):
        await register(client, f"web-{number}", f"c{number}", Status="passing")
    turns = []

    async def count() -> None:
        while True:
            turns.append(1)
            await asyncio.sleep(0)

    other = asyncio.create_task(count())
    await warden._start_term(1)
    assert await warden._process_due()
    other.cancel()
    assert len(turns) >= 4


HOSTILE = [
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
    "service-id/web-1", "service/web/web-1", "service/web/web-2", "check/web/web-1/c", "check//n/c", "check/x",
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
async def test_whatever_stands_in_a_key_is_passed_over(
    client: Any, registry: Any, warden: CheckReaper, key: str, caplog: Any
) -> None:
    for value in HOSTILE:
        await register(client)
        await client.ask("PUT", PASS)
        assert (await client.ask("PUT", f"/api/v1/kv/consul/{quote(key)}", value)).status == 200
        await warden._start_term(1)
        assert await warden._process_due()
        for path in READS:
            answer = await client.ask("GET", f"/v1/{path}")
            told = path.startswith("agent/health")  # says by 429 and 503 how a service is
            assert answer.status < 500 or told, (path, value, answer.body)
        for path in WRITES:
            answer = await client.ask("PUT", f"/v1/agent/{path}")
            assert answer.status < 500, (path, value, answer.body)
        await client.ask("PUT", "/v1/catalog/deregister", {"Node": "n"})
        await client.ask("DELETE", "/api/v1/kv/consul/?prefix=true")
    assert "defect" not in caplog.text
