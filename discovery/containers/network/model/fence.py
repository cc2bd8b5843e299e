"""Decide what a container's neighbors get when they call it, in a shared project. No I/O.

The engine answers a bare name with the container on the caller's own host, so only the bridge can keep a call from an
inactive copy. It forwards the call to the service address if it can (:mod:`.forwarding`), and refuses it otherwise.

On the networks of a shared project, a call needs a container that this process knows. A new copy therefore gets no call
between its start and the next round.
"""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

import msgspec

from discovery.base.traffic import reach
from discovery.containers.model import compose
from discovery.containers.model.container import EngineNetwork, Inspected, Network
from discovery.containers.model.host_roles import HostRoles
from discovery.containers.network.model import forwarding
from discovery.containers.network.model.forwarding import Balanced, Forward, Names, Neighbor, Owner, Place
from discovery.containers.network.model.host import HostState, bridge_to

_MAC: Final = re.compile(r"[0-9a-f]{2}(?::[0-9a-f]{2}){5}")


class Refusal(msgspec.Struct, frozen=True, order=True):
    """An inactive container on one bridge: the hardware addresses of both, and the ports that it exposes.

    Args:
        siblings: the addresses of the service's other containers there, which may call it.
    """

    mac: str
    bridge_mac: str
    ports: tuple[int, ...] = ()
    siblings: tuple[str, ...] = ()


class Fence(msgspec.Struct, frozen=True):
    """The rules between neighbors. A call to an unknown container is dropped, so that its caller repeats it.

    Args:
        subnets: those that have an inactive copy, or one that waits for its role.
        admitted: the hardware addresses of the containers that get calls.
        shared_subnets: the further ones of shared projects. Their rules end soon after the container process does,
            because they would keep every new container from getting calls.
        known_ports: the indexes of the bridge ports whose containers this plan knows.
    """

    subnets: tuple[str, ...] = ()
    admitted: tuple[str, ...] = ()
    refusals: tuple[Refusal, ...] = ()
    forwards: tuple[Forward, ...] = ()
    shared_subnets: tuple[str, ...] = ()
    known_ports: frozenset[int] = frozenset()

    def __bool__(self) -> bool:
        return bool(self.subnets or self.shared_subnets)

    @property
    def owners(self) -> dict[str, Owner]:
        """What the next plan must remember, by bridge address."""
        return {each.address: each.owner for each in self.forwards}

    def moved_since(self, owners: Mapping[str, Owner]) -> dict[str, str]:
        """Return the bridge addresses that now lead to another service, each with the service address that it had."""
        before = {address: owner.service_address for address, owner in owners.items()}
        moved = (each for each in self.forwards if before.get(each.address) in each.owner.former)
        return {each.address: before[each.address] for each in moved}

    def still_vacant(self, state: HostState) -> set[str]:
        """Return the vacant addresses that no new container can have. An engine adds its port before its name."""
        with_newcomer = {link.master for link in state.links if link.index not in self.known_ports}
        return {each.address for each in self.forwards if each.is_vacant and each.place.bridge not in with_newcomer}


class Offer(NamedTuple):
    """What the overlay offers for forwarding.

    Args:
        services: those of this host's containers and owners that have a service address.
        unmapped: the IDs of the running containers to which no service address can lead.
    """

    services: Mapping[Names, Balanced] = {}
    unmapped: Collection[str] = ()


def plan_fence(
    containers: Iterable[Inspected],
    roles: HostRoles,
    state: HostState,
    offer: Offer = Offer(),  # noqa: B008 - it is immutable
    owners: Mapping[str, Owner] = {},
) -> Fence:
    """Return the fence for a host's running and stopped containers. ``owners`` are those of the last one."""
    containers = [each for each in containers if not each.container.network_owner]  # a guest has its owner's address
    places = _places(state)
    ports = {(link.master, link.peer_mac): link.index for link in state.links if link.peer_mac}
    neighbors = [found for each in containers for found in _neighbors(each, roles, places, ports, offer)]
    forwards = tuple(forwarding.plan_forwards(neighbors, dict(_remembered(owners, places)), offer.services))
    # A service that only this host runs needs no forward, unless some of its calls have been forwarded before.
    needed = {each.address for each in neighbors if forwarding.has_replica(each, offer.services)} | owners.keys()
    forwards = tuple(each for each in forwards if each.ports or each.address in needed)

    copies = [each for each in containers if roles.of(each.container.labels) in ("inactive", "waiting")]
    subnets = subnets_of(copies, state)
    members = [each for each in containers if shared_service(each.container.labels, roles)]
    shared_subnets = {*subnets_of(members, state), *(each.place.subnet for each in forwards)}
    covered = tuple({*subnets, *shared_subnets})
    if not covered:
        return Fence()
    return Fence(
        subnets=subnets,
        admitted=tuple(sorted(network.mac for network in _running(containers, roles, ("active", "apart"), covered))),
        refusals=tuple(sorted(_refusals(containers, roles, state, subnets))),
        forwards=forwards,
        shared_subnets=tuple(sorted(shared_subnets.difference(subnets))),
        known_ports=frozenset(each.port for each in neighbors if each.port and each.place.subnet in covered),
    )


def shared_service(labels: Mapping[str, str], roles: HostRoles) -> Names | None:
    """Return the service for which a container stands, if its project is shared."""
    names = compose.registered_as(labels, roles.environment)
    if names is None or compose.is_one_off(labels) or not roles.cluster.is_shared(names[0]):
        return None
    return names


def _places(state: HostState) -> dict[str, Place]:
    """Return the bridges that lead only to containers, by subnet."""
    bridges = state.container_bridges(own_address="")
    return {str(each): Place(link.name, link.mac, str(each)) for link in bridges for each in link.subnets.values()}


def _remembered(owners: Mapping[str, Owner], places: Mapping[str, Place]) -> Iterator[tuple[str, tuple[Place, Owner]]]:
    """Yield the owners whose network still exists."""
    for address, owner in owners.items():
        for subnet, place in places.items():
            if reach.is_within(address, (subnet,)):
                yield address, (place, owner)


def _neighbors(
    inspected: Inspected,
    roles: HostRoles,
    places: Mapping[str, Place],
    ports: Mapping[tuple[str, str], int],
    offer: Offer,
) -> Iterator[Neighbor]:
    container = inspected.container
    role = roles.of(container.labels)
    service = shared_service(container.labels, roles)
    project, _ = compose.registered_as(container.labels, roles.environment) or ("", "")
    is_mapped = role == "inactive" or container.id not in offer.unmapped
    for attached, network in _bridge_networks(inspected):
        may_forward = is_mapped and network.has_icc and not network.is_internal
        for place in filter(None, map(places.get, network.subnets)):
            neighbor = Neighbor(container, role, service, project, place, may_forward=may_forward)
            if container.alive and _MAC.fullmatch(attached.mac) and reach.is_within(attached.ipv4, (place.subnet,)):
                port = ports.get((place.bridge, attached.mac), 0)
                neighbor = neighbor._replace(address=attached.ipv4, mac=attached.mac, port=port)
            yield neighbor


def _running(
    containers: Iterable[Inspected], roles: HostRoles, wanted: Collection[str], subnets: tuple[str, ...]
) -> Iterator[Network]:
    """Yield the attachments to some subnets of the running containers with one of some roles."""
    for container in (each.container for each in containers):
        if container.alive and roles.of(container.labels) in wanted:
            for network in container.networks:
                if _MAC.fullmatch(network.mac) and reach.is_within(network.ipv4 or network.ipv6, subnets):
                    yield network


def _refusals(
    containers: Collection[Inspected], roles: HostRoles, state: HostState, subnets: tuple[str, ...]
) -> Iterator[Refusal]:
    bridge_macs = {link.name: link.mac for link in state.bridges}
    copies = [(each, network) for each in containers for network in _running([each], roles, ("inactive",), subnets)]
    for copy, network in copies:
        service = shared_service(copy.container.labels, roles)
        siblings = [
            attached.ipv4
            for other, attached in copies
            if other is not copy and attached.ipv4 and shared_service(other.container.labels, roles) == service
        ]
        if bridge_mac := bridge_macs.get(bridge_to(state.bridges, network.ipv4)):
            yield Refusal(network.mac, bridge_mac, forwarding.exposed_ports(copy.container), tuple(sorted(siblings)))


def subnets_of(containers: Iterable[Inspected], state: HostState) -> tuple[str, ...]:
    """Return the subnets of the containers' bridges, except those that lead to other machines too."""
    inner = state.container_bridges(own_address="")
    outer = {subnet for link in state.bridges if link not in inner for subnet in link.subnets.values()}
    subnets: set[str] = set()
    for inspected in containers:
        for _, network in _bridge_networks(inspected):
            parsed = reach.parse_subnets(network.subnets)
            if outer.isdisjoint(parsed):
                subnets.update(map(str, parsed))
    return tuple(sorted(subnets))


def _bridge_networks(inspected: Inspected) -> Iterator[tuple[Network, EngineNetwork]]:
    for attached in inspected.container.networks:
        network = inspected.network(attached.name)
        if network is not None and network.driver == "bridge":
            yield attached, network
