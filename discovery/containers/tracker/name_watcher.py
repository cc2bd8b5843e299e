"""Follow the project names of one engine. They also come from stopped and unlabeled containers."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from discovery.containers.model import host_names, private_projects, project_names
from discovery.containers.model.container import Container
from discovery.containers.model.desired import Options
from discovery.containers.model.host_names import EngineProjects, HostNames
from discovery.containers.tracker.engine import Engine, EngineUnavailable, Event
from discovery.system.tasks import wait_for_event
from discovery.traffic.projects import ContainerService

REMOVED_S: Final = 60.0  # how long a removed container keeps its names for a successor
RETRY_S: Final = 5.0
PAUSE_S: Final = 0.05  # between two updates, because events come in bursts
_ACTIONS: Final = frozenset(
    {"create", "start", "die", "died", "rename", "destroy", "remove"}
    | {"network connect", "network disconnect", "network destroy", "network remove"}
)


class NameBoard:
    """The names of all engines, as the daemon is told them. An engine that is down keeps its last ones."""

    def __init__(self, saved: HostNames, send: Callable[[HostNames], None]) -> None:
        self.names = saved
        self._send = send

    def update(self, url: str, projects: EngineProjects, project_names: dict[str, list[str]]) -> None:
        """Replace the names of an engine."""
        names = HostNames(self.names.projects | {url: projects}, self.names.project_names | {url: project_names})
        if names != self.names:
            self.names = names
            self._send(names)


class NameWatcher:
    """The names of one engine.

    Args:
        has_rules: returns whether a container's calls would pass. Its first lookup waits until it is reported.
    """

    def __init__(self, board: NameBoard, options: Options, has_rules: Callable[[Container], bool]) -> None:
        self._board = board
        self._has_rules = has_rules
        self._options = options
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

    def wake(self) -> None:
        """Look again which containers have their rules."""
        self._wake.set()

    async def run(self, engine: Engine, *, is_podman: bool) -> None:
        """Keep the names current during one connection to the engine. Raises :class:`EngineUnavailable`."""
        listed = await engine.list_containers()
        self._outdated.update(self._containers, (entry.id for entry in listed))
        # A saved name may belong to a container that was removed just before this process started.
        inherited = self._board.names.project_names.get(engine.url, {})
        inherited_services = self._board.names.services([engine.url])
        subnets: Mapping[str, Iterable[str]] | None = None
        while True:
            self._wake.clear()
            if self._outdated:
                subnets = None
            for id in list(self._outdated):
                await self._inspect(engine, id)
            self._forget_removed()

            if subnets is None:
                subnets = await self._subnets(engine)
            containers = self._containers.values()
            names = project_names.callers_by_name(containers, subnets, self._options, is_podman=is_podman)
            if time.monotonic() - self._started_at >= REMOVED_S:
                inherited, inherited_services = {}, ()
            for name, callers in inherited.items():
                names[name] = sorted({*callers, *names.get(name, ())})
            projects = self._describe_projects(subnets, inherited_services, is_podman=is_podman)
            self._board.update(engine.url, projects, names)

            await asyncio.sleep(PAUSE_S)
            has_pending_work = self._outdated or self._removed_at or inherited or inherited_services
            if not await wait_for_event(self._wake, RETRY_S if has_pending_work else REMOVED_S):
                subnets = None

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
        if not self._options.sources.private_projects:
            return EngineProjects()
        services = list(inherited)
        for container in self._containers.values():
            services += private_projects.services_of(container, self._options)
        running = [each for id, each in self._containers.items() if each.alive and id not in self._removed_at]
        callers = private_projects.callers_of(list(filter(self._has_rules, running)), subnets, is_podman=is_podman)
        return EngineProjects(host_names.merged(services), callers)
