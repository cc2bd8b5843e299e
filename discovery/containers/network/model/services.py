"""Decide where each slot of a service address leads on this host. No I/O.

The daemon has chosen the instances, from a registry that many clients can write. This module lets a slot lead into a
container network only if the overlay has mapped that container for that service.
"""

from collections.abc import Collection, Iterable, Mapping
from ipaddress import IPv4Network, collapse_addresses
from typing import NamedTuple

from discovery.base import limits
from discovery.base.reserved_keys.overlay_blocks import OverlayHost
from discovery.base.syntax.inputs import IPV4
from discovery.base.traffic import balancing, reach
from discovery.base.traffic.reach import block_of
from discovery.base.traffic.subnet_users import SubnetUsers
from discovery.containers.model.overlay_files import CONFIRMED_S_MAX, Backend, BalancedService, Services, is_recent
from discovery.containers.network.model.forwarding import Balanced
from discovery.containers.network.model.host import HostState
from discovery.containers.network.model.plan import ANY_PORT, Balancing, ServiceRules, Slots, Tunnel
from discovery.containers.network.model.targets import Target


class _Surroundings(NamedTuple):
    """All that slots depend on, apart from their service and this host's containers.

    Args:
        remote_blocks: the blocks of the peers whose cluster addresses may get calls.
        dead_addresses: the addresses of the peers that are known to be dead.
    """

    inner_subnets: tuple[str, ...]
    remote_blocks: frozenset[str]
    dead_addresses: frozenset[str]
    service_blocks: frozenset[str]


class Planner:
    """The planner of a host's service addresses. It repeats only the work for the services that have changed."""

    def __init__(self) -> None:
        self._services: Mapping[str, BalancedService] = {}
        self._targets: Mapping[str, Target] = {}
        self._surroundings: _Surroundings | None = None
        self._blocks: frozenset[str] = frozenset()
        self._addresses: dict[tuple[str, str], list[str]] = {}  # by namespace and name; a restore can leave two
        self._slots: dict[str, Slots] = {}
        self._active_hosts: dict[str, str] = {}  # by service address
        self.last_resorts: dict[str, str] = {}  # the namespace of each address that only its own project may call
        self._subnet_users: SubnetUsers[str] = SubnetUsers()
        self._unconfirmed_s: dict[str, list[float]] = {}  # by service address, the times of its unconfirmed instances

    def plan(
        self,
        wanted: Services,
        tunnel: Tunnel,
        state: HostState,
        targets: Mapping[str, Target],
        dead_peers: Collection[OverlayHost],
        now_s: float,
    ) -> tuple[ServiceRules, Balancing]:
        """Return what the overlay's table and the table of services need.

        Args:
            targets: this host's containers, by cluster address.
            now_s: the Unix time.
        """
        changed = self._follow(wanted.by_address)
        if not self._services:
            self._slots = {}
            return ServiceRules(), Balancing()

        is_confirmed = is_recent(wanted.confirmed_s, now_s)
        surroundings = self._survey(tunnel, state, dead_peers, is_confirmed)
        changed.update(self._affected_by(surroundings))
        if targets != self._targets:
            changed.update(address for address, _ in self._local_pairs(self._targets) | self._local_pairs(targets))
        self._surroundings, self._targets = surroundings, targets
        changed.update(self._unconfirmed_s)
        if changed:
            self._slots = self._slots.copy()  # the previous plan must stay as it is
        for address in changed:
            self._slots.pop(address, None)
            if address in self._services and block_of(address) in surroundings.service_blocks:
                self._slots[address] = _slots_of(self._services[address], surroundings, targets, now_s)

        # A drained container keeps its pair, so that its open connections continue.
        translations = frozenset(pair for pair in self._local_pairs(targets) if pair[0] in self._slots)
        rules = ServiceRules(surroundings.service_blocks, surroundings.inner_subnets, translations)
        in_use_s = [each for times in self._unconfirmed_s.values() for each in times if is_recent(each, now_s)]
        valid_until_s = min([wanted.confirmed_s, *in_use_s]) + CONFIRMED_S_MAX if is_confirmed else None
        return rules, Balancing(self._slots, valid_until_s, frozenset(dead_peers), self._active_hosts)

    def balanced(self, service: tuple[str, str]) -> Balanced | None:
        """Return the address of a service as of the last plan, if it has one. After a restore, it can have two."""
        addresses = [each for each in self._addresses.get(service, ()) if each in self._slots]
        if not addresses:
            return None
        return Balanced(addresses[0], self._slots[addresses[0]], addresses[0] in self.last_resorts)

    def addresses_in(self, namespace: str) -> list[str]:
        """Return the service addresses of a namespace and the addresses of their instances, as of the last plan."""
        own = [address for name, addresses in self._addresses.items() if name[0] == namespace for address in addresses]
        instances = [backend.address for address in own for backend in self._services[address].backends()]
        return list(filter(IPV4.fullmatch, [*own, *instances]))

    def _affected_by(self, surroundings: _Surroundings) -> Iterable[str]:
        before = self._surroundings
        if before is None or before._replace(inner_subnets=surroundings.inner_subnets) != surroundings:
            return self._services
        return self._subnet_users.affected(before.inner_subnets, surroundings.inner_subnets)

    def _follow(self, services: Mapping[str, BalancedService]) -> set[str]:
        """Take over the daemon's services, and return the addresses of those that have changed."""
        before = self._services
        if services is before:
            return set()
        changed = {address for address, service in services.items() if before.get(address) is not service}
        changed.update(before.keys() - services.keys())
        self._services = services
        for address in changed:
            self._unconfirmed_s.pop(address, None)
            self.last_resorts.pop(address, None)
            if address in services and services[address].is_last_resort:
                self.last_resorts[address] = services[address].namespace
            backends = services[address].backends() if address in services else []
            self._subnet_users.note(address, (backend.address for backend in backends))
            if times := [backend.unconfirmed_s for backend in backends if backend.unconfirmed_s is not None]:
                self._unconfirmed_s[address] = times
        if any(_active_host(before.get(address)) != _active_host(services.get(address)) for address in changed):
            self._active_hosts = {address: each.active_host for address, each in services.items() if each.active_host}
        if any(_name(before.get(address)) != _name(services.get(address)) for address in changed):
            self._blocks = frozenset(map(block_of, filter(IPV4.fullmatch, services)))
            self._addresses = {}
            for address, service in services.items():
                self._addresses.setdefault((service.namespace, service.name), []).append(address)
        return changed

    def _survey(
        self, tunnel: Tunnel, state: HostState, dead_peers: Collection[OverlayHost], is_confirmed: bool
    ) -> _Surroundings:
        bridges = state.container_bridges(tunnel.own.address)
        inner = [IPv4Network(tunnel.range), *(subnet for link in bridges for subnet in link.subnets.values())]
        in_range = {block for block in self._blocks if IPv4Network(block).subnet_of(inner[0])}
        live_blocks = {peer.block for peer in tunnel.peers if peer not in dead_peers}
        return _Surroundings(
            inner_subnets=tuple(map(str, collapse_addresses(inner))),
            remote_blocks=frozenset(live_blocks if is_confirmed else ()),
            dead_addresses=frozenset(peer.address for peer in dead_peers),
            service_blocks=frozenset(in_range - {host.block for host in (tunnel.own, *tunnel.peers)}),
        )

    def _local_pairs(self, targets: Mapping[str, Target]) -> set[tuple[str, str]]:
        """Return each service address with the bridge addresses of its containers on this host."""
        return {
            (address, attachment.address)
            for target in targets.values()
            for namespace, name, _ in target.instances
            for address in self._addresses.get((namespace, name), ())
            for attachment in target.attachments
        }


def _name(service: BalancedService | None) -> tuple[str, str] | None:
    return None if service is None else (service.namespace, service.name)


def _active_host(service: BalancedService | None) -> str:
    return "" if service is None else service.active_host


def _slots_of(
    service: BalancedService, surroundings: _Surroundings, targets: Mapping[str, Target], now_s: float
) -> Slots:
    slots = {}
    for text, backends in service.ports.items():
        if reach.is_port(text):
            number, _, protocol = text.partition("/")
            port: tuple[int, str] = (int(number), protocol)
        elif text == balancing.ANY_PORT:
            port = ANY_PORT
        else:
            continue
        destinations: list[str] = []
        for backend in backends:
            if not is_recent(backend.unconfirmed_s, now_s):
                continue
            if destination := _destination(service, port, backend, surroundings, targets):
                destinations += [destination] * min(backend.slots, limits.SERVICE_SLOTS_MAX - len(destinations))
        if destinations:
            slots[port] = tuple(destinations)
    return slots


def _destination(
    service: BalancedService,
    port: tuple[int, str],
    backend: Backend,
    surroundings: _Surroundings,
    targets: Mapping[str, Target],
) -> str:
    """Return the address to which calls for an instance are translated, or an empty string if it gets none."""
    address = backend.address
    if not IPV4.fullmatch(address):
        return ""
    if block_of(address) in surroundings.remote_blocks:
        return address
    if address in targets:
        target = targets[address]
        if (service.namespace, service.name, backend.id) not in target.instances:
            return ""
        return target.ports.get(port, "" if target.private is None else target.attachments[0].address)
    if reach.is_within(address, balancing.NOT_REMOTE) or reach.is_within(address, surroundings.inner_subnets):
        return ""
    return "" if address in surroundings.dead_addresses else address
