"""The source of a sync outlives all the nodes that it was configured with."""

import asyncio
import contextlib

import pytest

from discovery.integrations.syncs.cluster.remote import Remote
from harness.api.changing_nodes import changing_nodes


@pytest.fixture
async def nodes(monkeypatch):
    async with changing_nodes(monkeypatch) as nodes:
        yield nodes


async def test_source_of_a_sync(nodes):
    async def probe():
        while True:
            with contextlib.suppress(Exception):
                await asyncio.to_thread(remote.select, "default", remote.urls)
            await asyncio.sleep(0.05)

    remote = Remote([nodes.first], nodes.reader)
    probing = asyncio.create_task(probe())
    await nodes.replace_all(remote.servers)
    probing.cancel()
    assert (await asyncio.to_thread(remote.select, "default", remote.urls)).url in nodes.running
