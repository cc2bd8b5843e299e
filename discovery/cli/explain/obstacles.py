"""Find out why calls from one host cannot arrive at an instance on another, for ``explain`` and ``status``. No I/O.

:mod:`discovery.base.traffic.reach` decides which address a caller gets. This module judges its result.
"""

import contextlib
import ipaddress
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, Literal

from discovery.api.schema.responses.agents import AgentView
from discovery.base.traffic import container_meta, projects, reach
from discovery.base.traffic.hosts import HostNetwork, Hosts, NetworkedHost
from discovery.base.traffic.projects import ContainerService
from discovery.base.traffic.reach import Viewpoint
from discovery.client.instance import Instance, reach_of

Obstacle = Literal[
    "withheld",
    "loopback_port",
    "default_range",
    "no_cluster_address",
    "no_ipv4",
    "no_cluster_ports",
    "no_overlay",
    "internal_network",
    "environment",
]
ADOPT: Final = "discovery overlay add --container-network"

_OVERLAY: Final = "run `discovery overlay add`"
_GUIDE: Final = "docs/guides/containers.md"
_CONNECT_HOSTS: Final = (
    f"{_OVERLAY} on each host ({_GUIDE}), publish each port under the same number (-p 80:80) with "
    "the label discovery.address=published, or give each host a distinct, routed container subnet"
)
CAUSES: Final[dict[Obstacle, str]] = {
    "withheld": "the address is withheld there, because it lies in a container network of that host",
    "loopback_port": "the ports are published only on loopback",
    "default_range": "the address is in a container engine's default range, which is rarely routed between hosts",
    "no_ipv4": "the container has no IPv4 address, and the overlay carries only IPv4",
    "no_cluster_ports": "no port is open at the cluster address",
    "no_overlay": "only one of the two hosts has the overlay",
    "internal_network": "the container is only on internal networks, so it stays on its host",
    "environment": "the two hosts are not in the same environment",
}
REMEDIES: Final[dict[Obstacle, str]] = {
    "withheld": _CONNECT_HOSTS,
    "loopback_port": "publish the ports on the host's address (-p 80:80, without 127.0.0.1)",
    "default_range": _CONNECT_HOSTS,
    "no_ipv4": "unless you route its IPv6 address between the hosts, remove enable_ipv4: false from its network",
    "no_cluster_ports": f"name the container's port in the label discovery.port ({_GUIDE})",
    "no_overlay": f"{_OVERLAY} on each host that lacks it ({_GUIDE})",
    "internal_network": "run both containers on one host, or give that one a further network that is not internal",
    "environment": "run the service in the caller's environment too; no label or command connects two environments",
}
_REMOVE_LABEL: Final = f"if it should take part in calls between hosts, remove that label ({_GUIDE})"
_ASK_STATUS: Final = "run `discovery status` on its host"
_UNMAPPED: Final = {
    "": ("its host gave no reason", _ASK_STATUS),
    "label_overlay": ("it has the label discovery.overlay=false", _REMOVE_LABEL),
    "label_address": ("it has the label discovery.address", _REMOVE_LABEL),
    "host_network": ("it shares its host's network", "if it needs one, run it on a bridge network"),
    "internal": ("it is registered only on internal networks", "give it a further network that is not internal"),
    "no_ipv4": ("it has no IPv4 address", "remove enable_ipv4: false from its network"),
    "spanning_network": (
        "it is registered on a network that is no bridge of its host alone",
        "connect it to a bridge network, and name that in the label discovery.network",
    ),
    "full": ("its host has no free address, or cannot save the assignment", _ASK_STATUS),
    "no_rules": ("its host could not install the rules", _ASK_STATUS),
}
"""The cause and the remedy for each :data:`container_meta.Unmapped`."""

_FIRST_SUBNETS: Final = frozenset({"172.17.0.0/16", "10.88.0.0/16", "10.89.0.0/24"})
"""The bridges that Docker and Podman create first. A host with only other ones has had its subnets planned."""
_DEFAULT_SUBNETS: Final = _FIRST_SUBNETS.union(
    (f"172.{number}.0.0/16" for number in range(18, 32)),
    (f"192.168.{number}.0/20" for number in range(0, 256, 16)),
    (f"10.89.{number}.0/24" for number in range(256)),
)
_SAMPLE_SIZE: Final = 3  # hosts of one kind; the instance's own machine can have a node and an edge
_UNREPORTED: Final = HostNetwork()
_Subnet = ipaddress.IPv4Network | ipaddress.IPv6Network


class Fleet:
    """The hosts of a cluster, from ``GET /api/v1/agents``.

    Hosts with the same settings and the same bridge get the same answer. An instance is therefore judged from a few
    hosts of each kind, so that the work for it does not grow with the number of hosts.

    Attributes:
        callers: the live hosts that report their network.
    """

    def __init__(self, agents: Iterable[AgentView] = ()) -> None:
        self.hosts: Final = Hosts()
        self.callers: Final[list[NetworkedHost]] = []
        self._by_kind: Final[dict[tuple[bool | str, ...], list[NetworkedHost]]] = {}
        self._by_bridge: Final[dict[tuple[_Subnet, bool], list[NetworkedHost]]] = {}
        for agent in agents:
            host = NetworkedHost(agent.name, agent.address, agent.network or _UNREPORTED, agent.locality)
            self.hosts.put(host.name, host)
            if host.network != _UNREPORTED and agent.status == "alive":
                self._add_caller(host)
        self._prefix_lengths: Final = sorted({subnet.prefixlen for subnet, _ in self._by_bridge})

    def _add_caller(self, host: NetworkedHost) -> None:
        self.callers.append(host)
        network = host.network
        kind = network.has_overlay, network.has_containers, network.keeps_addresses, _has_defaults(network.bridges)
        self._by_kind.setdefault((*kind, network.environment), []).append(host)
        if not network.keeps_addresses:
            for subnet in reach.parse_subnets(network.bridges):
                self._by_bridge.setdefault((subnet, network.has_overlay), []).append(host)

    @property
    def may_have_obstacles(self) -> bool:
        """Whether there are several hosts, and containers on any of them."""
        return self.hosts.have_containers and len({host.address for host in self.callers}) > 1

    @property
    def has_private_projects(self) -> bool:
        """Whether any live host keeps its projects private."""
        return any(host.network.has_private_projects for host in self.callers)

    def lacking_overlay(self) -> list[str]:
        """Return the hosts that may have containers but lack the overlay, if any other host has it."""
        if not any(host.network.has_overlay for host in self.callers):
            return []
        return [host.name for host in self.callers if host.network.has_containers and not host.network.has_overlay]

    def only_tracking(self) -> list[str]:
        """Return the hosts that register their containers, but lack the overlay."""
        return [host.name for host in self.callers if host.network.tracks_containers and not host.network.has_overlay]

    def project_services(self) -> Iterator[tuple[NetworkedHost, ContainerService]]:
        """Yield the services of private projects, running or stopped, with each live host that has a container."""
        for host in self.callers:
            yield from ((host, service) for service in host.network.container_services if service.is_in_project)

    def obstacles(self, instance: Instance) -> dict[Obstacle, str]:
        """Return what keeps calls from an instance, each with one of the hosts that it affects."""
        if not self.hosts.have_containers:
            return {}
        found: dict[Obstacle, str] = {}
        for host in self._sample(instance):
            obstacle = self.obstacle(self.hosts.viewpoint(host), instance)
            if obstacle == "environment":  # that is its purpose
                continue
            # A host without containers may be a dedicated node, which calls nothing.
            if obstacle and (host.network.has_containers or obstacle == "loopback_port"):
                found.setdefault(obstacle, host.name)
        return found

    def _sample(self, instance: Instance) -> Iterator[NetworkedHost]:
        """Return a few other hosts of each kind, and a few whose bridge contains the instance's address."""
        groups = list(self._by_kind.values())
        for length in self._prefix_lengths:
            with contextlib.suppress(ValueError):  # a host name, or a length of the other address family
                subnet = ipaddress.ip_network((instance.address, length), strict=False)
                groups += [self._by_bridge.get((subnet, has_overlay), []) for has_overlay in (False, True)]
        return (host for group in groups for host in group[:_SAMPLE_SIZE] if host.name != instance.host)

    def obstacle(self, viewpoint: Viewpoint, instance: Instance) -> Obstacle | None:
        """Return what keeps the calls of one host from an instance, if anything does."""
        addresses, reason = reach_of(viewpoint, instance)
        owner = None if instance.site else self.hosts.named(instance.host)
        is_on_other_host = instance.host not in viewpoint.agents
        if reason == "environment":
            return "environment"
        if is_on_other_host and projects.INTERNAL in instance.meta:
            return "internal_network"
        if reason == "overlay":
            has_open_port = instance.meta.get(reach.CLUSTER_PORTS) or projects.PROJECT in instance.meta
            return "no_cluster_ports" if is_on_other_host and not has_open_port else None
        if not addresses and reason == "loopback":
            return "loopback_port" if reach.CONTAINER_ID in instance.meta else None  # others have their own finding

        is_unrouted = reason == "registered" and is_on_other_host and _seems_unrouted(viewpoint, instance, owner)
        if instance.meta.get(container_meta.UNMAPPED) == "no_ipv4" and is_on_other_host and reason != "published":
            return None if viewpoint.keeps_addresses else "no_ipv4"
        if addresses and not is_unrouted:
            return None
        is_unmapped = reach.CONTAINER_ID in instance.meta and reach.CLUSTER_ADDRESS not in instance.meta
        if owner is not None and owner.network.has_overlay and is_unmapped:
            return "no_cluster_address"
        if owner is not None and owner.network.has_overlay != viewpoint.has_overlay:
            return "no_overlay"
        return "default_range" if addresses else "withheld"


def _has_defaults(bridges: tuple[str, ...]) -> bool:
    """Return whether a host seems to leave its subnets to the engine. Podman has no bridge while it is idle."""
    return not bridges or not _FIRST_SUBNETS.isdisjoint(bridges)


def _seems_unrouted(viewpoint: Viewpoint, instance: Instance, owner: NetworkedHost | None) -> bool:
    """Return whether a container is on a bridge that its engine has numbered, and neither host has planned subnets."""
    if owner is None or viewpoint.keeps_addresses or reach.CONTAINER_ID not in instance.meta:
        return False
    if reach.is_within(instance.address, viewpoint.routed_bridges):
        return False
    bridges = owner.network.bridges
    default_bridges = tuple(bridge for bridge in bridges if bridge in _DEFAULT_SUBNETS)
    is_unplanned = _has_defaults(bridges) and _has_defaults(viewpoint.bridges)
    return is_unplanned and reach.is_within(instance.address, default_bridges)


def why_unmapped(meta: Mapping[str, str]) -> tuple[str, str]:
    """Return the reason that a container's host gave for its missing cluster address, and the remedy."""
    reason = meta.get(container_meta.UNMAPPED, "")
    return _UNMAPPED.get(reason, (f"its host gave the reason {reason}", _ASK_STATUS))  # that of a later release


def describe(obstacle: Obstacle, meta: Mapping[str, str]) -> tuple[str, str]:
    """Return the cause and the remedy of an obstacle, given the container's metadata."""
    if obstacle != "no_cluster_address":
        return CAUSES[obstacle], REMEDIES[obstacle]
    cause, remedy = why_unmapped(meta)
    return f"the container has no cluster address: {cause}", remedy


def verb(obstacle: Obstacle) -> str:
    """Return the words between the callers and the instances in a message."""
    return "probably cannot reach" if obstacle in ("default_range", "no_ipv4") else "cannot reach"
