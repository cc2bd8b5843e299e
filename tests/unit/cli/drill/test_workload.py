"""The drill's instances against the real API."""

import asyncio

import aiohttp
import pytest

from discovery.cli.drill import workload
from harness.api.registry import MemoryRegistry
from harness.api.server import serving
from harness.cluster.nodes import free_port


async def test_instances_register_although_connecting_is_slow() -> None:
    """All instances connect at once, and their TLS handshakes take long on a small host."""

    async def shake_hands(*_: object) -> None:
        await asyncio.sleep(workload.TIMEOUT.connect + 0.2)

    slow = aiohttp.TraceConfig()
    slow.on_connection_create_start.append(shake_hands)
    registry = MemoryRegistry()
    async with serving(registry) as api, aiohttp.ClientSession(trace_configs=[slow]) as session:
        await workload.Instances([f"http://127.0.0.1:{api.port}"], count=1).register(session)

    assert list(registry.store.instances("default", "svc0")) == ["i0"]


async def test_failed_registration_names_the_node_that_did_not_respond() -> None:
    url = f"http://127.0.0.1:{free_port()}"

    async with aiohttp.ClientSession() as session:
        with pytest.raises(RuntimeError, match=f"{url} did not respond"):
            await workload.Instances([url], count=1).register(session)
