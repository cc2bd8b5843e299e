"""The condition of a host that has lost an address."""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from discovery.base.command import Register
from discovery.base.model import Instance
from discovery.base.reserved_keys.agents import AgentInfo
from discovery.cluster.store import Store
from discovery.daemon.frontend import own_addresses
from harness.api.registry import MemoryRegistry
from harness.cluster.pressure import descriptor_limit
from harness.waiting import until

AGENT = AgentInfo("h4", "10.0.0.4")


@pytest.fixture
def interfaces(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    addresses: set[str] = set()
    monkeypatch.setattr(own_addresses.host, "has_address", addresses.__contains__)
    monkeypatch.setattr(own_addresses, "INTERVAL_S", 0.001)
    return addresses


@contextlib.asynccontextmanager
async def watching(folder: Path) -> AsyncIterator[own_addresses.AddressWatch]:
    watch = own_addresses.AddressWatch(folder, lambda: AGENT, Store, lambda: False)
    task = asyncio.create_task(watch.run())
    await asyncio.sleep(0)
    yield watch
    task.cancel()


async def test_address_that_the_host_never_had_is_not_lost(tmp_path: Path, interfaces: set[str]) -> None:
    async with watching(tmp_path) as watch:
        assert list(watch.conditions()) == []


async def test_address_that_was_lost_while_the_agent_was_down_is_reported(tmp_path: Path, interfaces: set[str]) -> None:
    interfaces.add(AGENT.address)
    async with watching(tmp_path):
        await until(lambda: own_addresses.read(tmp_path))
    interfaces.clear()
    async with watching(tmp_path) as watch:
        [condition] = watch.conditions()
        assert "set-address" in condition.remedy
        interfaces.add(AGENT.address)
        await until(lambda: not list(watch.conditions()))


async def test_lack_of_descriptors_is_no_proof_of_a_lost_address(tmp_path: Path, interfaces: set[str]) -> None:
    (tmp_path / own_addresses.FILE).write_text(AGENT.address)
    watch = own_addresses.AddressWatch(tmp_path, lambda: AGENT, Store, lambda: False)

    with descriptor_limit([os.getpid()]):  # the probe for the address fails, because it needs a socket
        task = asyncio.create_task(watch.run())
        await asyncio.sleep(0)
    task.cancel()

    assert list(watch.conditions()) == []


async def test_address_that_is_noted_during_a_write_is_saved_at_once(tmp_path, interfaces, monkeypatch) -> None:
    monkeypatch.setattr(own_addresses, "INTERVAL_S", 3600)
    interfaces |= {AGENT.address, "10.0.0.9"}
    async with watching(tmp_path) as watch:
        watch.note("10.0.0.9")
        await until(lambda: own_addresses.read(tmp_path) == [AGENT.address, "10.0.0.9"])


async def test_loopback_address_is_not_remembered(tmp_path: Path, interfaces: set[str]) -> None:
    interfaces |= {"127.0.0.1", "10.0.0.9"}
    async with watching(tmp_path) as watch:
        watch.note("127.0.0.1")
        watch.note("10.0.0.9")
        await until(lambda: "10.0.0.9" in own_addresses.read(tmp_path))
    assert "127.0.0.1" not in own_addresses.read(tmp_path)


@pytest.mark.parametrize(
    ("fields", "is_reported"),
    [({"host": "h4"}, True), ({"host": "h5"}, False), ({"host": "h4", "follows_host": True}, False)],
)
async def test_instance_that_keeps_a_lost_address_is_reported(fields: dict[str, Any], is_reported: bool) -> None:
    registry = MemoryRegistry()
    spec = Instance("default", "web", "a", ("10.0.0.3",), **fields)
    await registry.write(Register(spec, False, None, True, 0, 0, 0))
    assert bool(own_addresses.diagnose(AGENT, ["10.0.0.3"], registry.store)) == is_reported
