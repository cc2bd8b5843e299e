"""Follow the project names of one engine. They also come from stopped and unlabeled containers."""

import asyncio
from collections.abc import Callable, Mapping
from typing import Final

from discovery.containers.model import host_names, private_projects, project_names
from discovery.containers.model.container import Container, EngineNetwork
from discovery.containers.model.desired import Options
from discovery.containers.model.host_names import EngineProjects, HostNames
from discovery.containers.model.host_roles import HostRoles
from discovery.containers.tracker.inventory import Inventory, Reader

REMOVED_S: Final = 60.0  # how long a removed container keeps its names for a successor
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
        roles: returns this host's roles in the projects.
    """

    def __init__(
        self,
        inventory: Inventory,
        board: NameBoard,
        options: Options,
        has_rules: Callable[[Container], bool] = lambda _: True,
        roles: Callable[[], HostRoles] = HostRoles,
    ) -> None:
        self._roles = roles
        self._inventory = inventory
        self._board = board
        self._has_rules = has_rules
        self._options = options
        self._containers: dict[str, Container] = {}  # including those that were removed a moment ago
        self._inherited = board.names  # a saved name may be of a container that was removed just before this start
        self._wake = asyncio.Event()
        inventory.readers.append(self)

    def on_inspection(self, id: str, container: Container | None) -> None:
        if container is not None:
            self._containers[id] = container
        elif id in self._containers:
            asyncio.get_running_loop().call_later(REMOVED_S, self._forget, id)

    def _forget(self, id: str) -> None:
        self._containers.pop(id, None)
        self.wake()

    def _forget_inherited(self) -> None:
        self._inherited = HostNames()
        self.wake()

    def on_networks(self) -> None:
        self.wake()

    def wake(self) -> None:
        """Look again which containers have their rules, and at their roles."""
        if self._inventory.is_complete:
            self._wake.set()

    async def run(self) -> None:
        """Keep the names current until canceled."""
        url = self._inventory.engine.url
        asyncio.get_running_loop().call_later(REMOVED_S, self._forget_inherited)
        while await self._wake.wait():
            self._wake.clear()
            networks = self._networks()
            subnets = {name: network.subnets for name, network in networks.items()}
            containers, is_podman = self._containers.values(), self._inventory.is_podman
            names = project_names.callers_by_name(containers, subnets, self._options, is_podman=is_podman)
            for name, callers in self._inherited.project_callers([url]).items():
                names[name] = sorted({*callers, *names.get(name, ())})
            self._board.update(url, self._describe_projects(networks), names)
            await asyncio.sleep(PAUSE_S)

    def _networks(self) -> Mapping[str, EngineNetwork]:
        if not self._inventory.networks_error:
            return self._inventory.networks
        in_use = project_names.subnets_in_use(self._containers.values())
        return {name: EngineNetwork("", subnets=tuple(subnets)) for name, subnets in in_use.items()}

    def _describe_projects(self, networks: Mapping[str, EngineNetwork]) -> EngineProjects:
        if not self._options.sources.private_projects:
            return EngineProjects()
        roles = self._roles()
        services = list(filter(roles.outlasts_container, self._inherited.services([self._inventory.engine.url])))
        for id, container in self._containers.items():
            found = private_projects.services_of(container, self._options)
            services += found if id in self._inventory.containers else filter(roles.outlasts_container, found)
        running = [each for each in self._inventory.containers.values() if each.alive and self._has_rules(each)]
        callers = private_projects.query_sources(running, networks, is_podman=self._inventory.is_podman)
        return EngineProjects(host_names.merged(roles.reported(services)), callers)
