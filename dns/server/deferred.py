"""Deferred responses: those to messages that the responder cannot answer at once.

The transports pass such a message along a chain of handlers: signed updates, queries that wait for an index or
for a service address, and forwarded queries.
"""

import contextlib
import socket
from collections import deque
from collections.abc import Callable
from typing import Any, Final, NamedTuple, Protocol

from discovery.dns.protocol import codes
from discovery.dns.server.feed_client import SLICE_S
from discovery.dns.server.responder import Responder, WaitingQuery
from discovery.dns.transport.mmsg import Buffers, decode_sender
from discovery.dns.transport.tcp import ReplyChannel
from discovery.dns.zone import build

Send = Callable[[bytes], None]
WAITING_MAX: Final = 4096  # queries that wait for an index
WAIT_S_MAX: Final = 10.0  # clients have given up by then
HELD_RETRY_S: Final = 0.02


class DeferredHandler(Protocol):
    """A handler for messages to which the responder returns no response."""

    responder: Responder

    def handle(self, packet: bytes, host: str, send: Send, idle_s: float | None) -> bytes | None:
        """Return the response, ``b""`` if it will be passed to ``send``, or ``None`` if there is none."""


def handle_stream_message(handler: DeferredHandler, message: bytes, channel: ReplyChannel) -> bool:
    """Pass a message from a connection to ``handler`` and queue the response. Return false if there is none."""
    reply = handler.handle(message, channel.client, channel.send_deferred, channel.idle_s)
    if reply is None:
        return False
    handler.responder.dropped -= 1  # the responder counted the message as dropped when it returned no response
    if reply:
        channel.queue_deferred(reply)
    return True


class DeferringServer:
    """A :class:`discovery.dns.transport.udp.Server` that tries the responder first, then a deferred handler.

    Args:
        only_postponed: whether the handler takes nothing but postponed queries. Dropping a flood then costs no more.
    """

    def __init__(self, handler: DeferredHandler, *, only_postponed: bool = False) -> None:
        self._only_postponed = only_postponed
        self.sock: socket.socket | None = None  # set by the worker after it creates the socket
        self._handler = handler
        self._responder = handler.responder

    def serve(self, batch: list[tuple[bytes, Any]]) -> list[tuple[bytes, Any]]:
        """Return the responses that are available now. Deferred ones are sent later."""
        replies = []
        for packet, sender in batch:
            immediate = self._responder.serve(((packet, sender),))
            reply = immediate[0][0] if immediate else self._defer(packet, sender)
            if reply:
                replies.append((reply, sender))
        return replies

    def serve_buffers(self, buffers: Buffers, count: int) -> int:
        """Like :meth:`serve`, for the buffers of one ``recvmmsg`` call. Return how many got no response."""
        dropped = self._responder.serve_buffers(buffers, count)
        if not dropped or (self._only_postponed and not self._responder.postponed):
            return dropped
        for index in range(count):
            if buffers.lengths[index] or buffers.is_truncated(index):
                continue
            start = buffers.starts[index]
            packet = buffers.memory[start - 2 : start - 2 + buffers.sizes[index]]
            reply = self._defer(packet, decode_sender(*buffers.sender(index)))
            if reply:
                buffers.memory[start - 2 : start - 2 + len(reply)] = reply
                buffers.lengths[index] = len(reply)
                dropped -= 1
        return dropped

    def _defer(self, packet: bytes, sender: Any) -> bytes | None:
        address = sender if isinstance(sender[0], str) else sender[1]
        reply = self._handler.handle(packet, address[0], lambda late: self._send(late, sender), None)
        if reply is not None:
            self._responder.dropped -= 1  # the responder counted it as dropped when it returned no response
        return reply

    def _send(self, reply: bytes, sender: Any) -> None:
        """Send a response outside a batch. On a wildcard socket, send it from the address that received the query."""
        if self.sock is None or self.sock.fileno() < 0:
            return
        with contextlib.suppress(OSError):  # UDP is unreliable anyway
            if isinstance(sender[0], str):
                self.sock.sendto(reply, sender)
            else:
                self.sock.sendmsg([reply], sender[0], 0, sender[1])


class _Waiting(NamedTuple):
    packet: bytes
    host: str
    send: Send
    idle_s: float | None
    deadline: float


class IndexWaiter:
    """A deferred handler that builds indexes in time slices, and responds in order to the queries that need them.

    It also repeats the queries whose response is provisional, which none is for long.

    Args:
        responder: from now on it postpones a query instead of building a large index during it.
        fallback: handles the other messages to which the responder returns no response.
        clock: returns monotonic seconds.
    """

    def __init__(self, responder: Responder, fallback: DeferredHandler | None, clock: Callable[[], float]) -> None:
        self.responder = responder
        self._fallback = fallback
        self._clock = clock
        self._waiting: deque[_Waiting] = deque()
        self._build = build.DONE  # what the first query waits for
        self._retry_at = 0.0  # for the waiting queries
        responder.may_postpone = True

    @property
    def pending(self) -> bool:
        """Whether a query is waiting."""
        return bool(self._waiting)

    def handle(self, packet: bytes, host: str, send: Send, idle_s: float | None) -> bytes | None:
        """See :meth:`DeferredHandler.handle`."""
        if packet[2:] not in self.responder.postponed:
            return None if self._fallback is None else self._fallback.handle(packet, host, send, idle_s)
        if self.responder.postponed[packet[2:]] is build.SERVICE_ADDRESS:
            self.responder.waiting_queries.append(WaitingQuery(packet, host, send, idle_s))
            return b""
        if len(self._waiting) >= WAITING_MAX:  # a UDP client repeats a dropped query, but may give up after SERVFAIL
            return None if idle_s is None else self.responder.error_response(packet, codes.SERVFAIL, idle_s)
        self._waiting.append(_Waiting(packet, host, send, idle_s, self._clock() + WAIT_S_MAX))
        return b""

    def work(self, slice_s: float = SLICE_S) -> None:
        """Build indexes and respond for about ``slice_s`` seconds. Call it in every iteration of the event loop."""
        if self.responder.waiting_queries and self._clock() >= self._retry_at:
            self._repeat_waiting()
        self.responder.postponed.clear()
        if not self._waiting:
            return
        end = self._clock() + slice_s
        while self._waiting:
            self._build.step()
            if self._build.is_done or self._clock() >= self._waiting[0].deadline:
                self._repeat_first()
            if self._clock() >= end:
                break

    def _repeat_waiting(self) -> None:
        responder = self.responder
        waiting, responder.waiting_queries = responder.waiting_queries, []
        for packet, host, send, idle_s in waiting:
            responder.postponed.clear()
            reply = responder.handle_message(packet, host, idle_s)
            if reply is None:
                responder.dropped -= 1  # the responder counted it as dropped when it returned no response
                reply = self.handle(packet, host, send, idle_s)
            if reply != b"":
                send(reply or responder.error_response(packet, codes.SERVFAIL, idle_s))
        self._retry_at = self._clock() + HELD_RETRY_S

    def _repeat_first(self) -> None:
        """Respond to the first query, or find the index that it needs next."""
        packet, host, send, idle_s, deadline = self._waiting[0]
        responder = self.responder
        responder.postponed.clear()
        reply = responder.handle_message(packet, host, idle_s)
        self._build = responder.postponed.get(packet[2:], build.DONE)
        if reply is None:
            responder.dropped -= 1  # the responder counted it as dropped when it returned no response
            if self._build.is_done:
                reply = self.handle(packet, host, send, idle_s)
            elif self._clock() < deadline:
                return
        self._waiting.popleft()
        self._build = build.DONE
        if reply != b"":
            send(reply or responder.error_response(packet, codes.SERVFAIL, idle_s))
