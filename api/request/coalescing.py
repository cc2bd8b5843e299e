"""Admit reads to the read budget, and build one response for identical reads.

A read joins an identical one that is still queued. The response is then built after both arrived, so it is as fresh as
one of its own: sharing cannot break read-your-writes or a consistent read.

Thousands that wait for one thing are woken by one change. The first of them has the answer made; its bytes, head and
all, go to everybody who sits with him. Their next questions are read only afterwards, some at a time: most of what a
change costs is to take up the next question, and nobody should wait for that of another to hear what happened.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Mapping
from typing import Final

import msgspec
from aiohttp import web

from discovery import limits
from discovery.api.http import read_budget
from discovery.api.http.chunked import is_large
from discovery.api.http.problem import BadRequest, ReadRejected
from discovery.api.http.raw_response import RawEncoder, RawResponse, has_bytes_body, is_shareable
from discovery.api.http.server import Connection
from discovery.registry.waiters import ChangeNotifier

REUSE_S: Final = 0.5  # for which an answer is shared, as long as the revision does not move
RELEASE_S: Final = 1.0
WRITES_PER_ITERATION: Final = 200  # in a turn: they reach the kernel after it, each in some 0.01 ms
_QUEUE_TIMEOUT: Final = "timed out waiting for other reads on this node; retry later or use another node"

Key = tuple[object, ...]
"""What makes an answer, but for what was waited for."""


class ResponseReady(Exception):
    """Who waited has his answer: ``response`` ends the request."""

    def __init__(self, response: web.StreamResponse) -> None:
        super().__init__()
        self.response = response


class Subscriber:
    """One who waits until the index of what he asks for exceeds the one that he knows."""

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
        shared: reads answered with the response of another.
    """

    def __init__(
        self, waiting: ChangeNotifier, revision: Callable[[], int], now: Callable[[], float], heads: RawEncoder
    ) -> None:
        self._waiters: Final = waiting
        self._revision: Final = revision
        self._budget: Final = read_budget.current()
        self._raw: Final = heads
        self._now: Final = now
        self._subscribers: Final[dict[Key, dict[Subscriber, None]]] = {}
        self._flights: Final[dict[Key, Flight]] = {}
        self._bytes = 0
        self.queued = 0
        self.shared = 0
        self._expiry_timer: asyncio.TimerHandle | None = None

    @contextlib.contextmanager
    def subscribe(self, key: Key | None, connection: Connection, index: int) -> Iterator[None]:
        """Who waits within the block may be told meanwhile what others are told.

        Args:
            key: ``None``: he wants an answer of his own.

        Raises:
            Told: he was, whatever else became of the wait.
        """
        if key is None:
            yield
            return
        seat = Subscriber(connection, index)
        self._subscribers.setdefault(key, {})[seat] = None
        try:
            yield
        except Exception:
            if not seat.served:
                raise
        finally:
            seat.gone = True
            seats = self._subscribers[key]
            del seats[seat]
            if not seats:
                del self._subscribers[key]
            if seat.served:
                connection.resume_requests()
        if seat.served:
            raise ResponseReady(RawResponse())

    async def admit(
        self, request: web.BaseRequest, key: Callable[[], Key | None], woken: bool = False
    ) -> Flight | None:
        """Wait until a read may start. Call this after any blocking wait or read barrier.

        Args:
            key: returns all that the response depends on besides the state, or ``None`` if it cannot be shared.
            woken: it is a blocking query that a change has woken, and any response of this revision will do.

        Returns:
            The response that the caller builds for others too, if any. It must :meth:`publish` and finally :meth:`release`.

        Raises:
            Told: an identical read has built the response.
            ReadRejected: the read was queued for too long.
            BadRequest: the client disconnected.
        """
        read_budget.take_ticket(request.raw_path.partition("?")[0])
        if not woken and self._budget.is_free():
            return None
        connection = request.protocol
        assert isinstance(connection, Connection)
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
        elif (made := self._joinable(key, woken)) is not None:
            await self._join(request, made, woken)
        else:
            return await self._lead(request, key, woken, deadline)
        if self._now() > deadline:
            raise ReadRejected(_QUEUE_TIMEOUT)
        return None

    def _joinable(self, key: Key, woken: bool) -> Flight | None:
        made = self._flights.get(key)
        if made is None or made.revision is None:
            return made
        return made if woken and made.revision == self._revision() and made.until > self._now() else None

    async def _join(self, request: web.BaseRequest, made: Flight, woken: bool) -> None:
        """Raise the outcome of ``made``, or return if the request has to build its own response."""
        made.joined = True
        made.woken |= woken
        result = await asyncio.shield(made.result)
        await read_budget.pause()
        if made.rejected:
            raise ReadRejected(_QUEUE_TIMEOUT)
        if result is not None:
            self.shared += 1
            raise ResponseReady(result.response(request))

    async def _lead(self, request: web.BaseRequest, key: Key, woken: bool, deadline: float) -> Flight:
        self._forget(key)
        made = self._flights[key] = Flight(key, asyncio.get_running_loop().create_future(), woken)
        try:
            if not self._budget.is_free():
                await read_budget.pause()
            if self._now() > deadline:
                made.rejected = True
                raise ReadRejected(_QUEUE_TIMEOUT)
            if request.transport is None and not made.joined:
                raise BadRequest("the client went away")
        except BaseException:
            self.release(made)
            raise
        made.revision = self._revision()
        return made

    def release(self, made: Flight | None) -> None:
        """Stop building ``made``. Unless it was finished, the requests that joined build their own responses."""
        if made is not None and not made.result.done():
            made.result.set_result(None)
            if self._flights.get(made.key) is made:
                self._forget(made.key)

    async def publish(
        self, made: Flight | None, response: web.StreamResponse, index: int, request: web.BaseRequest
    ) -> None:
        """Pass ``response`` to the requests that joined, and to blocking queries that know less than ``index``.

        Raises:
            Told: the response was written to ``request`` as well.
        """
        if made is None or not (made.joined or made.woken) or not isinstance(response, web.Response):
            return
        body = response.body
        assert body is None or isinstance(body, bytes)
        raw = self._raw.encode(response).data if has_bytes_body(response) and not is_large(response) else None
        self._finish(made, _Result(response.status, response.headers.copy(), body, raw))
        transport = request.transport
        if not made.woken or raw is None or response.status != 200 or not is_shareable(request):
            return
        if transport is not None and not transport.is_closing():
            transport.write(raw)
        seats = [seat for seat in self._subscribers.get(made.key, ()) if seat.index < index]
        if seats:
            with self._waiters.paused():
                await self._write(seats, raw)
            asyncio.get_running_loop().call_later(RELEASE_S, _release_served, seats)
        raise ResponseReady(RawResponse())

    async def _write(self, seats: list[Subscriber], data: bytes) -> None:
        for count, seat in enumerate(seats, 1):
            if count % WRITES_PER_ITERATION == 0 or not self._budget.has_time():
                await read_budget.pause()
            connection = seat.connection
            transport = connection.transport
            if seat.gone or seat.served or transport is None or transport.is_closing() or connection.writing_paused:
                continue
            seat.served = True
            transport.write(data)
            connection.pause_requests()
            self.shared += 1

    # What is kept for those who are woken a moment later

    def _forget(self, key: Key) -> None:
        if (made := self._flights.pop(key, None)) is not None:
            self._bytes -= made.size

    def _finish(self, made: Flight, result: _Result) -> None:
        made.result.set_result(result)
        if self._flights.get(made.key) is not made:
            return
        if not made.woken:
            self._forget(made.key)
            return
        made.until = self._now() + REUSE_S
        made.size = len(result.body or b"") + len(result.raw or b"")
        self._bytes += made.size
        while self._bytes > limits.SHARED_ANSWERS_BYTES_MAX:
            self._forget(next(key for key, one in self._flights.items() if one.size))
        self._schedule_expiry()

    def _schedule_expiry(self) -> None:
        if self._expiry_timer is None:
            self._expiry_timer = asyncio.get_running_loop().call_later(REUSE_S, self._expire)

    def _expire(self) -> None:
        """Forget what is too old to be shared."""
        self._expiry_timer = None
        now = self._now()
        for key in [key for key, made in self._flights.items() if made.until <= now]:
            self._forget(key)
        if self._flights:
            self._schedule_expiry()


def _release_served(seats: list[Subscriber]) -> None:
    """Whoever was told and not woken, as what he waits for did not change alone, may ask again."""
    for seat in seats:
        if seat.served and not seat.gone and seat.connection.long_poll is not None:
            seat.connection.long_poll.close()
