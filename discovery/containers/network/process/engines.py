"""Select the containers of an engine that can get their rules."""

import contextlib
import os
import socket
from collections.abc import Callable, Iterator, Mapping
from ipaddress import IPv4Address
from typing import Final

from msgspec.structs import replace

from discovery.base.conditions import Condition
from discovery.containers.model.container import EngineNetwork, Inspected
from discovery.containers.network.model import engine_place
from discovery.containers.network.model.host import HostState
from discovery.containers.tracker.inventory import Reader
from discovery.containers.tracker.watcher import EngineWatcher

_ANY_DESTINATION: Final = "00000000"


class LocalEngine(Reader):
    """An engine's running containers and networks. ``on_change`` is called whenever they may have changed.

    Attributes:
        error: why its networks cannot be listed, or empty.
        is_known: whether the containers and their networks have been listed once.
    """

    def __init__(self, watcher: EngineWatcher, on_change: Callable[[], None]) -> None:
        self.inventory: Final = watcher.inventory
        self.is_known = False
        self.networks: Mapping[str, EngineNetwork] = {}
        self.error = ""
        self._on_change = on_change
        self._watcher = watcher
        self._gateways: dict[str, str] = {}  # by container
        self._is_foreign = False
        self._state = HostState()
        self._socket_owner: int | None = 0 if self.inventory.engine.is_socket else None
        watcher.on_exit = on_change  # a death must not wait for the engine
        self.inventory.readers.append(self)

    def on_host(self, state: HostState) -> None:
        """Note the host's links. They show whether an engine behind a proxy is local."""
        self._state = state
        self._locate()

    def _locate(self) -> None:
        inventory = self.inventory
        listed = inventory.networks.values()
        place = engine_place.judge(
            inventory.engine.url, self._socket_owner, listed, self._state, is_podman=inventory.is_podman
        )
        self._is_foreign = not place.is_local
        self.networks = {} if self._is_foreign else inventory.networks
        self.error = "" if self._is_foreign else inventory.networks_error

    def on_networks(self) -> None:
        if self.inventory.engine.is_socket:
            with contextlib.suppress(OSError):  # it has just stopped, and its containers may outlive it
                self._socket_owner = os.stat(self.inventory.engine.path).st_uid
        self._locate()
        self.is_known |= not self.error
        multihomed = (each for each in self._watcher.running.values() if len(each.networks) > 1)
        self._gateways = {each.id: _default_gateway(each.pid) for each in multihomed}
        self._on_change()

    def containers(self) -> Iterator[Inspected]:
        """Yield the containers that have run since before the last listing. A network's name can be used again."""
        for id, container in self._watcher.running.items():
            is_listed = self._is_foreign or (id, container.started_at) in self.inventory.listed_runs
            if is_listed and not self._watcher.has_exited(container):
                yield Inspected(container, self.networks, self.inventory.is_podman, self._gateways.get(id, ""))

    @property
    def is_complete(self) -> bool:
        """Whether the stopped containers have been listed too."""
        return self.is_known and self.inventory.is_complete

    def all_containers(self) -> list[Inspected]:
        """Return the running and the stopped containers. One whose exit only the kernel has reported has no pid."""
        found = []
        for container in self.inventory.containers.values():
            if self._watcher.has_exited(container):
                container = replace(container, pid=0)
            found.append(Inspected(container, self.networks, self.inventory.is_podman))
        return found

    def has_old_addresses(self) -> bool:
        """Return whether one of :meth:`containers` may have given up an address, which a new one can then have."""
        disconnected = self.inventory.disconnected
        return bool(disconnected) and any(each.container.id in disconnected for each in self.containers())

    def conditions(self) -> Iterator[Condition]:
        """Yield why the engine's containers get no cluster addresses."""
        what = f"gives no cluster addresses to new containers of {self.inventory.engine.path}"
        if self._is_foreign:
            remedy = "publish their ports, or use an engine that runs as root on this host, through a socket of root"
            yield Condition("overlay", f"{what}, which is rootless or remote", remedy, "advice")
        elif self.error:
            remedy = "start the engine; a socket proxy must allow /networks"
            yield Condition("overlay", f"{what}: cannot list its networks: {self.error}", remedy)


def _default_gateway(pid: int) -> str:
    """Return the gateway of a process's default route, or an empty string. No engine reports which network has it."""
    with contextlib.suppress(OSError, ValueError), open(f"/proc/{pid}/net/route", encoding="latin-1") as table:
        for _, destination, gateway, *_ in map(str.split, table):  # in the order of their preference
            if destination == _ANY_DESTINATION:
                return str(IPv4Address(socket.ntohl(int(gateway, 16))))
    return ""
