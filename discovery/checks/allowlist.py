"""The addresses that health checks may connect to. No I/O.

A client that can register instances chooses where a node connects. To prevent server-side request forgery, a check
targets only an IP address of its instance, never a name that could resolve differently later, and only in networks that
the operator allows. Some ranges can never be allowed, because services there trust every client that can reach them.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Iterator
from typing import Final

from discovery.config.schema import CHECKS_ALLOW
from discovery.errors import FieldError
from discovery.model import Instance

Network = ipaddress.IPv4Network | ipaddress.IPv6Network

_LOOPBACK: Final = "must not be checked: loopback is allowed only on a node that listens only on loopback"
_METADATA: Final = "must not be checked: it is a cloud metadata address"
_EMBEDDED: Final = "must not be checked: it embeds an IPv4 address"
_FORBIDDEN: Final[tuple[tuple[str, str], ...]] = (
    ("169.254.0.0/16", "must not be checked: it is link-local, the range of cloud metadata services"),
    ("fe80::/10", "must not be checked: it is link-local"),
    ("fd00:ec2::/32", _METADATA),  # AWS
    ("fd20:ce::/32", _METADATA),  # Google
    ("100.100.100.200/32", _METADATA),  # Alibaba
    ("168.63.129.16/32", _METADATA),  # Azure
    ("192.0.0.0/24", _METADATA),  # Oracle; RFC 6890
    ("0.0.0.0/8", "must not be checked: it refers to the local host"),
    ("240.0.0.0/4", "must not be checked: it is reserved or a broadcast address"),
    ("::/96", _EMBEDDED),  # RFC 4291 section 2.5.5.1
    ("64:ff9b::/96", _EMBEDDED),  # RFC 6052
    ("64:ff9b:1::/48", _EMBEDDED),  # RFC 8215
    ("2002::/16", _EMBEDDED),  # RFC 3056
)


class Allowlist:
    """The check targets that one node allows.

    Args:
        networks: the allowed networks in CIDR notation.
        loopback: whether the node itself listens only on loopback, so that checks may target it.
    """

    def __init__(self, networks: Iterable[str] = CHECKS_ALLOW, *, loopback: bool = False) -> None:
        self._networks: Final = tuple(map(ipaddress.ip_network, networks))
        self._loopback: Final = loopback
        self._forbidden: Final = tuple((ipaddress.ip_network(network), rule) for network, rule in _FORBIDDEN)

    def violation(self, address: str) -> str | None:
        """Return the rule that a check of this address would violate, or ``None``."""
        ip = ipaddress.ip_address(address)
        if ip.is_loopback:
            if not self._loopback:
                return _LOOPBACK
        elif (rule := next((rule for network, rule in self._forbidden if ip in network), None)) is not None:
            return rule
        if any(ip in network for network in self._networks):
            return None
        return "must not be checked: it is in none of the networks of checks.allow"

    def errors(self, spec: Instance) -> Iterator[FieldError]:
        """Yield an error for each check of an instance whose target is not allowed."""
        if spec.checks is None:
            return
        for position, check in enumerate(spec.checks.items):
            address = spec.addresses[check.place]  # place is the index of the address to probe
            if rule := self.violation(address):
                yield FieldError(f"checks[{position}].address", rule, address)
