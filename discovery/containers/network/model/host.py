"""The links and routes of this host. No I/O."""

from ipaddress import IPv4Address, IPv4Network
from typing import Final

import msgspec

from discovery.api.request.client_place import VIRTUAL_PORTS
from discovery.base.traffic.hosts import OVERLAY_INTERFACE

INTERFACE: Final = OVERLAY_INTERFACE
MAIN_TABLE: Final = 254
RULE_PROTOCOL: Final = 210
"""Marks the overlay's routing rule and the fence's routes as their own."""


class Link(msgspec.Struct, frozen=True):
    """A network interface.

    Args:
        master: the bridge that it is a port of.
        subnets: the subnet of each of its IPv4 addresses.
        group: its device group; 0 is the default one.
        peer_mac: the hardware address of the container behind a bridge port.
    """

    name: str
    kind: str = ""
    master: str = ""
    subnets: dict[str, IPv4Network] = {}
    mtu: int = 1500
    mac: str = ""
    group: int = 0
    has_hairpin: bool = False
    index: int = 0
    peer_mac: str = ""


class Route(msgspec.Struct, frozen=True):
    """An IPv4 route. An ``mtu`` of 0 stands for that of its link."""

    network: IPv4Network
    link: str = ""
    gateway: str = ""
    table: int = MAIN_TABLE
    mtu: int = 0


class HostState(msgspec.Struct, frozen=True):
    """The links and routes at one time.

    Args:
        ruled_ranges: the network of each routing rule that the overlay has added.
    """

    links: tuple[Link, ...] = ()
    routes: tuple[Route, ...] = ()
    ruled_ranges: tuple[IPv4Network, ...] = ()

    @property
    def tunnel(self) -> Link | None:
        """The overlay's interface."""
        return next((link for link in self.links if link.name == INTERFACE), None)

    @property
    def bridges(self) -> list[Link]:
        """All bridges."""
        return [link for link in self.links if link.kind == "bridge"]

    def without_new_ports(self) -> HostState:
        """Return the state without the bridge ports that are not yet open to calls, so that those stay closed."""
        on_bridge = {bridge.name for bridge in self.bridges}
        links = tuple(link for link in self.links if link.group or link.master not in on_bridge)
        return msgspec.structs.replace(self, links=links)

    def link_with(self, address: str) -> Link | None:
        """Return the interface that has an address."""
        return next((link for link in self.links if address in link.subnets), None)

    def container_bridges(self, own_address: str) -> list[Link]:
        """Return the bridges that lead only to namespaces of this host, by the same rule as ``HostNetworks``."""
        with_uplink = {link.master for link in self.links if link.kind not in VIRTUAL_PORTS}
        return [link for link in self.bridges if link.name not in with_uplink and own_address not in link.subnets]

    def route_inside(self, cidr: str) -> Route | None:
        """Return a route of another interface to a range, or to a part of it."""
        network = IPv4Network(cidr)
        return next((each for each in self.routes if each.link != INTERFACE and each.network.subnet_of(network)), None)

    def wider_routes(self, cidr: str) -> list[Route]:
        """Return the routes of other interfaces that lead to a range and to more, including default routes."""
        network = IPv4Network(cidr)
        covering = (each for each in self.routes if each.link != INTERFACE and each.network.supernet_of(network))
        return [each for each in covering if each.network != network]

    def wider_subnet(self, cidr: str) -> IPv4Network | None:
        """Return a subnet that this host is attached to, and that contains a range."""
        network = IPv4Network(cidr)
        subnets = (subnet for link in self.links for subnet in link.subnets.values())
        return next((subnet for subnet in subnets if subnet.supernet_of(network)), None)


def bridge_to(bridges: list[Link], address: str) -> str:
    """Return the name of the only bridge whose subnet has an address, or an empty string."""
    try:
        ip = IPv4Address(address)
    except ValueError:
        return ""
    names = {link.name for link in bridges for subnet in link.subnets.values() if ip in subnet}
    return names.pop() if len(names) == 1 else ""
