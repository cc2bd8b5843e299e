"""Send requests from an edge to the nodes that it follows, over pooled connections.

A request goes to another node only if it certainly was not applied, or if it is safe to repeat. Otherwise a failure is
an unknown outcome, as for a client that talks to the node itself.
"""

import asyncio
import contextlib
import socket
import struct
import weakref
from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterator, Mapping, Sequence
from typing import Any, Final

import aiohttp
import msgspec
from aiohttp import hdrs
from yarl import URL

from discovery.base import limits
from discovery.base.credentials import client_tls
from discovery.base.errors import (
    BY_CODE,
    ClientError,
    FieldError,
    NotApplied,
    OutcomeUnknown,
    Overloaded,
    RegistryError,
)
from discovery.base.retry.backoff import retry_delay_s
from discovery.base.retry.server_list import ServerList
from discovery.cluster.registry import forwarded

HISTORY: Final = "X-Registry-History"
REPEATED: Final = "X-Registry-Repeated"
"""Tells an edge that the edge which it follows has repeated its request."""
CONNECT_TIMEOUT_S: Final = 1.5
ATTEMPT_TIMEOUT_S: Final = limits.WRITE_TIMEOUT_S + 2 * limits.VISIBLE_TIMEOUT_S + 3
"""Longer than a node takes to answer a write, so that the client gets the node's own verdict."""
FIRST_ROUND_S_MAX: Final = 10.0  # to look for a node that accepts a connection
PROBE_INTERVAL_S: Final = 0.5  # a node is probed while a write has waited for it this long
SILENCE_S_MAX: Final = forwarded.PATIENCE_S
PAUSE_S_MAX: Final = 0.5
IDLE_S_MAX: Final = 30.0  # far below the node's limit, so that a node does not close a connection as it is reused
IN_FLIGHT_MAX: Final = 256
QUEUED_MAX: Final = 4_096
QUEUED_BYTES_MAX: Final = limits.HTTP_BODIES_BYTES_MAX
QUEUE_TIMEOUT_S: Final = 5.0
RESPONSE_BYTES_MAX: Final = 64 * 1024 * 1024
_KEEPALIVE: Final = ((socket.TCP_KEEPIDLE, 3), (socket.TCP_KEEPINTVL, 1), (socket.TCP_KEEPCNT, 3))
_RESET_ON_CLOSE: Final = struct.pack("ii", 1, 0)  # struct linger
_NOT_ADMITTED: Final = (401, 408, 429)
"""Responses that a node gives without looking for the result of an earlier attempt."""
_AUTO_HEADERS: Final = (hdrs.ACCEPT, hdrs.ACCEPT_ENCODING, hdrs.CONTENT_TYPE, hdrs.USER_AGENT)


class Upload:
    """A request body that is passed on as it arrives. Once it has started, it cannot be sent again."""

    def __init__(self, chunks: AsyncIterable[bytes]) -> None:
        self._chunks = chunks
        self.started = False
        self.error: Exception | None = None  # the HTTP client would hide it in an error of its own

    async def __aiter__(self) -> AsyncIterator[bytes]:
        """Yield the chunks."""
        self.started = True
        try:
            async for chunk in self._chunks:
                yield chunk
        except Exception as error:
            self.error = error
            raise


class Request(msgspec.Struct, frozen=True):
    """A request to a node.

    Args:
        target: the encoded path and query.
        repeatable: sending it twice has the same effect as sending it once.
        attempt_s: how long to wait for the response of one node.
        retry_s: how long to keep trying nodes that cannot serve it.
        streams: the body of a 200 response is not buffered.
        history: returns the history ID that the node must have; empty for any.
        is_renewal: a lease depends on it, so it does not queue behind other requests.
        blocks: it waits for a change, so it takes no permit from other requests. The caller limits their number.
        is_watch: its response is a stream of changes.
        needs_leader: an attempt ends early if the node is silent or without a leader, and there are other nodes.
    """

    method: str
    target: str
    headers: Mapping[str, str]
    body: bytes | Upload = b""
    repeatable: bool = False
    attempt_s: float = ATTEMPT_TIMEOUT_S
    retry_s: float = 0.0
    streams: bool = False
    history: Callable[[], str] = lambda: ""
    is_renewal: bool = False
    blocks: bool = False
    is_watch: bool = False
    needs_leader: bool = False


_PROBE: Final = Request("GET", "/readyz?for=reads", {})
_NO_LEADER: Final = b'"field":"leader"'  # in the problem document of a probe


class Reply(msgspec.Struct, frozen=True):
    """The response of a node.

    Args:
        stream: the body is still to be read, and the receiver must close it.
        is_repeat: an earlier attempt had an unknown outcome.
    """

    status: int
    headers: Mapping[str, str]
    body: bytes
    stream: aiohttp.ClientResponse | None = None
    is_repeat: bool = False

    @property
    def not_applied(self) -> bool:
        """Whether the node could not serve the request and changed nothing. The Consul API says so with 500."""
        return self.status in (500, 503) and hdrs.RETRY_AFTER in self.headers

    def error(self) -> RegistryError:
        """Return the error in a problem document. One that this release does not know counts as not applied."""
        try:
            document = msgspec.json.decode(self.body, type=_Problem)
        except msgspec.MsgspecError, ValueError:
            return NotApplied(f"the node responded with status {self.status}")
        kind = BY_CODE.get(document.type.removeprefix("/problems/").replace("-", "_"), NotApplied)
        if issubclass(kind, ClientError):  # an edge retries any failure of a node alike, whichever fields it names
            return kind(document.detail, document.errors)
        return kind(document.detail)


class _Problem(msgspec.Struct):
    type: str
    detail: str
    errors: tuple[FieldError, ...] = ()


class _Failure(Exception):
    """An attempt got no response. ``sent`` is false if the node cannot have received the request."""

    def __init__(self, reason: str, *, sent: bool) -> None:
        super().__init__(reason)
        self.sent = sent


class _Lane:
    """A limit on concurrent requests, with a bounded queue."""

    def __init__(self) -> None:
        self._permits = asyncio.Semaphore(IN_FLIGHT_MAX)
        self._pending = self._pending_bytes = 0

    @contextlib.asynccontextmanager
    async def permit(self, size: int) -> AsyncIterator[None]:
        """Hold a permit for a request of ``size`` bytes within the block. Raises Overloaded."""
        if self._pending >= IN_FLIGHT_MAX + QUEUED_MAX or self._pending_bytes + size > QUEUED_BYTES_MAX:
            raise Overloaded("too many requests are waiting for this edge to forward them; retry later")
        self._pending += 1
        self._pending_bytes += size
        try:
            await self._acquire()
            try:
                yield
            finally:
                self._permits.release()
        finally:
            self._pending -= 1
            self._pending_bytes -= size

    async def _acquire(self) -> None:
        try:
            async with asyncio.timeout(QUEUE_TIMEOUT_S):
                await self._permits.acquire()
        except TimeoutError:
            raise Overloaded("timed out waiting for a free connection to a node; retry later") from None


class ResettingConnector(aiohttp.TCPConnector):
    """A pool that resets a connection in place of closing it, so that an abandoned request cannot arrive later.

    TLS would wait 30 s for the peer's ``close_notify``, and the kernel would retransmit the request meanwhile.
    """

    def __init__(self) -> None:
        super().__init__(limit=0, keepalive_timeout=IDLE_S_MAX, socket_factory=_new_socket)

    async def connect(self, *arguments: Any, **options: Any) -> Any:
        """Return a connection that is reset unless it returns to the pool."""
        connection = await super().connect(*arguments, **options)
        transport, loop = connection.transport, asyncio.get_running_loop()

        def reset_if_closed() -> None:
            if transport is not None and transport.is_closing():
                transport.abort()

        def on_release() -> None:
            loop.call_soon(reset_if_closed)  # the pool has not decided yet

        connection.add_callback(on_release)
        return connection


class Upstream:
    """A connection pool to the followed nodes.

    Args:
        urls: returns the nodes to try, in order. It may raise NotApplied.
        servers: receives the outcome of each attempt.

    Attributes:
        requests: the number of requests sent, including repeats.
    """

    def __init__(self, urls: Callable[[], Sequence[str]], servers: ServerList | None = None) -> None:
        self._urls = urls
        self._servers = servers or ServerList((), float)
        self._waiting: dict[str, dict[asyncio.Timeout, None]] = {}  # the attempts that need a leader, by node
        self._blocked: dict[asyncio.Timeout, str] = {}  # the attempts that wait for a change, with their nodes
        self._watches: weakref.WeakKeyDictionary[aiohttp.ClientResponse, str] = weakref.WeakKeyDictionary()
        self._probes: dict[str, asyncio.Task[None]] = {}
        self._session: aiohttp.ClientSession | None = None
        self._renewals, self._others = _Lane(), _Lane()
        self._closed = False
        self.requests = 0

    async def close(self) -> None:
        """Close all connections. Later requests are not applied."""
        self._closed = True
        for task in self._probes.values():
            task.cancel()
        if self._session is not None:
            await self._session.close()

    def leave_others(self, url: str) -> None:
        """Repeat the blocking queries and cut the watches at other nodes, now that the edge follows ``url``.

        At a paused or cut-off node, they would miss changes.
        """
        for timeout, node in self._blocked.items():
            if node != url and not timeout.expired():
                timeout.reschedule(0)
        for stream, node in self._watches.items():
            if node != url:
                stream.close()

    async def send(self, request: Request) -> Reply:
        """Return the response of the first node that serves the request, or else that of the last one that did not.

        Raises:
            NotApplied: no node received the request, or too many requests are waiting.
            OutcomeUnknown: a node may have applied the request, but did not respond.
        """
        if request.blocks:
            return await self._send_with_failover(request)
        lane = self._renewals if request.is_renewal else self._others
        async with lane.permit(len(request.body) if isinstance(request.body, bytes) else 0):
            return await self._send_with_failover(request)

    async def _send_with_failover(self, request: Request) -> Reply:
        clock = asyncio.get_running_loop().time
        started, rounds, has_failed = clock(), 0, False
        attempts = _Attempts(request)
        while True:
            try:
                urls = self._urls()
            except NotApplied:
                if attempts.maybe_applied:
                    return attempts.give_up()
                raise
            for url in urls:
                outcome = await self._attempt(url, request, watched=request.needs_leader and len(urls) > 1)
                if isinstance(outcome, Reply) and not attempts.is_failure(outcome):
                    self._servers.served(url)
                    if request.is_watch and outcome.stream is not None:
                        self._watches[outcome.stream] = url
                    return msgspec.structs.replace(outcome, is_repeat=True) if attempts.maybe_applied else outcome
                self._servers.failed(url)
                if request.blocks and not has_failed:  # its wait must not use up the time for other nodes
                    started, has_failed = clock(), True
                patience_s = request.retry_s if isinstance(outcome, Reply) else max(request.retry_s, FIRST_ROUND_S_MAX)
                if not attempts.record(url, outcome) or clock() - started >= patience_s:
                    return attempts.give_up()
            pause_s = retry_delay_s(rounds := rounds + 1, PAUSE_S_MAX)
            if self._closed or clock() - started + pause_s >= request.retry_s:
                return attempts.give_up()
            await asyncio.sleep(pause_s)

    async def _attempt(self, url: str, request: Request, *, watched: bool) -> Reply | _Failure:
        deadline = asyncio.get_running_loop().time() + request.attempt_s
        timeout = asyncio.timeout_at(deadline)
        try:
            async with timeout:
                if request.blocks:
                    self._blocked[timeout] = url
                with self._watching(url, timeout) if watched else contextlib.nullcontext():
                    return await self._exchange(url + request.target, request)
        except TimeoutError:
            if timeout.when() != deadline:
                return _Failure(f"silent or without a leader for {SILENCE_S_MAX:g} s", sent=True)
            return _Failure(f"no response within {request.attempt_s:g} s", sent=True)
        except _Failure as failure:
            return failure
        finally:
            self._blocked.pop(timeout, None)

    @contextlib.contextmanager
    def _watching(self, url: str, timeout: asyncio.Timeout) -> Iterator[None]:
        """Expire the timeout if the node fails within the block."""
        waiting = self._waiting.setdefault(url, {})
        waiting[timeout] = None
        if url not in self._probes or self._probes[url].done():
            self._probes[url] = asyncio.create_task(self._probe(url, waiting), name=f"probe {url}")
        try:
            yield
        finally:
            del waiting[timeout]

    async def _probe(self, url: str, waiting: dict[asyncio.Timeout, None]) -> None:
        """Tell a slow node from a failed one. A node whose attempts all end quickly gets no probe."""
        while waiting:
            oldest = next(iter(waiting))
            await asyncio.sleep(PROBE_INTERVAL_S)
            if oldest in waiting and not await self._finds_leader(url):
                for timeout in waiting:
                    if not timeout.expired():
                        timeout.reschedule(0)

    async def _finds_leader(self, url: str) -> bool:
        """Return whether the node shows within :data:`SILENCE_S_MAX` that it is running and knows a leader."""
        self._servers.failed(url)  # new requests try the other nodes first
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SILENCE_S_MAX):
                while True:
                    with contextlib.suppress(_Failure):  # a node that is shutting down still finishes its requests
                        if _NO_LEADER not in (await self._exchange(url + _PROBE.target, _PROBE)).body:
                            self._servers.served(url)
                            return True
                    await asyncio.sleep(PROBE_INTERVAL_S)
        return False

    async def _exchange(self, url: str, request: Request) -> Reply:
        """Send the request once. Raises _Failure."""
        self.requests += 1
        history = request.history()
        try:
            session, tls = self._open(), client_tls.context().recent() if url.startswith("https:") else True
            target = URL(url, encoded=True)
        except (OSError, ValueError) as error:
            raise _Failure(str(error), sent=False) from None
        try:
            response = await session.request(
                request.method,
                target,
                headers={**request.headers, HISTORY: history} if history else request.headers,
                data=request.body or None,
                ssl=tls,
                allow_redirects=False,
            )
            return await _read(response, request)
        except (aiohttp.ClientError, OSError) as error:
            raise _failure_of(error) from None

    def _open(self) -> aiohttp.ClientSession:
        if self._closed:
            raise OSError("this edge is shutting down")
        if self._session is None:
            self._session = aiohttp.ClientSession(
                connector=ResettingConnector(),
                cookie_jar=aiohttp.DummyCookieJar(),
                timeout=aiohttp.ClientTimeout(total=None, connect=CONNECT_TIMEOUT_S),
                auto_decompress=False,
                skip_auto_headers=_AUTO_HEADERS,
                middlewares=(_never_repeat,),
            )
        return self._session


class _Attempts:
    """The failed attempts at one request, and what the client can conclude from them. No I/O."""

    def __init__(self, request: Request) -> None:
        self._request = request
        self._reasons: dict[str, str] = {}
        self._last_reply: Reply | None = None
        self.maybe_applied = False

    def is_failure(self, reply: Reply) -> bool:
        """Return whether another node might do better than this response."""
        if self.maybe_applied and reply.status in _NOT_ADMITTED:
            return True
        return reply.not_applied or (reply.status == 504 and self._request.repeatable)

    def record(self, url: str, outcome: Reply | _Failure) -> bool:
        """Record a failure, and return whether the request may be sent again."""
        if isinstance(outcome, Reply):
            self._last_reply, self._reasons[url] = outcome, f"status {outcome.status}"
            self.maybe_applied |= not outcome.not_applied
            if outcome.status in _NOT_ADMITTED or b"/problems/overloaded" in outcome.body:
                return False  # a repeat would add to the load
        else:
            self._reasons[url] = str(outcome)
            self.maybe_applied |= outcome.sent
        return not _is_consumed(self._request) and (self._request.repeatable or not self.maybe_applied)

    def give_up(self) -> Reply:
        """Return a node's own refusal if it holds for all attempts. Otherwise raise NotApplied or OutcomeUnknown."""
        request = self._request
        if isinstance(request.body, Upload) and request.body.error is not None:
            raise request.body.error
        reasons = "; ".join(f"{url}: {reason}" for url, reason in self._reasons.items())
        if self.maybe_applied and request.method not in ("GET", "HEAD"):
            raise OutcomeUnknown(f"no result from a node, so the request may or may not have been applied: {reasons}")
        if self._last_reply is not None:
            return self._last_reply
        raise NotApplied(f"this edge cannot reach a node, and nothing was changed: {reasons or 'it follows none'}")


def _is_consumed(request: Request) -> bool:
    return isinstance(request.body, Upload) and request.body.started


async def _read(response: aiohttp.ClientResponse, request: Request) -> Reply:
    if request.streams and response.status == 200 and HISTORY in response.headers:
        return Reply(response.status, response.headers, b"", response)
    async with response:
        if HISTORY not in response.headers:  # a proxy may have passed the request on before it failed
            raise _Failure(f"status {response.status} from a server that is not a discovery node", sent=True)
        body = bytearray()
        async for chunk in response.content.iter_any():
            body += chunk
            if len(body) > RESPONSE_BYTES_MAX:
                raise _Failure("the response is too large", sent=True)
    return Reply(response.status, response.headers, bytes(body), is_repeat=REPEATED in response.headers)


async def _never_repeat(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """Keep aiohttp from repeating a PUT or DELETE on a broken connection. Many of Consul's are not idempotent."""
    try:
        return await send(request)
    except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
        raise _failure_of(error) from None


def _failure_of(error: Exception) -> _Failure:
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        return _Failure(client_tls.describe_error(error.certificate_error), sent=False)
    if isinstance(error, aiohttp.ClientConnectorError):
        return _Failure(client_tls.describe_error(error.os_error), sent=False)
    if isinstance(error, aiohttp.ConnectionTimeoutError):
        return _Failure("timed out connecting", sent=False)
    # aiohttp's own text may quote the URL, and with it a token in the query
    return _Failure(f"the connection failed ({type(error).__name__})", sent=True)


def _new_socket(address: aiohttp.AddrInfoType) -> socket.socket:
    """Return a socket that notices within seconds if the node's host vanishes.

    Closing it discards unsent data, so that an abandoned request does not arrive when a partition heals.
    """
    sock = socket.socket(*address[:3])
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in _KEEPALIVE:
        sock.setsockopt(socket.IPPROTO_TCP, option, value)
    return sock
