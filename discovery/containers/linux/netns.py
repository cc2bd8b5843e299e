"""List the addresses of a network namespace through rtnetlink(7), without running another program."""

from __future__ import annotations

import ctypes
import errno
import os
import socket
import struct
import threading
from collections.abc import Iterator
from ipaddress import ip_address
from typing import Final

_CLONE_NEWNET: Final = 0x40000000  # linux/sched.h
_RTM_GETADDR: Final = 22  # linux/rtnetlink.h
_NLM_F_REQUEST_DUMP: Final = 0x301
_NLMSG_ERROR, _NLMSG_DONE = 2, 3
_IFA_ADDRESS, _IFA_LOCAL = 1, 2  # linux/if_addr.h; on a point-to-point link, IFA_LOCAL is the local end
_IFA_F_DADFAILED: Final = 0x08
_SCOPE_UNIVERSE: Final = 0
_HEADER: Final = struct.Struct("=IHHII")  # struct nlmsghdr
_ADDRESS: Final = struct.Struct("=BBBBI")  # struct ifaddrmsg
_ATTRIBUTE: Final = struct.Struct("=HH")
_RECV_BYTES: Final = 65_536
_libc: Final = ctypes.CDLL(None, use_errno=True)


def addresses(path: str, interface: str | None = None) -> list[str]:
    """Return the global-scope addresses in a network namespace, IPv4 first.

    Args:
        path: the namespace file, such as ``/proc/PID/ns/net`` or ``/run/netns/NAME``.
        interface: return only the addresses of this interface.

    Raises:
        OSError: the namespace is gone, or the process lacks CAP_SYS_ADMIN.
    """
    entries: list[tuple[str, str]] = []
    errors: list[OSError] = []

    def list_in_namespace() -> None:  # runs in its own thread, which never leaves the namespace
        try:
            _enter(path)
            entries.extend(_dump_addresses())
        except OSError as error:
            errors.append(error)

    thread = threading.Thread(target=list_in_namespace, name="netns")
    thread.start()
    thread.join()
    if errors:
        raise errors[0]
    return usable_addresses(address for name, address in entries if interface in (None, name))


def usable_addresses(candidates: Iterator[str]) -> list[str]:
    """Drop duplicate and loopback addresses, and sort IPv4 before IPv6. The order is otherwise preserved."""
    usable = [text for text in dict.fromkeys(candidates) if not ip_address(text).is_loopback]
    return sorted(usable, key=lambda text: ":" in text)


def _enter(path: str) -> None:
    with open(path, "rb") as file:
        if _libc.setns(file.fileno(), _CLONE_NEWNET) != 0:
            code = ctypes.get_errno()
            raise OSError(code, os.strerror(code), path)


def _dump_addresses() -> Iterator[tuple[str, str]]:
    """Yield the interface name and address of each address in the calling thread's namespace."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as sock:
        sock.settimeout(1)
        sock.send(
            _HEADER.pack(_HEADER.size + _ADDRESS.size, _RTM_GETADDR, _NLM_F_REQUEST_DUMP, 1, 0)
            + _ADDRESS.pack(*[0] * 5)
        )
        while True:
            for index, address in parse_addresses(data := sock.recv(_RECV_BYTES)):
                yield socket.if_indextoname(index), address
            if is_last_message(data):
                return


def messages(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the type and payload of each netlink message."""
    while len(data) >= _HEADER.size:
        length, kind = _HEADER.unpack_from(data)[:2]
        if not _HEADER.size <= length <= len(data):
            return
        yield kind, data[_HEADER.size : length]
        data = data[(length + 3) & ~3 :]


def is_last_message(data: bytes) -> bool:
    """Return whether ``data`` ends the netlink dump. Raises :class:`OSError` if the kernel returned an error."""
    terminators = [(kind, payload) for kind, payload in messages(data) if kind in (_NLMSG_ERROR, _NLMSG_DONE)]
    for kind, payload in terminators:
        code = -struct.unpack_from("=i", payload)[0] if kind == _NLMSG_ERROR else 0
        if code:
            raise OSError(code, os.strerror(code))
    if not data:
        raise OSError(errno.ENODATA, os.strerror(errno.ENODATA))
    return bool(terminators)


def parse_addresses(data: bytes) -> Iterator[tuple[int, str]]:
    """Yield the interface index and address of each global-scope address that did not fail duplicate detection."""
    for kind, payload in messages(data):
        if kind != 20 or len(payload) < _ADDRESS.size:  # RTM_NEWADDR
            continue
        family, _, flags, scope, index = _ADDRESS.unpack_from(payload)
        if scope != _SCOPE_UNIVERSE or flags & _IFA_F_DADFAILED or family not in (socket.AF_INET, socket.AF_INET6):
            continue
        attributes = dict(_attributes(payload[_ADDRESS.size :]))
        packed = attributes.get(_IFA_LOCAL) or attributes.get(_IFA_ADDRESS)
        if packed is not None:
            yield index, socket.inet_ntop(family, packed)


def _attributes(data: bytes) -> Iterator[tuple[int, bytes]]:
    while len(data) >= _ATTRIBUTE.size:
        length, kind = _ATTRIBUTE.unpack_from(data)
        if not _ATTRIBUTE.size <= length <= len(data):
            return
        yield kind, data[_ATTRIBUTE.size : length]
        data = data[(length + 3) & ~3 :]


def source_address(host: str, port: int) -> str | None:
    """Return the local address used to reach a host, or ``None`` if it is loopback or there is no route."""
    try:
        family, kind, protocol, _, target = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind, protocol) as sock:
            sock.connect(target)  # sends nothing
            address = str(sock.getsockname()[0])
    except OSError:
        return None
    return None if ip_address(address).is_loopback else address
