"""Talk to the kernel through netlink(7), and read a network namespace's links and addresses that way."""

import contextlib
import errno
import os
import socket
import struct
import sys
from collections.abc import Iterator
from typing import Final, NamedTuple

_NETLINK_ROUTE: Final = 0  # the module socket has this name only on Linux
_RTM_NEWLINK, _RTM_GETLINK, _RTM_NEWADDR, _RTM_GETADDR = 16, 18, 20, 22  # linux/rtnetlink.h
_NLM_F_REQUEST_DUMP: Final = 0x301
_NLM_F_REQUEST_ACK: Final = 0x5
_NLM_F_DUMP_INTR: Final = 0x10
_DUMP_ATTEMPTS: Final = 10
_NLMSG_ERROR, _NLMSG_DONE = 2, 3
_NLA_TYPE_MASK: Final = 0x3FFF
_IFA_ADDRESS, _IFA_LOCAL = 1, 2  # linux/if_addr.h; on a point-to-point link, IFA_LOCAL is the local end
_IFA_LABEL: Final = 3
_IFA_F_DADFAILED: Final = 0x08
_IFA_F_TEMPORARY_OR_DEPRECATED: Final = 0x01 | 0x20  # in IPv4, the first bit marks a secondary address
_IFLA_ADDRESS, _IFLA_IFNAME, _IFLA_MTU, _IFLA_MASTER, _IFLA_LINKINFO, _IFLA_GROUP = 1, 3, 4, 10, 18, 27  # if_link.h
_IFLA_LINK, _IFLA_LINK_NETNSID, _IFLA_TARGET_NETNSID = 5, 37, 46
_IFLA_INFO_KIND, _IFLA_INFO_SLAVE_KIND, _IFLA_INFO_SLAVE_DATA = 1, 4, 5
_IFLA_BRPORT_MODE: Final = 4
_RTMGRP_LINKS_AND_ADDRESSES: Final = 0x001 | 0x010 | 0x100
_SCOPE_UNIVERSE: Final = 0
_HEADER: Final = struct.Struct("=IHHII")  # struct nlmsghdr
_ADDRESS: Final = struct.Struct("=BBBBI")  # struct ifaddrmsg
_LINK: Final = struct.Struct("=BxHiII")  # struct ifinfomsg
_ATTRIBUTE: Final = struct.Struct("=HH")
RECV_BYTES: Final = 65_536


class Link(NamedTuple):
    """A network interface.

    Args:
        kind: its driver, such as ``bridge`` or ``veth``; empty for hardware.
        master: the index of the bridge or bond that it is a port of, or 0.
        group: its device group.
        has_hairpin: whether it is a port of a bridge that may send a frame back through it.
        peer: the ID of the namespace and the index of its other end, if that is in another namespace.
    """

    id: int
    kind: str
    master: int = 0
    name: str = ""
    mtu: int = 0
    mac: str = ""
    group: int = 0
    has_hairpin: bool = False
    peer: tuple[int, int] | None = None


class Address(NamedTuple):
    """An IP address and its prefix length, on the interface with the index ``link``."""

    link: int
    ip: str
    prefix: int


def links() -> list[Link]:
    """Return the interfaces in the calling thread's namespace. Raises OSError."""
    return [link for data in _dump(_RTM_GETLINK, _LINK.size) for link in parse_links(data)]


def peer_of(link: Link) -> Link | None:
    """Return the other end of a link, or ``None`` if that is gone or hidden. Needs ``CAP_NET_ADMIN``."""
    if link.peer is None:
        return None
    namespace, index = link.peer
    body = _LINK.pack(socket.AF_UNSPEC, 0, index, 0, 0)
    body += attribute(_IFLA_TARGET_NETNSID, namespace.to_bytes(4, sys.byteorder))
    try:
        found = [each for data in _exchange(_NETLINK_ROUTE, message(_RTM_GETLINK, body)) for each in parse_links(data)]
    except OSError:
        return None
    return next(iter(found), None)


def addresses(*, lasting: bool = False) -> list[Address]:
    """Return the global-scope addresses in the calling thread's namespace. Raises OSError.

    Args:
        lasting: omit temporary and deprecated IPv6 addresses.
    """
    return [address for data in _dump(_RTM_GETADDR, _ADDRESS.size) for address in parse_addresses(data, lasting)]


def ipv4_addresses() -> list[Address]:
    """Return the IPv4 addresses of every scope. Raises OSError."""
    request_ipv4 = _ADDRESS.pack(socket.AF_INET, 0, 0, 0, 0)
    dump = request(socket.NETLINK_ROUTE, _RTM_GETADDR, request_ipv4)
    return [address for data in dump for address, _ in _labeled_addresses(data, any_scope=True)]


def labels() -> dict[Address, str]:
    """Return the label of each IPv4 address: its interface's name, or an alias such as ``eth1:1``. Raises OSError."""
    entries = (entry for data in _dump(_RTM_GETADDR, _ADDRESS.size) for entry in _labeled_addresses(data))
    return {address: label for address, label in entries if label}


def subscribe(protocol: int = _NETLINK_ROUTE, groups: int = _RTMGRP_LINKS_AND_ADDRESSES) -> socket.socket:
    """Return a non-blocking socket for notifications, by default of interfaces and addresses. Raises OSError."""
    sock = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, protocol)
    try:
        sock.bind((0, groups))
    except OSError:
        sock.close()
        raise
    return sock


def _dump(kind: int, size: int) -> list[bytes]:
    return request(socket.NETLINK_ROUTE, kind, bytes(size))


def request(protocol: int, kind: int, body: bytes) -> list[bytes]:
    """Ask for a dump, and return the datagrams of the response. Raises OSError.

    A dump that a change has interrupted may lack entries that did not change, so it is repeated.
    """
    for _ in range(_DUMP_ATTEMPTS):
        with contextlib.suppress(InterruptedError):
            return list(_exchange(protocol, message(kind, body, _NLM_F_REQUEST_DUMP)))
    raise OSError(errno.EAGAIN, "the kernel's tables change too often to be read")


def change(protocol: int, data: bytes) -> None:
    """Send messages, of which one asks for an acknowledgment, and wait for that. Raises OSError."""
    for _ in _exchange(protocol, data):
        pass


def message(kind: int, body: bytes, flags: int = _NLM_F_REQUEST_ACK) -> bytes:
    """Return a message. By default it asks for an acknowledgment."""
    return _HEADER.pack(_HEADER.size + len(body), kind, flags, 1, 0) + body


def attribute(kind: int, value: bytes) -> bytes:
    """Return an attribute with its padding."""
    return _ATTRIBUTE.pack(_ATTRIBUTE.size + len(value), kind) + value + bytes(-len(value) % 4)


def _exchange(protocol: int, sent: bytes) -> Iterator[bytes]:
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, protocol) as sock:
        sock.settimeout(1)
        sock.send(sent)
        while True:
            data = sock.recv(RECV_BYTES)
            yield data
            if is_last_message(data):
                return


def messages(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the type and payload of each netlink message. Raises InterruptedError for an inconsistent dump."""
    start = 0
    while len(data) - start >= _HEADER.size:
        length, kind, flags, _, _ = _HEADER.unpack_from(data, start)
        if not _HEADER.size <= length <= len(data) - start:
            return
        if flags & _NLM_F_DUMP_INTR:
            raise InterruptedError
        yield kind, data[start + _HEADER.size : start + length]
        start += (length + 3) & ~3


def is_last_message(data: bytes) -> bool:
    """Return whether ``data`` ends the netlink dump. Raises :class:`OSError` if the kernel returned an error."""
    terminators = [(kind, payload) for kind, payload in messages(data) if kind in (_NLMSG_ERROR, _NLMSG_DONE)]
    for _, payload in terminators:  # a dump that fails has its error in NLMSG_DONE
        code = -struct.unpack_from("=i", payload)[0] if payload else 0
        if code > 0:
            raise OSError(code, os.strerror(code))
    if not data:
        raise OSError(errno.ENODATA, os.strerror(errno.ENODATA))
    return bool(terminators)


def parse_addresses(data: bytes, lasting: bool = False) -> Iterator[Address]:
    """Yield each global-scope address that did not fail duplicate detection."""
    return (address for address, _ in _labeled_addresses(data, lasting))


def _labeled_addresses(data: bytes, lasting: bool = False, any_scope: bool = False) -> Iterator[tuple[Address, str]]:
    for kind, payload in messages(data):
        if kind != _RTM_NEWADDR or len(payload) < _ADDRESS.size:
            continue
        family, prefix, flags, scope, index = _ADDRESS.unpack_from(payload)
        is_in_scope = any_scope or scope == _SCOPE_UNIVERSE
        if not is_in_scope or flags & _IFA_F_DADFAILED or family not in (socket.AF_INET, socket.AF_INET6):
            continue
        if lasting and family == socket.AF_INET6 and flags & _IFA_F_TEMPORARY_OR_DEPRECATED:
            continue
        attributes = dict(attributes_of(payload[_ADDRESS.size :]))
        packed = attributes.get(_IFA_LOCAL) or attributes.get(_IFA_ADDRESS)
        if packed is not None:
            label = text(attributes.get(_IFA_LABEL, b""))
            yield Address(index, socket.inet_ntop(family, packed), prefix), label


def parse_links(data: bytes) -> Iterator[Link]:
    """Yield each interface."""
    for kind, payload in messages(data):
        if kind != _RTM_NEWLINK or len(payload) < _LINK.size:
            continue
        attributes = dict(attributes_of(payload[_LINK.size :]))
        details = dict(attributes_of(attributes.get(_IFLA_LINKINFO, b"")))
        is_bridge_port = text(details.get(_IFLA_INFO_SLAVE_KIND, b"")) == "bridge"
        port = dict(attributes_of(details.get(_IFLA_INFO_SLAVE_DATA, b""))) if is_bridge_port else {}
        peer = None
        if _IFLA_LINK_NETNSID in attributes:
            peer = number(attributes[_IFLA_LINK_NETNSID]), number(attributes.get(_IFLA_LINK, b""))
        yield Link(
            id=_LINK.unpack_from(payload)[2],
            kind=text(details.get(_IFLA_INFO_KIND, b"")),
            master=number(attributes.get(_IFLA_MASTER, b"")),
            name=text(attributes.get(_IFLA_IFNAME, b"")),
            mtu=number(attributes.get(_IFLA_MTU, b"")),
            mac=attributes.get(_IFLA_ADDRESS, b"").hex(":"),
            group=number(attributes.get(_IFLA_GROUP, b"")),
            has_hairpin=bool(number(port.get(_IFLA_BRPORT_MODE, b""))),
            peer=peer,
        )


def text(value: bytes) -> str:
    """Decode the value of a string attribute."""
    return os.fsdecode(value.rstrip(b"\0"))


def number(value: bytes) -> int:
    """Decode the value of an unsigned attribute in the host's byte order. An empty one is 0."""
    return int.from_bytes(value, sys.byteorder)


def attributes_of(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the type and value of each attribute."""
    while len(data) >= _ATTRIBUTE.size:
        length, kind = _ATTRIBUTE.unpack_from(data)
        if not _ATTRIBUTE.size <= length <= len(data):
            return
        yield kind & _NLA_TYPE_MASK, data[_ATTRIBUTE.size : length]
        data = data[(length + 3) & ~3 :]
