"""Decides which queries are forwarded, to which upstreams, and for which clients. No I/O.

A *forward zone* is a domain with its own upstreams (``ZONE=ADDRESS``). Names in the local zone are never forwarded.
Special-use names (RFC 6761, 6762, 7686, 9462, 9476, 8375) and reverse names of private addresses (RFC 6303, 7793) need
a forward zone, except that *site names* (:mod:`discovery.base.naming.private_names`) go to the private default
upstreams. Podman's ``dns.podman`` counts as special-use, because it is in the search list even on networks that do not
serve it.
"""

import ipaddress
from collections.abc import Callable, Container, Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from discovery.base.naming import private_names
from discovery.dns.lookup.answer import is_in_zone
from discovery.dns.protocol import codes, name
from discovery.dns.protocol.name import Labels
from discovery.dns.protocol.sections import Response, RRSet
from discovery.dns.server.site_clients import ClientList
from discovery.dns.zone import reverse
from discovery.dns.zone.instance import address_rdata
from discovery.dns.zone.origin import Origin, key_of

LOCALHOST: Final = (b"localhost",)
LOCALHOST_TTL_S: Final = 86400
SITE: Final[Labels] = (b"",)
"""Stands for all site names among the forward zones. No name has an empty label."""
_SITE_ZONES: Final[frozenset[Labels]] = frozenset(map(name.from_text, private_names.SITE_ZONES))
_PRIVATE_DOMAINS: Final[frozenset[Labels]] = frozenset(map(name.from_text, private_names.PRIVATE_DOMAINS))
_SPECIAL_USE_TEXT: Final = (
    "localhost", "invalid", "onion", "alt", "resolver.arpa", "dns.podman", "0.in-addr.arpa", "127.in-addr.arpa",
    "254.169.in-addr.arpa", "2.0.192.in-addr.arpa", "100.51.198.in-addr.arpa", "113.0.203.in-addr.arpa",
    "255.255.255.255.in-addr.arpa", f"{'0.' * 31}0.ip6.arpa", f"1.{'0.' * 31}ip6.arpa",
    "8.e.f.ip6.arpa", "9.e.f.ip6.arpa", "a.e.f.ip6.arpa", "b.e.f.ip6.arpa", "8.b.d.0.1.0.0.2.ip6.arpa",
    private_names.SHORT_NAMES_DOMAIN,
)  # fmt: skip
SPECIAL_USE: Final[frozenset[Labels]] = _SITE_ZONES | frozenset(map(name.from_text, _SPECIAL_USE_TEXT))
_SPECIAL_USE_LABELS_MAX: Final = max(map(len, SPECIAL_USE))
_META_TYPES: Final = frozenset({0, codes.OPT, *range(128, 255)})  # RFC 6895 section 3.1: not zone data; 255 is ANY
_LOOPBACK: Final = {codes.A: "127.0.0.1", codes.AAAA: "::1"}


def is_special_use(labels: Labels) -> bool:
    """Return whether a name is special-use and must not be sent to a public resolver."""
    return _is_in(labels, SPECIAL_USE)


def _is_in(labels: Labels, zones: Container[Labels]) -> bool:
    count = min(len(labels), _SPECIAL_USE_LABELS_MAX)
    return any(labels[-length:] in zones for length in range(1, count + 1))


def special_use_response(labels: Labels, rtype: int) -> Response:
    """Return the response for a special-use name: loopback for ``localhost`` (RFC 6761 section 6.3), else NXDOMAIN."""
    if labels[-1:] != LOCALHOST:
        ede = codes.EDE_BLOCKED if _is_in(labels, _SITE_ZONES) else None
        return Response(rcode=codes.NXDOMAIN, authoritative=False, ede=ede)
    address = _LOOPBACK.get(rtype)
    sets = [RRSet(rtype, LOCALHOST_TTL_S, [address_rdata(address)])] if address else []
    return Response(answer=sets, authoritative=False)


class Routes:
    """Maps a name to the longest forward zone that contains it.

    Args:
        zones: the forward zones. The root (no labels) is the default, and :data:`SITE` is that for site names.
        cname_only: whether these two are only for the targets of local CNAMEs, so that the server is no resolver.
    """

    def __init__(self, zones: Iterable[Labels], *, cname_only: bool = False) -> None:
        self._cname_only = cname_only
        self.set_zones(zones)

    def set_zones(self, zones: Iterable[Labels]) -> None:
        """Replace the forward zones."""
        self._zones = frozenset(zones)
        self._lengths = sorted(map(len, self._zones), reverse=True)

    def zone(self, labels: Labels, *, is_cname_target: bool = False) -> Labels | None:
        """Return the forward zone for a name, or ``None`` if the name is not forwarded."""
        for length in self._lengths:
            suffix = labels[len(labels) - length :] if length <= len(labels) else None
            if suffix is not None and suffix in self._zones:
                if suffix:
                    return suffix
                if self._cname_only and not is_cname_target:
                    return None
                if not is_special_use(labels):
                    return SITE if labels[-1:] in _PRIVATE_DOMAINS and SITE in self._zones else suffix
                is_site_name = len(labels) > 1 and _is_in(labels, _SITE_ZONES)  # NXDOMAIN for `local` denies our zone
                return SITE if is_site_name and SITE in self._zones else None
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
        self.clients = ClientList(clients)
        self.allows = self.clients.allows

    def target(self, labels: Labels, rtype: int, response: Response) -> Labels | None:
        """Return the name to forward, or ``None`` if the local ``response`` is final.

        1. A CNAME that leads out of the zone is followed, unless the query is for the CNAME itself.
        2. Names in the zone are never forwarded.
        3. Other names are forwarded, or get NXDOMAIN if they are special-use. Ancestors of local zones never get
        NXDOMAIN, which would deny the zone too (RFC 8020). Neither do reverse names before the first sync, when the
        registered addresses are unknown.
        4. A forward zone overrides NXDOMAIN from a local reverse zone. So do the private default upstreams, unless a
        zone file defines that zone.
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
        if response.ede == codes.EDE_NOT_READY and reverse.is_reverse(labels) and zone in (None, (), SITE):  # 3
            return None
        if response.ede in (codes.EDE_NOT_AUTHORITATIVE, codes.EDE_NOT_READY):
            is_nxdomain = is_special_use(labels) and not origin.is_ancestor(labels)
            return labels if zone is not None or is_nxdomain else None
        if not zone or response.rcode != codes.NXDOMAIN:  # 4
            return None
        return None if zone == SITE and key_of(origin.reverse_zone(labels) or ()) in origin.static.zones else labels

    def can_resolve(self, labels: Labels) -> bool:
        """Return whether a CNAME's target outside the zone has upstreams or is special-use."""
        return self._routes.zone(labels, is_cname_target=True) is not None or is_special_use(labels)


def external_cname_target(origin: Origin, rtype: int, response: Response) -> Labels | None:
    """Return the target of the last record if that is a CNAME to a name outside the zone, else ``None``."""
    if rtype in (codes.CNAME, codes.ANY) or not response.answer or response.rcode != codes.NOERROR:
        return None
    last = response.answer[-1]
    if last.rtype != codes.CNAME or not last.data or response.authority:  # a local NODATA is final
        return None
    target = name.from_wire(last.data[0][2:])
    return None if is_in_zone(origin, target) else target


def without_ipv6(response: Response, rtype: int) -> Response:
    """Remove the AAAA records from an upstream's response.

    For the type AAAA, ``response`` is that for A, which tells whether the name exists. Only its CNAMEs remain.
    """
    if rtype == codes.AAAA:
        answer = [rrset for rrset in response.answer if rrset.rtype == codes.CNAME]
        authority = [rrset for rrset in response.authority if rrset.rtype == codes.SOA]  # NS alone would be a referral
        return replace(response, answer=answer, authority=authority, additional=[])
    answer, additional = (
        [rrset for rrset in section if rrset.rtype != codes.AAAA] for section in (response.answer, response.additional)
    )
    return replace(response, answer=answer, additional=additional)


def has_cname_loop(labels: Labels, answer: Sequence[RRSet]) -> bool:
    """Return whether the CNAMEs in the answer for a name lead back to a name that they have passed."""
    current = name.to_wire(labels)
    targets = {(rrset.owner or current).lower(): rrset.data[0][2:] for rrset in answer if rrset.rtype == codes.CNAME}
    seen = set()
    while current in targets and current not in seen:
        seen.add(current)
        current = targets[current].lower()
    return current in seen


def quota_key(host: str) -> str:
    """Return the key for a client's quota: its IPv4 address, or the first 64 bits of its IPv6 address (RFC 6177)."""
    if ":" not in host:
        return host
    packed = ipaddress.IPv6Address(host.partition("%")[0]).packed
    return packed[:8].hex()
