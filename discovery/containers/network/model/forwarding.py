"""Decide which calls to a container's bridge address go to its service address instead. No I/O.

The engine answers a bare name with the container on the caller's own host, whatever its state. For example, nginx has
resolved ``web`` to the replica beside it. While that replica is drained, starting or stopped, nginx's new connections
are *forwarded*, and so reach the replicas on other hosts.

The kernel sees addresses, not names, so a call that may mean one container among several stays where it is.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from discovery.base.traffic.roles import Role
from discovery.containers.model import compose
from discovery.containers.model.container import Container
from discovery.containers.network.model.plan import ANY_PORT, Slots

Names = tuple[str, str]
"""The namespace and the name of a service."""
Port = tuple[int, str]
FORMER_ADDRESSES_MAX: Final = 4


class Balanced(NamedTuple):
    """A service address, with the instances that this host's kernel leads it to."""

    address: str
    slots: Slots
    is_last_resort: bool = False


class Place(NamedTuple):
    """A bridge with one of its IPv4 subnets."""

    bridge: str
    bridge_mac: str
    subnet: str


class Neighbor(NamedTuple):
    """A running or stopped container on one bridge.

    Args:
        service: its service, if that is in a shared project, and the container is not a one-off.
        project: the namespace of its project, or empty.
        address: its IPv4 address there; empty while it is stopped.
        port: the index of its bridge port, or 0 if that is not known.
        may_forward: the bridge's containers may call each other and service addresses, and it has a cluster address.
    """

    container: Container
    role: Role
    service: Names | None
    project: str
    place: Place
    address: str = ""
    mac: str = ""
    port: int = 0
    may_forward: bool = False


class Owner(msgspec.Struct, frozen=True):
    """The last container at a bridge address whose calls could be forwarded. It is a stored format.

    Args:
        is_replaced: another container has had the address since. Only the open connections are still forwarded.
        former: the service addresses of earlier owners, to which connections may still be open; the latest first.
    """

    service: Names
    service_address: str
    mac: str
    is_replaced: bool = False
    former: tuple[str, ...] = ()

    def after(self, previous: Owner) -> Owner:
        """Return this owner with the service addresses that its predecessor leaves behind."""
        former = dict.fromkeys((previous.service_address, *previous.former))
        former.pop(self.service_address, None)
        return replace(self, former=tuple(former)[:FORMER_ADDRESSES_MAX])


class Ports(msgspec.Struct, frozen=True):
    """The listed ports or, with ``all_but``, all others."""

    listed: tuple[Port, ...] = ()
    all_but: bool = False

    def __bool__(self) -> bool:
        return self.all_but or bool(self.listed)


class Forward(msgspec.Struct, frozen=True):
    """What happens to the calls to one bridge address. Forwarded connections continue whatever ``ports`` is.

    Args:
        ports: those at which new connections are forwarded.
        bridge_port: the index of the container's, which the kernel deletes before the address can have a new owner.
            It is 0 if the address is *vacant*. Each call then waits for the proof that it still is.
        siblings: the addresses of the service's other containers, whose calls are never forwarded.
        members: those of the project's other containers. Unless it is inactive, only their calls are forwarded,
            because the other instances may refuse a stranger that has joined this network.
        exposed: the container's port numbers.
        is_inactive: the container must get no call, even if the container process has stopped.
    """

    address: str
    place: Place
    owner: Owner
    ports: Ports = Ports()
    bridge_port: int = 0
    siblings: tuple[str, ...] = ()
    members: tuple[str, ...] = ()
    exposed: tuple[int, ...] = ()
    is_inactive: bool = False

    @property
    def is_open(self) -> bool:
        """Whether it forwards any new connection."""
        return bool(self.ports and (self.is_inactive or self.members))

    @property
    def is_vacant(self) -> bool:
        """Whether it forwards the calls to an address that no container has."""
        return self.is_open and not self.bridge_port


def plan_forwards(
    neighbors: Collection[Neighbor],
    remembered: Mapping[str, tuple[Place, Owner]],
    services: Mapping[Names, Balanced],
) -> Iterator[Forward]:
    """Yield a forward for each address that has or has had a container with a service address.

    Args:
        remembered: the owners of the last plan, by address.
    """
    by_service: defaultdict[tuple[Names | None, Place], list[Neighbor]] = defaultdict(list)
    for each in neighbors:
        by_service[each.service, each.place].append(each)
    # A container without a bridge port is about to stop, although its engine may not have said so yet.
    running = {each.address: each for each in neighbors if each.port}

    for address in sorted(running.keys() | remembered.keys()):
        forward = _forward_at(address, running.get(address), remembered, by_service, services)
        if forward is None:
            continue
        if address in remembered:
            forward = replace(forward, owner=forward.owner.after(remembered[address][1]))
        yield replace(forward, members=_members(forward, running.values())) if forward.ports else forward


def _forward_at(
    address: str,
    neighbor: Neighbor | None,
    remembered: Mapping[str, tuple[Place, Owner]],
    by_service: Mapping[tuple[Names | None, Place], list[Neighbor]],
    services: Mapping[Names, Balanced],
) -> Forward | None:
    if neighbor is None:
        place, owner = remembered[address]
        return _for_vacant(address, place, owner, services)
    if forward := _for_running(neighbor, by_service[neighbor.service, neighbor.place], services):
        return forward
    if address not in remembered:
        return None
    place, owner = remembered[address]
    return Forward(address, place, replace(owner, is_replaced=True))


def _members(forward: Forward, running: Iterable[Neighbor]) -> tuple[str, ...]:
    service = forward.owner.service
    in_project = (each for each in running if each.place == forward.place and each.project == service[0])
    return _addresses(each for each in in_project if each.service != service)


def _for_running(neighbor: Neighbor, group: list[Neighbor], services: Mapping[Names, Balanced]) -> Forward | None:
    """Return the forward for a running container, if its calls may be forwarded. ``group`` has it and its siblings."""
    service = neighbor.service
    if service is None or service not in services or not neighbor.may_forward:
        return None
    balanced = services[service]
    if neighbor.role == "inactive":
        ports = Ports(all_but=True)  # without an instance, the service address refuses the call and counts it
    elif neighbor.role == "active" and _stands_for_service(neighbor, group):
        ports = _served_elsewhere(balanced, {each.ipv4 for each in neighbor.container.networks})
    else:
        return None
    return Forward(
        address=neighbor.address,
        place=neighbor.place,
        owner=Owner(service, balanced.address, neighbor.mac),
        ports=ports,
        bridge_port=neighbor.port,
        siblings=_addresses(each for each in group if each is not neighbor),
        exposed=exposed_ports(neighbor.container),
        is_inactive=neighbor.role == "inactive",
    )


def _for_vacant(address: str, place: Place, owner: Owner, services: Mapping[Names, Balanced]) -> Forward:
    balanced = services.get(owner.service)
    if owner.is_replaced or balanced is None:
        return Forward(address, place, owner)
    owner = replace(owner, service_address=balanced.address)
    return Forward(address, place, owner, _served_elsewhere(balanced, ()))


def _stands_for_service(neighbor: Neighbor, group: Iterable[Neighbor]) -> bool:
    """Return whether every call to a container means its service. A successor has the place of its predecessor."""
    container = neighbor.container
    has_own_hostname = container.hostname not in ("", container.short_id)
    places = {compose.replica_of(each.container.labels) or each.container.id for each in group}
    return len(places) == 1 and not has_own_hostname


def _served_elsewhere(balanced: Balanced, own: Collection[str]) -> Ports:
    """Return the ports at which the service address leads to ready instances, but not to the addresses ``own``."""
    if balanced.is_last_resort:
        return Ports()
    elsewhere = {port: all(each not in own for each in reached) for port, reached in balanced.slots.items()}
    for_others = elsewhere.pop(ANY_PORT, False)
    listed = sorted(port for port, is_elsewhere in elsewhere.items() if is_elsewhere != for_others)
    return Ports(tuple(listed), all_but=for_others)


def has_replica(neighbor: Neighbor, services: Mapping[Names, Balanced]) -> bool:
    """Return whether another instance could take the calls of a container."""
    balanced = None if neighbor.service is None else services.get(neighbor.service)
    if balanced is None:
        return False
    own = {each.ipv4 for each in neighbor.container.networks}
    return any(not own.issuperset(reached) for reached in balanced.slots.values())


def exposed_ports(container: Container) -> tuple[int, ...]:
    """Return the numbers of the ports that a container exposes."""
    return tuple(sorted({port.port for port in container.exposed}))


def _addresses(neighbors: Iterable[Neighbor]) -> tuple[str, ...]:
    return tuple(sorted(each.address for each in neighbors if each.address))
