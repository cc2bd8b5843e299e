"""Ask this host's kernel whether the kernels of other hosts respond. Times are monotonic seconds.

Nothing here waits in the event loop. A response that arrived while the process stalled is found at the next call.
"""

import asyncio
import contextlib
import errno
import heapq
import math
import select
import socket
import struct
from collections.abc import Iterable
from typing import Final, Protocol

from discovery.base import limits
from discovery.base.system import resources
from discovery.host.liveness.host_probes import Endpoint, Response

PROBE_S: Final = 1.5  # how long a probe waits for its response
OVERDUE_S: Final = 1.15  # a node writes to each feed every second
UNUSED_S: Final = 3.0  # a feed that carries nothing, as to an edge that has stopped reading, proves nothing
LOOK_AGAIN_S: Final = 0.15
_TCP_INFO: Final = struct.Struct("=16xI4xI28xI")  # tcpi_snd_mss, tcpi_unacked and tcpi_last_ack_recv of linux/tcp.h
_NONBLOCKING_STREAM: Final = socket.SOCK_STREAM | socket.SOCK_NONBLOCK
_RESET_ON_CLOSE: Final = struct.pack("ii", 1, 0)


class Prober:
    """The probes that wait for a response."""

    def __init__(self) -> None:
        self._pending: dict[int, tuple[socket.socket, Endpoint, float]] = {}  # by descriptor, with the time of sending
        self._poll = select.poll()
        self._polled_s = -math.inf

    def room(self) -> int:
        """Return how many more probes may wait."""
        return max(0, resources.share(limits.HOST_PROBES_MAX, resources.HOST_PROBES_SHARE) - len(self._pending))

    def send(self, endpoint: Endpoint, now: float) -> None:
        """Send a probe. One without a route simply gets no response. Raises Shortage."""
        family = socket.AF_INET6 if ":" in endpoint.address else socket.AF_INET
        try:
            with contextlib.ExitStack() as on_error:
                sock = on_error.enter_context(socket.socket(family, _NONBLOCKING_STREAM))
                with contextlib.suppress(OSError):
                    # A reset then replaces the last step of the handshake. The probe wakes no listener, and cannot
                    # fill the accept queue of a stalled one, whose kernel would ignore further probes.
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
                    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, 1)
                with contextlib.suppress(BlockingIOError):
                    sock.connect(endpoint)
                on_error.pop_all()
        except OSError as error:
            resources.raise_if_shortage(error, endpoint.address)
            return
        self._pending[sock.fileno()] = (sock, endpoint, now)
        self._poll.register(sock, select.POLLOUT)

    def responses(self, now: float) -> list[Response]:
        """Return the new responses, and give up the probes that have waited long enough."""
        responses = []
        for descriptor, _ in self._poll.poll(0):
            sock, endpoint, sent_s = self._pending[descriptor]
            # EHOSTUNREACH is no response: it comes from a router, or from this host when ARP fails.
            if sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) in (0, errno.ECONNREFUSED, errno.ECONNRESET):
                responses.append(Response(endpoint, sent_s, max(0.0, self._polled_s - sent_s)))
            self._end(descriptor)
        for descriptor, (_, _, sent_s) in list(self._pending.items()):
            if now - sent_s >= PROBE_S:
                self._end(descriptor)
        self._polled_s = now
        return responses

    def close(self) -> None:
        """Give up all probes."""
        for descriptor in list(self._pending):
            self._end(descriptor)

    def _end(self, descriptor: int) -> None:
        sock, _, _ = self._pending.pop(descriptor)
        self._poll.unregister(descriptor)
        sock.close()


class Feeds(Protocol):
    """The feeds that a node sends to edges."""

    def feed_addresses(self) -> frozenset[str]:
        """Return their source addresses."""

    def feed_transports(self, address: str) -> Iterable[asyncio.BaseTransport]:
        """Return the connections of those from one address."""


class Acknowledgments:
    """The edges that have stopped acknowledging their feeds. A healthy feed costs one system call a second."""

    def __init__(self, feeds: Feeds) -> None:
        self._feeds = feeds
        self._addresses: frozenset[str] = frozenset()
        self._looks: list[tuple[float, str]] = []  # a heap of the next look at each address
        self._overdue: set[str] = set()

    def read(self, now: float) -> tuple[frozenset[str], frozenset[str]]:
        """Return the addresses of all feeds, and those from which no feed is acknowledged."""
        addresses = self._feeds.feed_addresses()
        if addresses is not self._addresses:
            planned = {address: at for at, address in self._looks}
            self._looks = sorted((planned.get(address, now), address) for address in addresses)
            self._addresses = addresses
            self._overdue &= addresses

        while self._looks:
            due_at, address = self._looks[0]
            if due_at > now:
                break
            remaining_s = max(map(_until_overdue_s, self._feeds.feed_transports(address)), default=0.0)
            if remaining_s:
                self._overdue.discard(address)
            else:
                self._overdue.add(address)
            heapq.heapreplace(self._looks, (now + (remaining_s or LOOK_AGAIN_S), address))
        return addresses, frozenset(self._overdue)


def _until_overdue_s(transport: asyncio.BaseTransport) -> float:
    """Return for how long a connection still proves that its peer lives.

    It is 0 in a sandbox that lacks ``TCP_INFO`` or leaves it empty. The peer is then probed all the time instead.
    """
    sock = None if transport.is_closing() else transport.get_extra_info("socket")
    if sock is None:
        return 0.0
    try:
        segment_bytes, unacknowledged, quiet_ms = _TCP_INFO.unpack(_tcp_info(sock.fileno()))
    except OSError, ValueError, struct.error:
        return 0.0
    if not segment_bytes:
        return 0.0
    quiet_s: float = quiet_ms / 1000
    if quiet_s < OVERDUE_S:
        return max(OVERDUE_S - quiet_s, 0.001)  # the kernel's resolution
    is_own_write_late = not unacknowledged and quiet_s < UNUSED_S
    return LOOK_AGAIN_S if is_own_write_late else 0.0


def _tcp_info(descriptor: int) -> bytes:
    # uvloop's own getsockopt builds a much heavier object for each call. The family does not matter for this option.
    sock = socket.SocketType(socket.AF_INET, _NONBLOCKING_STREAM, 0, descriptor)
    try:
        return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
    finally:
        sock.detach()
