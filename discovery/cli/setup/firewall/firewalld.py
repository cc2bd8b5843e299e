"""The commands for firewalld.

Each rule is added to the running and to the permanent configuration. A reload would need only the second, but it
discards the running rules of the operator and of Podman.
"""

import re
import shlex
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache
from typing import Final

from discovery.cli.setup import programs
from discovery.cli.setup.firewall.traffic import (
    DOCKER,
    PODMAN,
    Address,
    Packet,
    Traffic,
    has_address,
    has_interface,
    has_port,
)

_ACCEPTING_RULE: Final = re.compile(
    r'rule(?: priority="\S+")?(?: family="ipv(?P<version>[46])")?'
    r'(?: source (?:address="(?P<address>\S+)"|ipset="(?P<ipset>\S+)"))?(?: destination address="\S+")?'
    r'(?: service name="(?P<service>\S+)"| port port="(?P<port>\S+)" protocol="(?P<protocol>\S+)")?'
    r"(?: (?:log|nflog|audit)\b.*)? accept\b"
)
_RESTART_DOCKER: Final = "systemctl restart docker  # adds its bridges to firewalld, but stops the running containers"

Settings = dict[str, list[str]]
"""The fields of a zone, a service or an IP set, such as ``ports``."""


@dataclass(frozen=True)
class Firewalld:
    """The zones of a running firewalld, by name.

    Args:
        describe: returns the settings of a ``service`` or an ``ipset`` with a name.
    """

    default_zone: str
    running: dict[str, Settings]
    permanent: dict[str, Settings]
    describe: Callable[[str, str], Settings]

    def missing_commands(self, traffic: Traffic) -> list[str]:
        """Return the commands that admit the traffic, now and after a reload."""
        commands: list[str] = []
        for packet in traffic.packets():
            for options, zones in (([], self.running), (["--permanent"], self.permanent)):
                commands += self._missing(traffic, packet, zones, ["firewall-cmd", *options])
        return commands

    def _missing(self, traffic: Traffic, packet: Packet, zones: dict[str, Settings], start: list[str]) -> Iterator[str]:
        zone = self._zone_of(traffic, packet.source, zones)
        if not zone and traffic.engine == PODMAN:
            # Podman puts its subnets into this zone by itself, but a reload removes them.
            yield shlex.join([*start, "--zone=trusted", f"--add-interface={traffic.interface}"])
        elif not zone and traffic.engine == DOCKER:
            # Docker was started before firewalld. It would not start again if its bridge were in another zone.
            yield _RESTART_DOCKER
        elif traffic.is_routed:
            # The engines' zones forward everything, and firewalld accepts incoming calls because they are translated.
            return
        else:
            # NetworkManager assigns the zone of an interface only in the running configuration.
            zone = zone or self._zone_of(traffic, packet.source, self.running) or self.default_zone
            if not self._allows(zones.get(zone, {}), traffic.port, packet):
                yield f"{shlex.join([*start, f'--zone={zone}'])} {_option(traffic, packet.protocol)}"

    def _zone_of(self, traffic: Traffic, source: Address, zones: dict[str, Settings]) -> str:
        """Return the zone that a packet is assigned to, or an empty string for the default one."""
        for name, zone in zones.items():
            if any(self._has_source(each, source) for each in zone["sources"]):
                return name
        if traffic.engine == DOCKER and "docker" in zones:  # Docker adds each new bridge to it
            return "docker"
        interface = "docker0" if traffic.engine == DOCKER else traffic.interface
        for name, zone in zones.items():
            if any(has_interface(each, interface) for each in zone["interfaces"]):
                return name
        return ""

    def _has_source(self, source: str, address: Address) -> bool:
        if source.startswith("ipset:"):
            entries = self.describe("ipset", source.removeprefix("ipset:")).get("entries", [])
            return any(has_address(entry, address) for entry in entries)
        return has_address(source, address)

    def _allows(self, zone: Settings, port: int | None, packet: Packet) -> bool:
        if zone.get("target") == ["ACCEPT"]:
            return True
        rules = filter(None, map(_ACCEPTING_RULE.match, zone.get("rules", [])))
        if any(self._matches(rule, port, packet) for rule in rules):
            return True
        return self._opens(zone, port, packet.protocol)

    def _opens(self, settings: Settings, port: int | None, protocol: str) -> bool:
        """Return whether a zone or a service has a port, directly or through a service."""
        for entry in settings.get("ports", []):
            ports, _, of_protocol = entry.partition("/")
            if of_protocol == protocol and has_port(ports, port):
                return True
        services = settings.get("services", []) + settings.get("includes", [])
        return any(self._opens(self.describe("service", name), port, protocol) for name in services)

    def _matches(self, rule: re.Match[str], port: int | None, packet: Packet) -> bool:
        """Return whether a rich rule applies to a packet, whatever its destination address."""
        if rule["version"] not in (None, str(packet.source.version)):
            return False
        source = f"ipset:{rule['ipset']}" if rule["ipset"] else rule["address"]
        if source and not self._has_source(source, packet.source):
            return False
        if rule["service"]:
            return self._opens(self.describe("service", rule["service"]), port, packet.protocol)
        return not rule["port"] or (rule["protocol"] == packet.protocol and has_port(rule["port"], port))


def _option(traffic: Traffic, protocol: str) -> str:
    if traffic.engine:  # its zone selects the containers
        return f"--add-port={traffic.port}/{protocol}"
    source = f"family=ipv{traffic.source.version} source address={traffic.source}"
    return f"--add-rich-rule='rule {source} port port={traffic.port} protocol={protocol} accept'"


def read() -> Firewalld | None:
    """Return firewalld's state, or ``None`` if it does not run. Raises SetupError."""
    try:
        default_zone = programs.run("firewall-cmd", "--get-default-zone")
    except programs.Failed:
        return None

    @cache  # each run of firewall-cmd takes a fraction of a second
    def describe(kind: str, name: str) -> Settings:
        try:
            return parse(programs.run("firewall-cmd", f"--info-{kind}={name}")).get(name, {})
        except programs.Failed:  # it may exist only in the permanent configuration
            return {}

    running = parse(programs.run("firewall-cmd", "--list-all-zones"))
    permanent = parse(programs.run("firewall-cmd", "--permanent", "--list-all-zones"))
    return Firewalld(default_zone, running, permanent, describe)


def parse(listing: str) -> dict[str, Settings]:
    """Parse a list of zones, services or IP sets. The rich rules of a zone are in its field ``rules``."""
    sections: dict[str, Settings] = {}
    settings: Settings = {}
    for line in filter(str.strip, listing.splitlines()):
        if not line[0].isspace():
            settings = {"sources": [], "interfaces": [], "rules": []}
            sections[line.split()[0]] = settings
        elif line.strip().startswith("rule "):
            settings["rules"].append(line.strip())
        else:
            key, _, values = line.strip().partition(":")
            settings[key] = values.split()
    return sections
