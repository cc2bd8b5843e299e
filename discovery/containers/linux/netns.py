"""List the addresses of a network namespace through rtnetlink(7), without running another program."""

from __future__ import annotations

import ctypes
import os
import socket
import threading
from collections.abc import Iterator
from ipaddress import ip_address
from typing import Final

from discovery.system import netlink

_CLONE_NEWNET: Final = 0x40000000  # linux/sched.h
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
            entries.extend((socket.if_indextoname(link), ip) for link, ip, _ in netlink.addresses())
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
