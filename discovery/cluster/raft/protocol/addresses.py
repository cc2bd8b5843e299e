"""Comparison of a member's stored Raft address with the one it advertises. No I/O."""

from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address


def same_address(first: str, second: str) -> bool:
    """Return whether two ``HOST:PORT`` strings differ only in spelling."""
    return _parse(first) == _parse(second)


@lru_cache(maxsize=256)  # called for every member in each status(), which every Consul API read calls
def is_mismatch(stored: str, advertised: str) -> bool:
    """Return whether the advertised address contradicts the stored one.

    Without ``--raft-advertise`` a node advertises the IP address it listens on, or loopback for a wildcard. Neither
    contradicts a stored host name, and loopback does not contradict an external address.
    """
    stored_host, host = _parse(stored)[0], _parse(advertised)[0]
    if not isinstance(host, str) and (
        isinstance(stored_host, str) or (host.is_loopback and not stored_host.is_loopback)
    ):
        return False
    return not same_address(stored, advertised)


def _parse(address: str) -> tuple[IPv4Address | IPv6Address | str, str]:
    host, _, port = address.rpartition(":")
    try:
        return ip_address(host.strip("[]")), port
    except ValueError:
        return host.lower(), port
