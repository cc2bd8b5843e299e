"""The HTTP server: aiohttp's HTTP/1.1 protocol with connection limits, timeouts and problem+json errors.

It uses aiohttp's low-level ``web.Server`` without an ``Application``: raw paths need our own router anyway, and a
heartbeat costs a fifth less. It reads one private name of aiohttp (``docs/decisions/001-dependencies.md``).

- A request head must be complete ``HTTP_HEADER_S_MAX`` after its first byte, or after the connection was opened. A body
  must be complete within ``HTTP_BODY_S_MAX``.
- At a connection limit, a new connection replaces a queued, incomplete or idle one. A flood of slow requests therefore
  cannot lock out other clients behind the same address.
- A client that does not read its response gets no further one and is disconnected after ``HTTP_SEND_S_MAX``. The total
  size of unread responses is limited too.
- Small responses are written in the next iteration of the event loop, one after the other. Under load, that takes
  less CPU time than alternating between handlers and system calls.

Timeouts use ``Server.clock``, which stops while the process is paused: a request that waits unread in the socket is not
late.
"""

import asyncio
import ipaddress
import itertools
import logging
import select
from collections.abc import Awaitable, Callable, Iterable, Mapping
from socket import socket
from ssl import SSLContext
from typing import Any, Final, Literal, Protocol

from aiohttp import StreamReader, hdrs, web
from aiohttp.http import RawRequestMessage
from aiohttp.http_exceptions import LineTooLong

from discovery.api.http import listeners
from discovery.api.http.arrivals import READ_PREFIXES, Arrivals
from discovery.api.http.content_type import ContentTypeFilter
from discovery.api.http.problem import BadRequest, HeadersTooLarge, RequestTimeout, internal_error
from discovery.api.http.raw_response import RawResponse
from discovery.base import limits
from discovery.base.errors import Overloaded, RegistryError
from discovery.base.system import resources
from discovery.cluster.raft.protocol.status import CertificateStatus

logger: Final = logging.getLogger(__name__)

SWEEP_S: Final = 0.5  # interval between timeout checks
WAIT_SAMPLE: Final = 16  # one in so many new connections is asked how long it has waited
DEFERRED_BYTES_MAX: Final = 8192  # the time to write a larger response must count against the read budget

Handler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]

_COMMON_METHODS: Final = (b"PUT /", b"GET /", b"POST /", b"DELETE /")
_KEEP_ALIVE: Final = RawResponse()
_feed_parser: Final = web.RequestHandler.data_received


class LongPoll(Protocol):
    """A blocking query or watch that must stop when its connection closes."""

    def close(self) -> None:
        """Stop waiting for changes."""


class Stream(Protocol):
    """A streamed response that follows the flow control of its connection."""

    def on_paused(self) -> None:
        """Stop writing: the send buffer is full."""

    def on_resumed(self) -> None:
        """Continue writing: the send buffer has drained."""


def client_of(address: str) -> str:
    """Return the client that limits apply to: an IPv4 address, or the /64 of an IPv6 address."""
    if ":" not in address:
        return address
    ip = ipaddress.IPv6Address(address.partition("%")[0])
    return str(ip.ipv4_mapped or ipaddress.IPv6Network((int(ip) >> 64 << 64, 64)))


class Connection(web.RequestHandler):
    """One client connection.

    aiohttp does not expose the state of its parser. The connection derives it from two calls: the request factory runs
    when a head is complete, and ``finish_response`` when the handler has returned. Each request passes through these
    phases: ``head`` (waiting for it), optionally ``parsed`` (about to start), ``handler`` and ``response``.

    Attributes:
        peer: the client, see :func:`client_of`.
        allowance: multiplies the limits per client. All programs of this host share one address, so it gets more.
        local: the IP address that the client connected to; still known after it disconnects.
        queued: its request is a read that waits for the read budget.
        in_transfer: its response is counted by :mod:`discovery.api.http.chunked`.
    """

    __slots__ = (
        "_filter",
        "_head_bytes",
        "_is_body_paused",
        "_pending_checks",
        "_phase",
        "_requests_paused",
        "_unsent",
        "allowance",
        "in_transfer",
        "local",
        "long_poll",
        "peer",
        "queued",
        "server",
        "stream",
    )

    def __init__(self, server: Server) -> None:
        super().__init__(
            server,
            loop=server.loop,
            access_log=None,  # type: ignore[arg-type]  # documented, but missing from the annotation
            keepalive_timeout=limits.HTTP_IDLE_S_MAX,
            lingering_time=limits.HTTP_LINGER_S_MAX,
            max_headers=limits.HTTP_HEADERS_MAX,
            auto_decompress=False,  # requests with Content-Encoding are rejected
        )
        self.server: Final = server
        self.peer = ""
        self.allowance = 1
        self.local = ""
        self.queued = False
        self.in_transfer = False
        self.long_poll: LongPoll | None = None
        self.stream: Stream | None = None
        self._phase: Literal["head", "parsed", "handler", "response"] = "head"
        self._head_bytes = 0  # received since the last response, until the next request starts
        self._pending_checks = 0
        self._filter: Final = ContentTypeFilter()
        self._requests_paused = False
        self._is_body_paused = False
        self._unsent: RawResponse | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start aiohttp's task first, because it must exist before a rejection can end it."""
        super().connection_made(transport)
        name = transport.get_extra_info("peername")
        source = name[0] if isinstance(name, tuple) else "127.0.0.1"  # a Unix socket
        self.peer = client_of(source)
        name = transport.get_extra_info("sockname")
        self.local = name[0] if isinstance(name, tuple) else source
        self.allowance = limits.OWN_HOST_FACTOR if source in (self.local, "127.0.0.1") else 1
        self.server.admit(self)

    def connection_lost(self, exc: BaseException | None) -> None:
        """Unregister, end any long poll, and release the parse errors that will never be answered."""
        self.server.unregister(self)
        self.server.lingering.pop(self, None)
        if self.long_poll is not None:
            self.long_poll.close()
        super().connection_lost(exc)
        for message, _ in self._messages:  # aiohttp queues an error for each invalid packet during a request
            if not isinstance(message, RawRequestMessage):
                message.exc.__traceback__ = None  # the parser's frame refers to this error, the packet and self

    def eof_received(self) -> None:
        """Respond to a client that has only closed its sending side, before the transport closes."""
        self._flush()

    def is_abandoned(self) -> bool:
        """Return whether the client has closed the connection, even if the event loop has not read that yet."""
        if self.transport is None or self.transport.is_closing():
            return True
        poller = select.poll()
        poller.register(self.transport.get_extra_info("socket").fileno(), select.POLLRDHUP)
        return bool(poller.poll(0))

    # Requests

    def data_received(self, data: bytes) -> None:
        """Parse ``data``, unless it belongs to a read that has to wait for a later loop iteration."""
        arrivals = self.server.arrivals
        if not data:  # aiohttp resumes its paused parser
            _feed_parser(self, data)
        elif (arrivals.unparsed and self.parse in arrivals.unparsed) or (
            data.startswith(READ_PREFIXES) and self.transport is not None and self._awaits_request()
        ):
            arrivals.feed(self.parse, data)
        else:
            self.parse(data)

    def has_unparsed_request(self) -> bool:
        """Return whether a read request is buffered, to be parsed in a later loop iteration."""
        held = self.server.arrivals.unparsed
        return bool(held) and self.parse in held

    def parse(self, data: bytes) -> None:
        """Feed the parser, and track the head that ``data`` belongs to."""
        if self.transport is None:
            return  # lingering
        _feed_parser(self, self._filter.feed(data))
        if self._phase == "head" or self._phase == "parsed":
            self._head_bytes += len(data)
            if data.startswith(_COMMON_METHODS) and data.find(b"\r\n\r\n") > 0:  # certainly a request or a parse error
                self._phase = "parsed"
            else:
                self._pending_checks += 1
                self.server.loop.call_soon(self._check_head)  # runs after aiohttp's task, if the parser woke it

    def _check_head(self) -> None:
        """Apply the time and size limits to a head that is still incomplete."""
        self._pending_checks -= 1
        if self.is_starting() or not self._head_bytes or self.transport is None:
            return
        self.server.expect_head(self)
        if self._head_bytes > limits.HTTP_HEADER_BYTES_MAX:
            self.reject(HeadersTooLarge(f"the request headers must be at most {limits.HTTP_HEADER_BYTES_MAX} bytes"))

    def start_request(self) -> None:
        """Record that a head is complete and its handler is about to run."""
        if self._unsent is not None:  # the client pipelines its requests
            self._flush()
        self._phase = "handler"
        self.server.awaiting_head.pop(self, None)
        self._head_bytes = 0

    def pause_reading(self) -> None:
        """Stop reading a body whose buffer is full."""
        self._is_body_paused = True
        super().pause_reading()

    def resume_reading(self, resume_parser: bool = True) -> None:
        """Continue a paused body. aiohttp calls this twice for every body, and would run its parser again."""
        if self._is_body_paused:
            self._is_body_paused = not resume_parser
            super().resume_reading(resume_parser)

    def pause_requests(self) -> None:
        """Stop reading from the socket until :meth:`resume_requests`."""
        if self.transport is not None and self.transport.is_reading():
            self._requests_paused = True
            self.transport.pause_reading()

    def resume_requests(self) -> None:
        """Undo :meth:`pause_requests`. A socket that aiohttp had already paused stays paused."""
        if self._requests_paused and self.transport is not None and not self.transport.is_closing():
            self.transport.resume_reading()
        self._requests_paused = False

    def is_starting(self) -> bool:
        """Return whether data has just arrived that may start a request in the next loop iteration."""
        return self._phase == "parsed" or self._pending_checks > 0

    def is_idle(self) -> bool:
        """Return whether no handler is running or about to run."""
        return self._awaits_request() and not self.has_unparsed_request()

    def _awaits_request(self) -> bool:
        return self._phase in ("head", "response") and not self._pending_checks

    # Responses

    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        """Send the response. Return a response for aiohttp's keep-alive decision, and whether the client is gone."""
        if self.server.is_draining and request.keep_alive:  # it arrived earlier, like a blocking query
            resp = _as_last_response(resp)
        if not request.content.is_eof():
            resp.force_close()  # the rest of the body must not be taken for the next request
        elif type(resp) is RawResponse and resp.keep_alive and hdrs.UPGRADE not in request.headers:
            self._phase = "head"  # after a declined upgrade, aiohttp has to restart its parser
            if not 0 < len(resp.data) <= DEFERRED_BYTES_MAX:
                return _KEEP_ALIVE, not resp.send(self.transport)
            self._unsent = resp
            self.server.flush_soon(self._flush)
            return _KEEP_ALIVE, self.transport is None or self.transport.is_closing()
        self._phase = "response"
        response, disconnected = await super().finish_response(request, resp, start_time)
        if response.keep_alive:
            self._phase = "head"
            return _KEEP_ALIVE, disconnected  # aiohttp would keep the real response in memory until the next one
        if (error := request.content.exception()) is not None:
            error.__traceback__ = None  # its frames refer to the body, which refers to this error and the connection
            if isinstance(error, web.RequestPayloadError):
                self._close_gracefully()
        return response, disconnected

    def _flush(self) -> None:
        """Write the deferred response, if any. This must precede any other write, and closing."""
        response, self._unsent = self._unsent, None
        if response is not None:
            response.send(self.transport)

    def pause_writing(self) -> None:
        """Start the send timeout: the client reads more slowly than the response is written."""
        super().pause_writing()
        if self.transport is None:
            return  # closing
        self.server.track_blocked(self)
        if self.stream is not None:
            self.stream.on_paused()

    def resume_writing(self) -> None:
        """Stop the send timeout."""
        super().resume_writing()
        self.server.untrack_blocked(self)
        if self.stream is not None:
            self.stream.on_resumed()

    def is_stalled(self) -> bool:
        """Return whether the client has stopped reading its response."""
        entry = self.server.sending.get(self)
        return entry is not None and self.server.clock - entry[0] > limits.READ_STALL_S_MAX

    # Errors and closing

    def reject(self, error: RegistryError) -> None:
        """Send an error response and close."""
        self._flush()
        if self.transport is not None:
            self.transport.write(self.server.raw_problem(error))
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
        """Close and unregister at once. The event loop reports the lost connection only later."""
        if self in self.server.sending and self.transport is not None:
            self.transport.abort()  # close() would keep the unsent data in memory
        self.server.unregister(self)
        self.force_close()

    def force_close(self) -> None:
        """Close after the deferred response, if any."""
        self._flush()
        super().force_close()

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Send one of aiohttp's own errors as problem+json, and close: further input cannot be trusted."""
        if request.writer.output_size > 0:
            raise ConnectionError("cannot send an error after the response has started")
        self.reject(_error_of(status, exc, message))
        if exc is not None:
            exc.__traceback__ = None  # the parser's frame refers to this error and to the connection
        return RawResponse()  # already written; aiohttp would report an exception raised here as a second error


def connection_of(request: web.BaseRequest) -> Connection:
    """Return the connection on which a request arrived."""
    connection = request.protocol
    assert isinstance(connection, Connection)
    return connection


def _error_of(status: int, exc: BaseException | None, message: str | None) -> RegistryError:
    if isinstance(exc, LineTooLong):
        return HeadersTooLarge("the request line or a header is too long")
    if message is not None and message.startswith("Too many headers"):  # aiohttp has no exception class for this
        return HeadersTooLarge(f"a request must have at most {limits.HTTP_HEADERS_MAX} headers")
    if 400 <= status < 500:
        first_line = (message or "cannot parse it").strip().splitlines()[0].rstrip(":")
        return BadRequest(f"invalid HTTP request: {first_line[:200]}")
    logger.error("internal error in the HTTP server; please report it", exc_info=exc)
    return internal_error(exc if isinstance(exc, Exception) else RuntimeError())


def _as_last_response(response: web.StreamResponse) -> web.StreamResponse:
    """Return a response with ``Connection: close``, unless its head was already sent."""
    if isinstance(response, RawResponse):
        if not response.data:
            return response
        response = RawResponse(response.data.replace(b"\r\n", b"\r\nConnection: close\r\n", 1), response.status)
    elif response.prepared:
        return response
    response.force_close()
    return response


class _LastRequest(web.BaseRequest):
    """A request that is treated as if it had ``Connection: close``."""

    @property
    def keep_alive(self) -> bool:
        """False, whatever the client sent."""
        return False


class Server(web.Server):
    """The protocol factory, which counts connections and enforces their limits and timeouts.

    Args:
        handler: handles one request.
        app: formats errors.

    Attributes:
        clock: seconds, advanced by each sweep.
        awaiting_head: connections without a complete request head, and since when.
        receiving: connections with an incomplete body: since when, and the timeout to expire.
        lingering: rejected connections whose client has not closed yet: since when, and their transport.
        sending: connections with a full send buffer: since when, and the buffered bytes. These four tables are ordered
            oldest first.
        peers: connections by client.
        refused: connections rejected or closed because of a limit or timeout.
        certificate: returns the status of the server certificate, if any, for ``/metrics``.
        on_wait: learns how long new connections wait, from a sample of them.
        on_shutdown: called after the last connection has closed.
    """

    def __init__(self, handler: Handler, raw_problem: Callable[[RegistryError], bytes], app: object) -> None:
        super().__init__(handler, request_factory=self._new_request)
        self.loop: Final = asyncio.get_running_loop()
        self.raw_problem: Final = raw_problem  # renders an error as a complete response with `Connection: close`
        self.app: Final = app
        self.clock = 0.0
        self.arrivals: Final = Arrivals()
        self.awaiting_head: Final[dict[Connection, float]] = {}
        self.receiving: Final[dict[Connection, tuple[float, asyncio.Timeout]]] = {}
        self.lingering: Final[dict[Connection, tuple[float, asyncio.Transport]]] = {}
        self.sending: Final[dict[Connection, tuple[float, int]]] = {}
        self.sending_bytes = 0
        self.peers: Final[dict[str, dict[Connection, None]]] = {}
        self.connection_count = 0
        self.refused = 0
        self.certificate: Callable[[], CertificateStatus | None] = lambda: None
        self.on_wait: listeners.OnWait = lambda seconds: None
        self._admitted = 0
        self.on_shutdown: Final[list[Callable[[], Awaitable[None]]]] = []
        self.is_draining = False
        self._flushes: list[Callable[[], None]] = []
        self._sweeper: asyncio.TimerHandle | None = None

    def __call__(self) -> Connection:
        """Return the protocol for a new connection."""
        return Connection(self)

    def _new_request(
        self, message: Any, body: StreamReader, connection: Any, writer: Any, task: asyncio.Task[None]
    ) -> web.BaseRequest:
        request_class = _LastRequest if self.is_draining else web.BaseRequest
        request = request_class(message, body, connection, writer, task, self.loop)
        connection.start_request()
        return request

    def flush_soon(self, flush: Callable[[], None]) -> None:
        """Call ``flush`` in the next loop iteration at the latest. All connections share one callback."""
        if not self._flushes:
            self.loop.call_soon(self._flush_all)
        self._flushes.append(flush)

    def _flush_all(self) -> None:
        flushes = self._flushes
        self._flushes = []
        for flush in flushes:
            try:
                flush()
            except Exception:  # the other clients must still get their responses
                logger.exception("internal error in the HTTP server; please report it")

    # Connection limits

    def admit(self, connection: Connection) -> None:
        """Register a new connection. At a limit, close another one for it, or reject it."""
        if not self._make_space(connection):
            self.refused += 1
            connection.reject(Overloaded("too many connections, and all are busy; retry later or use another node"))
            return
        self.connection_count += 1
        self.peers.setdefault(connection.peer, {})[connection] = None
        self.expect_head(connection)
        self._admitted += 1
        if self._admitted % WAIT_SAMPLE == 0 and connection.transport is not None:
            self.on_wait(listeners.waited_s(connection.transport.get_extra_info("socket")))

    def _make_space(self, connection: Connection) -> bool:
        """Return whether a new connection fits, after closing at most one other."""
        own = self.peers.get(connection.peer, {})
        if connection.peer and len(own) >= limits.HTTP_CONNECTIONS_PER_CLIENT_MAX * connection.allowance:
            return self._evict_one(own)
        if resources.is_used_up(self.connection_count, limits.HTTP_CONNECTIONS_MAX, resources.HTTP_SHARE):
            return self._evict_one(max(self.peers.values(), key=len, default=own))
        return True

    def _evict_one(self, candidates: dict[Connection, None]) -> bool:
        """Close one of the connections to make space, and return whether there was one to close.

        The order of preference is: the newest queued read, then the oldest connection with an incomplete head, then
        with an incomplete body, then an idle one.
        """
        if (
            reader := next((c for c in reversed(candidates) if c.queued or c.has_unparsed_request()), None)
        ) is not None:
            self.refused += 1
            reader.reject(Overloaded("too many connections are waiting for reads; retry later or use another node"))
            return True
        victims = itertools.chain(
            (c for c in candidates if c in self.awaiting_head and not c.is_starting()),
            (c for c in candidates if c in self.receiving),
            (c for c in candidates if c.is_idle()),
        )
        victim = next(victims, None)
        if victim is None:
            return False
        self.refused += 1
        victim.drop()
        return True

    def unregister(self, connection: Connection) -> None:
        """Stop counting a connection. Idempotent."""
        self.awaiting_head.pop(connection, None)
        self.receiving.pop(connection, None)
        self.arrivals.unparsed.pop(connection.parse, None)
        self.untrack_blocked(connection)
        own = self.peers.get(connection.peer)
        if own is None or connection not in own:
            return
        del own[connection]
        self.connection_count -= 1
        if not own:
            del self.peers[connection.peer]

    # Timeouts

    def expect_head(self, connection: Connection) -> None:
        """Start the timeout for a request head, unless it is already running."""
        self.awaiting_head.setdefault(connection, self.clock)
        self._schedule_sweep()

    def expect_body(self, connection: Connection, deadline: asyncio.Timeout) -> None:
        """Expire ``deadline`` if the connection is still in ``receiving`` after ``HTTP_BODY_S_MAX``."""
        self.receiving[connection] = (self.clock, deadline)
        self._schedule_sweep()

    def track_blocked(self, connection: Connection) -> None:
        """Count a full send buffer. If all of them together exceed the limit, close the oldest connections."""
        assert connection.transport is not None
        size = 0 if connection.in_transfer else connection.transport.get_write_buffer_size()
        self.sending[connection] = (self.clock, size)
        self.sending_bytes += size
        while self.sending_bytes > limits.HTTP_SENDING_BYTES_MAX:
            self.refused += 1
            next(blocked for blocked, (_, buffered) in self.sending.items() if buffered).drop()
        self._schedule_sweep()

    def untrack_blocked(self, connection: Connection) -> None:
        """Stop counting the send buffer of a connection."""
        _, size = self.sending.pop(connection, (0.0, 0))
        self.sending_bytes -= size

    def linger(self, connection: Connection, transport: asyncio.Transport) -> None:
        """Abort the transport of a rejected connection unless its client closes it soon."""
        self.lingering[connection] = (self.clock, transport)
        if len(self.lingering) > resources.share(limits.HTTP_LINGERING_MAX, resources.LINGERING_SHARE):
            self._stop_lingering(next(iter(self.lingering)))
        self._schedule_sweep()

    def _stop_lingering(self, connection: Connection) -> None:
        _, transport = self.lingering.pop(connection)
        transport.abort()

    def _schedule_sweep(self) -> None:
        if self._sweeper is None:
            self._sweeper = self.loop.call_later(SWEEP_S, self._sweep)

    def _sweep(self) -> None:
        """Advance the clock and enforce the timeouts. Runs as long as any connection has one."""
        self._sweeper = None
        now = self.clock
        self.clock += SWEEP_S
        timeout = RequestTimeout(f"the request headers must arrive within {limits.HTTP_HEADER_S_MAX:.0f} s")
        for connection in _started_by(self.awaiting_head.items(), now - limits.HTTP_HEADER_S_MAX):
            if not connection.has_unparsed_request():  # its request has arrived, and waits for this server
                self.refused += 1
                connection.reject(timeout)
        for connection in _started_by(_starts(self.sending), now - limits.HTTP_SEND_S_MAX):
            self.refused += 1
            connection.drop()
        for connection in _started_by(_starts(self.receiving), now - limits.HTTP_BODY_S_MAX):
            _, deadline = self.receiving.pop(connection)
            if not deadline.expired():
                deadline.reschedule(self.loop.time())
        for connection in _started_by(_starts(self.lingering), now - limits.HTTP_LINGER_S_MAX):
            self._stop_lingering(connection)
        if self.awaiting_head or self.sending or self.receiving or self.lingering:
            self._schedule_sweep()

    # Shutdown

    def start_draining(self) -> None:
        """Send the next response on each connection with ``Connection: close`` (RFC 9112 section 9.6).

        Busy clients then move to another node before shutdown closes their connection in the middle of a request.
        """
        self.is_draining = True

    def pre_shutdown(self) -> None:
        """Let aiohttp close each connection after its current request. It would not wait for a deferred response."""
        self.start_draining()
        super().pre_shutdown()

    def is_busy(self) -> bool:
        """Return whether any connection is handling a request."""
        return any(not connection.is_idle() for own in self.peers.values() for connection in own)

    async def shutdown(self, timeout: float | None = None) -> None:  # noqa: ASYNC109 -- aiohttp's signature
        """Close all connections, including the lingering ones."""
        await super().shutdown(timeout)
        for connection in list(self.lingering):
            self._stop_lingering(connection)
        for close in self.on_shutdown:
            await close()


def _starts(table: Mapping[Connection, tuple[float, object]]) -> Iterable[tuple[Connection, float]]:
    return ((connection, since) for connection, (since, _) in table.items())


def _started_by(connections: Iterable[tuple[Connection, float]], cutoff: float) -> list[Connection]:
    """Return the connections whose timeout started by ``cutoff``. They must be ordered oldest first."""
    return [connection for connection, _ in itertools.takewhile(lambda entry: entry[1] <= cutoff, connections)]


class Runner(web.ServerRunner):
    """The listening sockets of a :class:`Server`."""

    async def listen(self, bound: socket, ssl_context: SSLContext | None) -> None:
        """Accept connections on ``bound``."""
        assert self.server is not None
        server = self.server
        assert isinstance(server, Server)
        for listener in await listeners.listen(bound, server, ssl_context, server.on_wait):
            await _Site(self, listener).start()

    @property
    def addresses(self) -> list[Any]:
        """The local address of each listening socket."""
        sites = [site for site in self.sites if isinstance(site, _Site)]
        return [sock.getsockname() for site in sites for sock in site.listener.sockets]


class _Site(web.BaseSite):
    """A listener that is already running. aiohttp's own sites cannot set the TLS handshake timeout (default 60 s)."""

    def __init__(self, runner: Runner, listener: listeners.Listener) -> None:
        super().__init__(runner)
        self.listener: Final = listener

    @property
    def name(self) -> str:
        """The local addresses."""
        return ", ".join(str(sock.getsockname()) for sock in self.listener.sockets)

    async def start(self) -> None:
        """Register with the runner."""
        await super().start()

    async def stop(self) -> None:
        """Stop accepting connections."""
        self.listener.close()
        await super().stop()
