"""The addresses at which the hosts of a cluster serve DNS, and which of them a client can use. No I/O."""

import ipaddress
from collections.abc import Iterable, Iterator, Sequence, Set
from typing import NamedTuple, Protocol

from discovery.base.syntax import inputs
lazy from discovery.base.traffic.hosts import HostNetwork


class NameServer(NamedTuple):
    """One DNS address of a node or an edge. ``is_local`` means that the client runs on its host."""

    host: str
    ip: str
    port: int
    is_local: bool = False

    @property
    def address(self) -> str:
        """The address as ``IP:PORT``."""
        return inputs.join_host_port(self.ip, self.port)


class Agent(Protocol):
    """What the list of agents says about a host."""

    @property
    def name(self) -> str:
        """The name of its node or edge."""

    @property
    def status(self) -> str:
        """``alive`` or ``failed``."""

    @property
    def network(self) -> HostNetwork | None:
        """Its addresses, if it reports them."""


def of_listeners(
    listeners: Iterable[tuple[str, int]], own: Sequence[str], preferred: str, *, is_behind_nat: bool = False
) -> tuple[str, ...]:
    """Return the addresses for a host to publish. A wildcard stands for one of the addresses that the host has.

    An advertised address that it does not have is left out, because NAT may change the port too. Behind NAT, a
    wildcard is left out as well: the daemon may run in a container, whose address means another one on each host.
    """
    preferred_first = sorted(own, key=lambda address: address != preferred)
    candidates = [*preferred_first, "127.0.0.1", "::1"]
    published = []
    for ip, port in listeners:
        bound = ipaddress.ip_address(ip)
        if bound.is_unspecified:
            if is_behind_nat:
                continue
            ip = next(each for each in candidates if ipaddress.ip_address(each).version == bound.version)
        published.append(inputs.join_host_port(ip, port))
    return tuple(dict.fromkeys(published))


def of_agents(agents: Iterable[Agent], own: Set[str]) -> Iterator[NameServer]:
    """Yield the name servers of the live agents for a client whose host has the addresses ``own``.

    A loopback, link-local or bridge address counts only on its own host. Elsewhere it means another server.
    """
    for agent in agents:
        network = agent.network
        if agent.status != "alive" or network is None:
            continue
        host_addresses = set(network.addresses)
        # A host that has only loopback reports no address. It is the client's host only if that has none either.
        is_local = host_addresses <= own if host_addresses else not own

        for text in network.name_servers:
            ip, _, port = text.rpartition(":")
            try:
                address = ipaddress.ip_address(ip.strip("[]"))
                server = NameServer(agent.name, str(address), inputs.port(port), is_local)
            except ValueError, inputs.InvalidValue:
                continue  # one host's report must not prevent the check of the others
            leads_here = address.is_loopback or server.ip in own
            leads_there = server.ip in host_addresses and not leads_here and not address.is_link_local
            if leads_there or (leads_here and is_local):
                yield server
