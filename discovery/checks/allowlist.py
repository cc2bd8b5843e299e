"""Where checks may go. Pure.

Who may register instances chooses where a node connects to. So a check goes to an address of its instance only, never
to a name that could mean another address a moment later, and only into networks that the operator allows. Some nobody
can allow: there answers what trusts whoever can reach it.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Iterator
from typing import Final

from discovery.config.schema import CHECKS_ALLOW
from discovery.errors import FieldError
from discovery.model import Instance

Network = ipaddress.IPv4Network | ipaddress.IPv6Network

_LOOPBACK: Final = "must not be checked on loopback, as the node is not on loopback itself"
_METADATA: Final = "must not be checked: a cloud answers there with secrets of the host"
_EMBEDDED: Final = "must not be checked: an IPv4 address is hidden in it"
_FORBIDDEN: Final[tuple[tuple[str, str], ...]] = (
    ("169.254.0.0/16", "must not be checked: it is link-local, as are the metadata of clouds"),
    ("fe80::/10", "must not be checked: it is link-local"),
    ("fd00:ec2::/32", _METADATA),  # AWS
    ("fd20:ce::/32", _METADATA),  # Google
    ("100.100.100.200/32", _METADATA),  # Alibaba
    ("168.63.129.16/32", _METADATA),  # Azure
    ("192.0.0.0/24", _METADATA),  # Oracle; RFC 6890
    ("0.0.0.0/8", "must not be checked: it means this host"),
    ("240.0.0.0/4", "must not be checked: it is reserved, or broadcast"),
    ("::/96", _EMBEDDED),  # RFC 4291 section 2.5.5.1
    ("64:ff9b::/96", _EMBEDDED),  # RFC 6052
    ("64:ff9b:1::/48", _EMBEDDED),  # RFC 8215
    ("2002::/16", _EMBEDDED),  # RFC 3056
)


class Allowlist:
    """The rule of one node.

    Args:
        networks: in CIDR text, where checks may go.
        loopback: whether the node is on loopback itself, so that checks may go there too.
    """

    def __init__(self, networks: Iterable[str] = CHECKS_ALLOW, *, loopback: bool = False) -> None:
        self._networks: Final = tuple(map(ipaddress.ip_network, networks))
        self._loopback: Final = loopback
        self._forbidden: Final = tuple((ipaddress.ip_network(network), rule) for network, rule in _FORBIDDEN)

    def violation(self, address: str) -> str | None:
        """The rule that a check of this address breaks, if any."""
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
        """Of the checks of an instance those that must not be."""
        if spec.checks is None:
            return
        for position, one in enumerate(spec.checks.items):
            address = spec.addresses[one.place]
            if rule := self.violation(address):
                yield FieldError(f"checks[{position}].address", rule, address)
