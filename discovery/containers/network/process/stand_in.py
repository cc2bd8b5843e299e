"""Find the host that answers the queries for this host's name server while its daemon does not.

A container thus needs only one name server, and two never race. Through the tunnel, a query has the source address of
its caller's group, from which the stand-in tells the project. Past the tunnel, it tells only the host.
"""

import asyncio
import contextlib
import logging
import zlib
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from discovery.base.config.upstreams import DNS_PORT
from discovery.base.reserved_keys.overlay_blocks import OverlayHost, is_private
from discovery.base.system.dns_probe import ask
from discovery.base.system.tasks import wait_for_event
from discovery.containers.network.model.plan import Tunnel, gateway
from discovery.containers.tracker.daemon import Daemon

logger: Final = logging.getLogger(__name__)

CHECK_INTERVAL_S: Final = 1.0
TRIED_MAX: Final = 3  # hosts in the tunnel, and as many past it


def candidates(tunnel: Tunnel, hosts: Iterable[OverlayHost]) -> list[str]:
    """Return the addresses to try, the best first. Each host prefers others, so that none gets all queries."""

    def best(some: Iterable[OverlayHost]) -> list[OverlayHost]:
        live = [host for host in some if host.alive and host.name != tunnel.own.name]
        return sorted(live, key=lambda host: zlib.crc32(f"{tunnel.own.name} {host.name}".encode()))[:TRIED_MAX]

    direct = best(host for host in hosts if is_private(host.address))
    return [*map(gateway, best(tunnel.peers)), *(host.address for host in direct)]


def answers(address: str) -> bool:
    """Return whether a name server forwards for this host. It answers that name without an upstream."""
    with contextlib.suppress(OSError):
        return ask((address, DNS_PORT), "localhost", "A", "IN") == ["127.0.0.1"]
    return False


class StandIn:
    """The stand-in for a daemon. Run :meth:`run` as a task.

    Attributes:
        address: empty while the daemon answers, or no other host does. ``on_change`` follows it.
    """

    def __init__(self, daemon: Daemon, on_change: Callable[[], None]) -> None:
        self.address = ""
        self._daemon = daemon
        self._on_change = on_change
        self._own = ""
        self._candidates: Sequence[str] = ()
        self._woken = asyncio.Event()
        daemon.on_answering = self._woken.set

    def offer(self, addresses: Sequence[str], own: str = "") -> None:
        """Take the result of :func:`candidates`, and the address of this host's name server."""
        self._own = own
        if addresses != self._candidates:
            self._candidates = addresses
            self._woken.set()

    async def run(self) -> None:
        """Follow the daemon until canceled. Without it, only a query shows whether another host is alive."""
        while True:
            self._woken.clear()
            address = await self._find()
            if address != self.address:
                logger.info("containers have a new name server", extra={"server": address or "this host"})
                self.address = address
                self._on_change()
            await wait_for_event(self._woken, None if self._daemon.is_answering else CHECK_INTERVAL_S)

    async def _find(self) -> str:
        # The workers outlast the process at the other end of the link, and know more than any stand-in.
        may_answer = self._daemon.is_answering is None and not self.address
        if self._candidates and may_answer and await asyncio.to_thread(answers, self._own):
            return ""
        for address in self._candidates:
            if not self._daemon.is_answering and await asyncio.to_thread(answers, address):
                return "" if self._daemon.is_answering else address
        return ""
