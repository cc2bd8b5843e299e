"""Decide whether this host may have a tunnel, and to which peers. No I/O."""

from collections.abc import Collection, Iterator, Mapping
from ipaddress import IPv4Address, IPv4Network
from typing import Final

import msgspec
from msgspec.structs import replace

from discovery.base.conditions import Condition
from discovery.base.reserved_keys import overlay_blocks
from discovery.base.reserved_keys.overlay_blocks import OverlayHost
from discovery.containers.model.overlay_files import Membership
from discovery.containers.network.model.access import Access
from discovery.containers.network.model.host import INTERFACE, HostState
from discovery.containers.network.model.targets import Caller, Target

PORT: Final = 4790  # Swarm uses VXLAN's usual port, 4789
VNI: Final = 210
MTU: Final = 1500
"""The tunnel has the MTU of a container, and its outer packets are fragmented if necessary.

With a lower MTU, a container would lose its first large datagram. Only a path that drops fragments gets one.
"""
VXLAN_BYTES: Final = 50  # what the tunnel adds to a packet (RFC 7348)
TCP_IP_BYTES: Final = 40
HEADER_BYTES: Final = VXLAN_BYTES + TCP_IP_BYTES
_SPECIFIC_PREFIX_MIN: Final = 8  # a VPN replaces the default route by a few shorter prefixes
_PUBLIC_REMEDY: Final = (
    "use private addresses, such as those of WireGuard (docs/deploy/private-network.md), "
    "or run `discovery overlay add --overlay-public` on each host"
)


class Tunnel(msgspec.Struct, frozen=True):
    """The ends of the tunnel. All addresses and blocks are valid.

    Args:
        mss: the size of the TCP segments that fit.
        underlay: the interface that has the host's own address.
        path_mtus: the size of the largest packet that reaches a peer, by its block. The default is ``MTU``.
    """

    range: str
    own: OverlayHost
    peers: tuple[OverlayHost, ...] = ()
    mss: int = MTU - HEADER_BYTES
    underlay: str = "lo"
    path_mtus: dict[str, int] = {}


Slots = Mapping[tuple[int, str], tuple[str, ...]]
"""For each port number and protocol of a service address, the addresses among which the kernel picks."""
ANY_PORT: Final = (0, "any")
"""The key of the slots for all other ports."""


def destinations(slots: Slots, port: tuple[int, str]) -> tuple[str, ...]:
    """Return the addresses that get the calls to a port of a service address."""
    return slots.get(port, slots.get(ANY_PORT, ()))


class ServiceRules(msgspec.Struct, frozen=True):
    """What the overlay's own table must know of the service addresses.

    Args:
        blocks: those that have service addresses.
        inner_subnets: the range and this host's container bridges.
        translations: each service address with each bridge address that it may lead to.
    """

    blocks: frozenset[str] = frozenset()
    inner_subnets: tuple[str, ...] = ()
    translations: frozenset[tuple[str, str]] = frozenset()


class Balancing(msgspec.Struct, frozen=True):
    """The slots of each service address.

    Args:
        valid_until_s: the Unix time at which the kernel stops using them, or ``None`` if they cannot become wrong.
        dead_peers: those that the cluster and this host's probes both miss. Open connections to them are cut.
        active_hosts: the only host of some addresses. When that changes, open connections to other hosts are cut.
    """

    slots: Mapping[str, Slots] = {}
    valid_until_s: float | None = None
    dead_peers: frozenset[OverlayHost] = frozenset()
    active_hosts: Mapping[str, str] = {}


class KernelPlan(msgspec.Struct, frozen=True):
    """What the kernel should have.

    Args:
        targets: by cluster address.
        closed_bridges: those from which no cluster address can be called.
        namesakes: each container of a project that is apart, with each address of the other project of that name.
            It must not reach even the ports that are open to all, because it takes them for its own.
        last_resorts: the service addresses that lead to unready instances, each with the callers that may use it.
        stand_in: the address that gets the queries for this host's name server, or empty.
    """

    tunnel: Tunnel
    targets: dict[str, Target] = {}
    closed_bridges: tuple[str, ...] = ()
    services: ServiceRules = ServiceRules()
    balancing: Balancing = Balancing()
    access: Access = Access()
    namesakes: frozenset[tuple[Caller, str]] = frozenset()
    last_resorts: Mapping[str, frozenset[Caller]] = {}
    stand_in: str = ""

    def translations(self) -> set[tuple[str, str]]:
        """Return each cluster address and each service address with each bridge address that it may lead to."""
        pairs = {(address, each.address) for address, target in self.targets.items() for each in target.attachments}
        return pairs | self.services.translations


def gateway(host: OverlayHost) -> str:
    """Return a host's own address in the overlay. It is the source of all calls from that host."""
    return str(IPv4Network(host.block)[1])


def mac(host: OverlayHost) -> str:
    """Return the MAC address of a host's interface. Every peer can derive it, so the tunnel needs no ARP."""
    return "02:d2:" + IPv4Address(host.address).packed.hex(":")


def may_tunnel(address: str, allows_public: bool) -> bool:
    """Return whether an address may be an end of the tunnel, which is neither encrypted nor authenticated."""
    return allows_public or overlay_blocks.is_private(address)


def obstacle(state: HostState, cidr: str, address: str, is_new_host: bool = False) -> Condition | None:
    """Return why setup must not give the overlay to a host with this address. An empty ``cidr`` is not checked.

    Args:
        is_new_host: whether it is not set up yet, so that a remedy must be an option of ``init`` and ``join``.
    """
    found = _tunnel_obstacle(state, cidr, address, is_new_host)
    return found or _hidden_subnet(state, cidr, is_new_host)


def _tunnel_obstacle(state: HostState, cidr: str, address: str, is_new_host: bool = False) -> Condition | None:
    """Return why a host must not have a tunnel, even if it has one now."""
    if not is_routable(address):
        what = f"cannot use the overlay, which needs an IPv4 address that other hosts reach, not {address}"
        means = "--address" if is_new_host else "`discovery set-address`"
        return Condition("overlay", what, f"choose another with {means}")
    route = state.route_inside(cidr) if cidr else None
    if route is not None:
        what = f"cannot use the overlay's range {cidr}, which overlaps its route to {route.network}"
        return Condition("overlay", what, f"remove that route, or {_change_range(is_new_host)}")
    return None


def _hidden_subnet(state: HostState, cidr: str, is_new_host: bool = False) -> Condition | None:
    """Return the condition of a host whose own network contains the range. Setup refuses it, but a tunnel stays."""
    subnet = state.wider_subnet(cidr) if cidr else None
    if subnet is None:
        return None
    what = f"is attached to the network {subnet}, a part of which the overlay's range {cidr} hides"
    return Condition("overlay_route", what, f"give that network another subnet, or {_change_range(is_new_host)}")


def _change_range(is_new_host: bool) -> str:
    return "give all hosts another range with --overlay=CIDR" if is_new_host else overlay_blocks.CHANGE_RANGE


def _wider_route_conditions(state: HostState, cidr: str) -> Iterator[Condition]:
    specific = [route for route in state.wider_routes(cidr) if route.network.prefixlen >= _SPECIFIC_PREFIX_MIN]
    if hidden := _hidden_subnet(state, cidr):
        yield hidden
    elif specific:
        what = f"sends calls to {cidr} through the overlay, and not along its wider route to {specific[0].network}"
        remedy = f"if that route must reach a machine in {cidr}, {overlay_blocks.CHANGE_RANGE}"
        yield Condition("overlay_route", what, remedy, "advice")


def plan_tunnel(
    membership: Membership,
    state: HostState,
    cidr: str,
    allows_public: bool,
    measured_mtus: Mapping[str, int] = {},
    environment: str = "",
) -> tuple[Tunnel | None, list[Condition]]:
    """Return the tunnel if the host may have one, and what is wrong. The membership reports a missing block.

    Args:
        measured_mtus: the largest packet that has reached a peer, by its block.
        environment: that of this host. It has no tunnel to the hosts of another one.
    """
    own = membership.own
    blocks = set(overlay_blocks.blocks_of(cidr))
    if own is None or membership.is_refused or own.block not in blocks:
        return None, []
    if found := _tunnel_obstacle(state, cidr, own.address):
        return None, [found]

    others = []
    for host in membership.cluster.hosts:
        is_valid = host.block in blocks and is_routable(host.address)  # otherwise that host reports it
        if is_valid and host.environment == environment and host.address != own.address and host.block != own.block:
            others.append(host)
    peers, raised = _allowed_peers(own, others, allows_public)
    raised += _wider_route_conditions(state, cidr)

    # Until a new process has measured a path, the result of the previous one holds.
    installed_mtus = {str(route.network): route.mtu for route in state.routes if route.link == INTERFACE and route.mtu}
    known_mtus = {**installed_mtus, **measured_mtus}
    path_mtus = {peer.block: known_mtus.get(peer.block, MTU) for peer in peers}
    tunnel = Tunnel(cidr, _as_end(own), tuple(peers), path_mtus=path_mtus)

    underlay = state.link_with(own.address)
    if underlay is None:
        what = f"cannot send through the overlay, because none of its interfaces has its address {own.address}"
        raised.append(Condition("overlay_tunnel", what, "bring the interface up, or run `discovery set-address`"))
        return tunnel, raised
    mtu = min(underlay.mtu, MTU)  # a peer may lack jumbo frames
    return replace(tunnel, mss=mtu - HEADER_BYTES, underlay=underlay.name), raised


def _allowed_peers(
    own: OverlayHost, others: Collection[OverlayHost], allows_public: bool
) -> tuple[list[OverlayHost], list[Condition]]:
    """Return the peers, and why other hosts are none. Without peers, the rules drop every packet for the tunnel."""
    if others and not may_tunnel(own.address, allows_public):
        what = (
            f"keeps its tunnel to other hosts closed, because it has the public address {own.address}, "
            "and the tunnel is neither encrypted nor authenticated"
        )
        return [], [Condition("overlay_tunnel", what, _PUBLIC_REMEDY)]
    peers = []
    raised = []
    for host in others:
        if may_tunnel(host.address, allows_public):
            peers.append(_as_end(host))
        else:
            what = f"has no tunnel to {host.name}, which has the public address {host.address}"
            raised.append(Condition("overlay_tunnel", what, _PUBLIC_REMEDY))
    return peers, raised


def _as_end(host: OverlayHost) -> OverlayHost:
    """Return a host without what changes with its containers. That must not reset its route or its probes."""
    return replace(host, group_addresses=())


def closed_bridges(state: HostState, own_address: str, internal_subnets: Collection[str]) -> tuple[str, ...]:
    """Return the bridges of internal networks, and those on which other machines can send."""
    container_bridges = state.container_bridges(own_address)
    closed = []
    for link in state.bridges:
        is_internal = any(str(subnet) in internal_subnets for subnet in link.subnets.values())
        if is_internal or link not in container_bridges:
            closed.append(link.name)
    return tuple(closed)


def is_routable(address: str) -> bool:
    """Return whether a host with an address can have the overlay."""
    try:
        ip = IPv4Address(address)
    except ValueError:
        return False
    return not (ip.is_loopback or ip.is_multicast or ip.is_unspecified)
