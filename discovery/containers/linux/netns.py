"""The addresses of a network namespace, asked of the kernel (rtnetlink(7)) from inside it, without another program."""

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
_IFA_ADDRESS, _IFA_LOCAL = 1, 2  # linux/if_addr.h; of a point-to-point link, IFA_LOCAL is ours
_IFA_F_DADFAILED: Final = 0x08
_SCOPE_UNIVERSE: Final = 0
_HEADER: Final = struct.Struct("=IHHII")  # struct nlmsghdr
_ADDRESS: Final = struct.Struct("=BBBBI")  # struct ifaddrmsg
_ATTRIBUTE: Final = struct.Struct("=HH")
_RECV_BYTES: Final = 65_536
_libc: Final = ctypes.CDLL(None, use_errno=True)


def addresses(path: str, interface: str | None = None) -> list[str]:
    """The addresses in a network namespace under which others reach it: of global scope, IPv4 first.

    Args:
        path: of the namespace: ``/proc/PID/ns/net``, ``/run/netns/NAME``.
        interface: only this one.

    Raises:
        OSError: the namespace is gone, or entering it is not allowed (CAP_SYS_ADMIN).
    """
    found: list[tuple[str, str]] = []
    trouble: list[OSError] = []

    def inside() -> None:  # a thread of its own, for it does not come back
        try:
            _enter(path)
            found.extend(_dump_addresses())
        except OSError as problem:
            trouble.append(problem)

    thread = threading.Thread(target=inside, name="netns")
    thread.start()
    thread.join()
    if trouble:
        raise trouble[0]
    return usable_addresses(address for name, address in found if interface in (None, name))


def usable_addresses(found: Iterator[str]) -> list[str]:
    """Those that can be registered, each once: IPv4 before IPv6, else as they came."""
    usable = [text for text in dict.fromkeys(found) if not ip_address(text).is_loopback]
    return sorted(usable, key=lambda text: ":" in text)


def _enter(path: str) -> None:
    with open(path, "rb") as space:
        if _libc.setns(space.fileno(), _CLONE_NEWNET) != 0:
            number = ctypes.get_errno()
            raise OSError(number, os.strerror(number), path)


def _dump_addresses() -> Iterator[tuple[str, str]]:
    """Interface and address, of the namespace this thread is in."""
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
    """Type and payload of each netlink message."""
    while len(data) >= _HEADER.size:
        length, kind = _HEADER.unpack_from(data)[:2]
        if not _HEADER.size <= length <= len(data):
            return
        yield kind, data[_HEADER.size : length]
        data = data[(length + 3) & ~3 :]


def is_last_message(data: bytes) -> bool:
    """Whether a list ends here. Raises :class:`OSError` when the kernel refuses."""
    kinds = [(kind, payload) for kind, payload in messages(data) if kind in (_NLMSG_ERROR, _NLMSG_DONE)]
    for kind, payload in kinds:
        number = -struct.unpack_from("=i", payload)[0] if kind == _NLMSG_ERROR else 0
        if number:
            raise OSError(number, os.strerror(number))
    if not data:
        raise OSError(errno.ENODATA, os.strerror(errno.ENODATA))
    return bool(kinds)


def parse_addresses(data: bytes) -> Iterator[tuple[int, str]]:
    """Index of the interface and address, of each message about an address of global scope that works."""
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


def source_address(towards: str, port: int) -> str | None:
    """The address of this host towards another one; ``None`` when that is this host itself, or is not reached."""
    try:
        family, kind, number, _, target = socket.getaddrinfo(towards, port, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind, number) as sock:
            sock.connect(target)  # sends nothing
            found = str(sock.getsockname()[0])
    except OSError:
        return None
    return None if ip_address(found).is_loopback else found
