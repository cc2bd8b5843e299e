"""Find the containers of one engine whose options or networks keep them from resolving names through the daemon."""

import contextlib
from collections.abc import Collection, Iterable, Iterator, Sequence

from discovery.base.config.addresses import WILDCARDS, is_loopback, listen_address
from discovery.base.config.upstreams import DNS_PORT
from discovery.base.system import netlink
from discovery.containers.model import resolvers
from discovery.containers.model.container import Inspected
from discovery.containers.tracker.engine import EngineUnavailable, Event
from discovery.containers.tracker.inventory import Inventory, Reader
from discovery.containers.tracker.tasks import TrackerTasks


def own_addresses(dns_listen: Iterable[str], host_address: str) -> set[str]:
    """Return the addresses at which containers can query the daemon. The arguments are as for the watcher."""
    listeners = filter(None, (listen_address(text) for text in dns_listen if not is_loopback(text)))
    own = {ip for ip, port in listeners if port == DNS_PORT}
    if not own.isdisjoint(WILDCARDS):
        own.add(host_address)
        with contextlib.suppress(OSError):  # the condition `bridges` reports that
            own.update(address.ip for address in netlink.addresses())
    return own


class ResolverWatcher(Reader):
    """The flaws of one engine's running containers.

    Args:
        dns_listen: the daemon's DNS addresses. Nothing is examined unless containers can use one.
        host_address: another address that leads to a wildcard listener, such as that of a published port.
    """

    def __init__(self, inventory: Inventory, tasks: TrackerTasks, dns_listen: Sequence[str], host_address: str) -> None:
        self._inventory = inventory
        self._tasks = tasks
        self._dns_listen = dns_listen
        self._host_address = host_address
        self._flaws: list[tuple[str, resolvers.Flaw]] | None = []  # None while they are outdated
        self._connected_at: dict[str, float] = {}
        if own_addresses(dns_listen, host_address):
            inventory.readers.append(self)

    def flaws(self) -> list[tuple[str, resolvers.Flaw]]:
        """Return the name and the flaw of each container that has one."""
        if self._flaws is None:
            self._flaws = list(self._examine())
        return self._flaws

    async def before_first_resync(self, ids: Collection[str]) -> None:
        if self._inventory.is_podman:  # an inspection does not show when a container joined a network
            self._tasks.spawn("resolvers", self._read_past_events())

    async def _read_past_events(self) -> None:
        with contextlib.suppress(EngineUnavailable):
            async for event in self._inventory.engine.past_network_events():
                self.on_event(event)
        self._flaws = None

    def on_event(self, event: Event) -> None:
        if event.action == "network connect" and self._inventory.is_podman:
            self._connected_at[event.id] = max(event.at, self._connected_at.get(event.id, 0.0))

    def on_resync(self) -> None:
        self._connected_at = {id: at for id, at in self._connected_at.items() if id in self._inventory.seen}

    def on_networks(self) -> None:
        self._flaws = None

    def _examine(self) -> Iterator[tuple[str, resolvers.Flaw]]:
        release = self._inventory.engine.release
        own = own_addresses(self._dns_listen, self._host_address)
        for container in self._inventory.containers.values():
            if not resolvers.needs_names(container) or resolvers.keeps_network_resolver(container, release):
                continue
            inspected = Inspected(container, self._inventory.networks, self._inventory.is_podman)
            if resolvers.is_cut_off(inspected, release, self._host_address):
                if not container.name_servers or container.name_servers[0] in own:  # another server is the remedy
                    yield container.name, "network"
            elif container.has_started_before(self._connected_at.get(container.id, 0.0)):
                yield container.name, "connected"
            elif flaw := resolvers.flaw_of_options(container, release, own):
                yield container.name, flaw
