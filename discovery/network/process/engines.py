"""Look up the networks of the containers that an engine's watcher knows."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable, Iterator, Mapping
from ipaddress import IPv4Address
from typing import Final
from urllib.parse import urlsplit

from discovery.conditions import Condition
from discovery.containers.model.container import EngineNetwork
from discovery.containers.tracker.engine import Engine, EngineUnavailable
from discovery.containers.tracker.tasks import TrackerTasks
from discovery.containers.tracker.watcher import EngineWatcher
from discovery.network.model.targets import Inspected
from discovery.reserved_keys.agents import is_loopback

RETRY_S: Final = 1.0
_ANY_DESTINATION: Final = "00000000"


class LocalEngine:
    """An engine's running containers and networks. ``on_change`` is called whenever they may have changed.

    Attributes:
        error: why its networks cannot be listed, or empty.
        is_known: whether the containers and their networks have been listed once.
    """

    def __init__(self, watcher: EngineWatcher, tasks: TrackerTasks, on_change: Callable[[], None]) -> None:
        self.is_known = False
        self.networks: Mapping[str, EngineNetwork] = {}
        self._on_change = on_change
        self._outdated = asyncio.Event()
        self._watcher = watcher
        self._listed_runs: set[tuple[str, str]] = set()
        self._gateways: dict[str, str] = {}  # by container
        self._is_podman = False
        self._is_foreign = False
        self.error = ""
        watcher.listeners.append(self._on_container)
        tasks.spawn("engines", self._follow_networks())

    def _on_container(self, id: str) -> None:
        if id and id not in self._watcher.running:
            self._on_change()  # a death must not wait for the engine
        else:
            self.refresh()  # it may be on a new network

    def refresh(self) -> None:
        """List the networks again."""
        self._outdated.set()

    def containers(self) -> Iterator[Inspected]:
        """Yield the containers that have run since before the last listing. A network's name can be used again."""
        for container in self._watcher.running.values():
            is_listed = (container.id, container.started_at) in self._listed_runs
            if is_listed and not self._watcher.has_exited(container):
                yield Inspected(container, self.networks, self._is_podman, self._gateways.get(container.id, ""))

    def conditions(self) -> Iterator[Condition]:
        """Yield why the engine's containers get no cluster addresses."""
        what = f"gives no cluster addresses to new containers of {self._watcher.engine.path}"
        if self._is_foreign:
            remedy = "publish their ports, or use an engine that runs as root on this host"
            yield Condition("overlay", f"{what}, which is rootless or remote", remedy, "advice")
        elif self.error:
            remedy = "start the engine; a socket proxy must allow /networks"
            yield Condition("overlay", f"{what}: {self.error}", remedy)

    async def _follow_networks(self) -> None:
        while True:
            await self._outdated.wait()
            self._outdated.clear()
            try:
                await self._list_networks()
                self.error = ""
                self._on_change()
            except (EngineUnavailable, OSError) as error:
                self.error = f"cannot list its networks: {error}"
                await asyncio.sleep(RETRY_S)
                self.refresh()

    async def _list_networks(self) -> None:
        engine = self._watcher.engine
        if not self._watcher.synced:
            return
        runs = {(container.id, container.started_at) for container in self._watcher.running.values()}
        self._is_foreign = _is_foreign(engine)
        self.networks = {} if self._is_foreign else await engine.list_networks()
        self._is_podman = "podman" in self._watcher.engine_name.lower()
        self._listed_runs = runs
        multihomed = (each for each in self._watcher.running.values() if len(each.networks) > 1)
        self._gateways = {each.id: _default_gateway(each.pid) for each in multihomed}
        self.is_known = True


def _default_gateway(pid: int) -> str:
    """Return the gateway of a process's default route, or an empty string. No engine reports which network has it."""
    with contextlib.suppress(OSError, ValueError), open(f"/proc/{pid}/net/route", encoding="latin-1") as table:
        for _, destination, gateway, *_ in map(str.split, table):  # in the order of their preference
            if destination == _ANY_DESTINATION:
                return str(IPv4Address(socket.ntohl(int(gateway, 16))))
    return ""


def _is_foreign(engine: Engine) -> bool:
    """Return whether an engine's bridges are elsewhere. Their addresses may belong to other containers here."""
    if engine.is_socket:
        return os.stat(engine.path).st_uid != 0  # a rootless engine has its own network namespace
    return not is_loopback(urlsplit(engine.url).hostname or "")
