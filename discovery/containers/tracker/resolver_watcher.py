"""Find the containers of one engine whose options keep them from resolving names through the daemon, labeled or not."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from discovery.config.addresses import WILDCARDS, is_loopback, listen_address
from discovery.config.upstreams import DNS_PORT
from discovery.containers.model import resolvers
from discovery.containers.tracker.engine import Engine, EngineUnavailable, Event
from discovery.system import netlink
from discovery.system.tasks import wait_for_event

SETTLE_S: Final = 3.0  # lets registrations go first, and spares the engine the work for most short jobs
RETRY_S: Final = 60.0
_CONNECT: Final = "network connect"
_ACTIONS: Final = frozenset({"start", "restart", "rename", "die", "died", "destroy", "remove", _CONNECT})


def own_addresses(dns_listen: Iterable[str], host_address: str) -> set[str]:
    """Return the addresses at which containers can query the daemon. The arguments are as for the watcher."""
    listeners = filter(None, (listen_address(text) for text in dns_listen if not is_loopback(text)))
    own = {ip for ip, port in listeners if port == DNS_PORT}
    if not own.isdisjoint(WILDCARDS):
        own.add(host_address)
        with contextlib.suppress(OSError):  # the condition `bridges` reports that
            own.update(address.ip for address in netlink.addresses())
    return own


class ResolverWatcher:
    """The flaws of one engine's running containers. It examines each container once after its start.

    Args:
        dns_listen: the daemon's DNS addresses. Nothing is examined unless containers can use one.
        host_address: another address that leads to a wildcard listener, such as that of a published port.
    """

    def __init__(self, dns_listen: Sequence[str], host_address: str) -> None:
        self._dns_listen = dns_listen
        self._host_address = host_address
        self._serves_containers = bool(own_addresses(dns_listen, host_address))
        self._examined: set[str] = set()
        self._flaws: dict[str, tuple[str, resolvers.Flaw]] = {}
        self._connected_at: dict[str, float] = {}
        self._wake = asyncio.Event()

    def flaws(self) -> Iterator[tuple[str, resolvers.Flaw]]:
        """Yield the name and the flaw of each container that has one."""
        yield from self._flaws.values()

    def on_event(self, event: Event) -> None:
        """Forget what is known about a container that has changed."""
        if not self._serves_containers or event.action not in _ACTIONS:
            return
        if event.action == _CONNECT:
            self._connected_at[event.id] = max(event.at, self._connected_at.get(event.id, 0.0))
        self._examined.discard(event.id)
        self._flaws.pop(event.id, None)
        self._wake.set()

    async def run(self, engine: Engine, *, is_podman: bool) -> None:
        """Keep the flaws current during one connection to the engine. A failure here must not end that connection."""
        if not self._serves_containers:
            await asyncio.Event().wait()  # until canceled
        self._examined.clear()
        if is_podman:  # an inspection does not show when a container joined a network
            with contextlib.suppress(EngineUnavailable):
                async for event in engine.past_network_events():
                    self.on_event(event)
        while True:
            await asyncio.sleep(SETTLE_S)
            self._wake.clear()
            with contextlib.suppress(EngineUnavailable):
                await self._examine_all(engine, is_podman=is_podman)
            await wait_for_event(self._wake, RETRY_S)

    async def _examine_all(self, engine: Engine, *, is_podman: bool) -> None:
        known = {*self._examined, *self._flaws, *self._connected_at}
        running = {entry.id for entry in await engine.list_containers() if entry.active}
        for id in known - running:
            self._examined.discard(id)
            self._flaws.pop(id, None)
            self._connected_at.pop(id, None)
        for id in running - self._examined:
            self._examined.add(id)  # first, so that an event during the examination causes another
            try:
                await self._examine(engine, id, is_podman=is_podman)
            except EngineUnavailable:
                self._examined.discard(id)

    async def _examine(self, engine: Engine, id: str, *, is_podman: bool) -> None:
        self._flaws.pop(id, None)
        container = await engine.inspect(id)
        if container is None or not resolvers.needs_names(container):
            return
        if resolvers.keeps_network_resolver(container, engine.release):
            return
        if is_podman and container.has_started_before(self._connected_at.get(id, 0.0)):
            self._flaws[id] = (container.name, "connected")
            return
        own = own_addresses(self._dns_listen, self._host_address)
        if flaw := resolvers.flaw_of_options(container, engine.release, own):
            self._flaws[id] = (container.name, flaw)
