"""Follow the network of this daemon's host, on which the addresses that its callers get depend."""

import asyncio
import contextlib
import ipaddress
import itertools
import socket
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from discovery.api.request.client_place import HostNetworks
from discovery.base import limits
from discovery.base.conditions import Condition
from discovery.base.config.addresses import listen_address, parse_ip
from discovery.base.config.schema import Config
from discovery.base.system import netlink
from discovery.base.traffic import name_servers
from discovery.base.traffic.hosts import OVERLAY_INTERFACE, HostNetwork, SubnetRoute

PAUSE_S: Final = 0.05  # between two readings, because the start of a container causes several notifications
POLL_S: Final = 5.0
FULL_READ_S: Final = 60.0  # without a notification
_ROUTE_TABLE: Final = "/proc/net/route"
_ROUTE_LINES_MAX: Final = 4096  # a router can have a million


class NetworkWatch:
    """The network of this host. Run :meth:`run` as a task."""

    def __init__(self, config: Config, dns_addresses: Sequence[str]) -> None:
        self._dns_listeners = list(filter(None, map(listen_address, dns_addresses)))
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
            routes = parse_routes(_read_route_table(), interfaces) if has_overlay else []
        except OSError as error:
            self._error = str(error)
            return self._last
        bridges = _merged_if_many(interfaces.bridges)
        self._error = ""
        self._has_unlisted_bridges = len(bridges) > limits.HOST_BRIDGES_MAX
        preferred = self._config.dns.advertise or agent_address
        is_behind_nat = parse_ip(agent_address) is not None and interfaces.place(agent_address) != "host"
        servers = name_servers.of_listeners(
            self._dns_listeners, interfaces.outside_addresses, preferred, is_behind_nat=is_behind_nat
        )
        self._last = HostNetwork(
            addresses=interfaces.outside_addresses[: limits.HOST_ADDRESSES_MAX],
            bridges=bridges[: limits.HOST_BRIDGES_MAX],
            has_overlay=has_overlay,
            tracks_containers=bool(self._config.containers.engines),
            keeps_addresses=self._config.agent.keep_addresses,
            routes=tuple(routes[: limits.HOST_ROUTES_MAX]),
            name_servers=servers[: limits.HOST_ADDRESSES_MAX],
            has_private_projects=self._config.containers.private_projects,
            environment=self._config.containers.environment,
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
                await asyncio.sleep(POLL_S)

    async def _follow(self, refresh: Callable[[], None]) -> None:
        with netlink.subscribe() as notifications:
            while True:
                refresh()
                await asyncio.sleep(PAUSE_S)
                must_poll = bool(self._error) or self._last.has_overlay  # routes change too often to subscribe
                # The content of the notifications does not matter, so neither does the error for lost ones.
                with contextlib.suppress(OSError):
                    async with asyncio.timeout(POLL_S if must_poll else FULL_READ_S):
                        await asyncio.get_running_loop().sock_recv(notifications, 1)
                    while True:
                        notifications.recv(1)


def _read_route_table() -> list[str]:
    with open(_ROUTE_TABLE, encoding="latin-1") as table:
        return list(itertools.islice(table, 1, _ROUTE_LINES_MAX))


def parse_routes(lines: Sequence[str], interfaces: HostNetworks) -> list[SubnetRoute]:
    """Return the routes to subnets other than the host's own, from the lines of ``/proc/net/route``."""
    own = [*interfaces.bridges, *map(ipaddress.ip_network, interfaces.outside_addresses)]
    entries = sorted(map(_parse_route, lines))
    # In this order, a subnet is directly followed by those inside it, whose routes take precedence.
    subnets = [subnet for subnet, _, _ in entries]
    divided = {subnet for subnet, following in itertools.pairwise(subnets) if subnet.overlaps(following)}
    routes = []
    for subnet, gateway, link in entries:
        leads_elsewhere = link not in (OVERLAY_INTERFACE, "*")  # "*" marks a route that rejects its packets
        if leads_elsewhere and subnet.num_addresses > 1 and not any(map(subnet.overlaps, own)):
            has_one_gateway = not gateway.is_unspecified and subnet not in divided
            routes.append(SubnetRoute(str(subnet), str(gateway) if has_one_gateway else ""))
    return routes


def _parse_route(line: str) -> tuple[ipaddress.IPv4Network, ipaddress.IPv4Address, str]:
    """Return the subnet, the gateway and the interface of a route."""
    link, destination, gateway, *_, mask, _mtu, _window, _rtt = line.split()
    prefix = int(mask, 16).bit_count()
    return ipaddress.IPv4Network((_parse_hex(destination), prefix)), _parse_hex(gateway), link


def _parse_hex(text: str) -> ipaddress.IPv4Address:
    return ipaddress.IPv4Address(socket.ntohl(int(text, 16)))


def _merged_if_many(subnets: Sequence[ipaddress.IPv4Network | ipaddress.IPv6Network]) -> tuple[str, ...]:
    """Format subnets, and merge adjacent ones if there are too many. Engines take them from a few pools."""
    if len(subnets) > limits.HOST_BRIDGES_MAX:
        ipv4 = [subnet for subnet in subnets if isinstance(subnet, ipaddress.IPv4Network)]
        ipv6 = [subnet for subnet in subnets if isinstance(subnet, ipaddress.IPv6Network)]
        subnets = [*ipaddress.collapse_addresses(ipv4), *ipaddress.collapse_addresses(ipv6)]
    return tuple(map(str, subnets))
