"""Decide from its IP address whether a client runs on this host, in one of its containers, or elsewhere. No I/O."""

from collections.abc import Sequence
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from typing import Final

from discovery.base.reserved_keys.agents import ClientPlace
lazy from discovery.base.system.netlink import Link

VIRTUAL_PORTS: Final = frozenset({"veth", "netkit", "dummy"})
"""The kinds of bridge ports that lead only to namespaces of this host. Any other port may lead to other machines."""


def _contains_any(network: IPv4Network | IPv6Network, others: Sequence[IPv4Network | IPv6Network]) -> bool:
    return any(other.prefixlen >= network.prefixlen for other in filter(network.overlaps, others))


class HostNetworks:
    """The addresses of a host, and the networks of its container bridges.

    A container bridge has only virtual ports and does not carry the agent's address, like ``docker0``.

    Args:
        addresses: the interface index, IP address and prefix length of each address.

    Attributes:
        bridges: the subnets of the container bridges, except those that another interface leads into too.
        outside_addresses: the addresses on all other interfaces.
    """

    def __init__(self, links: Sequence[Link], addresses: Sequence[tuple[int, str, int]], agent_address: str) -> None:
        bridges = {link.id for link in links if link.kind == "bridge"}
        bridges -= {link.master for link in links if link.kind not in VIRTUAL_PORTS}
        bridges -= {link for link, ip, _ in addresses if ip == agent_address}
        self._own: Final = frozenset(ip for _, ip, _ in addresses)
        networks = [(ip_network((ip, prefix), strict=False), link in bridges) for link, ip, prefix in addresses]
        # The longest prefix decides, as in routing. A bridge loses a tie with another link.
        self._networks: Final = sorted(networks, key=lambda entry: (-entry[0].prefixlen, entry[1]))
        uplinks = [network for network, is_bridge in networks if not is_bridge]
        on_bridges = dict.fromkeys(network for network, is_bridge in networks if is_bridge)
        self.bridges: Final = [network for network in on_bridges if not _contains_any(network, uplinks)]
        self.outside_addresses: Final = tuple(ip for link, ip, _ in addresses if link not in bridges)
        self._last: tuple[str, ClientPlace] | None = None

    def place(self, address: str) -> ClientPlace:
        """Return where the client with this IP address runs. A bulk registration repeats the query for each item."""
        if self._last is None or self._last[0] != address:
            self._last = address, self._classify(address)
        return self._last[1]

    def _classify(self, address: str) -> ClientPlace:
        ip = ip_address(address)
        if ip.is_loopback or address in self._own:
            return "host"
        on_bridge = next((is_bridge for network, is_bridge in self._networks if ip in network), False)
        return "container" if on_bridge else "remote"
