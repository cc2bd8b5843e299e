"""Read the host's links and routes, and remove the overlay's, through rtnetlink(7).

The output of ``ip -json`` is no substitute: some builds of iproute2 misread a newer kernel's VXLAN details, and crash.
"""

import contextlib
import errno
import os
import socket
import struct
from collections import defaultdict
from collections.abc import Iterator, Mapping
from ipaddress import IPv4Network
from typing import Final

from discovery.base.system import netlink
from discovery.containers.network.model.host import INTERFACE, MAIN_TABLE, RULE_PROTOCOL, HostState, Link, Route

_RTM_DELLINK, _RTM_SETLINK = 17, 19  # linux/rtnetlink.h
_RTM_NEWROUTE, _RTM_DELROUTE, _RTM_GETROUTE = 24, 25, 26
_RTM_NEWRULE, _RTM_DELRULE, _RTM_GETRULE = 32, 33, 34
_RTMGRP_LINK, _RTMGRP_IPV4_IFADDR, _RTMGRP_IPV4_ROUTE, _RTMGRP_IPV4_RULE = 0x01, 0x10, 0x40, 0x80
_RTA_DST, _RTA_OIF, _RTA_GATEWAY, _RTA_METRICS, _RTA_TABLE = 1, 4, 5, 8, 15
_RTAX_MTU: Final = 2
_RTN_THROW: Final = 9
_RTM_F_CLONED: Final = 0x200
_FRA_PROTOCOL: Final = 21  # linux/fib_rules.h
_IFLA_IFNAME, _IFLA_GROUP = 3, 27  # linux/if_link.h
_ROUTE: Final = struct.Struct("=BB5xBI")  # of struct rtmsg and fib_rule_hdr: family, prefix length, type, flags
_ROUTE_PROTOCOL_AT: Final = 5
_ALL_IPV4: Final = _ROUTE.pack(socket.AF_INET, 0, 0, 0)
_LINK_BY_NAME: Final = bytes(16)  # struct ifinfomsg without an index


def observe() -> HostState:
    """Return the host's links and routes. Raises OSError."""
    found = netlink.links()
    names = {link.id: link.name for link in found}
    subnets: defaultdict[int, dict[str, IPv4Network]] = defaultdict(dict)
    for address in netlink.ipv4_addresses():
        subnets[address.link][address.ip] = IPv4Network((address.ip, address.prefix), strict=False)
    links = (
        Link(
            name=link.name,
            kind=link.kind,
            master=names.get(link.master, ""),
            subnets=subnets[link.id],
            mtu=link.mtu,
            mac=link.mac,
            group=link.group,
            has_hairpin=link.has_hairpin,
            index=link.id,
            peer_mac=_peer_mac(link),
        )
        for link in found
    )
    routes = (_parse_route(payload, names) for payload in _dump(_RTM_GETROUTE, _RTM_NEWROUTE) if _is_route(payload))
    return HostState(tuple(links), tuple(routes), tuple(map(_destination, _own_rules())))


def _peer_mac(link: netlink.Link) -> str:
    peer = netlink.peer_of(link) if link.master else None
    return "" if peer is None else peer.mac


def subscribe() -> socket.socket:
    """Return a socket that gets a message when the result of :func:`observe` changes. Raises OSError."""
    groups = _RTMGRP_LINK | _RTMGRP_IPV4_IFADDR | _RTMGRP_IPV4_ROUTE | _RTMGRP_IPV4_RULE
    return netlink.subscribe(socket.NETLINK_ROUTE, groups)


def concerns(cidr: IPv4Network, kind: int, payload: bytes) -> bool:
    """Return whether a notification matters to a range. A router changes other routes all the time."""
    if kind in (_RTM_NEWROUTE, _RTM_DELROUTE):
        return _destination(payload).overlaps(cidr)
    return True


def delete_interface() -> None:
    """Delete the overlay's interface with its routes, if it exists. Raises OSError."""
    _change_link(_RTM_DELLINK, INTERFACE)


def delete_rules() -> None:
    """Delete the overlay's routing rules. Raises OSError."""
    for payload in _own_rules():
        with contextlib.suppress(FileNotFoundError):
            netlink.change(socket.NETLINK_ROUTE, netlink.message(_RTM_DELRULE, payload))


def delete_witnesses() -> None:
    """Delete the routes of the fence. Raises OSError."""
    for payload in list(_dump(_RTM_GETROUTE, _RTM_NEWROUTE)):
        if payload[_ROUTE_PROTOCOL_AT] == RULE_PROTOCOL:
            with contextlib.suppress(ProcessLookupError):  # it has just gone with its link
                netlink.change(socket.NETLINK_ROUTE, netlink.message(_RTM_DELROUTE, payload))


def empty_group(group: int) -> None:
    """Move the links of a device group to the default group. Raises OSError."""
    for link in netlink.links():
        if link.group == group:
            _change_link(_RTM_SETLINK, link.name, netlink.attribute(_IFLA_GROUP, bytes(4)))


def _change_link(kind: int, name: str, attributes: bytes = b"") -> None:
    body = _LINK_BY_NAME + netlink.attribute(_IFLA_IFNAME, os.fsencode(name) + b"\0") + attributes
    try:
        netlink.change(socket.NETLINK_ROUTE, netlink.message(kind, body))
    except OSError as error:
        if error.errno != errno.ENODEV:
            raise


def _dump(request: int, wanted: int) -> Iterator[bytes]:
    for data in netlink.request(socket.NETLINK_ROUTE, request, _ALL_IPV4):
        for kind, payload in netlink.messages(data):
            if kind == wanted:
                yield payload


def _own_rules() -> list[bytes]:
    try:
        rules = list(_dump(_RTM_GETRULE, _RTM_NEWRULE))
    except OSError as error:
        if error.errno in (errno.EOPNOTSUPP, errno.EAFNOSUPPORT):  # the kernel has no policy routing
            return []
        raise
    return [rule for rule in rules if netlink.number(_attributes(rule).get(_FRA_PROTOCOL, b"")) == RULE_PROTOCOL]


def _attributes(payload: bytes) -> dict[int, bytes]:
    return dict(netlink.attributes_of(payload[_ROUTE.size :]))


def _destination(payload: bytes) -> IPv4Network:
    """Return the network of a route or of a rule."""
    _, prefix, _, _ = _ROUTE.unpack_from(payload)
    return IPv4Network((_attributes(payload).get(_RTA_DST, 0), prefix), strict=False)


def _is_route(payload: bytes) -> bool:
    """Return whether an entry routes packets. Others only cache a path's MTU, or refer to the next table."""
    _, _, kind, flags = _ROUTE.unpack_from(payload)
    return kind != _RTN_THROW and not flags & _RTM_F_CLONED


def _parse_route(payload: bytes, names: Mapping[int, str]) -> Route:
    attributes = _attributes(payload)
    gateway = attributes.get(_RTA_GATEWAY)
    metrics = dict(netlink.attributes_of(attributes.get(_RTA_METRICS, b"")))
    return Route(
        network=_destination(payload),
        link=names.get(netlink.number(attributes.get(_RTA_OIF, b"")), ""),
        gateway=socket.inet_ntoa(gateway) if gateway else "",
        table=netlink.number(attributes.get(_RTA_TABLE, b"")) or MAIN_TABLE,
        mtu=netlink.number(metrics.get(_RTAX_MTU, b"")),
    )
