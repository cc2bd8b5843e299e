"""Derive the values that the registry acts on from those that a Eureka client states. No I/O.

Eureka only passes most fields on, so working applications have placeholders and wrong units in them.
"""

import re
from collections.abc import Callable, Mapping
from ipaddress import IPv6Address, ip_address
from typing import Final, NamedTuple

from discovery.base import limits
from discovery.base.model import is_host_name
from discovery.base.reserved_keys.agents import Caller, is_loopback
from discovery.base.validation import address_rules, number_rules

DURATION_S: Final = 90
RENEWAL_S: Final = 30
_OWN_HOST_DOMAINS: Final = (".localhost", ".localhost.localdomain", ".docker.internal", ".containers.internal")
_IP_WITH_PORT: Final = re.compile(r"(?P<ip>[0-9.]+|\[.+\]):[0-9]+")


class Stated(NamedTuple):
    """What a registration says.

    Args:
        ports: the enabled ports, by their native names.
        renewal_s: the time between heartbeats, or 0 if it is unknown.
        is_copy: it was read from a Eureka server, so its sender is not the instance.
        forwarded_for: the address of the client according to a proxy, or empty.
    """

    ip_addr: str
    host_name: str
    ports: Mapping[str, int]
    duration_s: int
    renewal_s: int
    is_copy: bool
    forwarded_for: str

    @property
    def is_relayed(self) -> bool:
        """Whether the sender only passes the registration on, and so may run on another host than the instance."""
        return self.is_copy or bool(routable_ip(self.forwarded_for))


class Usable(NamedTuple):
    """Values for the native API. Without an address, the instance gets that of its client's host."""

    address: str | None
    ports: dict[str, int]
    ttl_s: int


def derive(stated: Stated, caller: Callable[[], Caller]) -> Usable:
    """Return valid values, whatever is stated. ``caller`` is called only if ``ipAddr`` is a placeholder."""
    ports = {name: port for name, port in stated.ports.items() if 1 <= port <= number_rules.PORT_MAX}
    return Usable(_address(stated, caller), ports, _ttl_s(stated))


def _ttl_s(stated: Stated) -> int:
    """Return at least two renewal intervals. Clients renew a little late, and Eureka waits twice the duration."""
    renewal_s = stated.renewal_s
    is_milliseconds = renewal_s >= 1000 and renewal_s > stated.duration_s  # would keep a dead instance for hours
    if not renewal_s or is_milliseconds:
        renewal_s = min(stated.duration_s, RENEWAL_S)
    ttl_s = max(stated.duration_s, 2 * renewal_s)
    return min(ttl_s, limits.LEASE_TTL_MS_MAX // 1000)


def _address(stated: Stated, caller: Callable[[], Caller]) -> str | None:
    if address := routable_ip(stated.ip_addr):
        return address
    name = _shared_name(stated.ip_addr)
    if "." in name:  # a single label resolves only through a search list
        return name
    if address := routable_ip(stated.host_name) or routable_ip(stated.forwarded_for):
        return address
    host_name = _shared_name(stated.host_name)
    if stated.is_copy and host_name:
        return host_name

    client = caller()
    if client.is_hidden:  # the connection shows only the host of a balancer or a proxy
        return client.address if is_loopback(stated.forwarded_for) else None
    is_loopback_ip = is_loopback(stated.ip_addr) and not address_rules.address_rule(stated.ip_addr)
    if is_loopback_ip and is_loopback(client.origin):  # the whole cluster is on one host
        return stated.ip_addr
    # A container that names its host has published its port there. One that names itself may not have.
    names_itself = "." not in host_name and host_name not in ("", client.agent)
    return client.address if client.place == "container" and names_itself else None


def routable_ip(text: str) -> str:
    """Return the canonical form of an IP address that other hosts can call, or else an empty string."""
    if match := _IP_WITH_PORT.fullmatch(text.strip()):  # some proxies forward the client's port too
        text = match["ip"]
    try:
        ip = ip_address(text.strip(" []").partition("%")[0])  # Java adds the zone to global addresses too
    except ValueError:
        return ""
    if isinstance(ip, IPv6Address):
        ip = ip.ipv4_mapped or ip
    is_useless = ip.is_loopback or ip.is_unspecified or ip.is_multicast or ip.is_link_local
    return "" if is_useless else str(ip)


def _shared_name(text: str) -> str:
    """Return the canonical form of a name that means the same host to every caller, or else an empty string."""
    name = address_rules.canonical_host(text.strip())
    is_valid = not address_rules.host_rule(name) and is_host_name(name)
    means_own_host = f".{name}".endswith(_OWN_HOST_DOMAINS)
    return name if is_valid and not means_own_host else ""
