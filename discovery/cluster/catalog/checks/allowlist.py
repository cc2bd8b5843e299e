"""The addresses that health checks may connect to. No I/O.

A client that can register instances chooses where an agent connects. To prevent server-side request forgery, every
address is validated just before the connection to it, after name resolution and after each redirect. It must be in a
network that the operator allows. Some ranges can never be allowed, because services there trust every client that can
reach them. Loopback is reserved for clients that could connect to it themselves.
"""

import ipaddress
from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from discovery.base.config.schema import CHECKS_ALLOW
from discovery.base.model import is_host_name
from discovery.base.naming.private_names import SHARED_RANGE
from discovery.base.reserved_keys.agents import Caller

LOOPBACK_ADDRESSES: Final = ("127.0.0.1", "::1")
_UNLISTED: Final = "must not be checked: it is in none of the networks of checks.allow"
_LOOPBACK: Final = (
    "must not be checked: loopback is allowed only for a client on the host that runs the check; "
    "register through the agent on the service's host, or use an address that other hosts can reach"
)
_METADATA: Final = "must not be checked: it is a cloud metadata address"
_EMBEDDED: Final = "must not be checked: it embeds an IPv4 address"
_FORBIDDEN: Final[tuple[tuple[str, str], ...]] = (
    ("169.254.0.0/16", "must not be checked: it is link-local, the range of cloud metadata services"),
    ("fe80::/10", "must not be checked: it is link-local"),
    ("fd00:ec2::/32", _METADATA),  # AWS
    ("fd20:ce::/32", _METADATA),  # Google
    ("fd00:a9fe:a9fe::1/128", _METADATA),  # Akamai
    ("fd00:42::42/128", _METADATA),  # Scaleway
    ("fd00:c1::a9fe:a9fe/128", _METADATA),  # Oracle
    ("100.100.100.200/32", _METADATA),  # Alibaba
    ("168.63.129.16/32", _METADATA),  # Azure
    ("192.0.0.0/24", _METADATA),  # Oracle; RFC 6890
    ("0.0.0.0/8", "must not be checked: it refers to the local host"),
    ("240.0.0.0/4", "must not be checked: it is reserved or a broadcast address"),
    ("::/96", _EMBEDDED),  # RFC 4291 section 2.5.5.1
    ("::ffff:0:0/96", _EMBEDDED),  # RFC 4291 section 2.5.5.2
    ("64:ff9b::/96", _EMBEDDED),  # RFC 6052
    ("64:ff9b:1::/48", _EMBEDDED),  # RFC 8215
    ("2002::/16", _EMBEDDED),  # RFC 3056
)
# Services that trust their clients, at addresses that pods have elsewhere. Only an explicit list allows them.
# They are Volcengine's metadata service, and Tailscale's local service in both families.
_EXPLICIT_ONLY: Final = tuple(map(ipaddress.ip_network, ("100.96.0.96", "100.100.100.100", "fd7a:115c:a1e0::53")))


class Privileges(msgspec.Struct, frozen=True, gc=False):
    """The additional targets of a check that a local client registered.

    Args:
        loopback: it may probe the loopback addresses that the allowlist contains.
        own_address: the agent's address, which it may probe even if the allowlist does not contain it.
    """

    loopback: bool = False
    own_address: str = ""


NO_PRIVILEGES: Final = Privileges()


def is_localhost(host: str) -> bool:
    """Return whether a host name always means the loopback addresses (RFC 6761 section 6.3)."""
    return host == "localhost" or host.endswith(".localhost")


class Allowlist:
    """The check targets that one agent allows.

    Args:
        networks: the allowed networks in CIDR notation.
        loopback: whether this is a node that listens only on loopback. Its clients and peers are then on its host.
        is_in_shared_range: returns whether this host is in 100.64.0.0/10. The default list then includes that range.
    """

    def __init__(
        self,
        networks: Iterable[str] = CHECKS_ALLOW,
        *,
        loopback: bool = False,
        is_in_shared_range: Callable[[], bool] = lambda: False,
    ) -> None:
        networks = tuple(networks)
        self._networks: Final = tuple(map(ipaddress.ip_network, networks))
        self._is_default: Final = networks == CHECKS_ALLOW
        self._is_in_shared_range: Final = is_in_shared_range
        self.loopback_only: Final = loopback
        self._forbidden: Final = tuple((ipaddress.ip_network(network), rule) for network, rule in _FORBIDDEN)

    def violation(self, address: str, privileges: Privileges = NO_PRIVILEGES) -> str | None:
        """Return the rule that a probe of this IP address would violate, or ``None``."""
        ip = ipaddress.ip_address(address)
        if ip.is_loopback and (ip.version == 4 or int(ip) == 1):  # newer Pythons also count ::ffff:127.0.0.1
            if not privileges.loopback:
                return _LOOPBACK
        elif (rule := next((rule for network, rule in self._forbidden if ip in network), None)) is not None:
            return rule
        elif address == privileges.own_address:
            return None
        elif self._is_default and any(ip in service for service in _EXPLICIT_ONLY):
            return _UNLISTED
        elif self._is_default and ip in SHARED_RANGE and self._is_in_shared_range():
            return None
        return None if any(ip in network for network in self._networks) else _UNLISTED

    def registration_violation(self, host: str, caller: Caller, own_agent: str) -> str | None:
        """Return the rule that a client's check of ``host`` would violate, as far as that is known before a probe.

        Host names are not resolved. The networks of an edge are not known here, so that edge applies them itself.

        Args:
            own_agent: the name of the agent that this list belongs to.
        """
        if is_host_name(host) and not is_localhost(host):
            return None
        privileges = Privileges(caller.place == "host", caller.agent_address if caller.is_local else "")
        rules = [
            self.violation(address, privileges) for address in (LOOPBACK_ADDRESSES if is_localhost(host) else (host,))
        ]
        if None in rules or (rules[0] == _UNLISTED and caller.agent != own_agent):
            return None
        return rules[0]
