"""The names of this machine, and the addresses that it sends from."""

import re
import socket
from ipaddress import ip_address
from pathlib import Path
from typing import Final

HOSTS_FILE: Final = Path("/etc/hosts")
RESOLVER_FILE: Final = Path("/etc/resolv.conf")
_FILE_BYTES_MAX: Final = 65_536
_DOCUMENTATION_ADDRESSES: Final = ("198.51.100.1", "2001:db8::1")  # RFC 5737, RFC 3849


def label(name: str) -> str:
    """Turn the first part of a host name into a DNS label. Return an empty string if nothing is left of it."""
    return re.sub(r"[^a-z0-9]+", "-", name.partition(".")[0].lower())[:63].strip("-")


def names() -> frozenset[str]:
    """Return this machine's names in lower case. It reads local files only, because a DNS query can block."""
    return qualified_names(socket.gethostname(), _read(HOSTS_FILE), _read(RESOLVER_FILE))


def qualified_names(host_name: str, hosts: str, resolver: str) -> frozenset[str]:
    """Return a host name and its qualified forms, given the contents of hosts(5) and resolv.conf(5).

    Other names in the hosts file do not count: block lists map hostile names to loopback.
    """
    short = host_name.lower().partition(".")[0]
    found = {host_name.lower(), short}
    found.update(name for words in _lines(hosts) for name in words[1:] if name.startswith(f"{short}."))
    domains = (domain for words in _lines(resolver) if words[0] in ("search", "domain") for domain in words[1:])
    found.update(f"{short}.{domain}" for domain in domains if "." in domain.strip("."))
    return frozenset(name.rstrip(".") for name in found if short)


def name_servers() -> list[str]:
    """Return the name servers in this machine's resolv.conf(5), in order."""
    return [words[1] for words in _lines(_read(RESOLVER_FILE)) if words[0] == "nameserver" and len(words) > 1]


def _lines(text: str) -> list[list[str]]:
    return [words for line in text.lower().splitlines() if (words := line.partition("#")[0].split())]


def _read(path: Path) -> str:
    try:
        with path.open(encoding="ascii", errors="replace") as file:
            return file.read(_FILE_BYTES_MAX)
    except OSError:
        return ""


def runs_in_unit(unit: str) -> bool:
    """Return whether this process belongs to a systemd unit."""
    return any(line.endswith(f"/{unit}") for line in _read(Path("/proc/self/cgroup")).splitlines())


def has_address(address: str) -> bool:
    """Return whether ``address`` is an IP address of this machine, by trying to bind to it."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind(socket.getaddrinfo(address, 0, family, flags=socket.AI_NUMERICHOST)[0][4])  # keeps a %zone
    except OSError, ValueError:
        return False
    return True


def route_source(host: str, port: int) -> str | None:
    """Return the local address used to reach a host, or ``None`` if there is no route. Blocks to resolve a name."""
    try:
        targets = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)
    except OSError, UnicodeError:
        return None
    for family, kind, protocol, _, target in targets:
        try:
            with socket.socket(family, kind, protocol) as sock:
                sock.connect(target)  # sends nothing
                return str(sock.getsockname()[0])
        except OSError:
            continue
    return None


def source_address(host: str, port: int) -> str | None:
    """Like :func:`route_source`, but also return ``None`` for a loopback address."""
    address = route_source(host, port)
    return None if address is None or ip_address(address).is_loopback else address


def default_address() -> str | None:
    """Return the source address of the default route, if there is one. It sends nothing."""
    return next(filter(None, (source_address(address, 9) for address in _DOCUMENTATION_ADDRESSES)), None)
