"""The addresses at which the hosts of a cluster serve DNS, and which of them a client can use. No I/O."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from typing import Any, NamedTuple

from discovery.syntax import inputs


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


def of_listeners(listeners: Iterable[tuple[str, int]], own: Sequence[str], preferred: str) -> tuple[str, ...]:
    """Return the addresses for a host to publish. A wildcard stands for one of the addresses that the host has.

    An advertised address that it does not have is left out, because NAT may change the port too.
    """
    candidates = [*sorted(own, key=lambda address: address != preferred), "127.0.0.1", "::1"]
    published = []
    for ip, port in listeners:
        bound = ipaddress.ip_address(ip)
        same_family = (each for each in candidates if ipaddress.ip_address(each).version == bound.version)
        published.append(inputs.join_host_port(next(same_family) if bound.is_unspecified else ip, port))
    return tuple(dict.fromkeys(published))


def of_agents(agents: Iterable[Mapping[str, Any]], own: Set[str]) -> Iterator[NameServer]:
    """Yield the name servers of the live agents for a client whose host has the addresses ``own``.

    A loopback, link-local or bridge address counts only on its own host. Elsewhere it means another server.
    """
    for agent in agents:
        if agent["status"] != "alive" or not (network := agent.get("network")):
            continue
        outside = set(network.get("addresses", ()))
        is_local = outside <= own if outside else not own
        for text in network.get("name_servers", ()):
            ip, _, port = text.rpartition(":")
            try:
                address = ipaddress.ip_address(ip.strip("[]"))
                server = NameServer(agent["name"], str(address), inputs.port(port), is_local)
            except (ValueError, inputs.InvalidValue):
                continue  # one host's report must not prevent the check of the others
            leads_here = address.is_loopback or server.ip in own
            leads_there = server.ip in outside and not leads_here and not address.is_link_local
            if leads_there or (leads_here and is_local):
                yield server
