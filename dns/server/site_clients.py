"""Lists of clients, and the default of those that get the zones, may use forwarding and have no rate limit. No I/O.

The default is the private addresses, and the cluster's own hosts. A container's query carries the address of its host,
which may be public, if the container shares the host's network or asks another host.
"""

import ipaddress
from collections.abc import Sequence
from typing import Final

from discovery.base import limits
from discovery.base.naming.private_names import SHARED_RANGE
from discovery.base.traffic.hosts import Hosts
from discovery.base.traffic.networks import Networks
from discovery.dns.zone.settings import DEFAULT_CLIENTS, FORWARD_CLIENTS

_PRIVATE: Final = tuple(map(ipaddress.ip_network, FORWARD_CLIENTS))


class ClientList:
    """The clients in some CIDR ranges.

    Attributes:
        known: addresses that were found on the list. It is always the same object.
    """

    def __init__(self, ranges: Sequence[str]) -> None:
        self.known: Final[set[bytes]] = set()
        self.set_ranges(ranges)

    def set_ranges(self, ranges: Sequence[str]) -> None:
        """Replace the ranges."""
        self._networks = Networks({"listed": ranges})
        self.known.clear()

    def allows(self, client: bytes) -> bool:
        """Return whether a client is on the list. ``client`` has 4 or 16 bytes, or none if it is unknown."""
        if client in self.known:
            return True
        if self._networks.match(client) is None:
            return False
        if len(self.known) >= limits.DNS_ASKERS_MAX:
            self.known.clear()
        self.known.add(client)
        return True


class SiteClients:
    """The current default.

    Args:
        listen: the server's own addresses, which count even before it knows any host.

    Attributes:
        ranges: CIDR ranges and single addresses.
    """

    def __init__(self, listen: Sequence[str]) -> None:
        self.ranges: tuple[str, ...] = FORWARD_CLIENTS
        self._listen = listen
        self._inputs: tuple[Hosts | None, int, bool] | None = None
        self._is_public: dict[str, bool] = {}  # parsing all addresses at each change of a large fleet would be slow

    def update(self, hosts: Hosts | None, *, is_in_shared_range: bool) -> bool:
        """Return whether the list has changed. It has 100.64.0.0/10 while this host is in that range."""
        inputs = (hosts, 0 if hosts is None else hosts.version, is_in_shared_range)
        if inputs == self._inputs:
            return False
        self._inputs = inputs
        candidates = list(self._listen)
        if hosts is not None:
            candidates += hosts.caller_ranges()
        if is_in_shared_range:
            candidates.append(str(SHARED_RANGE))
        known = self._is_public
        self._is_public = {text: known[text] if text in known else _is_public(text) for text in candidates}
        previous = self.ranges
        public = [text for text, is_public in self._is_public.items() if is_public]
        self.ranges = (*FORWARD_CLIENTS, *public)
        return self.ranges != previous

    def expand(self, clients: Sequence[str], *, for_zones: bool = False) -> list[str]:
        """Return the ranges that a list of clients stands for."""
        ranges = [text for text in clients if text != DEFAULT_CLIENTS]
        if DEFAULT_CLIENTS in clients:
            ranges += [*self.ranges, str(SHARED_RANGE)] if for_zones else self.ranges
        return ranges


def _is_public(text: str) -> bool:
    try:
        first = ipaddress.ip_network(text).network_address
    except ValueError:  # an agent may advertise a host name
        return False
    return not first.is_unspecified and not any(first in network for network in _PRIVATE)
