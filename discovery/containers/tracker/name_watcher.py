"""Follow the project names of one engine. They also come from stopped and unlabeled containers."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from discovery.containers.model import host_names, private_projects, project_names
from discovery.containers.model.container import Container, EngineNetwork
from discovery.containers.model.desired import Options
from discovery.containers.model.host_names import EngineProjects, HostNames
from discovery.containers.tracker.inventory import Inventory, Reader
from discovery.system.tasks import wait_for_event
from discovery.traffic.projects import ContainerService

REMOVED_S: Final = 60.0  # how long a removed container keeps its names for a successor
RETRY_S: Final = 5.0
PAUSE_S: Final = 0.05  # between two updates, because events come in bursts


class NameBoard:
    """The names of all engines, as the daemon is told them. An engine that is down keeps its last ones."""

    def __init__(self, saved: HostNames, send: Callable[[HostNames], None]) -> None:
        self.names = saved
        self._send = send
        self._has_sent = False  # until then, the daemon has the callers of the previous process

    def update(self, url: str, projects: EngineProjects, project_names: dict[str, list[str]]) -> None:
        """Replace the names of an engine."""
        names = HostNames(self.names.projects | {url: projects}, self.names.project_names | {url: project_names})
        if names != self.names or not self._has_sent:
            self.names = names
            self._has_sent = True
            self._send(names)


class NameWatcher(Reader):
    """The names of one engine.

    Args:
        has_rules: returns whether a container's calls would pass. Its first lookup waits until it is reported.
    """

    def __init__(
        self, inventory: Inventory, board: NameBoard, options: Options, has_rules: Callable[[Container], bool]
    ) -> None:
        self._inventory = inventory
        self._board = board
        self._has_rules = has_rules
        self._options = options
        self._containers: dict[str, Container] = {}  # including those that were removed a moment ago
        self._removed_at: dict[str, float] = {}
        self._wake = asyncio.Event()
        inventory.readers.append(self)

    def on_networks(self) -> None:
        self.wake()

    def wake(self) -> None:
        """Look again which containers have their rules."""
        if self._inventory.is_complete:
            self._wake.set()

    async def run(self) -> None:
        """Keep the names current until canceled."""
        url = self._inventory.engine.url
        # A saved name may belong to a container that was removed just before this process started.
        inherited = self._board.names.project_names.get(url, {})
        inherited_services = self._board.names.services([url])
        started_at = time.monotonic()
        await self._wake.wait()
        while True:
            self._wake.clear()
            self._follow_containers()
            networks = self._networks()
            subnets = {name: network.subnets for name, network in networks.items()}
            containers, is_podman = self._containers.values(), self._inventory.is_podman
            names = project_names.callers_by_name(containers, subnets, self._options, is_podman=is_podman)
            if time.monotonic() - started_at >= REMOVED_S:
                inherited, inherited_services = {}, ()
            for name, callers in inherited.items():
                names[name] = sorted({*callers, *names.get(name, ())})
            self._board.update(url, self._describe_projects(networks, inherited_services), names)

            await asyncio.sleep(PAUSE_S)
            has_pending_work = self._removed_at or inherited or inherited_services
            await wait_for_event(self._wake, RETRY_S if has_pending_work else None)

    def _follow_containers(self) -> None:
        now = time.monotonic()
        self._containers |= self._inventory.containers
        removed = self._containers.keys() - self._inventory.containers.keys()
        self._removed_at = {id: self._removed_at.get(id, now) for id in removed}
        for id in removed:
            if now - self._removed_at[id] >= REMOVED_S:
                del self._containers[id], self._removed_at[id]

    def _networks(self) -> Mapping[str, EngineNetwork]:
        if not self._inventory.networks_error:
            return self._inventory.networks
        in_use = project_names.subnets_in_use(self._containers.values())
        return {name: EngineNetwork("", subnets=tuple(subnets)) for name, subnets in in_use.items()}

    def _describe_projects(
        self, networks: Mapping[str, EngineNetwork], inherited: Iterable[ContainerService]
    ) -> EngineProjects:
        if not self._options.sources.private_projects:
            return EngineProjects()
        services = list(inherited)
        for container in self._containers.values():
            services += private_projects.services_of(container, self._options)
        running = [each for each in self._inventory.containers.values() if each.alive and self._has_rules(each)]
        callers = private_projects.query_sources(running, networks, is_podman=self._inventory.is_podman)
        return EngineProjects(host_names.merged(services), callers)
