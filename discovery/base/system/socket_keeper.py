"""Open the UDP sockets of DNS workers. Keep those of a lone one when it dies, so that queries wait for its successor.

The supervisor and the worker share a Unix socket pair. The worker deposits its sockets there (SCM_RIGHTS, unix(7)),
where the unread message keeps them open. When the worker exits, the supervisor takes them and offers them to the next
one. A socket that nobody reads swallows queries, so the offer expires. A reload offers the sockets while the old
worker still reads them.
"""

import contextlib
import socket
from collections.abc import Sequence
from typing import Final

OFFER_S: Final = 5.0  # the timeout of most resolvers; after it, a closed port sends clients to another server at once
_SOCKETS_MAX: Final = 253  # SCM_MAX_FD
RECEIVE_BUFFER_BYTES: Final = 4 * 1024 * 1024  # the kernel's default buffer holds only 256 queries
_SO_RCVBUFFORCE: Final = 33  # asm-generic/socket.h
WILDCARDS: Final = frozenset({"0.0.0.0", "::"})  # noqa: S104 -- only compared, not bound


def bind_shared(host: str, port: int) -> socket.socket:
    """Return a UDP socket for a DNS worker, on a port that all workers share. Raises OSError."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    sock = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
    try:
        _configure(sock, family, host in WILDCARDS)
        sock.bind((host, port))
    except OSError:
        sock.close()
        raise
    return sock


def _configure(sock: socket.socket, family: int, wildcard: bool) -> None:
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)  # capped by net.core.rmem_max
    with contextlib.suppress(OSError):  # CAP_NET_ADMIN lifts that cap
        sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, RECEIVE_BUFFER_BYTES)
    if family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
    if wildcard and family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
    elif wildcard:
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_PKTINFO, 1)


class Keeper:
    """The supervisor's side. Its descriptors close on ``execve``, so an upgrade starts with new sockets.

    Attributes:
        deadline: the monotonic time at which the offer expires, if there is one.
    """

    def __init__(self) -> None:
        self.deadline: float | None = None
        self._ends: tuple[socket.socket, ...] = ()  # ours and the worker's
        self._retiring: tuple[socket.socket, ...] = ()  # the channel of a worker that is being replaced
        self._offered: list[socket.socket] = []

    def open_channel(self) -> int:
        """Return the descriptor for a new worker, with any offer waiting in it. Raises OSError."""
        ends = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        _close(self._ends)
        self._ends = ends
        _send(self._ends[0], self._offered)
        return self._ends[1].fileno()

    def on_exit(self, now: float) -> None:
        """Take the sockets of the worker that has exited. If it never had any, the earlier offer stands."""
        if self._ends and (deposited := _receive(self._ends[0])):
            self._withdraw()
            self._offered, self.deadline = deposited, now + OFFER_S

    def retire(self) -> None:
        """Offer the sockets of the running worker to its replacement. The offer stands until :meth:`on_retired`."""
        deposited = _receive(self._ends[0]) if self._ends else []
        self._withdraw()
        if deposited:
            _close(self._retiring)
            self._offered, self._retiring, self._ends = deposited, self._ends, ()

    def on_retired(self, now: float) -> None:
        """Let the offer of :meth:`retire` expire, because the old worker has exited."""
        _close(self._retiring)
        self._retiring, self.deadline = (), now + OFFER_S if self._offered else None

    def expire(self, now: float) -> None:
        """Withdraw the offer if its time is up. A worker that has accepted it keeps the sockets."""
        if self.deadline is not None and now >= self.deadline:
            self._withdraw()

    def release(self) -> None:
        """Let the sockets close with the current worker. Call it before stopping the worker on purpose."""
        self._withdraw()
        _close((*self._ends, *self._retiring))
        self._ends = self._retiring = ()

    def _withdraw(self) -> None:
        unclaimed = _receive(self._ends[1]) if self._ends else []
        _close((*self._offered, *unclaimed))
        self._offered, self.deadline = [], None


class Depositor:
    """The worker's side of the channel ``fd``."""

    def __init__(self, fd: int) -> None:
        self._channel = socket.socket(fileno=fd)
        self._channel.setblocking(False)

    def accept_offer(self) -> list[socket.socket]:
        """Return the predecessor's sockets in the order of its deposit, or none."""
        return _receive(self._channel)

    def deposit(self, sockets: Sequence[socket.socket]) -> None:
        """Have the sockets stay open after this process has exited."""
        _send(self._channel, sockets)

    def is_kept(self) -> bool:
        """Return whether the supervisor still keeps the sockets for a successor."""
        try:
            return bool(self._channel.recv(1, socket.MSG_PEEK))
        except OSError as error:
            return isinstance(error, BlockingIOError)

    def close(self) -> None:
        """Close this end. The deposit stays."""
        self._channel.close()


def _close(sockets: Sequence[socket.socket]) -> None:
    for sock in sockets:
        sock.close()


def _send(channel: socket.socket, sockets: Sequence[socket.socket]) -> None:
    """Send the sockets if possible. Without them, the next worker binds its own."""
    if sockets:
        with contextlib.suppress(OSError):
            socket.send_fds(channel, [b"."], [sock.fileno() for sock in sockets])


def _receive(channel: socket.socket) -> list[socket.socket]:
    try:
        sockets = [socket.socket(fileno=fd) for fd in socket.recv_fds(channel, 1, _SOCKETS_MAX)[1]]
    except OSError:
        return []
    for sock in sockets:
        sock.set_inheritable(False)
        sock.setblocking(False)
    return sockets
