"""Decides which queries are forwarded, to which upstreams, and for which clients. No I/O.

A *forward zone* is a domain with its own upstreams (``ZONE=ADDRESS``). Names in the local zone are never forwarded.
Special-use names (RFC 6761, 6762, 7686, 9462, 9476, 8375) and reverse names of private addresses (RFC 6303, 7793) are
forwarded only if a forward zone is configured for them.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from discovery import limits
from discovery.dns.lookup.answer import is_in_zone
from discovery.dns.protocol import codes, name
from discovery.dns.protocol.name import Labels
from discovery.dns.protocol.sections import Response, RRSet
from discovery.dns.zone import reverse
from discovery.dns.zone.catalog import Origin
from discovery.dns.zone.instance import address_rdata

LOCALHOST: Final = (b"localhost",)
LOCALHOST_TTL_S: Final = 86400
_SPECIAL_USE_TEXT: Final = (
    "localhost", "invalid", "test", "onion", "local", "alt", "home.arpa", "resolver.arpa",
    "0.in-addr.arpa", "10.in-addr.arpa", "127.in-addr.arpa", "254.169.in-addr.arpa", "168.192.in-addr.arpa",
    *(f"{octet}.172.in-addr.arpa" for octet in range(16, 32)),
    *(f"{octet}.100.in-addr.arpa" for octet in range(64, 128)),
    "2.0.192.in-addr.arpa", "100.51.198.in-addr.arpa", "113.0.203.in-addr.arpa", "255.255.255.255.in-addr.arpa",
    f"{'0.' * 31}0.ip6.arpa", f"1.{'0.' * 31}ip6.arpa", "c.f.ip6.arpa", "d.f.ip6.arpa",
    "8.e.f.ip6.arpa", "9.e.f.ip6.arpa", "a.e.f.ip6.arpa", "b.e.f.ip6.arpa", "8.b.d.0.1.0.0.2.ip6.arpa",
)  # fmt: skip
SPECIAL_USE: Final[frozenset[Labels]] = frozenset(map(name.from_text, _SPECIAL_USE_TEXT))
_SPECIAL_USE_LABELS_MAX: Final = max(map(len, SPECIAL_USE))
_META_TYPES: Final = frozenset({0, codes.OPT, *range(128, 255)})  # RFC 6895 section 3.1: not zone data; 255 is ANY
_LOOPBACK: Final = {codes.A: "127.0.0.1", codes.AAAA: "::1"}


def is_special_use(labels: Labels) -> bool:
    """Return whether a name is special-use and must not be sent to the default upstreams."""
    count = min(len(labels), _SPECIAL_USE_LABELS_MAX)
    return any(labels[-length:] in SPECIAL_USE for length in range(1, count + 1))


def special_use_response(labels: Labels, rtype: int) -> Response:
    """Return the response for a special-use name: loopback for ``localhost`` (RFC 6761 section 6.3), else NXDOMAIN."""
    if labels[-1:] != LOCALHOST:
        return Response(rcode=codes.NXDOMAIN, authoritative=False)
    address = _LOOPBACK.get(rtype)
    sets = [RRSet(rtype, LOCALHOST_TTL_S, [address_rdata(address)])] if address else []
    return Response(answer=sets, authoritative=False)


class Routes:
    """Maps a name to the longest forward zone that contains it.

    Args:
        zones: the forward zones. The root (no labels) is the default.
    """

    def __init__(self, zones: Iterable[Labels]) -> None:
        self._zones = frozenset(zones)
        self._lengths = sorted(map(len, self._zones), reverse=True)

    def zone(self, labels: Labels) -> Labels | None:
        """Return the forward zone for a name, or ``None`` if the name is not forwarded."""
        for length in self._lengths:
            suffix = labels[len(labels) - length :] if length <= len(labels) else None
            if suffix is not None and suffix in self._zones:
                return suffix if suffix or not is_special_use(labels) else None
        return None


class ForwardPolicy:
    """The rules for replacing or completing a local response by forwarding.

    Args:
        origin: returns the local zones, which change when the Consul zone is switched on or off.
        routes: the forward zones.
        clients: CIDR ranges that may use forwarding. An open resolver could be used to flood third parties.
    """

    def __init__(self, origin: Callable[[], Origin], routes: Routes, clients: Sequence[str]) -> None:
        self._origin = origin
        self._routes = routes
        self._networks = [ipaddress.ip_network(text) for text in clients]
        self._allowed: dict[bytes, bool] = {}

    def target(self, labels: Labels, rtype: int, response: Response) -> Labels | None:
        """Return the name to forward, or ``None`` if the local ``response`` is final.

        1. A CNAME that leads out of the zone is followed, unless the query is for the CNAME itself.
        2. Names in the zone are never forwarded.
        3. Other names are forwarded, or get NXDOMAIN if they are special-use. Ancestors of local zones never get
        NXDOMAIN, which would deny the zone too (RFC 8020). Neither do reverse names before the first sync, when the
        registered addresses are unknown.
        4. A forward zone overrides NXDOMAIN from a local reverse zone.
        """
        if rtype in _META_TYPES:
            return None
        origin = self._origin()
        target = external_cname_target(origin, rtype, response)
        if target is not None:  # 1
            return target if self.can_resolve(target) else None
        if is_in_zone(origin, labels) or response.rcode in (codes.FORMERR, codes.BADVERS):  # 2
            return None
        zone = self._routes.zone(labels)
        if response.ede == codes.EDE_NOT_READY and reverse.is_reverse(labels) and not zone:  # 3
            return None
        if response.ede in (codes.EDE_NOT_AUTHORITATIVE, codes.EDE_NOT_READY):
            is_nxdomain = is_special_use(labels) and not origin.is_ancestor(labels)
            return labels if zone is not None or is_nxdomain else None
        return labels if zone and response.rcode == codes.NXDOMAIN else None  # 4

    def can_resolve(self, labels: Labels) -> bool:
        """Return whether a name outside the zone has upstreams or is special-use."""
        return self._routes.zone(labels) is not None or is_special_use(labels)

    def allows(self, client: bytes) -> bool:
        """Return whether a client may use forwarding. ``client`` has 4 or 16 bytes, or none if it is unknown."""
        allowed = self._allowed.get(client)
        if allowed is None:
            if len(self._allowed) >= limits.DNS_ASKERS_MAX:
                self._allowed.clear()
            allowed = self._allowed[client] = bool(client) and self._in_allowed_networks(client)
        return allowed

    def _in_allowed_networks(self, client: bytes) -> bool:
        address = ipaddress.ip_address(client)
        if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped is not None:
            address = address.ipv4_mapped
        return any(address in network for network in self._networks)


def external_cname_target(origin: Origin, rtype: int, response: Response) -> Labels | None:
    """Return the target of the last record if that is a CNAME to a name outside the zone, else ``None``."""
    if rtype in (codes.CNAME, codes.ANY) or not response.answer or response.rcode != codes.NOERROR:
        return None
    last = response.answer[-1]
    if last.rtype != codes.CNAME or not last.data:
        return None
    target = name.from_wire(last.data[0][2:])
    return None if is_in_zone(origin, target) else target


def quota_key(host: str) -> str:
    """Return the key for a client's quota: its IPv4 address, or the first 64 bits of its IPv6 address (RFC 6177)."""
    if ":" not in host:
        return host
    packed = ipaddress.IPv6Address(host.partition("%")[0]).packed
    return packed[:8].hex()
