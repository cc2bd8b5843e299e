"""Tell whether NAT is why a host's tunnel fails. No I/O.

Neither piece of evidence is enough alone. A tunnel is also silent at a firewall, and NAT on the way to one node does
not prove that there is any between the hosts with containers.
"""

from collections.abc import Mapping
from typing import Final

from discovery.base import limits
from discovery.base.conditions import Condition
from discovery.base.traffic import reach
from discovery.base.traffic.hosts import HostNetwork

CONDITION: Final = "behind_nat"
SILENT_TUNNEL: Final = "gets no response through the overlay's tunnel"
"""The start of the condition that this one explains."""
REMEDY: Final = (
    "the hosts must reach each other at their own addresses, so connect them with WireGuard or Tailscale "
    "(docs/deploy/private-network.md). Opening or forwarding ports does not help"
)


def is_translated(source: str, address: str, network: HostNetwork) -> bool:
    """Return whether a connection of a host has arrived from an IPv4 address that is none of its own.

    Args:
        source: where a node has seen it come from; empty if that is unknown.
        address: the one that the host advertises.
    """
    has_unlisted = len(network.addresses) >= limits.HOST_ADDRESSES_MAX
    if not source or ":" in source or has_unlisted:  # the tunnel uses only IPv4
        return False
    return source not in (address, *network.addresses) and not reach.is_within(source, network.bridges)


def describe(node: str, source: str, address: str) -> str:
    """Complete a sentence about a host whose address a node sees translated."""
    return f"is behind NAT: it has the address {address}, but {node} sees its connections come from {source}"


def condition(node: str, source: str, address: str, silent_peers: Mapping[str, str]) -> Condition | None:
    """Return the condition of a host whose address a node sees translated, if that explains its silent tunnel.

    Args:
        silent_peers: the addresses of the hosts that its tunnel does not reach, by name.
    """
    neighborhood = address.rpartition(".")[0] + "."  # hosts there are probably behind the same gateway
    if all(name != node and peer.startswith(neighborhood) for name, peer in silent_peers.items()):
        return None
    what = f"{describe(node, source, address)}. Calls between its containers and those beyond the NAT hang"
    return Condition(CONDITION, what, REMEDY)
