"""Delete the tracked flows whose translation is out of date, through ctnetlink.

The rules let no packet of such a flow through, but each packet renews it. A UDP sender that keeps its socket would
never reach a restarted container again, and a TCP sender would wait for minutes. Once the flow is gone, the next packet
is translated anew or refused. Neither ``ip`` nor ``nft`` can delete a flow.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable, Iterator
from functools import cache
from ipaddress import IPv4Network
from typing import Final, NamedTuple

from discovery.overlay import access
from discovery.overlay.nftables import NETLINK_NETFILTER
from discovery.overlay.plan import ANY_PORT, KernelPlan, gateway
from discovery.reserved_keys.service_addresses import block_of
from discovery.system import netlink
from discovery.traffic import reach

_CT_NEW, _CT_GET, _CT_DELETE = 0x100, 0x101, 0x102  # linux/netfilter/nfnetlink_conntrack.h
_ORIGINAL, _REPLY, _PROTOCOL_INFO = 1, 2, 4
_TUPLE_IP, _TUPLE_PROTOCOL = 1, 2
_SOURCE, _DESTINATION = 1, 2
_PROTOCOL_NUMBER, _DESTINATION_PORT = 1, 3
_INFO_TCP, _TCP_STATE, _SYN_SENT = 1, 1, b"\1"
_PROTOCOLS: Final[dict[int, str]] = {socket.IPPROTO_TCP: "tcp", socket.IPPROTO_UDP: "udp"}
_NESTED: Final = 0x8000
_IPV4: Final = bytes([socket.AF_INET, 0, 0, 0])  # struct nfgenmsg


class Flow(NamedTuple):
    """What decides whether a flow is out of date. A busy host has many flows, but few of these.

    Args:
        called, reached: the destination before and after its translation.
        seen_as: the source after its translation.
        movable_port: the called port and protocol if another instance could take over: a UDP flow, or a TCP connection
            that has got no answer yet.
    """

    called: str
    reached: str
    seen_as: str
    movable_port: tuple[int, str] | None = None


def forget_stale_flows(plan: KernelPlan) -> None:
    """Delete the flows into the range that the plan would translate differently. Raises OSError."""
    is_stale = cache(staleness(plan))
    stale = [original for original, flow in _flows(IPv4Network(plan.tunnel.range)) if is_stale(flow)]
    for original in stale:
        body = _IPV4 + netlink.attribute(_ORIGINAL | _NESTED, original)
        with contextlib.suppress(FileNotFoundError):  # it has just expired
            netlink.change(NETLINK_NETFILTER, netlink.message(_CT_DELETE, body))


def staleness(plan: KernelPlan) -> Callable[[Flow], bool]:
    """Return the test of whether a flow is out of date."""
    tunnel = plan.tunnel
    translations = plan.translations() | plan.services.translations
    peer_blocks = {peer.block for peer in tunnel.peers}
    dead_places = {place for peer in plan.balancing.dead_peers for place in (peer.block, peer.address)}
    own_address = gateway(tunnel.own)
    unidentified = access.source(tunnel.own, access.UNIDENTIFIED)

    def is_stale_to_container(flow: Flow) -> bool:
        if block_of(flow.reached) in peer_blocks:
            began_without_rules = block_of(flow.seen_as) != tunnel.own.block  # as during a firewall reload
            may_be_identified_now = flow.seen_as == unidentified and flow.movable_port is not None
            return began_without_rules or may_be_identified_now
        return (flow.called, flow.reached) not in translations

    def is_stale_to_service(flow: Flow) -> bool:
        if flow.reached in dead_places or block_of(flow.reached) in dead_places:
            return True
        slots = plan.balancing.slots.get(flow.called, {})
        other_ports = slots.get(ANY_PORT, ())
        if flow.movable_port is not None and flow.reached not in slots.get(flow.movable_port, other_ports):
            return True
        return reach.is_within(flow.reached, plan.services.inner_subnets) and is_stale_to_container(flow)

    def is_stale(flow: Flow) -> bool:
        if not reach.is_within(flow.called, (tunnel.range,)) or flow.called == own_address:
            return False
        if block_of(flow.called) in plan.services.blocks:
            return is_stale_to_service(flow)
        return is_stale_to_container(flow)

    return is_stale


def _flows(cidr: IPv4Network) -> Iterator[tuple[bytes, Flow]]:
    """Yield each flow that may lead into a range, after the tuple by which the kernel knows it."""
    destination = netlink.attribute(_DESTINATION, cidr.network_address.packed)
    unknown_bytes = 4 - cidr.prefixlen // 8
    common_start = destination[:-unknown_bytes]
    for data in netlink.request(NETLINK_NETFILTER, _CT_GET, _IPV4):
        for kind, payload in netlink.messages(data):
            if kind == _CT_NEW and common_start in payload:  # most flows need no parsing
                attributes = _attributes(payload[len(_IPV4) :])
                _, called = _addresses(attributes[_ORIGINAL])
                yield attributes[_ORIGINAL], Flow(called, *_addresses(attributes[_REPLY]), _movable_port(attributes))


def _addresses(flow_tuple: bytes) -> tuple[str, str]:
    """Return the source and the destination."""
    addresses = _attributes(_attributes(flow_tuple)[_TUPLE_IP])
    return socket.inet_ntoa(addresses[_SOURCE]), socket.inet_ntoa(addresses[_DESTINATION])


def _movable_port(flow: dict[int, bytes]) -> tuple[int, str] | None:
    transport = _attributes(_attributes(flow[_ORIGINAL])[_TUPLE_PROTOCOL])
    protocol = _PROTOCOLS.get(transport[_PROTOCOL_NUMBER][0])
    tcp_info = _attributes(_attributes(flow.get(_PROTOCOL_INFO, b"")).get(_INFO_TCP, b""))
    if protocol == "udp" or (protocol == "tcp" and tcp_info.get(_TCP_STATE) == _SYN_SENT):
        return int.from_bytes(transport[_DESTINATION_PORT], "big"), protocol
    return None


def _attributes(data: bytes) -> dict[int, bytes]:
    return dict(netlink.attributes_of(data))
