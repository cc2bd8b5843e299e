"""The tracker's advice about the DNS options of containers."""

import asyncio

import pytest

from discovery.containers.tracker import resolver_watcher
from discovery.containers.tracker.engine import Engine
from discovery.containers.tracker.resolver_watcher import ResolverWatcher
from harness.containers.samples import inspection
from harness.fakes.container_engine import FakeEngine
from harness.waiting import until

OWN = "10.0.0.2"


@pytest.fixture
async def fake(tmp_path, monkeypatch):
    monkeypatch.setattr(resolver_watcher, "SETTLE_S", 0)
    async with FakeEngine(tmp_path / "engine.sock") as fake:
        yield fake


async def test_options_are_judged_without_reading_a_containers_files(fake):
    options = {"plain": {}, "own": {"Dns": [OWN]}, "other": {"Dns": ["192.0.2.1"]}, "search": {"DnsSearch": ["test"]}}
    for name, host_config in options.items():
        fake.containers[name] = inspection(Id=name, Name=name, HostConfig=host_config)
    watcher = ResolverWatcher([f"{OWN}:53"], OWN)

    async with Engine(fake.url) as engine:
        await engine.version()
        task = asyncio.create_task(watcher.run(engine, is_podman=False))
        await until(lambda: all(f"/containers/{name}/json" in fake.requests for name in options))
        await until(lambda: len(list(watcher.flaws())) == 2)
        task.cancel()

    assert dict(watcher.flaws()) == {"other": "servers", "search": "search"}
