"""The names that a restarted tracker reports."""

import asyncio

from discovery.containers.model import address
from discovery.containers.model.desired import Options
from discovery.containers.model.host_names import HostNames
from discovery.containers.tracker import name_watcher
from harness.waiting import until

SAVED = {"redis": ["172.19.0.0/16"]}


class EmptyEngine:
    url = "unix:///run/docker.sock"

    def __init__(self):
        self.was_read = asyncio.Event()

    async def list_containers(self):
        return []

    async def list_networks(self):
        self.was_read.set()
        return {}


async def test_name_of_a_removed_container_outlasts_a_restart_but_not_forever(monkeypatch):
    monkeypatch.setattr(name_watcher, "RETRY_S", 0.01)
    engine, sent = EmptyEngine(), []
    board = name_watcher.NameBoard(HostNames(project_names={engine.url: SAVED}), sent.append)
    watcher = name_watcher.NameWatcher(board, Options("h1", address.Options()), lambda container: True)

    task = asyncio.create_task(watcher.run(engine, is_podman=False))
    await engine.was_read.wait()
    assert sent[-1].project_names[engine.url] == SAVED

    monkeypatch.setattr(name_watcher, "REMOVED_S", 0)
    await until(lambda: sent[-1].project_names[engine.url] == {})
    task.cancel()
