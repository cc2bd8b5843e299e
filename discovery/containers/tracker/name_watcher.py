"""Follow the project names of one engine. They also come from stopped and unlabeled containers."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from discovery.containers.model import private_projects, project_names, project_names_file, projects_file
from discovery.containers.model.container import Container
from discovery.containers.model.desired import Options
from discovery.containers.model.projects_file import EngineProjects, HostProjects
from discovery.containers.tracker.engine import Engine, EngineUnavailable, Event
from discovery.system.state_file import StateFile
from discovery.system.tasks import wait_for_event
from discovery.traffic.projects import ContainerService

logger: Final = logging.getLogger(__name__)

REMOVED_S: Final = 60.0  # how long a removed container keeps its names for a successor
RETRY_S: Final = 5.0
PAUSE_S: Final = 0.05  # between two updates, because events come in bursts
_ACTIONS: Final = frozenset(
    {"create", "start", "die", "died", "rename", "destroy", "remove"}
    | {"network connect", "network disconnect", "network destroy", "network remove"}
)


class ProjectsFile:
    """The writer of :data:`discovery.containers.model.projects_file.FILE`."""

    def __init__(self, data_dir: str) -> None:
        self._file = StateFile(Path(data_dir, projects_file.FILE), HostProjects())
        # Other containers may have got the saved addresses while no tracker ran.
        saved = {url: replace(each, callers={}) for url, each in self._file.value.by_engine.items()}
        with contextlib.suppress(OSError):  # the next update reports it
            self._file.save(HostProjects(saved), durable=False)

    def services(self, url: str) -> tuple[ContainerService, ...]:
        """Return the saved services of an engine."""
        return self._file.value.services([url])

    def update(self, url: str, projects: EngineProjects) -> bool:
        """Save the projects of an engine, and return whether they have changed. Raises OSError."""
        before = self._file.value
        self._file.save(HostProjects(before.by_engine | {url: projects}), durable=False)
        return self._file.value != before


class NameWatcher:
    """The writer of one engine's part of :mod:`discovery.containers.model.project_names_file`, and of ``projects``."""

    def __init__(
        self, data_dir: str, options: Options, on_change: Callable[[], None], projects: ProjectsFile | None = None
    ) -> None:
        self._projects = projects
        self._data_dir = data_dir
        self._options = options
        self._on_change = on_change
        self._containers: dict[str, Container] = {}
        self._removed_at: dict[str, float] = {}
        self._outdated: set[str] = set()
        self._started_at = time.monotonic()
        self._wake = asyncio.Event()

    def on_event(self, event: Event) -> None:
        """Inspect a container again if its names may have changed."""
        if event.action in _ACTIONS:
            self._outdated.add(event.id)
            self._wake.set()

    async def run(self, engine: Engine, *, is_podman: bool) -> None:
        """Keep the file current during one connection to the engine. Raises :class:`EngineUnavailable`."""
        listed = await engine.list_containers()
        self._outdated.update(self._containers, (entry.id for entry in listed))
        # A saved name may belong to a container that was removed just before this process started.
        inherited = project_names_file.read(self._data_dir).get(engine.url, {})
        inherited_services = () if self._projects is None else self._projects.services(engine.url)
        while True:
            self._wake.clear()
            for id in list(self._outdated):
                await self._inspect(engine, id)
            self._forget_removed()

            subnets = await self._subnets(engine)
            containers = self._containers.values()
            names = project_names.callers_by_name(containers, subnets, self._options, is_podman=is_podman)
            if time.monotonic() - self._started_at >= REMOVED_S:
                inherited, inherited_services = {}, ()
            for name, callers in inherited.items():
                names[name] = sorted({*callers, *names.get(name, ())})
            self._save(engine.url, names, self._describe_projects(subnets, inherited_services, is_podman=is_podman))

            await asyncio.sleep(PAUSE_S)
            has_pending_work = self._outdated or self._removed_at or inherited or inherited_services
            await wait_for_event(self._wake, RETRY_S if has_pending_work else REMOVED_S)

    async def _inspect(self, engine: Engine, id: str) -> None:
        self._outdated.discard(id)
        try:
            container = await engine.inspect(id)
        except EngineUnavailable:
            self._outdated.add(id)
            await engine.ping()  # if the whole engine is gone, the saved names must stay
            return
        if container is not None:
            self._containers[id] = container
        elif id in self._containers:
            self._removed_at.setdefault(id, time.monotonic())

    def _forget_removed(self) -> None:
        for id, removed_at in list(self._removed_at.items()):
            if time.monotonic() - removed_at >= REMOVED_S:
                del self._containers[id], self._removed_at[id]

    async def _subnets(self, engine: Engine) -> Mapping[str, Iterable[str]]:
        try:
            networks = await engine.list_networks()
        except EngineUnavailable:
            await engine.ping()  # a socket proxy may allow only containers and events
            return project_names.subnets_in_use(self._containers.values())
        return {name: network.subnets for name, network in networks.items()}

    def _describe_projects(
        self, subnets: Mapping[str, Iterable[str]], inherited: Iterable[ContainerService], *, is_podman: bool
    ) -> EngineProjects:
        if self._projects is None:
            return EngineProjects()
        services = list(inherited)
        for container in self._containers.values():
            services += private_projects.services_of(container, self._options)
        running = [each for id, each in self._containers.items() if each.alive and id not in self._removed_at]
        callers = private_projects.callers_of(running, subnets, is_podman=is_podman)
        return EngineProjects(projects_file.merged(services), callers)

    def _save(self, url: str, names: dict[str, list[str]], projects: EngineProjects) -> None:
        try:
            if self._projects is not None and self._projects.update(url, projects):
                self._on_change()
            if project_names_file.update(self._data_dir, url, names):
                self._on_change()
        except OSError as error:
            logger.warning("cannot save the names of this host's projects, will retry: %s", error)
