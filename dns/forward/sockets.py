"""Sockets for upstream queries.

Each attempt gets a new connected socket; UDP sockets use a random source port. The kernel discards datagrams from any
other address or port (RFC 5452 section 9).
"""

import contextlib
import logging
import socket
from collections.abc import Callable
from typing import Final

from discovery.base import limits
from discovery.dns.forward.forwarder import Attempt, Forwarder
from discovery.dns.forward.upstreams import Random, Upstream
from discovery.dns.transport.loop import READ, WRITE, Loop

logger: Final = logging.getLogger(__name__)

_PORT_MIN: Final = 1024
_PORTS: Final = 65536 - _PORT_MIN
_BIND_TRIES: Final = 4  # then the kernel picks a port from its smaller ephemeral range
_DATAGRAM_BYTES: Final = 65535
_READ_BYTES: Final = 64 * 1024
_LENGTH_BYTES: Final = 2
_DATAGRAMS_PER_EVENT: Final = 8  # so that a flood of forged responses cannot starve the loop


class SocketTransport:
    """A :class:`discovery.dns.forward.forwarder.Transport` that uses real sockets.

    Args:
        loop: the worker's event loop.
        clock: returns monotonic seconds.
        random: ``getrandbits`` of a cryptographically secure generator.

    Attributes:
        receiver: gets the responses and failures. It must be set before the first query.
    """

    receiver: Forwarder

    def __init__(self, loop: Loop, clock: Callable[[], float], random: Random) -> None:
        self.loop = loop
        self._clock = clock
        self._random = random
        self._open = 0

    def __len__(self) -> int:
        return self._open

    def start(self, attempt: Attempt) -> bool:
        """Send the query. Return false if the socket limit is reached or the upstream is unreachable."""
        if self._open >= limits.DNS_FORWARD_SOCKETS_MAX:
            return False
        upstream = attempt.upstream
        family = socket.AF_INET6 if ":" in upstream.host else socket.AF_INET
        kind = socket.SOCK_STREAM if attempt.tcp else socket.SOCK_DGRAM
        try:
            sock = socket.socket(family, kind | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
        except OSError:  # out of file descriptors, or the address family is unsupported
            return False
        try:
            self._connect(sock, attempt)
        except OSError:
            sock.close()
            return False
        self._open += 1
        return True

    def _connect(self, sock: socket.socket, attempt: Attempt) -> None:
        address = _socket_address(attempt.upstream)
        if attempt.tcp:
            with contextlib.suppress(BlockingIOError):
                sock.connect(address)
            attempt.handle = _TcpExchange(self, sock, attempt)
            self.loop.add(sock.fileno(), READ | WRITE, attempt.handle.on_event)
            return
        self._bind(sock)
        sock.connect(address)
        sock.send(attempt.query.packet)
        attempt.handle = _UdpExchange(self, sock, attempt)
        self.loop.add(sock.fileno(), READ, attempt.handle.on_event)

    def _bind(self, sock: socket.socket) -> None:
        wildcard = "::" if sock.family == socket.AF_INET6 else ""
        for _ in range(_BIND_TRIES):
            with contextlib.suppress(OSError):  # the port is in use
                sock.bind((wildcard, _PORT_MIN + self._random(32) % _PORTS))
                return

    def stop(self, attempt: Attempt) -> None:
        """Close the attempt's socket. Idempotent."""
        handle, attempt.handle = attempt.handle, None
        if handle is not None:
            self.loop.remove(handle.sock.fileno())
            handle.sock.close()
            self._open -= 1

    def received(self, attempt: Attempt, packet: bytes) -> None:
        """Pass a message to the receiver. An unexpected exception is logged and fails only this attempt."""
        try:
            self.receiver.received(attempt, packet, self._clock())
        except Exception:
            logger.exception(
                "internal error while handling an upstream response",
                extra={"packet": packet[:512].hex()},
            )
            self.failed(attempt)

    def failed(self, attempt: Attempt) -> None:
        """Report to the receiver that the upstream is unreachable."""
        self.receiver.failed(attempt, self._clock())


def _socket_address(upstream: Upstream) -> tuple[str, int] | tuple[str, int, int, int]:
    """Return the address to connect to. The interface of ``fe80::53%eth0`` can come and go, so it is looked up here.

    Raises:
        OSError: there is no such interface.
    """
    host, _, zone = upstream.host.partition("%")
    if not zone:
        return host, upstream.port
    is_index = zone.isascii() and zone.isdigit() and int(zone) < 2**31
    try:
        return host, upstream.port, 0, int(zone) if is_index else socket.if_nametoindex(zone)
    except ValueError as error:  # the name contains NUL
        raise OSError(str(error)) from None


class _UdpExchange:
    """One query over UDP."""

    def __init__(self, sockets: SocketTransport, sock: socket.socket, attempt: Attempt) -> None:
        self._sockets = sockets
        self.sock = sock
        self._attempt = attempt

    def on_event(self, events: int) -> None:
        for _ in range(_DATAGRAMS_PER_EVENT):
            try:
                packet = self.sock.recv(_DATAGRAM_BYTES)
            except BlockingIOError:
                return
            except OSError:  # ICMP port unreachable
                self._sockets.failed(self._attempt)
                return
            self._sockets.received(self._attempt, packet)
            if self._attempt.handle is not self:
                return


class _TcpExchange:
    """One query over TCP (RFC 7766): connect, send, and read one response."""

    def __init__(self, sockets: SocketTransport, sock: socket.socket, attempt: Attempt) -> None:
        self._sockets = sockets
        self.sock = sock
        self._attempt = attempt
        packet = attempt.query.packet
        self._out = bytearray(len(packet).to_bytes(_LENGTH_BYTES, "big") + packet)
        self._in = bytearray()

    def on_event(self, events: int) -> None:
        try:
            if self._out and events & WRITE:
                del self._out[: self.sock.send(self._out)]
                if not self._out:
                    self._sockets.loop.modify(self.sock.fileno(), READ)
            if events & ~WRITE:
                self._receive()
        except BlockingIOError:
            return
        except OSError:
            self._sockets.failed(self._attempt)

    def _receive(self) -> None:
        data = self.sock.recv(_READ_BYTES)
        self._in += data
        end = _LENGTH_BYTES + int.from_bytes(self._in[:_LENGTH_BYTES], "big")
        if len(self._in) >= max(end, _LENGTH_BYTES + 1):
            self._sockets.received(self._attempt, bytes(self._in[_LENGTH_BYTES:end]))
        elif not data:
            self._sockets.failed(self._attempt)
