"""Decide which source addresses a host announces, and when a replica may call from its own. No I/O.

Clustered software checks that a peer calls from the address that its name has. But a host drops the calls from an
address that it has not heard of, so a new replica first calls from that of its group. Times are monotonic seconds.
"""

import math
from collections.abc import Collection, Container, Iterable, Mapping
from typing import Final

from discovery.base import limits
from discovery.base.reserved_keys.overlay_blocks import OverlayHost
from discovery.base.traffic.container_names import NO_PROJECT, UNKNOWN_PROJECT
from discovery.base.traffic.projects import GroupAddress
from discovery.containers.network.model import access
from discovery.containers.network.model.targets import Target

SPREAD_S: Final = 2.0
"""The time in which the hosts follow a change of the registry."""
NOTICE_S: Final = 30.0
"""The time in which the cluster notices that a daemon has stopped."""


def fixed(own: OverlayHost, *, has_podman: bool) -> list[GroupAddress]:
    """Return the sources outside the projects. From these, a stand-in for the name server tells the host."""
    host = UNKNOWN_PROJECT if has_podman else NO_PROJECT  # Podman forwards queries from the host's address
    groups = {access.OUTSIDER: NO_PROJECT, access.HOST: host}
    return [GroupAddress(access.source(own, position), group) for position, group in groups.items()]


def announced(
    shared: Iterable[GroupAddress],
    targets: Mapping[str, Target],
    before: Iterable[GroupAddress],
    resting: Container[str],
) -> tuple[GroupAddress, ...]:
    """Return a host's source addresses. A deployment changes none of them.

    Args:
        shared: the fixed ones, and those of the groups.
        targets: the containers that get calls, by cluster address.
        resting: the addresses that wait for the successor of a stopped container.
    """
    replicas = [each for each in before if each.address in resting]
    replicas += [GroupAddress(address, each.private.group) for address, each in targets.items() if each.private]
    replicas.sort(key=lambda each: each.address)
    return (*shared, *replicas)[: limits.OVERLAY_CONTAINERS_MAX]


def deaf_peers(peers: Iterable[OverlayHost], dead_peers: Container[OverlayHost]) -> list[str]:
    """Return the names of the hosts that run without their daemon: the cluster misses them, but they answer probes."""
    return [peer.name for peer in peers if not peer.alive and peer not in dead_peers]


class Spread:
    """Which of this host's source addresses the other hosts know. Those in ``recorded`` are from an earlier process."""

    def __init__(self, recorded: Iterable[GroupAddress]) -> None:
        self._recorded_s = dict.fromkeys(recorded, -math.inf)
        self._missed_s: dict[str, float] = {}

    def known(self, recorded: Iterable[GroupAddress], deaf_peers: Collection[str], now_s: float) -> set[GroupAddress]:
        """Return the addresses that every running peer has learned.

        Args:
            recorded: those that the registry has.
            deaf_peers: the hosts that run without their daemon, and so learn nothing.
        """
        self._recorded_s = {each: self._recorded_s.get(each, now_s) for each in recorded}
        self._missed_s = {name: self._missed_s.get(name, now_s) for name in deaf_peers}
        known_until_s = min([now_s - SPREAD_S, *(missed_s - NOTICE_S for missed_s in self._missed_s.values())])
        return {each for each, recorded_s in self._recorded_s.items() if recorded_s <= known_until_s}
