"""List the addresses of a network namespace through rtnetlink(7), without running another program."""

import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address
from typing import Final

from discovery.base.system import netlink, syscalls

_CLONE_NEWNET: Final = 0x40000000  # linux/sched.h


def addresses(path: str, interface: str | None = None) -> list[str]:
    """Return the global-scope addresses in a network namespace, IPv4 first.

    Args:
        path: the namespace file, such as ``/proc/PID/ns/net`` or ``/run/netns/NAME``.
        interface: return only the addresses of this interface.

    Raises:
        OSError: the namespace is gone, or the process lacks CAP_SYS_ADMIN.
    """
    with ThreadPoolExecutor(1, "netns") as thread:  # a new thread, because it never leaves the namespace
        entries = thread.submit(_enter_and_list, path).result()
    return usable_addresses(address for name, address in entries if interface in (None, name))


def usable_addresses(candidates: Iterator[str]) -> list[str]:
    """Drop duplicate and loopback addresses, and sort IPv4 before IPv6. The order is otherwise preserved."""
    usable = [text for text in dict.fromkeys(candidates) if not ip_address(text).is_loopback]
    return sorted(usable, key=lambda text: ":" in text)


def _enter_and_list(path: str) -> list[tuple[str, str]]:
    """Move the calling thread into a namespace, and return each of its addresses with the name of its interface."""
    with open(path, "rb") as file:
        syscalls.setns(file.fileno(), _CLONE_NEWNET)
    return [(socket.if_indextoname(link), ip) for link, ip, _ in netlink.addresses()]
