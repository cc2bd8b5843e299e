"""Checks before routing: cross-site requests, ``Host``, body encodings and the rate limit.

A page on another site can make a browser send requests to a daemon on loopback and, with DNS rebinding, read the
responses. The guard therefore rejects a foreign ``Origin``, ``Sec-Fetch-Site: cross-site``, and any ``Host`` other than
an IP address, ``localhost`` or a name of this node (``docs/reference/api.md``).
"""

from __future__ import annotations

import ipaddress
import re
from typing import Final

from aiohttp import hdrs
from multidict import CIMultiDict, CIMultiDictProxy, istr

from discovery.errors import Forbidden, TooManyRequests, UnsupportedMedia

Headers = CIMultiDict[str] | CIMultiDictProxy[str]

SEC_FETCH_SITE: Final = istr("Sec-Fetch-Site")
HOST_CACHE_MAX: Final = 256

_AUTHORITY: Final = re.compile(r"(?:\[([0-9A-Fa-f:.]+)\]|([A-Za-z0-9._-]+))(?::[0-9]{1,5})?")


def host_of(authority: str) -> str | None:
    """Return the host of ``host[:port]`` in lower case without brackets, or ``None`` (RFC 3986 section 3.2)."""
    match = _AUTHORITY.fullmatch(authority)
    return (match[1] or match[2]).lower() if match else None


def is_address(host: str) -> bool:
    """Return whether ``host`` is an IPv4 or IPv6 literal."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


class RateLimiter:
    """A per-client request limit with a fixed one-second window.

    Args:
        limit: requests per second and client.
    """

    def __init__(self, limit: int) -> None:
        self._limit: Final = limit
        self._second = 0
        self._counts: dict[str, int] = {}

    def check(self, client: str, now: float) -> None:
        """Count a request at ``now`` (monotonic seconds), or raise TooManyRequests."""
        if int(now) != self._second:
            self._second = int(now)
            self._counts = {}  # bounded by the number of connections
        count = self._counts[client] = self._counts.get(client, 0) + 1
        if count > self._limit:
            raise TooManyRequests(f"rate limit exceeded: at most {self._limit} requests per second per address", (), 1)


class RequestGuard:
    """A filter for cross-site requests and unsupported body encodings.

    Args:
        names: advertised host names in lower case. They are accepted as origins too, because a proxy in front of the
            node may use another port.
        own_names: this node's DNS names in lower case.
    """

    def __init__(self, names: frozenset[str], own_names: frozenset[str] = frozenset()) -> None:
        self._origins: Final = names - {"localhost"}
        self._names: Final = names | own_names | {"localhost"}
        self._accepted_hosts: set[str] = set()

    def check(self, headers: Headers) -> None:
        """Check the request headers, including every value of a repeated header.

        Raises:
            Forbidden: foreign origin or host.
            UnsupportedMedia: ``Content-Encoding``, multipart, or a transfer coding other than chunked.
        """
        host = headers.get(hdrs.HOST)
        if host is not None and host not in self._accepted_hosts:
            self._check_host(host)
        for origin in headers.getall(hdrs.ORIGIN, ()):
            self._check_origin(origin, host)
        if "cross-site" in headers.getall(SEC_FETCH_SITE, ()):
            raise Forbidden("cross-site requests (Sec-Fetch-Site: cross-site) are not allowed")
        for coding in headers.getall(hdrs.CONTENT_ENCODING, ()):
            if coding.lower() != "identity":
                raise UnsupportedMedia("Content-Encoding is not supported; send the body uncompressed")
        for coding in headers.getall(hdrs.TRANSFER_ENCODING, ()):
            if coding.lower() != "chunked":
                raise UnsupportedMedia("only Transfer-Encoding: chunked is supported; send the body uncompressed")
        kind = headers.get(hdrs.CONTENT_TYPE)
        if kind is not None and kind[:10].lower() == "multipart/":
            raise UnsupportedMedia("multipart bodies are not supported; send the value or JSON as the body")

    def _check_host(self, authority: str) -> None:
        """Check ``Host`` and cache the result. The cache is bounded because a client can send any port."""
        if not self.accepts(authority):
            raise Forbidden("the Host header must be an IP address, localhost or a name of this node (http.advertise)")
        if len(self._accepted_hosts) >= HOST_CACHE_MAX:
            self._accepted_hosts.clear()
        self._accepted_hosts.add(authority)

    def accepts(self, authority: str) -> bool:
        """Return whether ``authority`` is an accepted ``Host`` value."""
        host = host_of(authority)
        return host is not None and (host.removesuffix(".") in self._names or is_address(host))

    def _check_origin(self, origin: str, host: str | None) -> None:
        """Accept an origin that equals ``Host`` or is an advertised name (of a proxy in front of the node)."""
        scheme, separator, authority = origin.partition("://")
        is_http = separator and scheme in ("http", "https")
        if is_http and (authority.lower() == (host or "").lower() or host_of(authority) in self._origins):
            return
        raise Forbidden("requests from a foreign Origin are not allowed")
