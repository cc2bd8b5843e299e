"""Delete the tracked UDP flows whose translation is out of date, through ctnetlink.

The rules refuse their packets. But each packet renews its flow, so a sender that keeps its socket would never reach a
restarted container again. Neither ``ip`` nor ``nft`` can delete a flow.
"""

from __future__ import annotations

import contextlib
import socket
import struct
from collections.abc import Iterator
from ipaddress import IPv4Address, IPv4Network
from typing import Final

from discovery.overlay.plan import Plan, gateway
from discovery.system import netlink

_NETLINK_NETFILTER: Final = 12
_CT_NEW, _CT_GET, _CT_DELETE = 0x100, 0x101, 0x102  # linux/netfilter/nfnetlink_conntrack.h
_ORIGINAL, _REPLY = 1, 2
_TUPLE_IP, _TUPLE_PROTOCOL = 1, 2
_SOURCE, _DESTINATION = 1, 2
_PROTOCOL_NUMBER: Final = 1
_NESTED: Final = 0x8000
_REQUEST_WITH_ACK: Final = 0x5
_ATTRIBUTE_HEADER: Final = struct.Struct("=HH")  # struct nlattr: length, type
_IPV4: Final = bytes([socket.AF_INET, 0, 0, 0])  # struct nfgenmsg
_UDP: Final = struct.pack("=HHB", 5, _PROTOCOL_NUMBER, socket.IPPROTO_UDP)  # a whole attribute


def forget_stale_flows(plan: Plan) -> None:
    """Delete the UDP flows to cluster addresses that the plan would translate differently. Raises OSError."""
    cidr = IPv4Network(plan.tunnel.range)
    block = IPv4Network(plan.tunnel.own.block)
    translations = plan.translations()
    own_address = gateway(plan.tunnel.own)
    for original, reply in list(_udp_flows()):
        called = _address(original, _DESTINATION)
        if called in block:
            reached = _address(reply, _SOURCE)
            is_stale = (str(called), str(reached)) not in translations
        else:  # its source is not translated if it began while a firewall reload had removed the rules
            is_stale = called in cidr and str(_address(reply, _DESTINATION)) != own_address
        if is_stale:
            _delete_flow(original)


def _delete_flow(original: bytes) -> None:
    header = _ATTRIBUTE_HEADER.pack(_ATTRIBUTE_HEADER.size + len(original), _ORIGINAL | _NESTED)
    with contextlib.suppress(FileNotFoundError):  # it has just expired
        list(netlink.request(_NETLINK_NETFILTER, _CT_DELETE, _IPV4 + header + original, _REQUEST_WITH_ACK))


def _udp_flows() -> Iterator[tuple[bytes, bytes]]:
    """Yield the tuples of both directions of each flow."""
    for data in netlink.request(_NETLINK_NETFILTER, _CT_GET, _IPV4):
        for kind, payload in netlink.messages(data):
            if kind != _CT_NEW or _UDP not in payload:  # most flows need no parsing
                continue
            flow = dict(netlink.attributes_of(payload[len(_IPV4) :]))
            if _field(flow[_ORIGINAL], _TUPLE_PROTOCOL).startswith(_UDP):
                yield flow[_ORIGINAL], flow[_REPLY]


def _field(data: bytes, kind: int) -> bytes:
    return dict(netlink.attributes_of(data))[kind]


def _address(flow_tuple: bytes, end: int) -> IPv4Address:
    return IPv4Address(_field(_field(flow_tuple, _TUPLE_IP), end))
