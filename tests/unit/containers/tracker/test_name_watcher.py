"""The names that a restarted tracker saves."""

import asyncio

from discovery.containers.model import address, project_names_file, projects_file
from discovery.containers.model.desired import Options
from discovery.containers.model.projects_file import EngineProjects, HostProjects
from discovery.containers.tracker import name_watcher
from discovery.system.state_file import StateFile
from discovery.traffic.projects import CallerGroup, ContainerService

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


async def test_name_of_a_removed_container_outlasts_a_restart_but_not_forever(tmp_path, monkeypatch):
    monkeypatch.setattr(name_watcher, "RETRY_S", 0.01)
    engine = EmptyEngine()
    project_names_file.update(tmp_path, engine.url, SAVED)
    changed = asyncio.Event()
    watcher = name_watcher.NameWatcher(tmp_path, Options("h1", address.Options()), changed.set)

    task = asyncio.create_task(watcher.run(engine, is_podman=False))
    await engine.was_read.wait()
    assert project_names_file.read(tmp_path)[engine.url] == SAVED

    monkeypatch.setattr(name_watcher, "REMOVED_S", 0)
    await changed.wait()
    assert project_names_file.read(tmp_path)[engine.url] == {}
    task.cancel()


def test_restarted_tracker_keeps_the_services_but_not_the_callers(tmp_path):
    services = (ContainerService("shop", "db", True),)
    name_watcher.ProjectsFile(tmp_path).update(
        EmptyEngine.url, EngineProjects(services, {"172.18.0.2": CallerGroup("shop")})
    )

    name_watcher.ProjectsFile(tmp_path)

    saved = StateFile(tmp_path / projects_file.FILE, HostProjects()).value
    assert saved.by_engine == {EmptyEngine.url: EngineProjects(services)}
