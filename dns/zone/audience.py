"""The clients that get the same answers because they share a host and a network. No I/O."""

import ipaddress
from typing import NamedTuple

from msgspec.structs import replace

from discovery.base.model import Instance
from discovery.base.traffic.container_names import Environment
from discovery.base.traffic.hosts import Balancer, Hosts, seen_from
from discovery.base.traffic.reach import Viewpoint
from discovery.base.traffic.selection import Position
from discovery.dns.protocol import name
from discovery.dns.zone.undelivered import Undelivered


class Audience(NamedTuple):
    """All that an answer depends on, apart from the query and the zone.

    Attributes:
        network: the name of the clients' network, or ``None`` if they are on no known one.
        viewpoint: that of their host, or ``None`` if they get the registered addresses.
        position: where a policy places them, or ``None`` for the position of this agent.
        hidden: the instances of which they get the committed version, because they are on another host.
        balancer: who balances their service addresses, if they get those.
        environment: that of their host, if it has one.
        lacks_rules: whether they are new containers of this host, whose calls would not pass yet.
    """

    network: str | None = None
    viewpoint: Viewpoint | None = None
    position: Position | None = None
    hidden: Undelivered | None = None
    balancer: Balancer = ""
    environment: Environment | None = None
    lacks_rules: bool = False

    def sees(self, spec: Instance) -> Instance | None:
        """Like ``traffic.hosts.seen_from``. The instance keeps its name, even if an address gave it."""
        if self.hidden is not None and self.hidden.has((spec.namespace, spec.service, spec.id)):
            return self.hidden.seen_from(self.viewpoint, spec)
        seen = seen_from(self.viewpoint, spec)
        if seen is None or seen is spec:
            return seen
        return replace(seen, hostname=name.hostname(spec))


def audience_of(client: bytes, network: str | None, hosts: Hosts, undelivered: Undelivered | None = None) -> Audience:
    """Return the audience of a client, given its packed IP address, which may be empty, and its network."""
    host_matters = hosts.have_viewpoints or hosts.have_undelivered
    host = hosts.of_caller(address_text(client)) if client and host_matters else None
    is_elsewhere = host is None or host is not hosts.own
    hidden = undelivered if hosts.have_undelivered and is_elsewhere else None
    if host is None or not hosts.have_viewpoints:
        return Audience(network, hidden=hidden)
    # A stand-in for the daemon of a container host must give the same answers.
    is_stand_in = host is not hosts.own and host.network.tracks_containers
    position = Position(host.name, host.locality) if is_stand_in else None
    environment = hosts.container_names(host.network.environment).environment if host.network.environment else None
    return Audience(network, hosts.viewpoint(host), position, hidden, hosts.balancer(host), environment)


def address_text(client: bytes) -> str:
    """Format a packed address, without an IPv4 mapping."""
    address = ipaddress.ip_address(client)
    return str(address.ipv4_mapped or address) if isinstance(address, ipaddress.IPv6Address) else str(address)
