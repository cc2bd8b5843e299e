"""Find out which packets ufw would drop on this host, and the commands that allow them. Nothing is changed."""

from __future__ import annotations

import ipaddress
import re
import shlex
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

UFW_DIR: Final = Path("/etc/ufw")
UFW_DEFAULTS: Final = Path("/etc/default/ufw")
_ANY: Final = "any"
# ufw records each rule in such a comment. The rule of an application profile has two more fields before the direction.
_ALLOWING_RULE: Final = re.compile(
    r"^### tuple ### (?P<route>route:)?allow\S* (?P<protocol>\S+) (?P<ports>\S+) (?P<destination>\S+) any "
    r"(?P<source>\S+) (?:\S+ \S+ )?in(?:_(?P<interface>[^\s!]+))?(?=[\s!])",
    re.MULTILINE,
)


@dataclass(frozen=True)
class Traffic:
    """Packets that must pass this host's firewall.

    Args:
        port: their destination port, or ``None`` for all.
        source: their address or CIDR range. With ``interface``, it is only their usual range.
        interface: where they arrive, if that identifies them. A final ``+`` matches any ending.
        is_routed: whether the host forwards them instead of receiving them.
    """

    port: int | None
    source: str
    protocol: Literal["udp", "tcp", "any"] = _ANY
    interface: str = ""
    is_routed: bool = False

    def command(self) -> str:
        """Return the ufw command that allows the packets."""
        words = ["ufw", "route", "allow"] if self.is_routed else ["ufw", "allow"]
        words += ["in", "on", self.interface] if self.interface else ["from", self.source]
        if self.port is not None:
            words += ["to", _ANY, "port", str(self.port)]
        if self.protocol != _ANY:
            words += ["proto", self.protocol]
        return shlex.join(words)


def missing_commands(needed: Iterable[Traffic]) -> list[str]:
    """Return a command for each kind of traffic that no rule of an active ufw allows.

    Only root can read the rules, so other users get no commands.
    """
    try:
        settings = _read(UFW_DIR / "ufw.conf") + _read(UFW_DEFAULTS)
        rules = "".join(map(_read, UFW_DIR.glob("user*.rules")))
    except OSError:
        return []
    return [traffic.command() for traffic in needed if _is_dropped(traffic, settings, rules)]


def instructions(what: str, needed: Iterable[Traffic]) -> str:
    """Return a paragraph with :func:`missing_commands`, or an empty string. ``what`` names the traffic."""
    commands = missing_commands(needed)
    if not commands:
        return ""
    return "\n  ".join([f"ufw blocks {what}. Run:", *commands])


def _read(path: Path) -> str:
    return path.read_text("utf-8", "replace") + "\n"


def _is_dropped(traffic: Traffic, settings: str, rules: str) -> bool:
    values = dict(re.findall(r"""(?m)^(\w+)=["']?(\w+)""", settings.upper()))
    policy = "DEFAULT_FORWARD_POLICY" if traffic.is_routed else "DEFAULT_INPUT_POLICY"
    if values.get("ENABLED") != "YES" or values.get(policy) == "ACCEPT":
        return False
    protocols = {rule["protocol"] for rule in _ALLOWING_RULE.finditer(rules) if _matches(rule, traffic)}
    if protocols >= {"tcp", "udp"}:
        return False
    return protocols.isdisjoint({_ANY, traffic.protocol})


def _matches(rule: re.Match[str], traffic: Traffic) -> bool:
    """Return whether a rule applies to the traffic, whatever its protocol and its destination address."""
    if bool(rule["route"]) != traffic.is_routed:
        return False
    if traffic.interface and not _has_interface(rule["interface"] or "+", traffic.interface):
        return False
    try:
        return _has_port(rule["ports"], traffic.port) and _has_range(rule["source"], traffic.source)
    except ValueError:  # ufw skips a damaged rule too
        return False


def _has_interface(pattern: str, interface: str) -> bool:
    return interface.startswith(pattern[:-1]) if pattern.endswith("+") else interface == pattern


def _has_port(ports: str, port: int | None) -> bool:
    """Return whether a list such as ``53,8000:8100`` includes a port."""
    if ports == _ANY:
        return True
    if port is None:
        return False
    ranges = [each.split(":") for each in ports.split(",")]
    return any(int(ends[0]) <= port <= int(ends[-1]) for ends in ranges)


def _has_range(outer: str, inner: str) -> bool:
    allowed = ipaddress.ip_network(outer, strict=False)
    needed = ipaddress.ip_network(inner, strict=False)
    return needed[0] in allowed and needed[-1] in allowed
