"""Find the host that answers the queries for this host's name server while its daemon does not.

A container thus needs only one name server, and two never race. Through the tunnel, a query has the source address of
its caller's group, from which the stand-in tells the project. Past the tunnel, it tells only the host.
"""

import asyncio
import contextlib
import logging
import socket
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
PROBE_INTERVAL_S: Final = 1.0
REPEAT_S: Final = 0.5
MISSES_MAX: Final = 3  # in a row, so a frozen daemon is noticed within 3 s
_UNTRANSLATED_SOURCE: Final = "127.0.0.1"  # the rules send no query from it to the stand-in
_PROBE: Final = b"\0\0\1\0\0\1\0\0\0\0\0\0\x09localhost\0\0\1\0\1"  # in bytes, so that no DNS library loads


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


async def is_silent(address: str) -> bool:
    """Return whether this host's name server leaves several queries in a row without a response. Takes a second."""
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
            sock.bind((_UNTRANSLATED_SOURCE, 0))
            sock.connect((address, DNS_PORT))
            for pause_s in (PROBE_INTERVAL_S, *[REPEAT_S] * (MISSES_MAX - 1)):
                sock.send(_PROBE)
                await asyncio.sleep(pause_s)  # not a timeout, which would also end if this process were the slow one
                with contextlib.suppress(BlockingIOError):
                    sock.recv(1)
                    return False
    except ConnectionRefusedError:
        return True
    except OSError:  # a lack of descriptors says nothing about the daemon
        await asyncio.sleep(PROBE_INTERVAL_S)
        return False
    return True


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
        self._is_frozen = False  # the daemon has said that it answers, but does not
        self._woken = asyncio.Event()
        daemon.on_answering = self._woken.set

    def offer(self, addresses: Sequence[str], own: str = "") -> None:
        """Take the result of :func:`candidates`, and the address of this host's name server."""
        self._own = own
        if addresses != self._candidates:
            self._candidates = addresses
            self._woken.set()

    async def run(self) -> None:
        """Follow the daemon until canceled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._watch_own_server())
            group.create_task(self._follow())

    @property
    def _is_needed(self) -> bool:
        return self._is_frozen or not self._daemon.is_answering

    async def _watch_own_server(self) -> None:
        """Notice a frozen daemon, whose link stays open."""
        while True:
            if self._candidates and self._daemon.is_answering:
                is_frozen = await is_silent(self._own)
            else:
                is_frozen = False
                await asyncio.sleep(PROBE_INTERVAL_S)
            if is_frozen != self._is_frozen:
                self._is_frozen = is_frozen
                self._woken.set()

    async def _follow(self) -> None:
        """Keep :attr:`address` current. Without the daemon, only a query shows whether another host is alive."""
        while True:
            self._woken.clear()
            address = await self._find()
            if address != self.address:
                logger.info("containers have a new name server", extra={"server": address or "this host"})
                self.address = address
                self._on_change()
            await wait_for_event(self._woken, CHECK_INTERVAL_S if self._is_needed else None)

    async def _find(self) -> str:
        # The workers outlast the process at the other end of the link, and know more than any stand-in.
        may_answer = self._daemon.is_answering is None and not self.address
        if self._candidates and may_answer and await asyncio.to_thread(answers, self._own):
            return ""
        for address in self._candidates:
            if self._is_needed and await asyncio.to_thread(answers, address):
                return address if self._is_needed else ""
        return ""
