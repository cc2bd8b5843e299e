"""The tracker's advice about the DNS options of containers."""

import asyncio

import pytest

from discovery.containers.model.selection import Sources
from discovery.containers.tracker.inventory import Inventory
from discovery.containers.tracker.resolver_watcher import ResolverWatcher
from discovery.containers.tracker.tasks import TrackerTasks
from discovery.containers.tracker.telemetry import Telemetry
from harness.containers.samples import inspection
from harness.fakes.container_engine import FakeEngine
from harness.waiting import until

OWN = "10.0.0.2"


@pytest.fixture
async def fake(tmp_path):
    async with FakeEngine(tmp_path / "engine.sock") as fake:
        yield fake


async def test_options_are_judged_without_reading_a_containers_files(fake):
    options = {"plain": {}, "own": {"Dns": [OWN]}, "other": {"Dns": ["192.0.2.1"]}, "search": {"DnsSearch": ["test"]}}
    for name, host_config in options.items():
        fake.containers[name] = inspection(Id=name, Name=name, HostConfig=host_config)
    tasks = TrackerTasks()
    inventory = Inventory(fake.url, Sources(), Telemetry(), tasks, follows_all=True)
    watcher = ResolverWatcher(inventory, tasks, [f"{OWN}:53"], OWN)

    task = asyncio.create_task(inventory.run())
    await until(lambda: inventory.is_complete and len(watcher.flaws()) == 2)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    tasks.close()

    assert dict(watcher.flaws()) == {"other": "servers", "search": "search"}
