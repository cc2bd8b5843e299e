"""``?visible=cluster`` for writes that do not affect DNS waits for other nodes to apply them, not for workers."""

import asyncio

import pytest

from discovery.base.command import Delete, Grant, Put, Txn
from discovery.base.errors import RegistryError
from harness.waiting import until

WRITES = {
    "key": Put("k", b"1"),
    "nothing deleted": Delete("k"),
    "transaction": Txn((), (Put("k", b"1"),), ()),
    "lease": Grant(5, 10_000),
}


@pytest.mark.parametrize("name", WRITES)
async def test_non_dns_write_waits_for_nodes_but_not_workers(start_members, worker, name):
    nodes = await start_members(3)
    silent = await worker(nodes[1])
    await until(silent.has_copy)
    silent.silent = True
    result = await nodes[0].registry.write(WRITES[name])
    assert await nodes[0].registry.visible(result, cluster=True) == (True, [])
    assert {node.registry.store.revision for node in nodes} == {result.revision}


async def test_lagging_node_is_awaited_then_reported(start_members):
    nodes = await start_members(3)
    result = await nodes[0].registry.write(WRITES["key"])
    ahead = type(result)(result.revision + 1, True)
    asyncio.get_running_loop().call_later(0.05, lambda: asyncio.ensure_future(nodes[0].registry.write(Put("k2", b"2"))))
    assert await nodes[0].registry.visible(ahead, cluster=True) == (True, [])
    never = type(result)(result.revision + 9, True)
    assert await nodes[0].registry.visible(never, cluster=True) == (True, ["n2", "n3"])


@pytest.mark.parametrize("payload", [b"", b"\xc1", b"\x01", b"\x91\x01", b"\x92\x01\xa1x"])
async def test_malformed_visibility_request_is_rejected(member, payload):
    with pytest.raises(RegistryError):
        await member.registry._handle_visible("n2", payload)
