"""Choose one of this host's IP addresses by interface or network, for every option that takes this host's address.

A *selector* is ``interface:NAME`` or a network in CIDR notation. ``NAME`` alone means the same if the host has such an
interface, or if the option takes no host names. An alias such as ``eth1:1`` is no host name, so it needs no prefix.
"""

import re
import socket
from collections.abc import Callable, Sequence
from ipaddress import ip_address, ip_interface
from typing import Final, NamedTuple

from discovery.base.syntax.inputs import InvalidValue
from discovery.base.system import netlink
from discovery.base.text import brief

PREFIX: Final = "interface:"
_WORD: Final = re.compile(r"[A-Za-z][\w-]{0,14}(\.\d{1,4})?", re.ASCII)  # the suffix is that of a VLAN
_ALIAS: Final = re.compile(rf"{_WORD.pattern}:[\w.-]+", re.ASCII)  # an IPv6 address has at least two colons
_USUAL_INTERFACE: Final = re.compile(r"((eth|wlan|bond|br|wg|tun|ib|docker|tailscale)\d+|(en|wl)[opsx]\d\w*)(\.\d+)?")
_ENDPOINT: Final = re.compile(r"(?P<scheme>\w+://)?(?P<host>.+?)(?P<rest>(:\d+)?/?)")
_LISTED_MAX: Final = 8


class NoAddress(InvalidValue):
    """A valid selector matches no address of this host, or several. That may change while the network starts."""


class Choice(NamedTuple):
    """An IP address of this host, and the selector that chose it, if any."""

    ip: str
    selector: str = ""

    def __str__(self) -> str:
        """Return the value to store in a configuration that is resolved at each start."""
        return self.selector or self.ip


class Candidate(NamedTuple):
    """An address of this host.

    Args:
        is_transient: it is a temporary or deprecated IPv6 address (RFC 8981).
        alias: its label, such as ``eth1:1``, if that is not the name of its interface.
    """

    interface: str
    ip: str
    is_transient: bool = False
    alias: str = ""


def selector_of(text: str, *, host_names: bool = True) -> str:
    """Return the selector that ``text`` stands for, or an empty string if it is none."""
    text = text.strip()
    if text.startswith(PREFIX) or "/" in text:
        return text
    if _has_interface(text) or _ALIAS.fullmatch(text) or (not host_names and _WORD.fullmatch(text)):
        return PREFIX + text
    return ""


def resolve(text: str, *, host_names: bool = True, warn: Callable[[str], None] = lambda _: None) -> str:
    """Return the IP address that a selector chooses. Any other text is returned as it is.

    Args:
        warn: called if a host name is probably that of a missing interface.

    Raises:
        InvalidValue: the selector is malformed, or :class:`NoAddress`.
    """
    if selector := selector_of(text, host_names=host_names):
        return choose(selector, _candidates())
    if _USUAL_INTERFACE.fullmatch(text):
        warn(f"this host has no interface {text}, so that is a host name; write {PREFIX}{text} to require an interface")
    return text


def resolve_endpoint(text: str, *, warn: Callable[[str], None] = lambda _: None) -> str:
    """Like :func:`resolve`, for the host of ``HOST:PORT`` or of a URL."""
    match = _ENDPOINT.fullmatch(text)
    if match is None or not re.fullmatch(rf"({PREFIX})?([^/:]+|{_ALIAS.pattern})|[\da-fA-F:.]+/\d+", match["host"]):
        return text
    address = resolve(match["host"], warn=warn)
    return f"{match['scheme'] or ''}{f'[{address}]' if ':' in address else address}{match['rest']}"


def choose(selector: str, candidates: Sequence[Candidate]) -> str:
    """Return the one address that a selector matches. IPv4 and lasting addresses come first. Raises InvalidValue."""
    if selector.startswith(PREFIX):
        matches = _on_interface(selector.removeprefix(PREFIX), candidates)
    else:
        matches = _in_network(selector, candidates)
    if not matches:
        reason = f"matches no address of this host, which has {_describe(candidates) or 'only local ones'}"
        if re.fullmatch(rf"{PREFIX}.+:\d+", selector):
            reason += "; it is read as an interface alias, because an address has no port"
        raise NoAddress(reason)
    best = min(map(_rank, matches))
    matches = [each for each in matches if _rank(each) == best]
    if len({each.ip for each in matches}) > 1:
        raise NoAddress(f"matches several addresses: {_describe(matches)}; give one, or a network that has only one")
    return matches[0].ip


def _rank(candidate: Candidate) -> tuple[bool, bool]:
    return ":" in candidate.ip, candidate.is_transient


def _on_interface(name: str, candidates: Sequence[Candidate]) -> list[Candidate]:
    """Return the addresses of an alias or an interface. An interface with only aliases has their addresses."""
    named = [each for each in candidates if (each.alias or each.interface) == name]
    return named or [each for each in candidates if each.interface == name]


def _in_network(text: str, candidates: Sequence[Candidate]) -> list[Candidate]:
    """Return the addresses in a network. ``10.0.0.7/24``, as `ip address` prints it, matches only 10.0.0.7."""
    try:
        given = ip_interface(text)
    except ValueError:
        raise InvalidValue("is not a network such as 10.0.0.0/24") from None
    if given.ip != given.network.network_address:
        return [each for each in candidates if ip_address(each.ip) == given.ip]
    return [each for each in candidates if ip_address(each.ip) in given.network]


def _describe(candidates: Sequence[Candidate]) -> str:
    return brief((f"{each.ip} ({each.alias or each.interface})" for each in candidates), _LISTED_MAX)


def _has_interface(name: str) -> bool:
    try:
        return ":" not in name and socket.if_nametoindex(name) > 0  # Linux would ignore a colon and what follows
    except OSError, ValueError:
        return False


def _candidates() -> list[Candidate]:
    """Return the addresses that other hosts may reach, which excludes loopback and link-local ones."""
    try:
        names, lasting = dict(socket.if_nameindex()), set(netlink.addresses(lasting=True))
        aliases = {each: label for each, label in netlink.labels().items() if label != names.get(each.link)}
        return [
            Candidate(names.get(each.link, ""), each.ip, each not in lasting, aliases.get(each, ""))
            for each in netlink.addresses()
        ]
    except OSError as error:
        reason = f"cannot list this host's addresses ({error.strerror or error}); a systemd unit must allow AF_NETLINK"
        raise NoAddress(reason) from error
