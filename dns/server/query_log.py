"""The query log: one line for each response to a query, up to a number of lines per second.

It wraps a worker's transports, so it sees the responses of every path, and is not in the way while it is off.
"""

import ipaddress
import logging
from collections.abc import Callable
from typing import Any, Final

from discovery.dns.protocol import codes, message, name, presentation
from discovery.dns.server.deferred import DeferredHandler, Send
from discovery.dns.server.edns_options import packed_address
from discovery.dns.transport.mmsg import Buffers
from discovery.dns.transport.tcp import MessageHandler
from discovery.dns.transport.udp import Server

logger: Final = logging.getLogger("discovery.dns.queries")
logger.setLevel(logging.INFO)  # the option asks for these lines, whatever `log.level` is

_WINDOW_S: Final = 1.0
_OPCODE_MASK: Final = 0x7800


class QueryLog:
    """The query log of one worker.

    Args:
        rate: the maximum number of queries to log per second.
        clock: returns monotonic seconds.
    """

    def __init__(self, rate: int, clock: Callable[[], float]) -> None:
        self._rate = rate
        self._clock = clock
        self._window_end = 0.0
        self._remaining = 0
        self._skipped = 0

    def admit(self, count: int) -> int:
        """Return how many of ``count`` responses to log. In each new second, first report how many were skipped."""
        if (now := self._clock()) >= self._window_end:
            if self._skipped:
                logger.info("DNS query log is over its rate limit", extra={"skipped": self._skipped})
            self._window_end, self._remaining, self._skipped = now + _WINDOW_S, self._rate, 0
        admitted = min(count, self._remaining)
        self._remaining -= admitted
        self._skipped += count - admitted
        return admitted

    def record(self, reply: bytes, host: str, idle_s: float | None) -> None:
        """Log a response if the rate allows. ``idle_s`` is ``None`` for UDP."""
        if self.admit(1):
            _write(reply, packed_address((host,)), "udp" if idle_s is None else "tcp")

    def around_stream(self, handler: MessageHandler) -> MessageHandler:
        """Return a handler for TCP, TLS and HTTPS that logs the responses of ``handler``."""

        def handle(packet: bytes, host: str, idle_s: float | None) -> bytes | None:
            reply = handler(packet, host, idle_s)
            if reply:
                self.record(reply, host, idle_s)
            return reply

        return handle


class LoggedServer:
    """A UDP server that logs the immediate responses of another."""

    def __init__(self, server: Server, query_log: QueryLog) -> None:
        self._server = server
        self._log = query_log

    def serve(self, batch: list[tuple[bytes, Any]]) -> list[tuple[bytes, Any]]:
        """Return the responses to a batch of datagrams, each with its destination."""
        replies = self._server.serve(batch)
        for reply, sender in replies[: self._log.admit(len(replies))]:
            _write(reply, packed_address(sender), "udp")
        return replies

    def serve_buffers(self, buffers: Buffers, count: int) -> int:
        """Like :meth:`serve`, for the buffers of one ``recvmmsg`` call. Return how many got no response."""
        dropped = self._server.serve_buffers(buffers, count)
        if admitted := self._log.admit(count - dropped):
            for index in [index for index in range(count) if buffers.lengths[index]][:admitted]:
                start = buffers.starts[index] - 2
                _write(buffers.memory[start : start + buffers.lengths[index]], buffers.client(index), "udp")
        return dropped


class LoggedHandler:
    """A deferred handler that logs the responses of another, except those that :class:`LoggedServer` sees."""

    def __init__(self, handler: DeferredHandler, query_log: QueryLog) -> None:
        self.responder = handler.responder
        self._handler = handler
        self._log = query_log

    def handle(self, packet: bytes, host: str, send: Send, idle_s: float | None) -> bytes | None:
        """See :meth:`discovery.dns.server.deferred.DeferredHandler.handle`."""

        def send_and_record(reply: bytes) -> None:
            send(reply)
            self._log.record(reply, host, idle_s)

        reply = self._handler.handle(packet, host, send_and_record, idle_s)
        if reply and idle_s is not None:
            self._log.record(reply, host, idle_s)
        return reply


def _write(reply: bytes, client: bytes, transport: str) -> None:
    """Log the question and the result of a response. One to an invalid or unusual message has no name and type."""
    _, flags, questions, answers, *_ = message.HEADER.unpack_from(reply)
    fields: dict[str, object] = {"client": str(ipaddress.ip_address(client)) if client else "", "transport": transport}
    if questions and not flags & _OPCODE_MASK:
        labels, end = name.read(reply, message.HEADER_BYTES)
        fields |= {"query": name.to_text(labels), "type": presentation.rtype(int.from_bytes(reply[end : end + 2]))}
    fields |= {"rcode": codes.RCODE_TEXT.get(flags & 0xF, flags & 0xF), "answers": answers}
    if flags & message.TC:
        fields["truncated"] = True
    logger.info("DNS query", extra=fields)
