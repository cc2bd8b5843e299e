"""Find the peers to which the tunnel is blocked, and the largest packet that reaches each of the others.

A probe is a TCP SYN to the peer's own address in the overlay, padded to a size. The peer's rules answer with a reset,
which proves that the tunnel works in both directions, and that it carries that size. No host has to listen, and no
router has to send ICMP errors. A UDP probe would not do, because the kernel limits the rate of its refusals.
"""

import asyncio
import contextlib
import logging
import math
import secrets
import socket
import struct
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Final, NamedTuple

from discovery.base.conditions import Condition
from discovery.base.reserved_keys.overlay_blocks import OverlayHost
from discovery.base.system.resources import Shortage, detecting_shortage
from discovery.base.system.tasks import wait_for_event
from discovery.base.text import brief
from discovery.base.traffic import nat
from discovery.containers.network.model.plan import MTU, PORT, TCP_IP_BYTES, VXLAN_BYTES, gateway

logger: Final = logging.getLogger(__name__)

INTERVAL_S: Final = 3.0
DOUBT_INTERVAL_S: Final = 1.0
MEASURE_INTERVAL_S: Final = 20.0
TIMEOUT_S: Final = 3.0
STRAGGLER_S: Final = 0.5  # how long a larger probe may be answered after a smaller one
FAILURES_MIN: Final = 3  # these take longer than the cluster needs to notice that a host has failed
COPIES_IN_DOUBT: Final = 4  # one lost packet must not cut connections
NAMES_MAX: Final = 5
_PATH_MTUS: Final = (*range(1500, 1260, -20), 1200, 1100, 1000, 800, 620)
_SIZES: Final = (MTU, *(mtu - VXLAN_BYTES for mtu in _PATH_MTUS))
"""The sizes to try. The first needs fragments on most networks, and the others fit paths without them."""
_TCP: Final = struct.Struct("!HHIIBBHHH")  # RFC 9293: ports, sequence numbers, offset, flags, window, checksum, pointer
_SYN: Final = 0x02
_IP_MTU_DISCOVER, _IP_PMTUDISC_PROBE = 10, 3  # linux/in.h
_PORT_MIN: Final = 61_000  # above those that the kernel gives to connections
_PORT_COUNT: Final = 4000
NO_CAPABILITY: Final = Condition(
    "overlay_tunnel",
    "cannot probe the overlay's tunnel, because its container process lacks CAP_NET_RAW",
    "give it that capability, or run `discovery overlay add` on it",
)


class NotPermitted(Exception):
    """The kernel does not let this process send probes."""


async def responds(peer: OverlayHost, copies: int = 1) -> bool:
    """Return whether a peer's kernel answers through the tunnel. Raises :class:`NotPermitted` or Shortage."""
    return bool(await _largest_answered(peer, [TCP_IP_BYTES] * copies))


async def measure(peer: OverlayHost) -> int:
    """Return the size of the largest packet that reaches a peer, or 0. Raises :class:`NotPermitted` or Shortage."""
    if await _largest_answered(peer, [MTU, TCP_IP_BYTES]) == MTU:
        return MTU
    return await _largest_answered(peer, _SIZES)


async def _largest_answered(peer: OverlayHost, sizes: Sequence[int]) -> int:
    """Send one probe of each size, and return the largest size that gets an answer, or 0."""
    loop = asyncio.get_running_loop()
    first_port = _PORT_MIN + secrets.randbelow(_PORT_COUNT)
    size_by_port = dict(enumerate(sizes, first_port))
    largest = 0
    with contextlib.suppress(OSError), _open_socket() as sock:  # includes the timeout
        sock.connect((gateway(peer), 0))
        for port, size in size_by_port.items():
            sock.send(_syn(sock.getsockname()[0], gateway(peer), port, size))
        async with asyncio.timeout(TIMEOUT_S) as timeout:
            while largest < max(sizes):
                size = size_by_port.get(_answered_port(await loop.sock_recv(sock, 128)), 0)
                if size and not largest:
                    timeout.reschedule(loop.time() + STRAGGLER_S)
                largest = max(largest, size)
    return largest


def _open_socket() -> socket.socket:
    try:
        with detecting_shortage():  # a probe that was never sent says nothing about the peer
            sock = socket.socket(socket.AF_INET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_TCP)
    except PermissionError as error:
        raise NotPermitted from error
    sock.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _IP_PMTUDISC_PROBE)  # ignore the MTU of the route
    return sock


def _syn(source: str, destination: str, port: int, size: int) -> bytes:
    """Return a segment that makes an IP packet of an even size."""
    padding = bytes(size - TCP_IP_BYTES)
    fields = (port, PORT, secrets.randbits(32), 0, _TCP.size // 4 << 4, _SYN, 0xFFFF)
    lengths = struct.pack("!HH", socket.IPPROTO_TCP, _TCP.size + len(padding))
    covered = socket.inet_aton(source) + socket.inet_aton(destination) + lengths + _TCP.pack(*fields, 0, 0)
    checksum = -int.from_bytes(covered, "big") % 0xFFFF  # RFC 1071; the padding adds nothing
    return _TCP.pack(*fields, checksum, 0) + padding


def _answered_port(packet: bytes) -> int:
    """Return the port of the probe that an IP packet answers, or 0. The socket also gets the peer's other packets."""
    segment = packet[(packet[0] & 0x0F) * 4 :]
    source_port = int.from_bytes(segment[0:2], "big")
    return int.from_bytes(segment[2:4], "big") if source_port == PORT else 0


class _Path(NamedTuple):
    mtu: int
    measured_s: float


class Probes:
    """The probes of ``peers``, which the owner keeps current.

    Args:
        on_change: called when :attr:`silent_peers` or :attr:`dead_peers` may have changed.
    """

    def __init__(self, on_change: Callable[[], None] = lambda: None) -> None:
        self.peers: Sequence[OverlayHost] = ()
        self._on_change = on_change
        self._doubted: Collection[str] = ()
        self._has_new_doubt = asyncio.Event()
        self._dead: set[str] = set()
        self._failures: dict[OverlayHost, int] = {}
        self._paths: dict[OverlayHost, _Path] = {}
        self._is_permitted = True

    @property
    def path_mtus(self) -> dict[str, int]:
        """The largest packet that has last reached each peer, by its block."""
        return {peer.block: path.mtu for peer, path in self._paths.items()}

    @property
    def silent_peers(self) -> list[OverlayHost]:
        """The live hosts to which the tunnel is blocked."""
        return [peer for peer in self.peers if self._failures.get(peer, 0) >= FAILURES_MIN]

    @property
    def dead_peers(self) -> list[OverlayHost]:
        """The doubted hosts that have not answered their last probe."""
        return [peer for peer in self.peers if peer.name in self._dead and peer.name in self._doubted]

    def doubt(self, names: Collection[str]) -> None:
        """Name the hosts that the cluster misses. It can be wrong, so they are probed at once."""
        if not set(names) <= set(self._doubted):
            self._has_new_doubt.set()
        self._doubted = names

    async def verify_doubts(self) -> None:
        """Probe the doubted hosts until canceled."""
        while True:
            self._has_new_doubt.clear()
            peers = [peer for peer in self.peers if peer.name in self._doubted]
            self._dead &= {peer.name for peer in peers}
            await asyncio.gather(*map(self._verify, peers))
            if self._doubted:
                await wait_for_event(self._has_new_doubt, DOUBT_INTERVAL_S)
            else:
                self._dead.clear()
                await self._has_new_doubt.wait()

    async def _verify(self, peer: OverlayHost) -> None:
        with contextlib.suppress(NotPermitted, Shortage):
            is_dead = not await responds(peer, COPIES_IN_DOUBT)
            if is_dead != (peer.name in self._dead):
                self._dead ^= {peer.name}
                self._on_change()

    async def run(self) -> None:
        """Probe the live hosts until canceled."""
        while True:
            peers = [peer for peer in self.peers if peer.alive]
            self._paths = {peer: path for peer, path in self._paths.items() if peer in peers}
            results = await asyncio.gather(*map(self._probe, peers))
            silent = (peer for peer, has_responded in zip(peers, results, strict=True) if not has_responded)
            silent_before = self.silent_peers
            self._failures = {peer: self._failures.get(peer, 0) + 1 for peer in silent}
            if self.silent_peers != silent_before:
                self._on_change()
            await asyncio.sleep(INTERVAL_S)

    async def _probe(self, peer: OverlayHost) -> bool:
        """Return whether a peer responds, and measure its path when that is due."""
        try:
            if not await responds(peer):
                return False
            previous = self._paths.get(peer, _Path(MTU, -math.inf))
            is_due = time.monotonic() - previous.measured_s >= MEASURE_INTERVAL_S
            if is_due and (mtu := await measure(peer)):
                self._paths[peer] = _Path(mtu, time.monotonic())
                if mtu != previous.mtu:
                    logger.info("measured the MTU of the tunnel to a peer", extra={"peer": peer.name, "mtu": mtu})
        except NotPermitted:
            self._is_permitted = False
        except Shortage:
            return peer not in self.silent_peers  # the last result stands
        return True

    def conditions(self) -> Iterator[Condition]:
        """Yield the condition of a blocked tunnel."""
        if not self._is_permitted:
            yield NO_CAPABILITY
        silent = self.silent_peers
        if not silent:
            return
        names = brief((peer.name for peer in silent), NAMES_MAX)
        what = f"{nat.SILENT_TUNNEL} from {names}"
        # A block in one direction fails the probes of both hosts, so the firewall of either may be the cause.
        remedy = (
            f"allow UDP port {PORT} between the hosts in both directions, and check that each runs the overlay. "
            "On each, `discovery status` as root prints the commands for its firewall. "
            "Repeat any `discovery overlay remove` that has failed. "
            "Hosts that have no route to each other, or only one through NAT, need docs/deploy/private-network.md"
        )
        yield Condition("overlay_tunnel", what, remedy)
