"""Write the tunnel and the bridge ports of a plan as input for ``ip`` and ``bridge``. No I/O."""

from collections.abc import Iterator
from ipaddress import IPv4Network
from typing import Final

from discovery.containers.network.model.host import INTERFACE, MAIN_TABLE, RULE_PROTOCOL, HostState
from discovery.containers.network.model.plan import MTU, PORT, VNI, KernelPlan, Tunnel, gateway, mac

KNOWN_PORTS_GROUP: Final = PORT
"""The device group of the bridge ports that may get calls."""
SOURCE_PORTS: Final = range(49152, 49152 + 32)
"""VXLAN picks a source port for each flow, and each port takes an entry of both hosts' connection tables.

These are enough to spread the flows over processors and paths.
"""
RULE_PRIORITY: Final = 210
"""The priority of the routing rule. It precedes those of strongSwan (220) and Tailscale (5210)."""


def link_commands(tunnel: Tunnel, state: HostState) -> Iterator[str]:
    """Yield the ``ip`` commands that set up the interface and its routes, without disturbing what is correct."""
    own = tunnel.own
    link = state.tunnel
    network = IPv4Network(tunnel.range)
    # glibc prefers the closest address within the caller's subnet. With the range as that subnet, a program on the host
    # would send all its calls to one container.
    subnet = IPv4Network(f"{gateway(own)}/32")
    has_range = any(route.link == INTERFACE and route.network == network for route in state.routes)
    has_addresses = link is not None and link.mac == mac(own) and link.subnets == {gateway(own): subnet}

    if has_addresses and has_range:  # keep the interface, and remove only the peers that have left
        blocks = {peer.block for peer in tunnel.peers}
        for route in state.routes:
            leads_to_peer = route.link == INTERFACE and bool(route.gateway)
            if leads_to_peer and str(route.network) not in blocks:
                yield f"route delete {route.network} dev {INTERFACE}"
                yield f"neighbor flush to {route.gateway} dev {INTERFACE} nud permanent"
    else:
        if link is not None:
            yield f"link delete {INTERFACE}"
        vxlan = f"vxlan id {VNI} dstport {PORT} srcport {SOURCE_PORTS.start} {SOURCE_PORTS.stop}"
        vxlan += f" local {own.address} nolearning"
        yield f"link add {INTERFACE} address {mac(own)} arp off multicast off type {vxlan}"
        yield f"address add {subnet} dev {INTERFACE}"

    yield f"link set {INTERFACE} mtu {MTU} up"
    yield f"route replace {network} dev {INTERFACE} src {gateway(own)}"
    for peer in tunnel.peers:
        yield f"neighbor replace {gateway(peer)} lladdr {mac(peer)} dev {INTERFACE} nud permanent"
        mtu = tunnel.path_mtus.get(peer.block, MTU)
        yield f"route replace {peer.block} via {gateway(peer)} dev {INTERFACE} mtu lock {mtu}"


def rule_commands(tunnel: Tunnel, state: HostState) -> Iterator[str]:
    """Yield the ``ip`` commands that keep a wider route in another table, such as a VPN's, from taking the calls.

    The rule exists only while it is needed, because any rule slows down all of the host's route lookups.
    """
    is_needed = any(route.table != MAIN_TABLE for route in state.wider_routes(tunnel.range))
    wanted = {IPv4Network(tunnel.range)} if is_needed else set()
    rule = f"lookup main priority {RULE_PRIORITY} protocol {RULE_PROTOCOL}"
    for network in wanted.difference(state.ruled_ranges):
        yield f"rule add to {network} {rule}"
    for network in set(state.ruled_ranges) - wanted:
        yield f"rule delete to {network} {rule}"


def forwarding_commands(tunnel: Tunnel, installed: set[str]) -> Iterator[str]:
    """Yield the ``bridge`` commands that send each peer's frames to it, given the MAC addresses with an entry."""
    for stale in sorted(installed - set(map(mac, tunnel.peers))):
        yield f"fdb delete {stale} dev {INTERFACE}"
    for peer in tunnel.peers:
        yield f"fdb replace {mac(peer)} dev {INTERFACE} dst {peer.address}"


def port_commands(plan: KernelPlan, state: HostState) -> Iterator[str]:
    """Yield the ``ip`` commands that open new bridge ports to calls. Run them once the plan's rules exist."""
    bridges = {each.bridge for target in plan.targets.values() for each in target.attachments}
    bridges.update(caller.bridge for caller in plan.access.local)
    for link in state.links:
        if link.master not in bridges:
            continue
        if not link.group:
            yield f"link set dev {link.name} group {KNOWN_PORTS_GROUP}"
        if not link.has_hairpin:  # for a container that calls itself
            yield f"link set dev {link.name} type bridge_slave hairpin on"
