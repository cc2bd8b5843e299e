"""Parse ``--dns-forward``: the upstream servers for queries outside the zone.

``ADDRESS``, ``ADDRESS:PORT`` and ``[IPv6]:PORT`` serve all such names. An absolute path names a resolv.conf(5) file,
whose ``nameserver`` lines are used. With ``ZONE=`` in front, either serves one zone. With ``@cname=``, it
serves all such names, but only as the targets of local CNAMEs.
"""

import ipaddress
from collections.abc import Collection, Iterable, Sequence
from typing import Final

import msgspec

from discovery.base import limits
from discovery.base.naming import private_names
from discovery.base.syntax import inputs
from discovery.base.system import user_files
from discovery.base.system.host import has_address

DNS_PORT: Final = 53
CNAME_ONLY: Final = "@cname="
FORWARD_RULE: Final = "must be an IP address with or without port, ZONE=ADDRESS, ZONE=FILE or the path of a resolv.conf"
_PORT_RULE: Final = "must have a port of 1..65535"
_WARNINGS_MAX: Final = 10


class Target(msgspec.Struct, frozen=True):
    """An upstream server and the zone it serves. An empty zone matches every name that no other zone does."""

    zone: str
    host: str
    port: int


class InvalidTarget(ValueError):
    """An entry does not specify a usable server."""


class NoNameServers(InvalidTarget):
    """A resolv.conf lists no usable server, as is normal until the network is up."""


def split(entry: str) -> tuple[str, str]:
    """Return the zone of an entry, which may be empty, and its address or path. Raises :class:`InvalidTarget`."""
    zone, equals, source = entry.partition("=")
    if not equals or entry.startswith("/"):
        return "", entry
    if entry.startswith(CNAME_ONLY):
        return "", source.strip()
    if not zone.strip(". "):
        raise InvalidTarget("must name a zone before =, such as corp.example=10.0.0.1")
    return inputs.name(zone), source.strip()


def is_cname_only(entries: Iterable[str]) -> bool:
    """Return whether the default upstreams resolve only the targets of local CNAMEs."""
    return any(entry.startswith(CNAME_ONLY) for entry in entries)


def forwards_every_name(entries: Collection[str]) -> bool:
    """Return whether valid entries have default upstreams for the queries of clients."""
    return any(not split(entry)[0] for entry in entries) and not is_cname_only(entries)


def resolv_conf(entry: str) -> str | None:
    """Return the path of the file that an entry follows, or ``None`` if it has an address."""
    source = entry if entry.startswith("/") else entry.partition("=")[2].strip()
    return source if source.startswith("/") else None


def parse(entry: str) -> list[Target]:
    """Return the servers of one entry. A file is read now.

    A zone of site names takes only the private servers of a file, which may list a public resolver at any time.

    Raises:
        InvalidTarget: the message is the violated rule.
    """
    zone, source = split(entry)
    if not source.startswith("/"):
        return [Target(zone, *_parse_address(source))]
    hosts, _ = read_resolv_conf(source)
    if not hosts:
        raise NoNameServers("has no usable nameserver line")
    private = list(filter(private_names.is_private_server, hosts))
    if private_names.is_site_name(zone) or (private and zone.rpartition(".")[2] in private_names.PRIVATE_DOMAINS):
        hosts = private
    if not hosts:
        raise NoNameServers("has no nameserver with a private address")
    return [Target(zone, host, DNS_PORT) for host in hosts]


def read_resolv_conf(path: str) -> tuple[list[str], list[str]]:
    """Return the servers in a resolv.conf, and a warning for each invalid ``nameserver`` line, which is skipped.

    Raises:
        InvalidTarget: the file cannot be read.
    """
    try:
        lines = user_files.read_text(path, max_bytes=limits.RESOLV_CONF_BYTES_MAX, errors="replace").split("\n")
    except user_files.InvalidFile as error:
        raise InvalidTarget(error.reason) from None
    hosts, warnings = [], []
    for number, line in enumerate(lines, 1):
        keyword, address, *_ = [*line.replace(";", "#").partition("#")[0].split(), "", ""]
        if keyword.lower() == "nameserver":
            try:
                hosts.append(_parse_address(address)[0])
            except InvalidTarget:
                warnings.append(f"{path}:{number}: skipping nameserver {address[:64]!r}: not a unicast IP address")
    return list(dict.fromkeys(hosts)), warnings[:_WARNINGS_MAX]


def _parse_address(text: str) -> tuple[str, int]:
    """Return the canonical host and the port. Raises :class:`InvalidTarget`."""
    text = text.strip()
    is_bare_ipv6 = text.count(":") > 1 and not text.startswith("[")
    try:
        host, port = (text, DNS_PORT) if is_bare_ipv6 else inputs.host_port(text, DNS_PORT)
        ip = ipaddress.ip_address("127.0.0.1" if host == "localhost" else host)
    except ValueError as error:
        raise InvalidTarget(_PORT_RULE if str(error) == inputs.PORT_RULE else FORWARD_RULE) from None
    if port == 0:
        raise InvalidTarget(_PORT_RULE)
    if ip.is_unspecified or ip.is_multicast or str(ip) == "255.255.255.255":
        raise InvalidTarget("must be a unicast address")
    if isinstance(ip, ipaddress.IPv6Address) and ip.ipv4_mapped is not None:
        ip = ip.ipv4_mapped
    return str(ip), port


def parse_excluding_self(entry: str, own: Sequence[tuple[str, int]]) -> list[Target]:
    """Return the servers of an entry, except for this server itself, which would cause a forwarding loop.

    Args:
        entry: see :func:`parse`. A file may list this server among others.
        own: the host and port of each address that this server listens on.

    Raises:
        InvalidTarget: the entry is invalid, or no other server remains.
    """
    targets = [target for target in parse(entry) if not is_own(target, own)]
    if not targets:
        raise InvalidTarget("is this server itself, which would cause a forwarding loop")
    return targets


def is_own(target: Target, own: Iterable[tuple[str, int]]) -> bool:
    """Return whether ``target`` is one of the ``own`` addresses. A wildcard matches every address of this host."""
    hosts = [host for host, port in own if port == target.port]
    has_wildcard = any(ipaddress.ip_address(host).is_unspecified for host in hosts)
    return target.host in hosts or (has_wildcard and has_address(target.host))
