"""Convert between URLs and the fields of an HTTP check. No I/O."""

import ipaddress
from typing import Final
from urllib.parse import quote, urljoin, urlsplit

from msgspec.structs import replace

from discovery.base.model import Check, CheckType, is_host_name
from discovery.base.syntax import inputs
from discovery.base.validation import address_rules

_PORTS: Final[dict[str, int]] = {"http": 80, "https": 443}
_VISIBLE: Final = "".join(map(chr, range(0x21, 0x7F)))
_KEEPS_METHOD: Final = (307, 308)  # RFC 9110 section 15.4
_BODY_HEADERS: Final = ("content-type", "content-encoding")


def canonical_host(text: str) -> str:
    """Return a host in canonical form. As in Go, an empty or unspecified address means this host.

    Raises:
        ValueError: if it is neither an IP address nor a host name.
    """
    host = address_rules.canonical_host(text)
    if ":" in host and (mapped := ipaddress.IPv6Address(host).ipv4_mapped) is not None:
        host = str(mapped)
    host = {"": "localhost", "0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)  # noqa: S104
    if rule := address_rules.host_rule(host):
        raise ValueError(f"the host {rule}")
    return host


def with_url(check: Check, url: str) -> Check:
    """Return ``check`` with the type, target, port and path of a URL. Raises ValueError, without quoting the URL."""
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError:
        raise ValueError("the host or port is malformed") from None
    if parts.scheme not in _PORTS or not parts.netloc:
        raise ValueError("it must start with http:// or https:// and a host")
    kind: CheckType = "https" if parts.scheme == "https" else "http"
    path = quote((parts.path or "/") + (f"?{parts.query}" if parts.query else ""), safe=_VISIBLE)
    port = _PORTS[kind] if port is None else port
    return replace(check, type=kind, target=canonical_host(parts.hostname or ""), port=port, path=path)


def authority(check: Check, host: str) -> str:
    """Return the host and port as in a URL. The default port is omitted after a name, as virtual hosts expect."""
    return (
        host if is_host_name(host) and check.port == _PORTS.get(check.type) else inputs.join_host_port(host, check.port)
    )


def url_of(check: Check, host: str) -> str:
    """Return the URL that an HTTP check requests from ``host``."""
    return f"{check.type}://{authority(check, host)}{check.path}"


def redirected(check: Check, host: str, status: int, location: str) -> Check:
    """Return the request that follows a redirect. Raises ValueError.

    Headers and the body may be secret. They go only to the same host, and never from HTTPS to HTTP.
    """
    hop = with_url(check, urljoin(url_of(check, host), location))
    if status not in _KEEPS_METHOD:
        headers = tuple(header for header in hop.headers if header[0].lower() not in _BODY_HEADERS)
        hop = replace(hop, method="HEAD" if check.method == "HEAD" else "", body="", headers=headers)
    if hop.target != host:
        return replace(hop, headers=(), body="", tls_server_name="")
    return replace(hop, headers=(), body="") if (check.type, hop.type) == ("https", "http") else hop
