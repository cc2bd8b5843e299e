"""Queue reads for their share of the event loop (the read budget), and build one response for identical reads.

A read joins an identical one that is still queued. The response is then built after both arrived, so it is as fresh as
a separate one: sharing cannot break read-your-writes or a consistent read.

One change can wake thousands of identical blocking queries. The first builds the response, and its bytes, head
included, are written to all subscribers. Their next requests are read only afterwards, a few at a time. Handling those
requests is most of the cost of a change, and it must not delay the notification of other clients.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Mapping
from typing import Final

import msgspec
from aiohttp import web

from discovery.api.http import read_budget
from discovery.api.http.chunked import is_large
from discovery.api.http.problem import BadRequest, ReadRejected
from discovery.api.http.raw_response import RawEncoder, RawResponse, has_bytes_body, is_shareable
from discovery.api.http.server import Connection, connection_of
from discovery.base import limits
from discovery.cluster.registry.waiters import ChangeNotifier

REUSE_S: Final = 0.5  # how long a response may be reused if the revision has not changed
RELEASE_S: Final = 1.0  # after this time, a blocking query that got a shared response stops waiting
WRITES_PER_ITERATION: Final = 200  # each write takes about 0.01 ms when it is flushed afterwards
_QUEUE_TIMEOUT: Final = "timed out waiting for other reads on this node; retry later or use another node"

Key = tuple[object, ...]
"""Everything that a response depends on, apart from the state and the index that was waited for."""


class ResponseReady(Exception):
    """A signal that the request was served by a shared response. The handler must return ``response``."""

    def __init__(self, response: web.StreamResponse) -> None:
        super().__init__()
        self.response = response


class Subscriber:
    """A blocking query that waits for its topic's index to exceed ``index``.

    Attributes:
        gone: it has stopped waiting.
        served: a shared response was written to its connection.
    """

    __slots__ = ("connection", "gone", "index", "served")

    def __init__(self, connection: Connection, index: int) -> None:
        self.connection = connection
        self.index = index
        self.gone = False
        self.served = False


class _Result(msgspec.Struct, frozen=True):
    """A finished response. ``raw`` is its head and body, if they fit a single write."""

    status: int
    headers: Mapping[str, str]
    body: bytes | None
    raw: bytes | None

    def response(self, request: web.BaseRequest) -> web.StreamResponse:
        if self.raw is not None and is_shareable(request):
            return RawResponse(self.raw, self.status)
        return web.Response(status=self.status, headers=self.headers, body=self.body)


class Flight(msgspec.Struct):
    """A response that one request builds for all identical ones.

    Args:
        result: resolves to ``None`` if there is no response to share.
        woken: a change has woken a blocking query for it, so others are likely to follow.
        revision: of the state when building started; ``None`` while it is queued.
        until: monotonic seconds until which woken blocking queries may still use it.
        joined: other requests wait for it.
        rejected: it was queued for too long.
    """

    key: Key
    result: asyncio.Future[_Result | None]
    woken: bool
    revision: int | None = None
    until: float = float("inf")
    joined: bool = False
    rejected: bool = False
    size: int = 0


class Coalescer:
    """The queued and shared reads of one node.

    Attributes:
        queued: reads that wait for the budget or for a shared response.
        shared: reads served with the response of another.
    """

    def __init__(
        self, notifier: ChangeNotifier, revision: Callable[[], int], now: Callable[[], float], raw: RawEncoder
    ) -> None:
        self._waiters: Final = notifier
        self._revision: Final = revision
        self._budget: Final = read_budget.current()
        self._raw: Final = raw
        self._now: Final = now
        self._subscribers: Final[dict[Key, dict[Subscriber, None]]] = {}
        self._flights: Final[dict[Key, Flight]] = {}
        self._bytes = 0
        self.queued = 0
        self.shared = 0
        self._expiry_timer: asyncio.TimerHandle | None = None

    @contextlib.contextmanager
    def subscribe(self, key: Key | None, connection: Connection, index: int) -> Iterator[None]:
        """Let a blocking query receive a shared response while it waits within the block.

        Args:
            key: ``None`` if the request needs its own response.

        Raises:
            ResponseReady: it received one. This overrides any other outcome of the wait.
        """
        if key is None:
            yield
            return
        subscriber = Subscriber(connection, index)
        self._subscribers.setdefault(key, {})[subscriber] = None
        try:
            yield
        except Exception as error:
            if not subscriber.served:
                raise
            error.__traceback__ = None  # avoids the reference cycle that body.ReadErrors describes
        finally:
            subscriber.gone = True
            subscribers = self._subscribers[key]
            del subscribers[subscriber]
            if not subscribers:
                del self._subscribers[key]
            if subscriber.served:
                connection.resume_requests()
        if subscriber.served:
            raise ResponseReady(RawResponse())

    async def admit(
        self, request: web.BaseRequest, key: Callable[[], Key | None], woken: bool = False
    ) -> Flight | None:
        """Wait until a read may start. Call this after any blocking wait or read barrier.

        Args:
            key: returns all that the response depends on besides the state, or ``None`` if it cannot be shared.
            woken: it is a blocking query that a change has woken, and any response of this revision will do.

        Returns:
            The flight, if the caller builds the response for others too. The caller must then :meth:`publish` it and
                finally :meth:`release` it.

        Raises:
            ResponseReady: an identical read has built the response.
            ReadRejected: the read was queued for too long.
            BadRequest: the client disconnected.
        """
        read_budget.take_ticket(request.raw_path.partition("?")[0])
        if not woken and self._budget.is_free():
            return None
        connection = connection_of(request)
        connection.queued = True
        self.queued += 1
        try:
            return await self._queue(request, key(), woken)
        finally:
            connection.queued = False
            self.queued -= 1

    async def _queue(self, request: web.BaseRequest, key: Key | None, woken: bool) -> Flight | None:
        deadline = self._now() + limits.READ_QUEUE_S_MAX
        if key is None:
            await read_budget.pause()
        elif (flight := self._joinable(key, woken)) is not None:
            await self._join(request, flight, woken)
        else:
            return await self._lead(request, key, woken, deadline)
        if self._now() > deadline:
            raise ReadRejected(_QUEUE_TIMEOUT)
        return None

    def _joinable(self, key: Key, woken: bool) -> Flight | None:
        flight = self._flights.get(key)
        if flight is None or flight.revision is None:
            return flight
        return flight if woken and flight.revision == self._revision() and flight.until > self._now() else None

    async def _join(self, request: web.BaseRequest, flight: Flight, woken: bool) -> None:
        """Raise the outcome of ``flight``, or return if the request has to build its own response."""
        flight.joined = True
        flight.woken |= woken
        result = await asyncio.shield(flight.result)
        if not self._budget.has_time():
            await read_budget.pause()
        if flight.rejected:
            raise ReadRejected(_QUEUE_TIMEOUT)
        if result is not None:
            self.shared += 1
            raise ResponseReady(result.response(request))

    async def _lead(self, request: web.BaseRequest, key: Key, woken: bool, deadline: float) -> Flight:
        self._forget(key)
        flight = self._flights[key] = Flight(key, asyncio.get_running_loop().create_future(), woken)
        try:
            if not self._budget.is_free():
                await read_budget.pause()
            if self._now() > deadline:
                flight.rejected = True
                raise ReadRejected(_QUEUE_TIMEOUT)
            if request.transport is None and not flight.joined:
                raise BadRequest("the client disconnected")
        except BaseException:
            self.release(flight)
            raise
        flight.revision = self._revision()
        return flight

    def release(self, flight: Flight | None) -> None:
        """Stop building ``flight``. Unless it was finished, the requests that joined build their own responses."""
        if flight is not None and not flight.result.done():
            flight.result.set_result(None)
            if self._flights.get(flight.key) is flight:
                self._forget(flight.key)

    async def publish(
        self, flight: Flight | None, response: web.StreamResponse, index: int, request: web.BaseRequest
    ) -> None:
        """Pass ``response`` to the requests that joined, and to blocking queries whose index is below ``index``.

        Raises:
            ResponseReady: the response was written to ``request`` as well.
        """
        if flight is None or not (flight.joined or flight.woken) or not isinstance(response, web.Response):
            return
        body = response.body
        assert body is None or isinstance(body, bytes)
        raw = self._raw.encode(response).data if has_bytes_body(response) and not is_large(response) else None
        self._finish(flight, _Result(response.status, response.headers.copy(), body, raw))
        transport = request.transport
        if not flight.woken or raw is None or response.status != 200 or not is_shareable(request):
            return
        if transport is not None and not transport.is_closing():
            transport.write(raw)
        subscribers = [subscriber for subscriber in self._subscribers.get(flight.key, ()) if subscriber.index < index]
        if subscribers:
            with self._waiters.paused():
                await self._write(subscribers, raw)
            asyncio.get_running_loop().call_later(RELEASE_S, _release_served, subscribers)
        raise ResponseReady(RawResponse())

    async def _write(self, subscribers: list[Subscriber], data: bytes) -> None:
        for count, subscriber in enumerate(subscribers, 1):
            if count % WRITES_PER_ITERATION == 0 or not self._budget.has_time():
                await read_budget.pause()
            connection = subscriber.connection
            transport = connection.transport
            if (
                subscriber.gone
                or subscriber.served
                or transport is None
                or transport.is_closing()
                or connection.writing_paused
            ):
                continue
            subscriber.served = True
            transport.write(data)
            connection.pause_requests()
            self.shared += 1

    # Responses cached for blocking queries that are woken slightly later

    def _forget(self, key: Key) -> None:
        if (flight := self._flights.pop(key, None)) is not None:
            self._bytes -= flight.size

    def _finish(self, flight: Flight, result: _Result) -> None:
        flight.result.set_result(result)
        if self._flights.get(flight.key) is not flight:
            return
        if not flight.woken:
            self._forget(flight.key)
            return
        flight.until = self._now() + REUSE_S
        flight.size = len(result.body or b"") + len(result.raw or b"")
        self._bytes += flight.size
        while self._bytes > limits.SHARED_ANSWERS_BYTES_MAX:
            self._forget(next(key for key, cached in self._flights.items() if cached.size))
        self._schedule_expiry()

    def _schedule_expiry(self) -> None:
        if self._expiry_timer is None:
            self._expiry_timer = asyncio.get_running_loop().call_later(REUSE_S, self._expire)

    def _expire(self) -> None:
        """Drop the responses that are too old to be shared."""
        self._expiry_timer = None
        now = self._now()
        for key in [key for key, flight in self._flights.items() if flight.until <= now]:
            self._forget(key)
        if self._flights:
            self._schedule_expiry()


def _release_served(subscribers: list[Subscriber]) -> None:
    """End the wait of subscribers that were served but never woken, so that they can send their next request."""
    for subscriber in subscribers:
        if subscriber.served and not subscriber.gone and subscriber.connection.long_poll is not None:
            subscriber.connection.long_poll.close()
