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
from ipaddress import IPv4Address, IPv4Network
from typing import Final

from discovery.overlay.nftables import NETLINK_NETFILTER
from discovery.overlay.plan import Plan, gateway
from discovery.reserved_keys.overlay_blocks import BLOCK_PREFIX
from discovery.system import netlink

_CT_NEW, _CT_GET, _CT_DELETE = 0x100, 0x101, 0x102  # linux/netfilter/nfnetlink_conntrack.h
_ORIGINAL, _REPLY = 1, 2
_TUPLE_IP: Final = 1
_SOURCE, _DESTINATION = 1, 2
_NESTED: Final = 0x8000
_IPV4: Final = bytes([socket.AF_INET, 0, 0, 0])  # struct nfgenmsg


def forget_stale_flows(plan: Plan) -> None:
    """Delete the flows to cluster addresses that the plan would translate differently. Raises OSError."""
    is_stale = _staleness(plan)
    stale = []
    for original, reply in _flows(IPv4Network(plan.tunnel.range)):
        _, called = _addresses(original)
        if is_stale(called, *_addresses(reply)):
            stale.append(original)
    for original in stale:
        body = _IPV4 + netlink.attribute(_ORIGINAL | _NESTED, original)
        with contextlib.suppress(FileNotFoundError):  # it has just expired
            netlink.change(NETLINK_NETFILTER, netlink.message(_CT_DELETE, body))


def _staleness(plan: Plan) -> Callable[[bytes, bytes, bytes], bool]:
    """Return the test of a flow's addresses: the called one, the one that it reached, and the source seen there."""
    tunnel = plan.tunnel
    cidr = IPv4Network(tunnel.range)
    translations = plan.translations()
    peer_blocks = {peer.block for peer in tunnel.peers}
    own_address = gateway(tunnel.own)

    @cache  # a busy host has many flows between few addresses
    def is_stale(called: bytes, reached: bytes, seen_as: bytes) -> bool:
        address = IPv4Address(called)
        if address not in cidr or str(address) == own_address:
            return False
        block = str(IPv4Network((address, BLOCK_PREFIX), strict=False))
        if block == tunnel.own.block:
            return (str(address), socket.inet_ntoa(reached)) not in translations
        # The source is not translated if the flow began while a firewall reload had removed the rules.
        return block not in peer_blocks or socket.inet_ntoa(seen_as) != own_address

    return is_stale


def _flows(cidr: IPv4Network) -> Iterator[tuple[bytes, bytes]]:
    """Yield the tuples of both directions of each flow that may lead into a range."""
    destination = netlink.attribute(_DESTINATION, cidr.network_address.packed)
    unknown_bytes = 4 - cidr.prefixlen // 8
    common_start = destination[:-unknown_bytes]
    for data in netlink.request(NETLINK_NETFILTER, _CT_GET, _IPV4):
        for kind, payload in netlink.messages(data):
            if kind == _CT_NEW and common_start in payload:  # most flows need no parsing
                flow = dict(netlink.attributes_of(payload[len(_IPV4) :]))
                yield flow[_ORIGINAL], flow[_REPLY]


def _addresses(flow_tuple: bytes) -> tuple[bytes, bytes]:
    """Return the source and the destination."""
    addresses = dict(netlink.attributes_of(dict(netlink.attributes_of(flow_tuple))[_TUPLE_IP]))
    return addresses[_SOURCE], addresses[_DESTINATION]
