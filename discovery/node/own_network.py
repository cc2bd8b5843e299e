"""Follow the network of this daemon's host, on which the addresses that its callers get depend."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from discovery import limits
from discovery.api.request.client_place import HostNetworks
from discovery.conditions import Condition
from discovery.config.schema import Config
from discovery.system import netlink
from discovery.traffic.hosts import OVERLAY_INTERFACE, HostNetwork

PAUSE_S: Final = 0.05  # between two readings, because the start of a container causes several notifications
RETRY_S: Final = 5.0


class NetworkWatch:
    """The network of this host. Run :meth:`run` as a task."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._last = HostNetwork()
        self._error = ""
        self._has_unlisted_bridges = False

    def conditions(self) -> Iterator[Condition]:
        """Yield a condition if the bridges of this host are not all known."""
        effect = "so its callers may get addresses of other hosts' containers that lead to its own"
        if self._error and self._config.containers.engines:
            remedy = "allow AF_NETLINK in the service's RestrictAddressFamilies, and restart the daemon"
            yield Condition("bridges", f"cannot list its network interfaces ({self._error}), {effect}", remedy)
        elif self._has_unlisted_bridges:
            what = f"has container networks in more than {limits.HOST_BRIDGES_MAX} separate ranges, {effect}"
            yield Condition("bridges", what, "remove unused networks, or give them adjacent subnets", "advice")

    def read(self, agent_address: str) -> HostNetwork:
        """Return the current network, or the last known one if the kernel cannot be asked."""
        try:
            interfaces = HostNetworks(netlink.links(), netlink.addresses(lasting=True), agent_address)
            has_overlay = OVERLAY_INTERFACE in netlink.labels().values()
        except OSError as error:
            self._error = str(error)
            return self._last
        bridges = _merged_if_many(interfaces.bridges)
        self._error = ""
        self._has_unlisted_bridges = len(bridges) > limits.HOST_BRIDGES_MAX
        self._last = HostNetwork(
            addresses=interfaces.outside_addresses[: limits.HOST_ADDRESSES_MAX],
            bridges=bridges[: limits.HOST_BRIDGES_MAX],
            has_overlay=has_overlay,
            tracks_containers=bool(self._config.containers.engines),
            keeps_addresses=self._config.agent.keep_addresses,
        )
        return self._last

    async def run(self, refresh: Callable[[], None]) -> None:
        """Call ``refresh`` whenever the network may have changed, until canceled.

        Polling would be too slow: a container looks up names a moment after its network was created.
        """
        while True:
            try:
                await self._follow(refresh)
            except OSError:
                refresh()
                await asyncio.sleep(RETRY_S)

    async def _follow(self, refresh: Callable[[], None]) -> None:
        with netlink.subscribe() as notifications:
            while True:
                refresh()
                await asyncio.sleep(RETRY_S if self._error else PAUSE_S)
                # Their content does not matter, so neither does the error for lost ones.
                with contextlib.suppress(OSError):
                    if not self._error:
                        await asyncio.get_running_loop().sock_recv(notifications, 1)
                    while True:
                        notifications.recv(1)


def _merged_if_many(subnets: Sequence[ipaddress.IPv4Network | ipaddress.IPv6Network]) -> tuple[str, ...]:
    """Format subnets, and merge adjacent ones if there are too many. Engines take them from a few pools."""
    if len(subnets) > limits.HOST_BRIDGES_MAX:
        ipv4 = [subnet for subnet in subnets if isinstance(subnet, ipaddress.IPv4Network)]
        ipv6 = [subnet for subnet in subnets if isinstance(subnet, ipaddress.IPv6Network)]
        subnets = [*ipaddress.collapse_addresses(ipv4), *ipaddress.collapse_addresses(ipv6)]
    return tuple(map(str, subnets))
