"""Checks before routing: cross-site requests, ``Host``, body encodings and the rate limit.

A page on another site can make a browser send requests to a daemon on loopback and, with DNS rebinding, read the
responses. The guard therefore rejects a foreign ``Origin``, ``Sec-Fetch-Site: cross-site``, and any ``Host`` that a
stranger could control in public DNS (``docs/reference/api.md``).
"""

import re
from collections.abc import Callable, Iterable
from typing import Final

from aiohttp import hdrs
from multidict import istr

from discovery.api.http.proxies import Headers, original_hosts
from discovery.base.errors import Forbidden, TooManyRequests, UnsupportedMedia
from discovery.base.syntax.inputs import is_ip

SEC_FETCH_SITE: Final = istr("Sec-Fetch-Site")
HOST_CACHE_MAX: Final = 256
_FOREIGN_ORIGIN: Final = (
    "requests from a foreign Origin are not allowed; to use the web UI through a proxy, add the proxy to "
    "http.trusted_proxies and the name in its URL to http.hosts, and let it set X-Forwarded-For and X-Forwarded-Host"
)

PRIVATE_DOMAINS: Final = (
    ".consul", ".corp", ".example", ".home", ".home.arpa", ".internal", ".invalid", ".lan", ".local", ".localhost",
    ".test",
)  # fmt: skip
"""Domains in which no name can be registered publicly."""

_SINGLE_LABEL: Final = re.compile(r"(?!(?:[0-9]+|0x[0-9a-f]*)\Z)[a-z0-9_-]+")
"""A name that only local resolvers know. A number is an IPv4 address, and with a final dot it is a top-level domain."""
_AUTHORITY: Final = re.compile(r"(?:\[([0-9A-Fa-f:.]+)\]|([A-Za-z0-9._-]+))(?::[0-9]{1,5})?")


def host_of(authority: str) -> str | None:
    """Return the host of ``host[:port]`` in lower case without brackets, or ``None`` (RFC 3986 section 3.2)."""
    match = _AUTHORITY.fullmatch(authority)
    return (match[1] or match[2]).lower() if match else None


def zone_patterns(zone: str, subdomains: Iterable[str]) -> set[str]:
    """Return the patterns of the accepted names in a zone that this server answers for.

    Under a public domain, other servers may answer for parts of the zone, so only our own ``subdomains`` count. A zone
    that may be a public top-level domain yields nothing: anyone could register such a subdomain.
    """
    if f".{zone}".endswith(PRIVATE_DOMAINS):
        return {f"*.{zone}"}
    return {f"*.{subdomain}.{zone}" for subdomain in subdomains} if "." in zone else set()


class RateLimiter:
    """A per-client request limit with a fixed one-second window.

    Args:
        limit: requests per second and client.
        unit: what a client is, for the error.
    """

    def __init__(self, limit: int, unit: str = "address") -> None:
        self._unit: Final = unit
        self._limit: Final = limit
        self._second = 0
        self._counts: dict[str, int] = {}

    def check(self, client: str, now: float) -> None:
        """Count a request at ``now`` (monotonic seconds), or raise TooManyRequests."""
        if int(now) != self._second:
            self._second = int(now)
            self._counts = {}  # bounded by the requests of one second
        count = self._counts[client] = self._counts.get(client, 0) + 1
        if count > self._limit:
            detail = f"rate limit exceeded: at most {self._limit} requests per second per {self._unit}"
            raise TooManyRequests(detail, (), 1)


class UnknownHost(Forbidden):
    """The request names another server. The connection is closed, so that the client resolves the name again."""


class RequestGuard:
    """A filter for cross-site requests and unsupported body encodings.

    Args:
        names: advertised host names in lower case. They are accepted as origins too, because a proxy in front of the
            node may use another port.
        own_names: other accepted names in lower case. ``*.ZONE`` stands for all names in a zone.
        certificate_names: returns the DNS names in the HTTPS certificate, where ``*`` stands for one label.
    """

    def __init__(
        self,
        names: frozenset[str],
        own_names: frozenset[str] = frozenset(),
        certificate_names: Callable[[], Iterable[str]] = lambda: (),
    ) -> None:
        self._origins: Final = names - {"localhost"}
        self._names: Final = names | own_names | {"localhost"}
        self._suffixes: Final = tuple(name[1:] for name in own_names if name.startswith("*."))
        self._certificate_names: Final = certificate_names
        self._accepted_hosts: set[str] = set()

    def check(self, headers: Headers, proxy: str = "") -> None:
        """Check the request headers, including every value of a repeated header.

        Args:
            proxy: the address of the host whose trusted proxy has sent the request, if one has.

        Raises:
            Forbidden: foreign origin or host.
            UnsupportedMedia: ``Content-Encoding``, multipart, or a transfer coding other than chunked.
        """
        host = headers.get(hdrs.HOST)
        if host is not None and host not in self._accepted_hosts:
            self._check_host(host)
        if hdrs.ORIGIN in headers or SEC_FETCH_SITE in headers:
            self._check_site(headers, proxy)
        if hdrs.CONTENT_ENCODING in headers or hdrs.TRANSFER_ENCODING in headers:
            _check_codings(headers)
        kind = headers.get(hdrs.CONTENT_TYPE)
        if kind is not None and kind[:10].lower() == "multipart/":
            raise UnsupportedMedia("multipart bodies are not supported; send the value or JSON as the body")

    def _check_site(self, headers: Headers, proxy: str) -> None:
        for origin in headers.getall(hdrs.ORIGIN, ()):
            if not self._is_own_origin(origin, headers, proxy):
                raise Forbidden(_FOREIGN_ORIGIN)
        if "cross-site" in headers.getall(SEC_FETCH_SITE, ()):
            raise Forbidden("cross-site requests (Sec-Fetch-Site: cross-site) are not allowed")

    def _check_host(self, authority: str) -> None:
        """Check ``Host`` and cache the result. The cache is bounded because a client can send any port."""
        if not self.accepts(authority):
            name = (host_of(authority) or "NAME")[:253]
            raise UnknownHost(
                "the Host header is not an IP address or a known name of this server; "
                f"to accept it, start the server with --http-host {name} (key http.hosts)"
            )
        if len(self._accepted_hosts) >= HOST_CACHE_MAX:
            self._accepted_hosts.clear()
        self._accepted_hosts.add(authority)

    def accepts(self, authority: str) -> bool:
        """Return whether ``authority`` is an accepted ``Host`` value."""
        host = host_of(authority)
        if host is None:
            return False
        if is_ip(host) or (_SINGLE_LABEL.fullmatch(host) and not authority.startswith("[")):
            return True
        name = host.removesuffix(".")
        if name in self._names or name.endswith(self._suffixes):
            return True
        return not {name, f"*.{name.partition('.')[2]}"}.isdisjoint(self._certificate_names())

    def _is_own_origin(self, origin: str, headers: Headers, proxy: str) -> bool:
        """Return whether an origin equals ``Host``, is an advertised name, or is that of a trusted proxy."""
        scheme, separator, authority = origin.partition("://")
        if not separator or scheme not in ("http", "https"):
            return False
        if authority.lower() == headers.get(hdrs.HOST, "").lower() or host_of(authority) in self._origins:
            return True
        return bool(proxy) and self._is_page_of_proxy(authority, headers, proxy)

    def _is_page_of_proxy(self, authority: str, headers: Headers, proxy: str) -> bool:
        """Return whether a page came from the proxy that sends its request, although ``Host`` does not show that."""
        if not self.accepts(authority):  # a proxy may serve any name, also one that a stranger has pointed at it
            return False
        if SEC_FETCH_SITE in headers:  # the browser knows best, but says so only over HTTPS and to localhost
            return headers[SEC_FETCH_SITE] == "same-origin"
        # Proxies often drop the port from these headers, so only the names are compared.
        called = map(host_of, [headers.get(hdrs.HOST, ""), *original_hosts(headers)])
        return host_of(authority) in {proxy, *called, *(self._names - {"localhost"})}


def _check_codings(headers: Headers) -> None:
    for coding in headers.getall(hdrs.CONTENT_ENCODING, ()):
        if coding.lower() != "identity":
            raise UnsupportedMedia("Content-Encoding is not supported; send the body uncompressed")
    for coding in headers.getall(hdrs.TRANSFER_ENCODING, ()):
        if coding.lower() != "chunked":
            raise UnsupportedMedia("only Transfer-Encoding: chunked is supported; send the body uncompressed")
