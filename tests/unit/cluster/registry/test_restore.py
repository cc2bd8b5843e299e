"""A restore on real Raft members switches every node, its workers and the lease clocks in one step."""

import asyncio

import pytest

from discovery.base.command import Grant, Meta, Put, Stage, StartHistory, Switch, encode
from discovery.base.errors import Conflict
from discovery.cluster.store import Store
from discovery.cluster.store.apply.restore import STEP
from discovery.cluster.store.snapshot import backup
from harness.commands import leased
from harness.waiting import until


@pytest.fixture
def saved():
    """Return a state to restore: two instances, a key on one of their leases, and an empty lease."""
    store = Store()
    commands = [
        StartHistory("old"),
        leased("a", 1_000, new_lease=7),
        leased("b", 60_000, new_lease=8),
        Put("k", b"v", 8),
        Grant(9, 1_000),
    ]
    for index, command in enumerate(commands):
        store.apply(encode(command), Meta(index, 1, 1))
    return store


def parts_of(store):
    snapshot = store.snapshot()
    head = backup.header(snapshot, version="1", node="n1", zone="z", time_ms=1)
    reader = backup.Reader()
    return [frame for chunk in backup.write(snapshot, head) for frame in reader.push(chunk)]


async def restore(node, store):
    parts = parts_of(store)
    for position, part in enumerate(parts):
        await node.registry.write(Stage(1, position, part))
    return await node.registry.write(Switch(1, len(parts), "new", store.revision, store.serial))


async def test_restore_switches_every_node(start_members, saved, followers):
    nodes = await start_members(3)
    result = await restore(followers(nodes)[0], saved)
    assert result.revision == saved.revision + STEP
    await until(lambda: all(node.registry.store.history == "new" for node in nodes))
    assert len({node.registry.store.digest() for node in nodes}) == 1
    assert [node.registry.store.key("k").value for node in nodes] == [b"v"] * 3
    assert (await nodes[2].registry.write(Put("k", b"w"))).revision == result.revision + 1


async def test_restored_leases_start_with_full_ttl(member, saved):
    begin = asyncio.get_running_loop().time()
    await restore(member, saved)
    left = await member.registry.remaining([7, 8, 9])
    assert 900 < left[7] <= 1_000
    assert 59_000 < left[8] <= 60_000
    assert (await member.registry.heartbeat([("default", "web", "b", 8)])).renewed == 1
    await until(lambda: list(member.registry.store.instance_ids("default", "web")) == ["b"])
    assert asyncio.get_running_loop().time() - begin >= 1.0
    assert member.registry.store.lease(9) is None


async def test_restore_sends_workers_full_copy_and_waits_for_them(member, saved, worker):
    dns_worker = await worker(member)
    await until(lambda: dns_worker.history == member.registry.store.history)
    result = await restore(member, saved)
    assert await member.registry.visible(result) == (True, [])
    assert (dns_worker.history, dns_worker.revision, dns_worker.ids) == ("new", result.revision, {"a", "b"})


async def test_write_during_staging_fails_restore(member, saved):
    parts = parts_of(saved)
    for position, part in enumerate(parts):
        await member.registry.write(Stage(1, position, part))
    await member.registry.write(Put("mine", b"1"))
    with pytest.raises(Conflict, match="not empty"):
        await member.registry.write(Switch(1, len(parts), "new", saved.revision, saved.serial))
    assert member.registry.store.key("mine").value == b"1"
    assert member.registry.store.history == "h-n1"
