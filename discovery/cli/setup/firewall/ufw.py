"""The commands for ufw."""

import re
import shlex
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from discovery.cli.setup.firewall.traffic import DOCKER, Packet, Traffic, has_address, has_interface, has_port

DIRECTORY: Final = Path("/etc/ufw")
DEFAULTS: Final = Path("/etc/default/ufw")
_ANY: Final = "any"
# ufw records each rule in such a comment. The rule of an application profile has two more fields before the direction.
_ALLOWING_RULE: Final = re.compile(
    r"^### tuple ### (?P<route>route:)?allow\S* (?P<protocol>\S+) (?P<ports>\S+) (?P<destination>\S+) any "
    r"(?P<source>\S+) (?:\S+ \S+ )?in(?:_(?P<interface>[^\s!]+))?(?=[\s!])",
    re.MULTILINE,
)


@dataclass(frozen=True)
class Ufw:
    """The settings of an enabled ufw, and its rules that allow traffic."""

    settings: dict[str, str]
    rules: list[re.Match[str]]

    def missing_commands(self, traffic: Traffic) -> list[str]:
        """Return the commands that admit the traffic, or none if it passes."""
        policy = "DEFAULT_FORWARD_POLICY" if traffic.is_routed else "DEFAULT_INPUT_POLICY"
        if self.settings.get(policy) == "ACCEPT":
            return []
        # Docker and the overlay put their own iptables rules before those of ufw. Podman's are in another table.
        if traffic.is_routed and (traffic.engine == DOCKER or traffic.overlay):
            return []
        for packet in traffic.packets():
            if not any(_matches(rule, traffic, packet) for rule in self.rules):
                return [_command(traffic)]
        return []


def read() -> Ufw | None:
    """Return ufw's state, or ``None`` if it is not enabled. Raises OSError."""
    if not (DIRECTORY / "ufw.conf").exists():
        return None
    text = _read(DIRECTORY / "ufw.conf") + _read(DEFAULTS)
    settings = dict(re.findall(r"""(?m)^(\w+)=["']?(\w+)""", text.upper()))
    if settings.get("ENABLED") != "YES":
        return None
    rules = "".join(map(_read, DIRECTORY.glob("user*.rules")))
    return Ufw(settings, list(_ALLOWING_RULE.finditer(rules)))


def _read(path: Path) -> str:
    return path.read_text("utf-8", "replace") + "\n"


def _matches(rule: re.Match[str], traffic: Traffic, packet: Packet) -> bool:
    """Return whether a rule applies to a packet, whatever its destination address."""
    return (
        bool(rule["route"]) == traffic.is_routed
        and rule["protocol"] in (_ANY, packet.protocol)
        and (rule["ports"] == _ANY or has_port(rule["ports"], traffic.port))
        and has_interface(rule["interface"] or "+", traffic.interface)
        and has_address(rule["source"], packet.source)
    )


def _command(traffic: Traffic) -> str:
    words = ["ufw", "route", "allow"] if traffic.is_routed else ["ufw", "allow"]
    words += ["in", "on", traffic.interface] if traffic.engine else ["from", str(traffic.source)]
    words += ["to", _ANY, "port", str(traffic.port)]
    if len(traffic.protocols) == 1:
        words += ["proto", *traffic.protocols]
    return shlex.join(words)
