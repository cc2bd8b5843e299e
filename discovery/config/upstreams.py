"""Parse ``--dns-forward``: the upstream servers for queries outside the zone.

``ADDRESS``, ``ADDRESS:PORT`` and ``[IPv6]:PORT`` serve all such names, and ``ZONE=ADDRESS`` serves one zone. An
absolute path names a resolv.conf(5) file, whose ``nameserver`` lines are used.
"""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

import msgspec

DNS_PORT: Final = 53
FORWARD_RULE: Final = "must be an IP address with or without port, ZONE=ADDRESS, or the path of a resolv.conf"


class Target(msgspec.Struct, frozen=True):
    """An upstream server and the zone it serves. An empty zone matches every name that no other zone does."""

    zone: str
    host: str
    port: int


class InvalidTarget(ValueError):
    """An entry does not specify a usable server."""


def parse(entry: str) -> list[Target]:
    """Return the servers of one entry. A file is read now.

    Raises:
        InvalidTarget: the message is the violated rule.
    """
    if entry.startswith("/"):
        return [Target("", host, DNS_PORT) for host in _name_servers(entry)]
    zone, equals, address = entry.rpartition("=")
    if equals and not zone.strip("."):
        raise InvalidTarget("must name a zone before =, such as corp.example=10.0.0.1")
    return [Target(zone.removesuffix(".").lower(), *_parse_address(address))]


def _name_servers(path: str) -> list[str]:
    try:
        lines = Path(path).read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError as error:
        raise InvalidTarget(f"cannot be read: {error.strerror}") from None
    words = [line.split() for line in lines]
    hosts = [_parse_address(word[1])[0] for word in words if len(word) > 1 and word[0] == "nameserver"]
    if not hosts:
        raise InvalidTarget("has no nameserver line")
    return list(dict.fromkeys(hosts))


def _parse_address(text: str) -> tuple[str, int]:
    """Return the canonical host and the port. Raises :class:`InvalidTarget`."""
    host, port = text, str(DNS_PORT)
    if not text.endswith("]") and (text.startswith("[") or text.count(":") == 1):
        host, _, port = text.rpartition(":")
    try:
        ip = ipaddress.ip_address(host[1:-1] if host.startswith("[") and host.endswith("]") else host)
    except ValueError:
        raise InvalidTarget(FORWARD_RULE) from None
    if not port.isascii() or not port.isdecimal() or not 1 <= int(port) <= 65535:
        raise InvalidTarget("must have a port of 1..65535")
    if ip.is_unspecified or ip.is_multicast or str(ip) == "255.255.255.255":
        raise InvalidTarget("must be a unicast address")
    if isinstance(ip, ipaddress.IPv6Address) and ip.ipv4_mapped is not None:
        ip = ip.ipv4_mapped
    return str(ip), int(port)


def parse_excluding_self(entry: str, own: Sequence[tuple[str, int]]) -> list[Target]:
    """Return the servers of an entry, except for this server itself, which would cause a forwarding loop.

    Args:
        entry: see :func:`parse`. A file may list this server among others.
        own: the host and port of each address that this server listens on.

    Raises:
        InvalidTarget: the entry is invalid, or no other server remains.
    """
    targets = [target for target in parse(entry) if not is_own(target, own)]
    if not targets:
        raise InvalidTarget("is this server itself, which would cause a forwarding loop")
    return targets


def is_own(target: Target, own: Iterable[tuple[str, int]]) -> bool:
    """Return whether ``target`` is one of the ``own`` addresses. A wildcard matches every address of this host."""
    return any(
        port == target.port and (host == target.host or (_is_wildcard(host) and _is_local(target.host)))
        for host, port in own
    )


def _is_wildcard(host: str) -> bool:
    return ipaddress.ip_address(host).is_unspecified


def _is_local(host: str) -> bool:
    """Return whether ``host`` is an address of this machine, by trying to bind to it."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((host, 0))
    except OSError:
        return False
    return True
