"""Look up the locality of an agent by its name, and an agent by its address, without decoding their records."""

import contextlib
from collections.abc import Callable, Iterator
from ipaddress import IPv4Network
from typing import Final, NamedTuple

import msgspec

from discovery.base.model import ChangeSet, Instance, InstanceRecord, KeyRecord, is_label
from discovery.base.reserved_keys import core_keys
from discovery.base.reserved_keys.agents import LIVENESS_CHECK, is_loopback, liveness_key
from discovery.base.reserved_keys.core_keys import ALIVE, NODES
from discovery.base.traffic import placement, reach
from discovery.base.traffic.hosts import HostNetwork, Hosts, NetworkedHost
from discovery.cluster.registry.served import ServedRegistry

_AGENT_ALIVE: Final = f"{ALIVE}/"  # a node check has an empty service


class _Node(msgspec.Struct):
    """The fields of a stored node that the directory uses."""

    name: str
    address: str
    role: str = ""
    version: str = ""
    locality: dict[str, str] = {}
    network: HostNetwork = HostNetwork()


class _Entry(NamedTuple):
    """The locality of a node, and its address if that identifies a host."""

    locality: str = ""
    address: str = ""


class AgentDirectory:
    """The :class:`discovery.base.traffic.placement.Agents` of one node. Get it with :meth:`of`.

    It indexes the agents, and the other Consul nodes that have a locality.

    Attributes:
        version: increases whenever a lookup may return another result.
        hosts: the hosts of the agents, by the addresses of their callers.
    """

    def __init__(self, source: ServedRegistry) -> None:
        self.version = 0
        self._source: Final = source
        self._entries: Final[dict[str, _Entry]] = {}  # by name
        self._names: Final[dict[str, set[str]]] = {}  # by address
        self.hosts: Final = Hosts()
        self._watchers: Final[dict[Callable[[], None], None]] = {}
        self._reported_version = 0  # of the hosts
        self._bridges_key = ("", 0)  # a range, and a version of the hosts
        self._bridges: tuple[tuple[str, str], ...] = ()
        self.replaced()

    @classmethod
    def of(cls, source: ServedRegistry) -> AgentDirectory:
        """Return the directory of a registry, creating it on first use."""
        listeners = source.waiting.catalog_listeners
        for listener in listeners:
            if type(listener) is cls:
                return listener
        listeners.append(directory := cls(source))
        return directory

    # Lookups

    def locality(self, name: str) -> str | None:
        """Return the locality of an agent or Consul node, which may be empty, or ``None`` if there is no such name."""
        entry = self._entries.get(name)
        if entry is not None:
            return entry.locality
        return None if self._source.store.key(NODES + name) is None else ""

    def new_address(self, spec: Instance) -> str:
        """Return the address of an instance's host if the instance inherits it and has another one, or else ""."""
        address = self._entries.get(spec.host, _Entry()).address if spec.follows_host else ""
        return "" if spec.addresses == (address,) else address

    def at(self, spec: Instance) -> str:
        """Return the name of the only live agent that has an address of the instance, or an empty string.

        An address on a named network does not count, because networks may overlap.
        """
        if self._names.keys().isdisjoint(spec.addresses):
            return ""
        addresses = (
            address for place, address in enumerate(spec.addresses) if not any(spec.networks[place : place + 1])
        )
        names = {name for address in addresses for name in self._names.get(address, ())}
        alive = [name for name in names if self.is_alive(name)]
        return alive[0] if len(alive) == 1 else ""

    def is_alive(self, name: str) -> bool:
        """Return whether an agent is registered and has not failed."""
        return self._source.store.key(liveness_key(name)) is not None

    def failed(self) -> list[str]:
        """Return the sorted names of the registered agents that have failed."""
        return sorted(name for name in self.hosts.names() if not self.is_alive(name))

    def addresses(self) -> dict[str, tuple[str, ...]]:
        """Return the addresses of each agent's host, beginning with the advertised one."""
        hosts = filter(None, map(self.hosts.named, self._entries))
        return {host.name: (host.address, *host.network.addresses) for host in hosts}

    def bridges_overlapping(self, cidr: str) -> tuple[tuple[str, str], ...]:
        """Return the agent's name and the subnet of each container bridge that overlaps an IPv4 range."""
        key = cidr, self.hosts.version
        if key != self._bridges_key:
            self._bridges = tuple(sorted(self._find_bridges(IPv4Network(cidr))))
            self._bridges_key = key
        return self._bridges

    def _find_bridges(self, network: IPv4Network) -> Iterator[tuple[str, str]]:
        for host in filter(None, map(self.hosts.named, self._entries)):
            for subnet in reach.parse_subnets(host.network.bridges):
                if isinstance(subnet, IPv4Network) and subnet.overlaps(network):
                    yield host.name, str(subnet)

    # Viewpoints

    def set_own(self, host: NetworkedHost) -> None:
        """Describe this daemon's host."""
        self.hosts.set_own(host)
        self._report_hosts()

    @contextlib.contextmanager
    def on_new_viewpoint(self, address: str, notify: Callable[[], object]) -> Iterator[None]:
        """Call ``notify`` whenever the viewpoint of the caller with this address changes within the block."""
        known = self.hosts.viewpoint_of_caller(address)

        def compare() -> None:
            nonlocal known
            current = self.hosts.viewpoint_of_caller(address)
            if current != known:
                known = current
                notify()

        self._watchers[compare] = None
        try:
            yield
        finally:
            del self._watchers[compare]

    def _report_hosts(self) -> None:
        if self._reported_version != self.hosts.version:
            self._reported_version = self.hosts.version
            for compare in list(self._watchers):
                compare()

    # Change notifications

    def applied(self, change_set: ChangeSet) -> None:
        """Index the nodes in ``change_set``, and note the addresses of its instances."""
        for change in change_set.changes:
            if isinstance(change.record, InstanceRecord):
                self.hosts.note_addresses(change.record.spec.addresses)
            if change.resource != "key":
                continue
            if change.name.startswith(NODES):
                self._index(change.name, change.record if isinstance(change.record, KeyRecord) else None)
            elif change.name.startswith(_AGENT_ALIVE) and change.name.endswith(LIVENESS_CHECK):
                self.version += 1
        self._report_hosts()

    def replaced(self) -> None:
        """Index all nodes of the current state."""
        self._entries.clear()
        self._names.clear()
        self.hosts.clear()
        self.version += 1
        for key, record in self._source.store.keys(NODES):
            self._index(key, record)
        self.hosts.note_addresses(each for one in self._source.store.all_instances() for each in one.spec.addresses)
        self._report_hosts()

    def _index(self, key: str, record: KeyRecord | None) -> None:
        name = key.removeprefix(NODES)
        node = None if record is None else _read(name, record.value)
        old = self._entries.pop(name, None)
        new = None if node is None else _entry(node)
        self.hosts.put(name, _host(node))
        if old is not None and old.address:
            self._names[old.address].remove(name)
            if not self._names[old.address]:
                del self._names[old.address]
        if new is not None:
            self._entries[name] = new
            if new.address:
                self._names.setdefault(new.address, set()).add(name)
        if old != new:
            self.version += 1


def _read(name: str, value: bytes) -> _Node | None:
    """Decode a node. Return ``None`` if it is invalid or no instance can inherit from it."""
    if b'"role"' not in value and b'"locality"' not in value:  # faster than decoding every catalog node
        return None
    node = core_keys.decode(value, _Node)
    return node if node is not None and node.name == name else None


def _host(node: _Node | None) -> NetworkedHost | None:
    if node is None or not node.role:
        return None
    return NetworkedHost(node.name, node.address, node.network, placement.from_consul(node.locality))


def _entry(node: _Node) -> _Entry:
    identifies_host = node.role and is_label(node.name) and not is_loopback(node.address)
    return _Entry(placement.from_consul(node.locality), node.address if identifies_host else "")
