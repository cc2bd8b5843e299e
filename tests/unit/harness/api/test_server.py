"""The API server that tests run in their own event loop."""

import asyncio
import select
import socket

import pytest

from harness.api.registry import MemoryRegistry
from harness.api.server import serving
from harness.waiting import until


def is_closed_by_peer(client):
    readable, _, _ = select.select([client], [], [], 0)
    return client in readable


@pytest.mark.parametrize("turns", range(5))
async def test_connection_that_arrives_during_the_stop_is_closed(turns):
    with socket.socket() as client:
        async with serving(MemoryRegistry()) as api:
            client.connect(("127.0.0.1", api.port))
            for _ in range(turns):
                await asyncio.sleep(0)

        await until(lambda: is_closed_by_peer(client), timeout_s=10)
