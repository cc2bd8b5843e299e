"""Connections: aiohttp's HTTP/1.1 protocol with our limits, deadlines and error pages.

aiohttp's low-level ``web.Server`` is used without its ``Application``: our own route table is needed anyway (raw
paths), and a heartbeat costs a fifth less. What aiohttp would answer by itself (a bad request line, a defect) becomes
problem+json here. Slow clients: a head must be complete ``HTTP_HEADER_S_MAX`` after its first byte (or after the
connection was made), a body by ``HTTP_BODY_S_MAX``. When a client is at its connection limit, the unfinished or idle
one it has left waiting longest makes room, so that a flood of slow requests does not lock out the good ones behind the
same address. Who does not take an answer gets no further one and is cut off after ``HTTP_SEND_S_MAX``; all such answers
together are bounded.

Deadlines run on ``Server.clock``, which stops while the process is paused: a request that waits unread in the socket
is not late.
"""

from __future__ import annotations

import asyncio
import ipaddress
import itertools
import logging
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, Protocol

from aiohttp import StreamReader, web
from aiohttp.http import RawRequestMessage
from aiohttp.http_exceptions import LineTooLong
from aiohttp.web_protocol import RequestHandler, RequestPayloadError

from discovery import limits
from discovery.api.http.arrivals import READ_PREFIXES, Arrivals
from discovery.api.http.keepalive import Handler, Kept
from discovery.api.http.problem import BadRequest, HeadersTooLarge, RequestTimeout, internal_error
from discovery.api.http.raw_response import RawResponse
from discovery.errors import Overloaded, RegistryError
from discovery.raft.protocol.status import CertificateStatus

log: Final = logging.getLogger(__name__)

SWEEP_S: Final = 0.5


class ErrorRenderer(Protocol):
    """How the application shows an error: as the raw bytes of a response, after which the connection ends."""

    def raw_problem(self, error: RegistryError) -> bytes:
        """The error as the bytes of a whole answer with ``Connection: close``."""


class LongPoll(Protocol):
    """What a request waits for, or what is sent as it happens."""

    def close(self) -> None:
        """The client has gone."""


class Stream(Protocol):
    """What is sent as it happens, at the pace at which the client takes it."""

    def on_paused(self) -> None:
        """The connection takes no more."""

    def on_resumed(self) -> None:
        """It does again."""


def client_of(address: str) -> str:
    """Whom an address counts as: itself, an IPv6 address the /64 that its owner disposes of."""
    if ":" not in address:
        return address
    ip = ipaddress.IPv6Address(address.partition("%")[0])
    return str(ip.ipv4_mapped or ipaddress.IPv6Network((int(ip) >> 64 << 64, 64)))


class Connection(Kept):
    """One client connection."""

    __slots__ = ("_last_body", "long_poll", "head_bytes", "in_transfer", "local", "peer", "queued", "server", "stream")

    def __init__(self, server: Server, **settings: Any) -> None:
        super().__init__(server, **settings)
        self.server: Final = server
        self.peer = ""
        self.local = ""  # the IP address that the client connected to; still known after it disconnects
        self.head_bytes = 0
        self.queued = False  # its request is a read that waits for the budget
        self.in_transfer = False  # its response is counted by discovery.api.http.chunked
        self._last_body: StreamReader | None = None
        self.long_poll: LongPoll | None = None
        self.stream: Stream | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Take up work, then be counted (aiohttp's task must exist before a refusal may end it)."""
        super().connection_made(transport)
        name = transport.get_extra_info("peername")
        self.peer = client_of(name[0]) if isinstance(name, tuple) else ""
        name = transport.get_extra_info("sockname")
        self.local = name[0] if isinstance(name, tuple) else ""
        self.server.admit(self)

    def connection_lost(self, exc: BaseException | None) -> None:
        """Release the last request body, which refers back to this connection."""
        super().connection_lost(exc)
        self._last_body = None

    def data_received(self, data: bytes) -> None:
        """Parse ``data``, unless it belongs to a read that has to wait for a later turn."""
        if self.is_held() or (data.startswith(READ_PREFIXES) and self.transport is not None and self.is_idle()):
            self.server.arrivals.feed(self.parse, data)
        else:
            self.parse(data)

    def is_held(self) -> bool:
        """Return whether a read has arrived that is not parsed yet."""
        held = self.server.arrivals.held
        return bool(held) and self.parse in held

    def parse(self, data: bytes) -> None:
        """Feed the parser, and watch how long and how large a head grows."""
        if self.transport is None:
            return  # lingering
        super().data_received(data)
        if self._messages:
            self._track_body()
        waiter = self._waiter
        if self._messages or (waiter is not None and waiter.done()):
            if self.head_bytes or self in self.server.awaiting_head:
                self.head_bytes = 0
                self.server.awaiting_head.pop(self, None)
        elif waiter is not None:
            self.head_bytes += len(data)
            self.server.awaiting_head.setdefault(self, self.server.clock)
            if self.head_bytes > limits.HTTP_HEADER_BYTES_MAX:
                self.reject(HeadersTooLarge(f"a request head must be at most {limits.HTTP_HEADER_BYTES_MAX} bytes"))

    def _track_body(self) -> None:
        """Pass a parse error to the body that it interrupts. aiohttp would leave the handler waiting for more."""
        message, body = self._messages[-1]
        if isinstance(message, RawRequestMessage):
            self._last_body = body
        elif self._last_body is not None and not self._last_body.is_eof():
            self._last_body.set_exception(RequestPayloadError("invalid chunked encoding"))

    async def _handle_request(
        self, request: web.BaseRequest, start_time: float | None, request_handler: Handler
    ) -> tuple[web.StreamResponse, bool]:
        response, gone = await super()._handle_request(request, start_time, request_handler)
        if self._last_body is request.content:
            self._last_body = None
        if isinstance(request.content.exception(), RequestPayloadError):
            self._close_gracefully()
        return response, gone

    def pause_writing(self) -> None:
        """The client does not take his answer as fast as it was made."""
        super().pause_writing()
        if self.transport is None:
            return  # closing
        self.server.track_blocked(self)
        if self.stream is not None:
            self.stream.on_paused()

    def resume_writing(self) -> None:
        """The client has taken it."""
        super().resume_writing()
        self.server.untrack_blocked(self)
        if self.stream is not None:
            self.stream.on_resumed()

    def pause_requests(self) -> None:
        """Leave the client's next question where it is until :meth:`resume_requests`."""
        self._pause_transport_reading()

    def resume_requests(self) -> None:
        """Take it, unless aiohttp has a reason of its own not to."""
        if not (self._reading_paused or self._buffer_paused):
            self._resume_transport_reading()

    def is_idle(self) -> bool:
        """Whether no request is being answered."""
        return self._current_request is None and not self._messages and not self.is_held()

    def is_stalled(self) -> bool:
        """Return whether the client has stopped reading its response."""
        waiting = self.server.sending.get(self)
        return waiting is not None and self.server.clock - waiting[0] > limits.READ_STALL_S_MAX

    def end_soon(self) -> None:
        """The answer to the next request is the last one."""
        self._request_factory = self.server.last_request

    def reject(self, error: RegistryError) -> None:
        """Say why, and close."""
        if self.transport is not None:
            self.transport.write(self.server.errors.raw_problem(error))
        self._close_gracefully()

    def _close_gracefully(self) -> None:
        """Stop sending, and discard input until the client closes (RFC 9112 section 9.6).

        Closing a socket with unread input resets the connection, and the client may lose the response.
        """
        transport, self.transport = self.transport, None
        self.drop()
        if transport is None or transport.is_closing():
            return
        if transport.can_write_eof():
            transport.resume_reading()
            transport.write_eof()
        else:
            transport.close()  # TLS waits for the client's close_notify
        self.server.linger(self, transport)

    def drop(self) -> None:
        """Close, and be forgotten at once (the loop reports a lost connection only later)."""
        if self in self.server.sending and self.transport is not None:
            self.transport.abort()  # a mere close would keep what the client does not take
        self.server.unregister(self)
        self.force_close()

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Show errors of aiohttp itself as problem+json; the connection closes, as what follows cannot be trusted."""
        if request.writer.output_size > 0:
            raise ConnectionError("an answer was begun already, it can only be cut off")
        self.reject(_error_of(status, exc, message))
        if exc is not None:
            exc.__traceback__ = None  # the parser's frame refers to this error and to the connection
        return RawResponse()  # already written; aiohttp would report an exception raised here as a second error


def _error_of(status: int, exc: BaseException | None, message: str | None) -> RegistryError:
    if isinstance(exc, LineTooLong):
        return HeadersTooLarge("the request line or a header is too long")
    if message is not None and message.startswith("Too many headers"):  # aiohttp has no class of its own for it
        return HeadersTooLarge(f"a request must have at most {limits.HTTP_HEADERS_MAX} headers")
    if 400 <= status < 500:
        first = (message or "the request is malformed").strip().splitlines()[0]
        return BadRequest(f"not an HTTP request that is accepted here: {first[:200]}")
    log.error("defect outside a handler: report it", exc_info=exc)
    return internal_error(exc if isinstance(exc, Exception) else RuntimeError())


class Server(web.Server):
    """The listening side: counts connections and ends the slow ones.

    Args:
        handler: answers one request.
        pages: shows errors.

    Attributes:
        clock: seconds, advanced by each sweep.
    """

    def __init__(self, handler: Handler, pages: ErrorRenderer) -> None:
        super().__init__(
            handler,
            access_log=None,
            keepalive_timeout=limits.HTTP_IDLE_S_MAX,
            lingering_time=limits.HTTP_LINGER_S_MAX,
            max_headers=limits.HTTP_HEADERS_MAX,
            auto_decompress=False,  # Content-Encoding is refused, so never decompressed
        )
        self.errors: Final = pages
        self.clock = 0.0
        self.arrivals: Final = Arrivals()
        self.awaiting_head: Final[dict[Connection, float]] = {}  # connections without a whole head, oldest first
        self.receiving: Final[dict[Connection, tuple[float, asyncio.Timeout]]] = {}  # bodies under way, oldest first
        self.lingering: Final[dict[Connection, tuple[float, asyncio.Transport]]] = {}  # rejected, oldest first
        self.sending: Final[dict[Connection, tuple[float, int]]] = {}  # since when, bytes that wait; oldest first
        self.sending_bytes = 0
        self.peers: Final[dict[str, dict[Connection, None]]] = {}
        self.connection_count = 0
        self.refused = 0
        self.certificate: Callable[[], CertificateStatus | None] = lambda: None
        """How it is with the one that clients are shown, if any; for ``/metrics``."""
        self._sweeper: asyncio.TimerHandle | None = None

    def __call__(self) -> Connection:
        """A protocol for a new connection."""
        return Connection(self, loop=self._loop, **self._kwargs)

    def admit(self, connection: Connection) -> None:
        """Count a new connection; at a limit make room for it, or refuse it."""
        if not self._make_space(connection.peer):
            self.refused += 1
            connection.reject(Overloaded("too many connections, and every one of them is busy"))
            return
        self.connection_count += 1
        self.peers.setdefault(connection.peer, {})[connection] = None
        self.awaiting_head[connection] = self.clock
        self._schedule_sweep()

    def _schedule_sweep(self) -> None:
        if self._sweeper is None:
            self._sweeper = self._loop.call_later(SWEEP_S, self._sweep)

    def expect_body(self, connection: Connection, deadline: asyncio.Timeout) -> None:
        """Expire ``deadline`` if the connection is still in ``receiving`` after ``HTTP_BODY_S_MAX``."""
        self.receiving[connection] = (self.clock, deadline)
        self._schedule_sweep()

    def linger(self, connection: Connection, transport: asyncio.Transport) -> None:
        """Abort the transport of a rejected connection unless its client closes it soon."""
        self.lingering[connection] = (self.clock, transport)
        if len(self.lingering) > limits.HTTP_LINGERING_MAX:
            self._stop_lingering(next(iter(self.lingering)))
        self._schedule_sweep()

    def _stop_lingering(self, connection: Connection) -> None:
        _, transport = self.lingering.pop(connection)
        transport.abort()

    async def shutdown(self, timeout: float | None = None) -> None:  # noqa: ASYNC109 -- aiohttp's signature
        """Close all connections, including the lingering ones."""
        await super().shutdown(timeout)
        for connection in list(self.lingering):
            self._stop_lingering(connection)

    def track_blocked(self, connection: Connection) -> None:
        """An answer waits for its client; when all that wait are too much, those that wait longest are cut off."""
        assert connection.transport is not None
        size = 0 if connection.in_transfer else connection.transport.get_write_buffer_size()
        self.sending[connection] = (self.clock, size)
        self.sending_bytes += size
        while self.sending_bytes > limits.HTTP_SENDING_BYTES_MAX:
            self.refused += 1
            next(one for one, (_, held) in self.sending.items() if held).drop()
        self._schedule_sweep()

    def untrack_blocked(self, connection: Connection) -> None:
        """An answer waits no longer."""
        _, size = self.sending.pop(connection, (0.0, 0))
        self.sending_bytes -= size

    def _make_space(self, peer: str) -> bool:
        """Whether one more connection of ``peer`` fits, after at most one waiting connection was closed for it."""
        mine = self.peers.get(peer, {})
        if peer and len(mine) >= limits.HTTP_CONNECTIONS_PER_CLIENT_MAX:
            return self._evict_one(mine)
        if self.connection_count >= limits.HTTP_CONNECTIONS_MAX:
            return self._evict_one(max(self.peers.values(), key=len))
        return True

    def _evict_one(self, candidates: dict[Connection, None]) -> bool:
        """Reject a queued read, else close the oldest with an incomplete head, then body, else an idle one."""
        if (reader := next((one for one in reversed(candidates) if one.queued or one.is_held()), None)) is not None:
            self.refused += 1
            reader.reject(Overloaded("too many connections are waiting for reads; retry later or use another node"))
            return True
        for unfinished in (self.awaiting_head, self.receiving):
            victim = next((one for one in candidates if one in unfinished), None)
            if victim is not None:
                break
        else:
            victim = next((one for one in candidates if one.is_idle()), None)
        if victim is None:
            return False
        self.refused += 1
        victim.drop()
        return True

    def start_draining(self) -> None:
        """Say with the next answer on each connection that it is the last one (RFC 9112 section 9.6).

        Who asks all the time has gone elsewhere then, before his connection is cut amid a request.
        """
        self.request_factory = self.last_request
        for mine in self.peers.values():
            for connection in mine:
                connection.end_soon()

    def last_request(self, message: RawRequestMessage, *more: Any) -> web.BaseRequest:
        """A request as if its client had said that it is the last one."""
        return self._make_request(message._replace(should_close=True), *more)

    def is_busy(self) -> bool:
        """Whether a request is being answered on any connection."""
        return any(not connection.is_idle() for mine in self.peers.values() for connection in mine)

    def connection_lost(self, handler: RequestHandler, exc: BaseException | None = None) -> None:
        """Count it off; what it waited for is given up."""
        super().connection_lost(handler, exc)
        assert isinstance(handler, Connection)
        self.unregister(handler)
        self.lingering.pop(handler, None)
        if handler.long_poll is not None:
            handler.long_poll.close()

    def unregister(self, connection: Connection) -> None:
        """Count a connection off; once is enough."""
        self.awaiting_head.pop(connection, None)
        self.receiving.pop(connection, None)
        self.arrivals.held.pop(connection.parse, None)
        self.untrack_blocked(connection)
        mine = self.peers.get(connection.peer)
        if mine is None or connection not in mine:
            return
        del mine[connection]
        self.connection_count -= 1
        if not mine:
            del self.peers[connection.peer]

    def _sweep(self) -> None:
        """Advance the clock and enforce the deadlines. Runs as long as any connection has one."""
        self._sweeper = None
        now = self.clock
        self.clock += SWEEP_S
        late = RequestTimeout(f"a request head must arrive within {limits.HTTP_HEADER_S_MAX:.0f} s")
        for connection in _before(self.awaiting_head.items(), now - limits.HTTP_HEADER_S_MAX):
            self.refused += 1
            connection.reject(late)
        for connection in _before(_starts(self.sending), now - limits.HTTP_SEND_S_MAX):
            self.refused += 1
            connection.drop()
        for connection in _before(_starts(self.receiving), now - limits.HTTP_BODY_S_MAX):
            _, deadline = self.receiving.pop(connection)
            if not deadline.expired():
                deadline.reschedule(self._loop.time())
        for connection in _before(_starts(self.lingering), now - limits.HTTP_LINGER_S_MAX):
            self._stop_lingering(connection)
        if self.awaiting_head or self.sending or self.receiving or self.lingering:
            self._schedule_sweep()


def _starts(table: Mapping[Connection, tuple[float, object]]) -> Iterable[tuple[Connection, float]]:
    return ((connection, since) for connection, (since, _) in table.items())


def _before(connections: Iterable[tuple[Connection, float]], moment: float) -> list[Connection]:
    """Those that wait since before ``moment``; the oldest come first."""
    return [connection for connection, _ in itertools.takewhile(lambda one: one[1] <= moment, connections)]
