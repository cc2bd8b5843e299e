"""Decide which addresses of an instance a caller gets, given the caller's host. No I/O.

Every Docker host has its own 172.17.0.2, and every host its own 127.0.0.1. A caller that gets such an address of
another host reaches whatever has it on its own. :func:`decide` withholds an address only if that is certain, so
networks that route container addresses keep their answers.

The Python client applies this rule too, so the module needs only the standard library.
"""

import ipaddress
import json
import re
from collections.abc import Collection, Mapping
from functools import lru_cache
from typing import Final, Literal, NamedTuple

from discovery.base import limits
from discovery.base.syntax import inputs

CONTAINER_ID: Final = "container.id"
"""The key of the metadata that marks an instance as a container."""
HOST_ADDRESS: Final = "container.host_address"
"""The key of the metadata with the address of a container's host. It matters if that host has no agent."""
PUBLISHED: Final = "container.published"
"""The key of the host address at which all registered ports of a container are published under the same numbers."""
CLUSTER_ADDRESS: Final = "container.cluster_address"
"""The key of a container's IPv4 address in the overlay."""
CLUSTER_PORTS: Final = "container.cluster_ports"
"""The key of the ports that other hosts reach at the cluster address, such as ``80/tcp,53/udp``."""
CLUSTER_PORTS_MAX: Final = limits.META_VALUE_CHARS_MAX // len("65535/sctp,")
"""The number of ports that fit there."""
ENVIRONMENT: Final = "container.environment"
"""The key of the environment of a container's host, if that has one."""
EVERY_ENVIRONMENT: Final = ("discovery_environments", "all")
"""The metadata with which an instance that is no container serves the callers of every environment."""
HEADER: Final = "X-Registry-Viewpoint"
"""A request with this header asks for the client's viewpoint. The response has it in the same header."""

LOOPBACK: Final = ("127.0.0.0/8", "::1/128")
_PORT: Final = re.compile(r"([1-9][0-9]{0,4})/(?:tcp|udp|sctp)")

Reason = Literal["registered", "overlay", "published", "bridge", "loopback", "environment"]


class Viewpoint(NamedTuple):
    """The facts about a caller's host on which its answers depend.

    Attributes:
        agents: the names of the agents on this machine. There is usually one.
        addresses: its IP addresses.
        bridges: the subnets of its container bridges.
        shared_bridges: those of them that overlap a container bridge of another machine.
        keeps_addresses: the operator has turned withholding off.
        routed_bridges: the subnets of its routes that lead to other hosts' bridges without the overlay.
        silent_peers: the hosts that its tunnel does not reach. Their containers are suspect at their cluster addresses.
        environment: its callers get no containers of another one. Having none counts as an environment too.
        foreign_hosts: the hosts of other environments, whose programs its callers do not get either. They can be too
            many for the header, so only the daemons apply this.
    """

    agents: tuple[str, ...]
    addresses: tuple[str, ...] = ()
    bridges: tuple[str, ...] = ()
    shared_bridges: tuple[str, ...] = ()
    has_overlay: bool = False
    keeps_addresses: bool = False
    routed_bridges: tuple[str, ...] = ()
    silent_peers: tuple[str, ...] = ()
    environment: str = ""
    foreign_hosts: frozenset[str] = frozenset()

    def is_here(self, address: str) -> bool:
        """Return whether an address is that of this machine or of one of its containers."""
        return address in self.addresses or is_within(address, LOOPBACK) or is_within(address, self.bridges)

    def for_service(self, namespace: str, service: str) -> Viewpoint:
        """Return the viewpoint for one service. The nodes serve every environment."""
        is_exempt = namespace == "system" and service == "discovery"
        return self._replace(foreign_hosts=frozenset()) if is_exempt else self

    def to_header(self) -> str:
        """Return the value of :data:`HEADER`."""
        fields = self._asdict()
        del fields["foreign_hosts"]
        return json.dumps(fields, separators=(",", ":"))


def from_header(text: str) -> Viewpoint | None:
    """Parse the value of :data:`HEADER`. Return ``None`` if it is empty or malformed."""
    try:
        fields = json.loads(text)
        return Viewpoint(
            agents=tuple(fields["agents"]),
            addresses=tuple(fields["addresses"]),
            bridges=tuple(fields["bridges"]),
            shared_bridges=tuple(fields["shared_bridges"]),
            has_overlay=fields["has_overlay"],
            keeps_addresses=fields["keeps_addresses"],
            routed_bridges=tuple(fields["routed_bridges"]),
            silent_peers=tuple(fields.get("silent_peers", ())),
            environment=fields.get("environment", ""),
        )
    except ValueError, LookupError, TypeError:
        return None


class Reach(NamedTuple):
    """The addresses that a caller gets, and why. Without any, the instance is withheld from it."""

    addresses: tuple[str, ...]
    reason: Reason


def decide(
    viewpoint: Viewpoint,
    addresses: tuple[str, ...],
    meta: Mapping[str, str],
    host: str,
    *,
    is_other_site: bool = False,
) -> Reach:
    """Return the addresses of an instance for a caller.

    Args:
        host: the agent on whose host the instance is known to run, or an empty string.
        is_other_site: the instance belongs to another cluster, which has its own overlay and its own agents.
    """
    if CONTAINER_ID in meta and meta.get(ENVIRONMENT, "") != viewpoint.environment:
        return Reach((), "environment")
    if viewpoint.foreign_hosts and not is_other_site and is_foreign_program(meta, host, viewpoint.foreign_hosts):
        return Reach((), "environment")

    cluster_address = meta.get(CLUSTER_ADDRESS, "")
    if viewpoint.has_overlay and not is_other_site and is_canonical(cluster_address):
        # A route leads to every port, but a cluster address only to the open ones.
        is_routed = bool(addresses) and is_within(addresses[0], viewpoint.routed_bridges)
        if not is_routed:
            return Reach((cluster_address,), "overlay")

    agent = "" if is_other_site else host  # another site's agent may have the name of one of this cluster
    if viewpoint.keeps_addresses or not _is_elsewhere(viewpoint, meta, agent):
        return Reach(addresses, "registered")

    if CONTAINER_ID in meta:
        kept = _usable_for_container(viewpoint, addresses)
    else:
        # A script may register this host's container from another host, so require a bridge that exists twice.
        own_ranges = viewpoint.shared_bridges + LOOPBACK
        kept = tuple([address for address in addresses if not is_within(address, own_ranges)])
    if kept == addresses:
        return Reach(addresses, "registered")

    published = meta.get(PUBLISHED, "")
    is_first_withheld = addresses[0] not in kept
    if is_first_withheld and is_canonical(published) and not viewpoint.is_here(published):
        return Reach((published,), "published")
    return Reach(kept, "loopback" if is_within(addresses[0], LOOPBACK) else "bridge")


def is_foreign_program(meta: Mapping[str, str], host: str, foreign_hosts: Collection[str]) -> bool:
    """Return whether an instance that is no container belongs to another environment, because its host does."""
    key, value = EVERY_ENVIRONMENT
    return host in foreign_hosts and CONTAINER_ID not in meta and meta.get(key) != value


def _is_elsewhere(viewpoint: Viewpoint, meta: Mapping[str, str], host: str) -> bool:
    """Return whether an instance is known to run on another machine."""
    if host:
        return host not in viewpoint.agents
    host_address = meta.get(HOST_ADDRESS, "")
    return is_canonical(host_address) and not viewpoint.is_here(host_address)


def _usable_for_container(viewpoint: Viewpoint, addresses: tuple[str, ...]) -> tuple[str, ...]:
    """Return the addresses of another host's container that do not lead to the caller's own host."""
    own_ranges = viewpoint.bridges + LOOPBACK
    kept = [address for address in addresses if not is_within(address, own_ranges)]
    if addresses and addresses[0] not in kept:
        # Its further networks are meant for its neighbors, so only the other address family can replace the first.
        is_ipv6 = ":" in addresses[0]
        kept = [address for address in kept if (":" in address) != is_ipv6]
    return tuple(kept)


def is_within(address: str, subnets: tuple[str, ...]) -> bool:
    """Return whether an address lies in one of the subnets. A host name lies in none."""
    if not subnets:
        return False
    ip = _parse_address(address)
    return ip is not None and any(ip in subnet for subnet in parse_subnets(subnets))


def block_of(address: str) -> str:
    """Return the block of the overlay that has an address."""
    return f"{address.rpartition('.')[0]}.0/24"


def is_canonical(text: str) -> bool:
    """Return whether text is an IP address in the registry's form. Any client can write metadata."""
    if ":" not in text:
        return inputs.IPV4.fullmatch(text) is not None
    ip = _parse_address(text)
    return ip is not None and str(ip) == text and "%" not in text


def is_port(text: str) -> bool:
    """Return whether text is a port in the form of :data:`CLUSTER_PORTS`."""
    match = _PORT.fullmatch(text)
    return match is not None and int(match[1]) < 2**16


@lru_cache(4096)
def _parse_address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(text)
    except ValueError:
        return None


@lru_cache(4096)
def parse_subnets(subnets: tuple[str, ...]) -> tuple[ipaddress.IPv4Network | ipaddress.IPv6Network, ...]:
    """Parse subnets in CIDR notation, and skip those that are malformed."""
    parsed = []
    for text in subnets:
        try:
            parsed.append(ipaddress.ip_network(text))
        except ValueError:
            continue
    return tuple(parsed)
