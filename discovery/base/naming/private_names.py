"""The names and addresses that have a meaning only within one site. No I/O."""

import ipaddress
from typing import Final

from discovery.base.naming.zones import is_within

SHARED_RANGE: Final = ipaddress.IPv4Network("100.64.0.0/10")
"""RFC 6598. Overlay VPNs and pod networks use it as a private range, but carriers put strangers in it."""
SHORT_NAMES_DOMAIN: Final = "dns.discovery"
"""The search domain of containers. It stands for the namespace ``default``, and shows that a name was typed short."""
SITE_ZONES: Final = (
    "local", "home.arpa", "test", "10.in-addr.arpa", "168.192.in-addr.arpa", "c.f.ip6.arpa", "d.f.ip6.arpa",
    *(f"{octet}.172.in-addr.arpa" for octet in range(16, 32)),
    *(f"{octet}.100.in-addr.arpa" for octet in range(64, 128)),
)  # fmt: skip
"""The zones of *site names*, which a site's own resolver may know and a public one must not see."""
PRIVATE_DOMAINS: Final = ("internal", "intranet", "private", "corp", "home", "lan", "localdomain")
"""The top-level domains that sites use and the internet does not have (RFC 6762 appendix G).

No standard tells a resolver to block them, so they get the public upstreams if there are no private ones.
"""
_PRIVATE_SERVERS: Final = (
    SHARED_RANGE,
    *map(ipaddress.ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7")),
    *map(ipaddress.ip_network, ("127.0.0.0/8", "::1/128", "169.254.0.0/16", "fe80::/10")),
    ipaddress.ip_network("168.63.129.16/32"),  # the resolver of every Azure virtual network
)


def is_site_name(name: str) -> bool:
    """Return whether a name, in lower case and without its final dot, is in one of :data:`SITE_ZONES`."""
    return any(is_within(name, zone) for zone in SITE_ZONES)


def is_private_server(host: str) -> bool:
    """Return whether an IP address cannot be that of a resolver on the internet."""
    address = ipaddress.ip_address(host)
    return any(address in network for network in _PRIVATE_SERVERS)
