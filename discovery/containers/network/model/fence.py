"""Decide which containers their neighbors may call, on the networks that have a second copy of a service. No I/O.

The engine answers a bare name with the container on the caller's own host, so only the bridge can keep a call from an
inactive copy. A network is fenced from the creation of such a container, and a call needs a container that is known to
be active. A copy therefore gets no call between its start and this process's next round.
"""

import re
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from discovery.base.traffic import reach
from discovery.containers.model.container import Inspected
from discovery.containers.model.host_roles import HostRoles
from discovery.containers.network.model.host import HostState, bridge_to

_MAC: Final = re.compile(r"[0-9a-f]{2}(?::[0-9a-f]{2}){5}")


class Refusal(msgspec.Struct, frozen=True, order=True):
    """An inactive container on one bridge: the hardware addresses of both, and the ports that it exposes."""

    mac: str
    bridge_mac: str
    ports: tuple[int, ...] = ()


class Fence(msgspec.Struct, frozen=True):
    """The rules between neighbors. A call to any other container of these subnets is dropped, so its caller repeats it.

    Args:
        admitted: the hardware addresses of the containers that get calls.
    """

    subnets: tuple[str, ...] = ()
    admitted: tuple[str, ...] = ()
    refusals: tuple[Refusal, ...] = ()


def plan_fence(containers: Iterable[Inspected], roles: HostRoles, state: HostState) -> Fence:
    """Return the fence for a host's running and stopped containers."""
    containers = [each for each in containers if not each.container.network_owner]  # a guest has its owner's address
    copies = [each for each in containers if roles.of(each.container.labels) in ("inactive", "waiting")]
    subnets = subnets_of(copies, state)
    if not subnets:
        return Fence()

    bridge_macs = {link.name: link.mac for link in state.bridges}
    admitted = []
    refusals = []
    for container in (each.container for each in containers if each.container.alive):
        role = roles.of(container.labels)
        for network in container.networks:
            if not _MAC.fullmatch(network.mac) or not reach.is_within(network.ipv4 or network.ipv6, subnets):
                continue
            bridge_mac = bridge_macs.get(bridge_to(state.bridges, network.ipv4))
            if role in ("active", "apart"):
                admitted.append(network.mac)
            elif role == "inactive" and bridge_mac:
                ports = sorted({port.port for port in container.exposed})
                refusals.append(Refusal(network.mac, bridge_mac, tuple(ports)))
    return Fence(subnets, tuple(sorted(admitted)), tuple(sorted(refusals)))


def subnets_of(containers: Iterable[Inspected], state: HostState) -> tuple[str, ...]:
    """Return the subnets of the containers' bridges, except those that lead to other machines too."""
    inner = state.container_bridges(own_address="")
    outer = {subnet for link in state.bridges if link not in inner for subnet in link.subnets.values()}
    subnets: set[str] = set()
    for texts in _bridge_subnets(containers):
        parsed = reach.parse_subnets(texts)
        if outer.isdisjoint(parsed):
            subnets.update(map(str, parsed))
    return tuple(sorted(subnets))


def _bridge_subnets(containers: Iterable[Inspected]) -> Iterator[tuple[str, ...]]:
    for inspected in containers:
        for attached in inspected.container.networks:
            network = inspected.network(attached.name)
            if network is not None and network.driver == "bridge":
                yield network.subnets
