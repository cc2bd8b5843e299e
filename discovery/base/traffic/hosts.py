"""The hosts of a cluster: find the one that a caller runs on, and what it sees of an instance. No I/O.

Each agent reports its host's network, so every daemon gives a caller the same answer. A container's requests to another
host carry the address of its own host, because the engines translate them. The rule is in :mod:`.reach`.
"""

from collections.abc import Collection, Iterable, Iterator
from ipaddress import IPv4Network, collapse_addresses
from itertools import chain
from typing import Final, Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from discovery.base import feature_levels, limits
from discovery.base.model import Instance, InstanceRecord
from discovery.base.naming import sites
from discovery.base.traffic import marks, reach
from discovery.base.traffic.container_names import ContainerNames
from discovery.base.traffic.projects import CallerGroup, ContainerService, GroupAddress
from discovery.base.traffic.reach import Viewpoint, block_of

OVERLAY_INTERFACE: Final = "discovery0"
"""A host has the overlay while this interface has an IPv4 address."""
FROM_HOST: Final = "host"
"""Stands for the host's own addresses among the subnets of callers."""
UNDELIVERED: Final = ("discovery.undelivered", "true")
"""The metadata that marks an instance for the DNS workers as one that only the callers on their own host may get."""
_CALLERS_MAX: Final = 4096  # source addresses whose host is remembered

Balancer = Literal["", "here", "alone", "elsewhere"]
"""The host whose kernel balances a caller's service addresses. It is empty for a caller that gets none.

``alone`` is this host while it can vouch only for the addresses that lead to its own containers.
"""


class SubnetRoute(msgspec.Struct, frozen=True, omit_defaults=True):
    """An IPv4 route. ``next_hop`` is empty unless one gateway gets the packets for the whole subnet."""

    subnet: str
    next_hop: str = ""


class HostNetwork(msgspec.Struct, frozen=True, omit_defaults=True):
    """The network of an agent's host.

    Args:
        addresses: its IP addresses, except those on its container bridges.
        bridges: the subnets of its container bridges. Those have no port that leads to another machine.
        keeps_addresses: the option ``agent.keep_addresses``.
        routes: with the overlay, its routes to subnets that have none of its own addresses.
        project_names: the services in ``default`` whose names unrelated containers have on user-defined networks.
        name_servers: where its daemon serves DNS, as ``IP:PORT``.
        has_service_addresses: its kernel balances the service addresses.
        silent_peers: the hosts from which its tunnel gets no response.
        has_private_projects, environment: the options ``containers.private_projects`` and ``containers.environment``.
        container_services: those of its private projects, and in an environment also of its other containers.
        group_addresses: the source addresses of its calls through the tunnel, each with the group that uses it.
    """

    addresses: tuple[str, ...] = ()
    bridges: tuple[str, ...] = ()
    has_overlay: bool = False
    tracks_containers: bool = False
    keeps_addresses: bool = False
    routes: tuple[SubnetRoute, ...] = ()
    project_names: tuple[str, ...] = ()
    name_servers: tuple[str, ...] = ()
    has_service_addresses: bool = False
    silent_peers: tuple[str, ...] = ()
    has_private_projects: bool = False
    environment: str = ""
    container_services: tuple[ContainerService, ...] = ()
    group_addresses: tuple[GroupAddress, ...] = ()

    @property
    def has_containers(self) -> bool:
        """Whether the host is set up to run containers."""
        return bool(self.bridges) or self.has_overlay or self.tracks_containers

    def at_level(self, level: int) -> HostNetwork:
        """Return what a cluster at a feature level can store."""
        if level >= feature_levels.STANDBY_COPIES:
            return self
        services = tuple(replace(each, is_standby=False) for each in self.container_services)
        return replace(self, container_services=services)


class AddressState(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a daemon knows about service addresses, besides their records.

    Args:
        is_default: the cluster's setting.
        installed_revision: this host's kernel has the addresses up to this revision.
        failed_hosts: the hosts with service addresses whose agents have failed.
        overlay_range: that of this host, or empty.
        own_addresses: those that lead only to this host's containers, while it does without the cluster.
    """

    is_default: bool = False
    installed_revision: int = 0
    failed_hosts: tuple[str, ...] = ()
    overlay_range: str = ""
    own_addresses: tuple[str, ...] = ()


class NetworkedHost(msgspec.Struct, frozen=True, omit_defaults=True):
    """An agent with the network of its host. That is empty if the agent reports none.

    Only the agent's own DNS workers get the following.

    Args:
        project_callers: for each name of a container on a user-defined network, the subnets of its callers.
        caller_projects: the group of each address or subnet from which its containers send queries.
        awaits_tracker: the daemon has restarted, and its containers may have other addresses by now.
        service_addresses: decides which callers get them.
    """

    name: str
    address: str
    network: HostNetwork = HostNetwork()
    locality: str = ""
    project_callers: dict[str, list[str]] = {}
    awaits_tracker: bool = False
    service_addresses: AddressState = AddressState()
    caller_projects: dict[str, CallerGroup] = {}


class _Span(NamedTuple):
    """A range of IPv4 addresses, with the agents that have it on a bridge. The address of a host has none."""

    first: int
    last: int
    bridge_hosts: set[str]


class Hosts:
    """The agents of a cluster, by the addresses from which their callers connect.

    Attributes:
        version: increases whenever a lookup may return another result.
        have_containers: whether any host is set up to run containers.
        have_viewpoints: whether callers on different hosts may get different addresses. Finding that host takes time.
        have_undelivered: whether any instance has the mark :data:`UNDELIVERED`.
        private_environments: those of the hosts with private projects. An empty name stands for hosts without one.
        own: this daemon's host. It replaces the registered description, which is out of date during a cut.
    """

    def __init__(self, hosts: Iterable[NetworkedHost] = ()) -> None:
        self.version = 0
        self.have_containers = False
        self.have_viewpoints = False
        self.have_undelivered = False
        self.private_environments: Collection[str] = ()
        self.own: NetworkedHost | None = None
        self._has_seen_loopback = False
        self._with_private_projects: Final[dict[str, str]] = {}  # the environment of each such host
        self._container_names: Final[dict[str, ContainerNames]] = {}  # by environment; filled on first use
        self._outside: Final[dict[str, frozenset[str]]] = {}  # likewise
        self._by_name: Final[dict[str, NetworkedHost]] = {}
        self._by_address: Final[dict[str, set[str]]] = {}
        self._by_bridge: Final[dict[str, set[str]]] = {}
        self._by_block: Final[dict[str, set[str]]] = {}
        self._with_containers: Final[set[str]] = set()
        self._viewpoints: Final[dict[str, Viewpoint]] = {}
        self._callers: Final[dict[str, NetworkedHost | None]] = {}
        self._spans: list[_Span] = []  # of all bridges and hosts; filled on first use
        for host in hosts:
            self.put(host.name, host)

    # Changes

    def set_own(self, host: NetworkedHost | None) -> None:
        """Describe this daemon's host."""
        if host != self.own:
            self.own = host
            self._changed()

    def set_undelivered(self, have_undelivered: bool) -> None:
        """Note a change of the instances that only this daemon's host may get, and say whether any are left."""
        self.have_undelivered = have_undelivered
        self._changed()

    def note_addresses(self, addresses: Iterable[str]) -> None:
        """Note the addresses of an instance. From the first on loopback, the caller's host matters."""
        for address in addresses:
            if address.startswith(("127.", "::1")) and not self._has_seen_loopback:
                self._has_seen_loopback = True
                self._changed()

    def put(self, name: str, host: NetworkedHost | None) -> None:
        """Add or replace a registered agent, or remove it if ``host`` is ``None``."""
        old = self._by_name.get(name)
        if host == old:
            return
        if old is not None:
            del self._by_name[name]
            _unindex(self._by_address, {old.address, *old.network.addresses}, name)
            _unindex(self._by_bridge, set(old.network.bridges), name)
            _unindex(self._by_block, _blocks(old), name)
            self._with_containers.discard(name)
            self._with_private_projects.pop(name, None)
        if host is not None:
            self._by_name[name] = host
            _index(self._by_address, {host.address, *host.network.addresses}, name)
            _index(self._by_bridge, set(host.network.bridges), name)
            _index(self._by_block, _blocks(host), name)
            if host.network.has_containers:
                self._with_containers.add(name)
            if host.network.has_private_projects:
                self._with_private_projects[name] = host.network.environment
        self._changed()

    def clear(self) -> None:
        """Remove all registered agents."""
        for name in list(self._by_name):
            self.put(name, None)

    def _changed(self) -> None:
        self.version += 1
        has_own_containers = self.own is not None and self.own.network.has_containers
        self.have_containers = has_own_containers or bool(self._with_containers)
        # A cluster on loopback has only one machine.
        is_on_network = self.own is not None and not reach.is_within(self.own.address, reach.LOOPBACK)
        self.have_viewpoints = self.have_containers or (self._has_seen_loopback and is_on_network)
        environments = set(self._with_private_projects.values())
        if self.own is not None and self.own.network.has_private_projects:
            environments.add(self.own.network.environment)
        self.private_environments = environments
        self._container_names.clear()
        self._outside.clear()
        self._callers.clear()
        self._viewpoints.clear()
        self._spans.clear()

    # Lookups

    def caller_ranges(self) -> list[str]:
        """Return the addresses and blocks of all hosts, and the subnets of this host's container bridges."""
        ranges = [*self._by_address, *self._by_block]
        if self.own is not None:
            ranges += [self.own.address, *self.own.network.addresses, *self.own.network.bridges]
        return ranges

    def names(self) -> list[str]:
        """Return the names of the registered agents."""
        return list(self._by_name)

    def inner_subnets(self, overlay_range: str) -> tuple[str, ...]:
        """Return the range and the IPv4 container bridges of the hosts with the overlay, merged where they adjoin."""
        texts = {overlay_range}
        for host in self._by_name.values():
            if host.network.has_overlay:
                texts.update(host.network.bridges)
        subnets = (subnet for text in texts for subnet in reach.parse_subnets((text,)))
        return tuple(map(str, collapse_addresses(each for each in subnets if isinstance(each, IPv4Network))))

    def container_names(self, environment: str) -> ContainerNames:
        """Return the names of the containers in an environment."""
        if environment not in self._container_names:
            own = [] if self.own is None else [self.own.name]
            networks = [host.network for host in map(self.named, {*self._with_private_projects, *own}) if host]
            listed = (each.container_services for each in networks if each.environment == environment)
            self._container_names[environment] = ContainerNames(environment, chain.from_iterable(listed))
        return self._container_names[environment]

    def outside(self, environment: str) -> frozenset[str]:
        """Return the names of the hosts that are not in an environment."""
        if environment not in self._outside:
            hosts = filter(None, map(self.named, self._by_name))
            self._outside[environment] = frozenset(
                each.name for each in hosts if each.network.environment != environment
            )
        return self._outside[environment]

    def named(self, name: str) -> NetworkedHost | None:
        """Return the host of an agent."""
        if self.own is not None and name == self.own.name:
            return self.own
        return self._by_name.get(name)

    def of_caller(self, address: str) -> NetworkedHost | None:
        """Return the host from which a request with this source address comes, or ``None`` if it has no agent."""
        if address not in self._callers:
            if len(self._callers) >= _CALLERS_MAX:
                self._callers.clear()
            self._callers[address] = self._find(address)
        return self._callers[address]

    def _find(self, address: str) -> NetworkedHost | None:
        address = address.removeprefix("::ffff:").partition("%")[0]  # without an IPv4 mapping or an IPv6 zone
        if self.own is not None and _alone(self.own).is_here(address):
            return self.own
        holders = [self._by_name[name] for name in self._by_address.get(address, ())]
        if len(holders) > 1:  # an address that many hosts have identifies none, unless an agent advertises it
            holders = [host for host in holders if host.address == address]
        return max(holders, key=_knowledge, default=None) or self.through_tunnel(address)

    def is_from_tunnel(self, address: str) -> bool:
        """Return whether an address is in the overlay's range."""
        return self.own is not None and reach.is_within(address, (self.own.service_addresses.overlay_range,))

    def through_tunnel(self, address: str) -> NetworkedHost | None:
        """Return the other host that has an address in its block. Its containers ask while its daemon is stopped."""
        if self.own is None or not self.own.network.has_overlay:
            return None
        holders = self._by_block.get(block_of(address), set()) - {self.own.name}
        return self._by_name[holders.pop()] if len(holders) == 1 else None

    def balancer(self, host: NetworkedHost) -> Balancer:
        """Return who balances the service addresses of the callers on one of these hosts."""
        if not host.network.has_service_addresses or self.own is None:
            return "alone" if host is self.own and host.service_addresses.own_addresses else ""
        if host is self.own:
            return "here"
        # Without its daemon, a host's kernel learns of no new instance.
        return "" if host.name in self.own.service_addresses.failed_hosts else "elsewhere"

    def viewpoint_of_caller(self, address: str) -> Viewpoint | None:
        """Return the viewpoint of a source address, or ``None`` if its caller gets the registered addresses."""
        if not self.have_viewpoints:
            return None
        host = self.of_caller(address)
        return None if host is None else self.viewpoint(host)

    def viewpoint(self, host: NetworkedHost) -> Viewpoint:
        """Return the viewpoint of the callers on one of these hosts."""
        if host.name not in self._viewpoints:
            self._viewpoints[host.name] = self._build_viewpoint(self.named(host.name) or host)
        return self._viewpoints[host.name]

    def _build_viewpoint(self, host: NetworkedHost) -> Viewpoint:
        alone = _alone(host)._replace(foreign_hosts=self.outside(host.network.environment))
        agents = {host.name}  # several can run on one machine
        advertises_interface = host.address in host.network.addresses
        for other in self._by_name.values():
            # Machines behind NAT can have the same private addresses, so those alone prove nothing.
            has_same_interfaces = advertises_interface and other.network.addresses == host.network.addresses
            if has_same_interfaces or alone.is_here(other.address):
                agents.add(other.name)
        if len(agents) > limits.HOST_AGENTS_MAX:  # too many for a header; only a simulated fleet has them
            return alone._replace(keeps_addresses=True)

        bridges_elsewhere = [subnet for subnet, names in self._by_bridge.items() if names - agents]
        foreign = reach.parse_subnets(tuple(bridges_elsewhere))
        shared = [str(own) for own in reach.parse_subnets(alone.bridges) if any(map(own.overlaps, foreign))]
        routed = [route.subnet for route in host.network.routes if self._leads_to_containers(route)]
        return alone._replace(agents=tuple(sorted(agents)), shared_bridges=tuple(shared), routed_bridges=tuple(routed))

    def _leads_to_containers(self, route: SubnetRoute) -> bool:
        """Return whether a route exists for the container bridges of one host.

        A route to a LAN or a VPC can contain a bridge's subnet by accident. So a summary route counts only if its next
        hop is the bridges' host, and it covers nothing else of the cluster.
        """
        if route.subnet in self._by_bridge:
            return len(self._by_bridge[route.subnet]) == 1
        gateways = self._by_address.get(route.next_hop, set())
        if len(gateways) != 1:
            return False
        if not self._spans:  # integers, because a large fleet has thousands to compare with each route
            for subnet, names in self._by_bridge.items():
                self._spans += _ipv4_spans([subnet], names)
            self._spans += _ipv4_spans(self._by_address, set())

        covered: list[_Span] = []
        for routed in _ipv4_spans([route.subnet], gateways):
            covered += [span for span in self._spans if span.first <= routed.last and routed.first <= span.last]
        return bool(covered) and all(span.bridge_hosts == gateways for span in covered)


def _ipv4_spans(subnets: Iterable[str], bridge_hosts: set[str]) -> Iterator[_Span]:
    for text in subnets:
        for subnet in reach.parse_subnets((text,)):  # one by one, so that its cache outlasts a change of the hosts
            if isinstance(subnet, IPv4Network):
                yield _Span(int(subnet.network_address), int(subnet.broadcast_address), bridge_hosts)


def _alone(host: NetworkedHost) -> Viewpoint:
    """Return the viewpoint of a host as if there were no others."""
    network = host.network
    return Viewpoint(
        agents=(host.name,),
        addresses=tuple(dict.fromkeys((host.address, *network.addresses))),
        bridges=network.bridges,
        has_overlay=network.has_overlay,
        keeps_addresses=network.keeps_addresses,
        silent_peers=network.silent_peers,
        environment=network.environment,
    )


def _blocks(host: NetworkedHost) -> set[str]:
    return {block_of(each.address) for each in host.network.group_addresses[:1]}


def _knowledge(host: NetworkedHost) -> tuple[bool, int, str]:
    """Rank the agents of one address by how much they report. The name makes every daemon choose the same one."""
    return host.network.has_overlay, len(host.network.bridges), host.name


def _index(names_by_key: dict[str, set[str]], keys: set[str], name: str) -> None:
    for key in keys:
        names_by_key.setdefault(key, set()).add(name)


def _unindex(names_by_key: dict[str, set[str]], keys: set[str], name: str) -> None:
    for key in keys:
        names_by_key[key].remove(name)
        if not names_by_key[key]:
            del names_by_key[key]


def seen_from(viewpoint: Viewpoint | None, spec: Instance) -> Instance | None:
    """Return an instance with the addresses that a caller gets, or ``None`` if it is withheld.

    If those are the registered addresses, the result is ``spec`` itself.
    """
    # The Consul node of a remote client's service is only the agent that it called.
    local_node = spec.node if spec.local else ""
    host = spec.host or local_node
    if viewpoint is None:
        return spec
    if not host and not spec.meta:  # nothing says where it runs
        return spec

    if viewpoint.foreign_hosts:
        viewpoint = viewpoint.for_service(spec.namespace, spec.service)
    is_other_site = sites.is_mirror(spec.namespace)
    addresses, reason = reach.decide(viewpoint, spec.addresses, dict(spec.meta), host, is_other_site=is_other_site)
    if reason == "overlay" and viewpoint.silent_peers:
        spec = marks.behind_tunnel(spec, viewpoint.silent_peers)
    if addresses == spec.addresses:
        return spec
    if not addresses:
        return None
    return with_addresses(spec, addresses)


def with_addresses(spec: Instance, addresses: tuple[str, ...]) -> Instance:
    """Return an instance for a caller that gets these addresses. Each keeps its network."""
    networks = spec.networks
    if networks:
        network_of = dict(zip(spec.addresses, networks, strict=False))
        networks = tuple(map(network_of.get, addresses))
    # Checks refer to the registered addresses by their position.
    return replace(spec, addresses=addresses, networks=networks if any(networks) else (), checks=None)


def record_seen_from(viewpoint: Viewpoint | None, record: InstanceRecord | None) -> InstanceRecord | None:
    """Like :func:`seen_from`, for a stored instance or none."""
    if viewpoint is None or record is None:
        return record
    spec = seen_from(viewpoint, record.spec)
    if spec is None:
        return None
    return record if spec is record.spec else replace(record, spec=spec)
