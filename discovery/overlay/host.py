"""The links and routes of this host, as ``ip -json`` describes them. No I/O.

The daemon reads less about them, and without iproute2 (:mod:`discovery.node.own_network`).
"""

from __future__ import annotations

from ipaddress import IPv4Address, IPv4Network
from typing import Any, Final

import msgspec

from discovery.api.request.client_place import VIRTUAL_PORTS
from discovery.traffic.hosts import OVERLAY_INTERFACE

INTERFACE: Final = OVERLAY_INTERFACE
_SPECIFIC_PREFIX_MIN: Final = 8  # a VPN replaces the default route by a few shorter prefixes


class Link(msgspec.Struct, frozen=True):
    """A network interface.

    Args:
        master: the bridge that it is a port of.
        subnets: the subnet of each of its IPv4 addresses.
        group: its device group; empty for the default one.
    """

    name: str
    kind: str = ""
    master: str = ""
    subnets: dict[str, IPv4Network] = {}
    mtu: int = 1500
    mac: str = ""
    group: str = ""
    has_hairpin: bool = False


class Route(msgspec.Struct, frozen=True):
    """An IPv4 route that is not a default route."""

    network: IPv4Network
    link: str = ""
    gateway: str = ""


class HostState(msgspec.Struct, frozen=True):
    """The links and routes at one time."""

    links: tuple[Link, ...] = ()
    routes: tuple[Route, ...] = ()

    @property
    def tunnel(self) -> Link | None:
        """The overlay's interface."""
        return next((link for link in self.links if link.name == INTERFACE), None)

    @property
    def bridges(self) -> list[Link]:
        """All bridges."""
        return [link for link in self.links if link.kind == "bridge"]

    def link_with(self, address: str) -> Link | None:
        """Return the interface that has an address."""
        return next((link for link in self.links if address in link.subnets), None)

    def container_bridges(self, own_address: str) -> list[Link]:
        """Return the bridges that lead only to namespaces of this host, by the same rule as ``HostNetworks``."""
        with_uplink = {link.master for link in self.links if link.kind not in VIRTUAL_PORTS}
        return [link for link in self.bridges if link.name not in with_uplink and own_address not in link.subnets]

    def overlap(self, cidr: str) -> Route | None:
        """Return a route of another interface that overlaps a range."""
        network = IPv4Network(cidr)
        return next((each for each in self.routes if each.link != INTERFACE and each.network.overlaps(network)), None)


def bridge_to(bridges: list[Link], address: str) -> str:
    """Return the name of the only bridge whose subnet has an address, or an empty string."""
    try:
        ip = IPv4Address(address)
    except ValueError:
        return ""
    names = {link.name for link in bridges for subnet in link.subnets.values() if ip in subnet}
    return names.pop() if len(names) == 1 else ""


def parse(links: list[dict[str, Any]], routes: list[dict[str, Any]]) -> HostState:
    """Parse the output of ``ip -json -details address`` and of ``ip -json -4 route``."""
    parsed = (
        Route(IPv4Network(route["dst"]), route.get("dev", ""), route.get("gateway", ""))
        for route in routes
        if route["dst"] != "default"
    )
    specific = (route for route in parsed if route.network.prefixlen >= _SPECIFIC_PREFIX_MIN)
    return HostState(tuple(map(_link, links)), tuple(specific))


def _link(entry: dict[str, Any]) -> Link:
    details = entry.get("linkinfo", {})
    addresses = [each for each in entry.get("addr_info", ()) if each.get("family") == "inet"]
    group = entry.get("group", "default")
    return Link(
        name=entry["ifname"],
        kind=details.get("info_kind", ""),
        master=entry.get("master", ""),
        subnets={each["local"]: IPv4Network((each["local"], each["prefixlen"]), strict=False) for each in addresses},
        mtu=entry["mtu"],
        mac=entry.get("address", ""),
        group="" if group in ("default", "0") else group,
        has_hairpin=details.get("info_slave_data", {}).get("hairpin", False),
    )
