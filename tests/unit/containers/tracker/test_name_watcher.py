"""The names that outlast their containers."""

import asyncio

import pytest

from discovery.containers.model.desired import Options
from discovery.containers.model.host_names import HostNames
from discovery.containers.tracker import name_watcher
from discovery.containers.tracker.inventory import Inventory
from discovery.containers.tracker.tasks import TrackerTasks
from discovery.containers.tracker.telemetry import Telemetry
from harness.containers.samples import ID, inspection
from harness.fakes.container_engine import FakeEngine
from harness.waiting import until

SUBNETS = ["172.19.0.0/16"]


@pytest.fixture
async def fake(tmp_path):
    async with FakeEngine(tmp_path / "engine.sock") as fake:
        fake.overrides["/networks"] = [{"Name": "shop", "IPAM": {"Config": [{"Subnet": SUBNETS[0]}]}}]
        yield fake


async def test_name_of_a_removed_container_outlasts_it_and_a_restart_but_not_forever(fake, monkeypatch):
    monkeypatch.setattr(name_watcher, "RETRY_S", 0.01)
    fake.containers[ID] = inspection(Name="db", NetworkSettings={"Networks": {"shop": {"IPAddress": "172.19.0.2"}}})
    sent = []
    board = name_watcher.NameBoard(HostNames(project_names={fake.url: {"redis": SUBNETS}}), sent.append)
    options = Options("h1")
    tasks = TrackerTasks()
    inventory = Inventory(fake.url, options.sources, Telemetry(), tasks, follows_all=True)
    watcher = name_watcher.NameWatcher(inventory, board, options, lambda container: True)
    running = asyncio.gather(inventory.run(), watcher.run())

    await until(lambda: sent)
    del fake.containers[ID]
    await fake.emit("destroy", ID)
    await until(lambda: watcher._removed_at)
    assert [names.project_names[fake.url] for names in sent] == [{"db": SUBNETS, "redis": SUBNETS}]

    monkeypatch.setattr(name_watcher, "REMOVED_S", 0)
    await until(lambda: board.names.project_names[fake.url] == {})
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    tasks.close()
