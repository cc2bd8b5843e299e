"""DNS over UDP. Datagrams are handled in batches, on a port that all workers share (SO_REUSEPORT)."""

import contextlib
import logging
import socket
import struct
import time
from typing import Any, Final, Protocol

from discovery.base import limits
from discovery.base.system import socket_keeper
from discovery.dns.transport import mmsg
from discovery.dns.transport.loop import READ, Loop
from discovery.dns.transport.mmsg import Buffers

logger: Final = logging.getLogger(__name__)

BATCH: Final = mmsg.BUFFER_COUNT
_BATCHES_PER_EVENT: Final = 4  # about a millisecond; then registry changes, TCP and timers are handled
_BUSY_BATCH: Final = 8  # after this many datagrams more have probably arrived, and reading is cheaper than polling
_EVENT_S: Final = 0.005  # expensive queries end the event after fewer batches
DRAIN_BATCHES_MAX: Final = 256  # batches still served while a socket is being closed
_CONTROL_BYTES: Final = socket.CMSG_SPACE(struct.calcsize("=I4s4s")) + socket.CMSG_SPACE(20)


class Server(Protocol):
    """A handler for batches of datagrams. Batching lets it do shared work once."""

    def serve(self, batch: list[tuple[bytes, Any]]) -> list[tuple[bytes, Any]]:
        """Return the responses, each with its destination. Dropped datagrams are omitted."""

    def serve_buffers(self, buffers: Buffers, count: int) -> int:
        """Overwrite the first ``count`` datagrams with responses and set their lengths. Return how many got none."""


class BatchedExchange:
    """Receives and sends with ``recvmmsg`` and ``sendmmsg``. Raises :class:`mmsg.Unsupported` if they do not work."""

    def __init__(self, sock: socket.socket, server: Server, *, wildcard: bool) -> None:
        if not mmsg.is_supported():
            raise mmsg.Unsupported("recvmmsg and sendmmsg failed the self-test")
        self._buffers = Buffers(sock, control=wildcard)
        self._serve = server.serve_buffers

    @property
    def lost(self) -> int:
        """The number of responses that the kernel did not accept."""
        return self._buffers.lost

    def run_batch(self) -> int:
        """Receive, handle and send one batch. Return the number of datagrams received."""
        buffers = self._buffers
        count = buffers.receive()
        if count:
            buffers.send(count, gaps=self._serve(buffers, count) > 0)
        return count


class PlainExchange:
    """The portable counterpart of :class:`BatchedExchange`, which makes one system call per datagram."""

    def __init__(self, sock: socket.socket, server: Server, *, wildcard: bool) -> None:
        self.lost: int = 0
        self._sock = sock
        self._serve = server.serve
        # It answers the waiting datagrams, returns their number, and never raises.
        self.run_batch = self._run_wildcard if wildcard else self._run_bound

    def _run_bound(self) -> int:
        """Run one batch on a socket bound to a single address. Oversized datagrams are dropped, not truncated."""
        size = limits.DNS_UDP_BYTES_MAX + 1
        batch = []
        receive = self._sock.recvfrom
        try:
            for _ in range(BATCH):
                batch.append(receive(size))
        except OSError:
            pass  # EAGAIN, or an error caused by an earlier response
        send = self._sock.sendto
        for reply, address in self._serve([datagram for datagram in batch if len(datagram[0]) < size]):
            try:
                send(reply, address)
            except OSError:  # EAGAIN, ENOBUFS, EPERM or port 0: the response is lost
                self.lost += 1
        return len(batch)

    def _run_wildcard(self) -> int:
        size = limits.DNS_UDP_BYTES_MAX + 1
        batch = []
        try:
            for _ in range(BATCH):
                packet, control, _, address = self._sock.recvmsg(size, _CONTROL_BYTES)
                batch.append((packet, (control, address)))
        except OSError:
            pass
        for reply, (control, address) in self._serve([datagram for datagram in batch if len(datagram[0]) < size]):
            try:
                self._sock.sendmsg([reply], control, 0, address)
            except OSError:
                self.lost += 1
        return len(batch)


def make_exchange(
    sock: socket.socket, server: Server, *, wildcard: bool, batched: bool
) -> BatchedExchange | PlainExchange:
    """Return a batched exchange if ``batched`` is set and it works on this machine, else a plain one."""
    if batched:
        with contextlib.suppress(mmsg.Unsupported):
            return BatchedExchange(sock, server, wildcard=wildcard)
    return PlainExchange(sock, server, wildcard=wildcard)


class UdpSocket:
    """One UDP listening address.

    A socket bound to a wildcard must respond from the address that received the query. It does so by sending back the
    query's IP_PKTINFO control message.

    Args:
        loop: the worker's event loop.
        host, port: the IP address and port to bind.
        server: handles the batches.
        batched: whether to use ``recvmmsg`` and ``sendmmsg`` where they work.
        bound: a predecessor's socket for this address, to use instead of a new one.

    Attributes:
        errors: batches that were lost, at least in part, because of an internal error.
    """

    def __init__(
        self,
        loop: Loop,
        host: str,
        port: int,
        server: Server,
        *,
        batched: bool = True,
        bound: socket.socket | None = None,
    ) -> None:
        wildcard = host in socket_keeper.WILDCARDS
        self._loop = loop
        self.sock = bound or socket_keeper.bind_shared(host, port)
        self.errors = 0
        self.exchange = make_exchange(self.sock, server, wildcard=wildcard, batched=batched)
        loop.add(self.sock.fileno(), READ, self._on_event)

    @property
    def lost(self) -> int:
        """The number of responses that the kernel did not accept."""
        return self.exchange.lost

    def _run_batch(self) -> int:
        """Receive, handle and send one batch. Never raises, so an internal error loses datagrams but not the worker."""
        try:
            return self.exchange.run_batch()
        except Exception:
            self.errors += 1
            if self.errors & (self.errors - 1) == 0:  # log only at powers of two, so that a flood cannot fill the disk
                logger.exception("internal error while handling a batch of DNS datagrams")
            return 0

    def _on_event(self, events: int) -> None:
        end = time.monotonic() + _EVENT_S
        for _ in range(_BATCHES_PER_EVENT):
            if self._run_batch() < _BUSY_BATCH or time.monotonic() >= end:
                break

    def close(self) -> None:
        """Respond to the queued datagrams, up to ``DRAIN_BATCHES_MAX`` batches, and close the socket."""
        if self.sock.fileno() < 0:
            return
        self._loop.remove(self.sock.fileno())
        # A connected socket keeps its queue, but new queries go to the other workers.
        with contextlib.suppress(OSError):
            self.sock.connect(self.sock.getsockname())
        for _ in range(DRAIN_BATCHES_MAX):
            if not self._run_batch():
                break
        self.sock.close()
