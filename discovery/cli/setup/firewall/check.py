"""Compare the traffic that this host needs with the rules of its active firewalls."""

import contextlib
import os
import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from ipaddress import ip_address, ip_network
from typing import Final, NamedTuple

from discovery.api.schema.responses.agents import AgentView
from discovery.api.schema.responses.cluster import Member
from discovery.api.schema.responses.join import MemberAddresses
from discovery.base.config.addresses import advertised_host, parse_ip, split_address, split_url
from discovery.base.config.schema import Config
from discovery.base.system import netlink
from discovery.cli.common import output
from discovery.cli.setup import engine_survey
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.firewall import firewalld, nftables, traffic, ufw
from discovery.cli.setup.firewall.traffic import Address, Subnet, Surroundings, Traffic

MANUAL: Final = "docs/deploy/hosts.md#ports-and-firewall"
_HTTPS_PORT: Final = 443
_UNIX: Final = "unix://"


FIREWALLS: Final[Mapping[str, Callable[[], ufw.Ufw | firewalld.Firewalld | nftables.Nftables | None]]] = {
    "ufw": ufw.read,
    "firewalld": firewalld.read,
    "nftables": nftables.read,
}


class Blocked(NamedTuple):
    """The names of the traffic that a firewall does not admit, or will not after a reload, and the commands for it."""

    firewall: str
    traffic: list[str]
    commands: list[str]

    @property
    def summary(self) -> str:
        """The traffic as a phrase."""
        *others, last = self.traffic
        return f"{', '.join(others)} and {last}" if others else last

    def instructions(self) -> str:
        """Return a paragraph with the commands."""
        return "\n  ".join([f"{self.firewall} lacks rules for {self.summary}. Run:", *self.commands])


def of_host(config: Config, members: Sequence[Member | MemberAddresses], agents: Sequence[AgentView]) -> list[Blocked]:
    """Return what the firewalls of this host block. Only root can read their rules, so other users get nothing.

    Args:
        members, agents: as the API lists them. Without a quorum, only the members may be known.
    """
    if os.geteuid() != 0:
        return []
    try:
        around = _surroundings(config, members, agents)
    except OSError as error:
        output.warn(f"cannot read this host's addresses to check its firewall: {error}; see {MANUAL}")
        return []
    return blocked(traffic.needed(config, around))


def blocked(needed: Sequence[Traffic]) -> list[Blocked]:
    """Return the traffic that each active firewall blocks. Warn about a firewall whose rules cannot be read."""
    if not needed:
        return []
    found = []
    for name, read in FIREWALLS.items():
        try:
            firewall = read()
            missing = [(each.what, firewall.missing_commands(each)) for each in needed] if firewall else []
        except (SetupError, OSError, ValueError, LookupError, TypeError) as error:  # a listing may have an unknown form
            output.warn(f"cannot check the rules of {name}: {error}; compare them with {MANUAL}")
            continue
        names = dict.fromkeys(what for what, commands in missing if commands)
        distinct = dict.fromkeys(command for _, commands in missing for command in commands)
        if distinct:
            found.append(Blocked(name, list(names), list(distinct)))
    return found


def _surroundings(
    config: Config, members: Sequence[Member | MemberAddresses], agents: Sequence[AgentView]
) -> Surroundings:
    own = next((agent.address for agent in agents if agent.name == config.id), "")
    others = [member for member in members if member.id != config.id]
    urls = [split_url(member.http) for member in others if member.http]
    endpoints = [split_address(member.raft) for member in others]
    nodes = [host for host, _ in filter(None, endpoints)]
    other_agents = [agent for agent in agents if agent.name != config.id]
    nodes += [agent.address for agent in other_agents if agent.role != "edge"]
    edges = [agent.address for agent in other_agents if agent.role == "edge"]
    return Surroundings(
        address=parse_ip(own) or parse_ip(config.agent.address) or parse_ip(advertised_host(config)),
        subnets=_subnets(),
        nodes=_addresses(nodes),
        edges=_addresses(edges),
        api_ports=sorted({url.port or _HTTPS_PORT for url in urls if url.hostname}),
        engines=_engines(config.containers.engines),
    )


def _addresses(hosts: Iterable[str]) -> list[Address]:
    """Return the distinct IP addresses of other machines. A zone ID may be any text, so it must not reach a command."""
    addresses = [parse_ip(host) for host in dict.fromkeys(hosts) if "%" not in host]
    return [address for address in addresses if address and not address.is_loopback]


def _subnets() -> list[Subnet]:
    names = dict(socket.if_nameindex())
    return [
        Subnet(ip_address(each.ip), ip_network((each.ip, each.prefix), strict=False), names.get(each.link, ""))
        for each in netlink.addresses()
    ]


def _engines(urls: Sequence[str]) -> list[str]:
    """Return the kinds of the engines on this host. Docker's socket may be a link to Podman's."""
    sockets = [os.path.realpath(url.removeprefix(_UNIX)) for url in urls if url.startswith(_UNIX)]
    kinds = [traffic.PODMAN if "podman" in path else traffic.DOCKER for path in sockets]
    for url in urls:
        if not url.startswith(_UNIX) and engine_survey.is_on_this_host(url):
            with contextlib.suppress(engine_survey.NoEngine):
                kinds.append(traffic.PODMAN if engine_survey.identify(url).product == "Podman" else traffic.DOCKER)
    return list(dict.fromkeys(kinds))
