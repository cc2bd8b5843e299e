"""The sessions of many failed hosts end in batches, between which the leader marks expired checks."""

import asyncio

import pytest

from discovery.base.command import Evict
from discovery.base.reserved_keys import catalog_names, core_keys
from discovery.cluster.catalog.check_reaper import CheckReaper

SESSIONS = 100


def expire(registry, ttl_ms):
    leases = tuple((lease.id, lease.version, None) for lease in registry.store.leases() if lease.ttl_ms == ttl_ms)
    registry.apply(Evict(1, leases))


@pytest.fixture
async def commits(client, registry):
    """Fail a host with many locks. Return a function that commits all waiting writes together, as Raft does."""
    registry.enable_agents()
    edge = await client.add_edge("e1", "10.0.0.7")
    service = {"Name": "web", "Address": "10.0.0.8", "Check": {"TTL": "60s", "Status": "passing"}}
    assert (await client.remote("10.0.0.8").request("PUT", "/v1/agent/service/register", service)).status == 200
    for number in range(SESSIONS):
        session = (await edge.request("PUT", "/v1/session/create", {})).json["ID"]
        assert (await edge.request("PUT", f"/v1/kv/k{number}?acquire={session}", b"")).json is True
    write, waiting = registry.write, []

    async def delayed(command, **options):
        waiting.append(committed := asyncio.Event())
        await committed.wait()
        return await write(command, **options)

    async def idle():
        for _ in range(100):
            await asyncio.sleep(0)

    async def commit():
        await idle()
        while waiting:
            waiting.pop().set()
        await idle()

    registry.write = delayed
    expire(registry, 12_000)
    task = asyncio.create_task(CheckReaper(registry).run())
    yield commit
    task.cancel()


async def test_many_sessions_end_in_a_few_commits(registry, commits):
    for _ in range(8):
        await commits()
    assert registry.store.keys(catalog_names.SESSIONS) == registry.store.keys(catalog_names.LOCKS) == []


async def test_expired_check_does_not_wait_for_all_sessions(registry, commits):
    while len(registry.store.keys(catalog_names.SESSIONS)) == SESSIONS:
        await commits()
    expire(registry, 60_000)
    for _ in range(2):
        await commits()
    [(_, check)] = registry.store.keys(core_keys.key(catalog_names.CHECKS, "web") + "/")
    assert b"TTL expired" in check.value
    assert registry.store.keys(catalog_names.SESSIONS)
