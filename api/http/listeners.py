"""Accept the connections of the HTTP and xDS servers."""

import asyncio
import contextlib
import socket
import struct
from collections.abc import Callable
from ssl import SSLContext
from typing import ClassVar, Final

from discovery.base import limits
from discovery.base.system import resources

ACCEPTS_PER_ITERATION: Final = 8
BACKLOG: Final = 1024
RETRY_S: Final = 0.1
_QUIET_MS: Final = struct.Struct("=56xI")  # tcpi_last_ack_recv of linux/tcp.h

type Factory = Callable[[], asyncio.Protocol]
type OnWait = Callable[[float], None]
"""Gets the seconds for which some new connection has waited until it was accepted."""


def waited_s(sock: socket.socket | None) -> float:
    """Return for how long a connection that was just accepted has waited at least, or 0 if the kernel does not say."""
    if sock is None:  # a transport need not have one
        return 0.0
    try:
        quiet_ms: int = _QUIET_MS.unpack(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _QUIET_MS.size))[0]
    except OSError, struct.error:
        return 0.0
    return quiet_ms / 1000


class TlsListener:
    """A listening socket whose TLS handshakes are limited. At the limit, a new one replaces the oldest.

    A server counts a connection only after its handshake, so those of the event loop's own listener could use up all
    files.
    """

    _handshakes: ClassVar[dict[asyncio.Task[None], socket.socket]] = {}  # of all listeners, oldest first

    def __init__(self, bound: socket.socket, factory: Factory, context: SSLContext, on_wait: OnWait) -> None:
        self.sockets: Final = (bound,)
        self._on_wait = on_wait
        self._factory, self._context, self._loop = factory, context, asyncio.get_running_loop()
        bound.setblocking(False)
        bound.listen(BACKLOG)
        self._resume()

    def close(self) -> None:
        """Stop accepting connections."""
        if self.sockets[0].fileno() >= 0:
            self._loop.remove_reader(self.sockets[0])
            self.sockets[0].close()

    def _resume(self) -> None:
        if self.sockets[0].fileno() >= 0:
            self._loop.add_reader(self.sockets[0], self._accept)

    def _accept(self) -> None:
        for _ in range(ACCEPTS_PER_ITERATION):
            try:
                sock, _ = self.sockets[0].accept()
            except BlockingIOError, ConnectionError:
                return
            except OSError:  # without a free file, the socket would stay readable
                self._loop.remove_reader(self.sockets[0])
                self._loop.call_later(RETRY_S, self._resume)
                return
            if resources.is_used_up(len(self._handshakes), limits.HTTP_HANDSHAKES_MAX, resources.HANDSHAKES_SHARE):
                with contextlib.suppress(OSError):
                    self._handshakes.pop(next(iter(self._handshakes))).shutdown(socket.SHUT_RDWR)
            task = self._loop.create_task(self._shake_hands(sock))
            self._handshakes[task] = sock
            task.add_done_callback(lambda done: self._handshakes.pop(done, None))
        self._on_wait(waited_s(sock))  # only now, when there may be a queue

    async def _shake_hands(self, sock: socket.socket) -> None:
        with contextlib.suppress(OSError):
            await self._loop.connect_accepted_socket(
                self._factory, sock, ssl=self._context, ssl_handshake_timeout=limits.HTTP_HANDSHAKE_S_MAX
            )


type Listener = asyncio.Server | TlsListener


async def listen(
    bound: socket.socket, factory: Factory, context: SSLContext | None, on_wait: OnWait = lambda seconds: None
) -> list[Listener]:
    """Accept connections on a bound socket, several in each iteration of the event loop.

    Since version 1.45, libuv (used by uvloop) accepts one connection per socket and loop iteration. An iteration of a
    busy node is long, and when another node fails, all of its clients connect at once. Without duplicates of the
    socket, the last of them would wait for as many iterations as there are clients.

    ``on_wait`` is called only with TLS. Without it, the protocol gets the connection at once, and can ask itself.
    """
    if context is not None:
        return [TlsListener(bound, factory, context, on_wait)]
    sockets = (bound, *(bound.dup() for _ in range(ACCEPTS_PER_ITERATION - 1)))
    return [await asyncio.get_running_loop().create_server(factory, sock=sock, backlog=BACKLOG) for sock in sockets]
