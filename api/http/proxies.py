"""Recognize a request that has passed an HTTP proxy, and find its client in the proxy's headers. No I/O."""

import re
from collections.abc import Iterable, Iterator
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Final

from aiohttp import hdrs
from multidict import CIMultiDict, CIMultiDictProxy, istr

Headers = CIMultiDict[str] | CIMultiDictProxy[str]

PROXY: Final = istr("X-Registry-Proxy")
"""An edge's word on a client that came through a proxy: :data:`NAMED`, or the fault by which the proxy hides it."""
NAMED: Final = "named"
HIDDEN: Final = "hidden"

X_REAL_IP: Final = istr("X-Real-IP")
_SIGNS: Final = (
    hdrs.X_FORWARDED_FOR,
    hdrs.FORWARDED,
    X_REAL_IP,
    hdrs.X_FORWARDED_HOST,
    hdrs.X_FORWARDED_PROTO,
    hdrs.VIA,
    istr("X-Client-IP"),
    istr("True-Client-IP"),
    istr("CF-Connecting-IP"),
    istr("X-Envoy-External-Address"),
    PROXY,
)
_WITH_PORT: Final = re.compile(r"(?:\[(?P<v6>[^\]]+)\]|(?P<v4>[0-9.]+))(?::[\w.-]+)?")  # RFC 7239 section 6
_ADDRESS_CHARS_MAX: Final = 100  # with a zone and a port; it bounds the cache


def is_proxied(headers: Headers) -> bool:
    """Return whether a request has a header that proxies add."""
    return not headers.keys().isdisjoint(_SIGNS)


def names_client(headers: Headers) -> bool:
    """Return whether a request has a header in which a trusted proxy would name its client."""
    return any(_chains(headers))


def original_hosts(headers: Headers) -> list[str]:
    """Return the values that ``Host`` had before a proxy replaced it."""
    return [*_items(headers, hdrs.X_FORWARDED_HOST), *filter(None, _forwarded(headers, "host"))]


class TrustedProxies:
    """The networks of ``http.trusted_proxies``."""

    def __init__(self, networks: Iterable[str] = ()) -> None:
        self._networks: Final = tuple(map(ip_network, networks))

    def __contains__(self, address: str) -> bool:
        """Return whether a trusted proxy has this address."""
        ip = _ip(address)
        return ip is not None and any(ip in network for network in self._networks)

    def client(self, peer: str, headers: Headers) -> str:
        """Return the client's address as the trusted proxies report it, or an empty string if they do not."""
        if peer not in self:
            return ""
        clients = [self._follow(peer, chain) for chain in _chains(headers) if chain]

        # A proxy writes one of these headers, and passes the others on as its client wrote them. We cannot tell which,
        # so they must agree. One that ends at a trusted address may only describe the last hop, as X-Real-IP does.
        outsiders = {client for client in clients if client not in self}
        if outsiders:
            return outsiders.pop() if len(outsiders) == 1 else ""
        return clients[0] if clients else ""

    def _follow(self, peer: str, chain: list[str]) -> str:
        """Return the rightmost address that is not trusted, or else the leftmost. It is empty if it is malformed."""
        client = peer
        for hop in reversed(chain):
            ip = _ip(hop[:_ADDRESS_CHARS_MAX])
            if ip is None:
                return ""
            if not ip.is_loopback:  # which means the host of the proxy that wrote it
                client = str(ip)
            if str(ip) not in self:
                break
        return client


def _chains(headers: Headers) -> tuple[list[str], ...]:
    """Return the hops in each header that can name the client."""
    return _items(headers, hdrs.X_FORWARDED_FOR), _forwarded(headers, "for"), _items(headers, X_REAL_IP)


def _items(headers: Headers, name: istr) -> list[str]:
    """Return the items of a list header. A proxy may append to its line, or add a line as HAProxy does."""
    items = (item.strip() for line in headers.getall(name, ()) for item in line.split(","))
    return [item for item in items if item]


def _forwarded(headers: Headers, parameter: str) -> list[str]:
    """Return a parameter of each element of ``Forwarded`` (RFC 7239), or nothing if no element has it.

    Addresses and hosts have no commas, so quotes need not protect any. A client's open quote thus hides no later hop.
    """
    values = [next(_values(element, parameter), "") for element in _items(headers, hdrs.FORWARDED)]
    return values if any(values) else []


def _values(element: str, parameter: str) -> Iterator[str]:
    for pair in element.split(";"):
        name, _, value = pair.partition("=")
        if name.strip().lower() == parameter:
            yield value.strip(' "')


@lru_cache(maxsize=4096)
def _ip(text: str) -> IPv4Address | IPv6Address | None:
    """Parse the address of a host. It may have a port, a zone or an IPv4 mapping."""
    if match := _WITH_PORT.fullmatch(text):
        text = match["v6"] or match["v4"]
    try:
        ip = ip_address(text.partition("%")[0])
    except ValueError:
        return None
    if isinstance(ip, IPv6Address):
        ip = ip.ipv4_mapped or ip
    return None if ip.is_unspecified or ip.is_multicast else ip
