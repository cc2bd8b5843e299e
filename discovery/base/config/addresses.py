"""Parse and classify the ``HOST:PORT`` addresses and URLs of the configuration. No I/O."""

import ipaddress
import re
from typing import Final
from urllib.parse import SplitResult, urlsplit

from discovery.base.config.schema import Config
from discovery.base.model import is_label
from discovery.base.syntax import inputs

HOST_NAME: Final = re.compile(
    r"(?=.{1,253}\Z)[a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9_])?(\.[a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9_])?)*\.?", re.I
)
WILDCARDS: Final = ("0.0.0.0", "::")  # noqa: S104 -- only compared, never bound
PEER_RULE: Final = "must be HOST:PORT"


def split_address(text: str) -> tuple[str, int] | None:
    """Split ``HOST:PORT`` or ``[IPv6]:PORT`` into host and port. Return ``None`` if the text is invalid."""
    try:
        return inputs.split_host_port(text)
    except inputs.InvalidValue:
        return None


def listen_address(text: str) -> tuple[str, int] | None:
    """Return the canonical IP address and the port of a listen address, or ``None`` if it is invalid."""
    parts = split_address(text)
    ip = parse_ip(parts[0]) if parts else None
    return (str(ip), parts[1]) if parts and ip else None


def is_loopback(text: str) -> bool:
    """Return whether a listen address is reachable only from this host."""
    parts = listen_address(text)
    return parts is not None and ipaddress.ip_address(parts[0]).is_loopback


def is_wildcard(text: str) -> bool:
    """Return whether a listen address stands for all addresses of the host."""
    parts = listen_address(text)
    return parts is not None and parts[0] in WILDCARDS


def parse_ip(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Return an IP address, or ``None`` if the text is not one."""
    try:
        return ipaddress.ip_address(text)
    except ValueError:
        return None


def split_url(text: str) -> SplitResult:
    """Split a URL. Return empty parts if it is malformed, for example if a bracket is missing."""
    try:
        return urlsplit(text)
    except ValueError:
        return SplitResult("", "", "", "", "")


def advertised_host(config: Config) -> str:
    """Return the host of the advertised URL, or an empty string if it is unset or invalid."""
    host = split_url(config.http.advertise).hostname or ""
    return host if parse_ip(host) or HOST_NAME.fullmatch(host) else ""


def external_url(text: str) -> str:
    """Return an external URL in its canonical form, which has a port. Raises InvalidValue."""
    rule = "must be a URL without a path, such as https://discovery.example.com:8500"
    url = split_url(inputs.server_url(text, default_scheme="https"))
    host = inputs.name(url.hostname or "")
    has_only_host = not (url.path or url.query or url.fragment or "@" in text or "%" in text)
    is_host_given = bool(host) and host in text.lower()  # server_url turns an omitted host into 127.0.0.1
    if not (is_host_given and has_only_host):
        raise inputs.InvalidValue(rule)
    if address := parse_ip(host):
        host = str(address)
        if address.is_unspecified or address.is_multicast:
            raise inputs.InvalidValue("must have an address that other hosts can connect to")
    elif not HOST_NAME.fullmatch(host) or not all(map(is_label, host.split("."))):
        raise inputs.InvalidValue(rule)
    elif "." not in host:
        raise inputs.InvalidValue("must have a name with a dot, because other names in a certificate are node IDs")
    default_port = 443 if url.scheme == "https" else 80
    return f"{url.scheme}://{inputs.join_host_port(host, url.port or default_port)}"


def external_host(config: Config) -> str:
    """Return the host of the external URL, or an empty string."""
    return split_url(config.http.external_url).hostname or ""


def is_engine_url(url: str) -> bool:
    """Return whether a container engine's URL is ``unix:///PATH`` or ``tcp://HOST:PORT``."""
    scheme, _, rest = url.partition("://")
    if scheme == "unix":
        return rest.startswith("/") and rest != "/"
    try:
        return scheme == "tcp" and all(inputs.host_port(rest)) and rest == rest.strip()
    except inputs.InvalidValue:
        return False
