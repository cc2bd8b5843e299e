"""The read budget: the time that all reads together may take in one iteration of the event loop.

Raft, heartbeats and writes never wait here. However many clients read, they delay an iteration by at most
``limits.READ_TURN_S_MAX`` plus the one step that was running when that time ran out. Up to
:data:`SKIPS_PER_ITERATION` reads that cost less than queueing skip the budget.

Reads wait in lanes, one per request path. Lanes are served round-robin, so a popular service does not hold up the
others. Within a lane the oldest read runs first, so few responses are half built at any time.
"""

import asyncio
import itertools
import time
from bisect import insort
from collections.abc import Callable
from contextvars import ContextVar
from operator import attrgetter
from typing import Final
from weakref import WeakKeyDictionary

import msgspec

from discovery.base import limits

WAKEUPS_PER_ITERATION: Final = 64  # reads that find the time used up keep their place
SKIPS_PER_ITERATION: Final = 64  # twice the reads that arrive in one iteration, unless clients pipeline them
REST_ITERATIONS: Final = 8  # loop iterations without reads after the budget was used up; short on an idle node


class Ticket(msgspec.Struct, frozen=True, gc=False):
    """The place of a read in the queue."""

    lane: str
    number: int


class _Waiter:
    """A queued read."""

    __slots__ = ("number", "wakeup")

    def __init__(self, number: int) -> None:
        self.number: Final = number
        self.wakeup = asyncio.get_running_loop().create_future()


class Budget:
    """The read scheduler of one event loop."""

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self.now = now
        self._lanes: Final[dict[str, list[_Waiter]]] = {}  # the lane to serve next comes first
        self._deadline: float | None = None  # None until a read runs in this iteration
        self._scheduled = False
        self._skips = 0

    def has_time(self) -> bool:
        """Return whether a read may take another step in this iteration.

        The first call starts the iteration's clock.
        """
        if self._deadline is not None:
            return self.now() < self._deadline
        self._deadline = self.now() + limits.READ_TURN_S_MAX
        self._schedule()
        return True

    def is_free(self) -> bool:
        """Return whether a new read may start without queueing."""
        return not self._lanes and self.has_time()

    def may_skip(self) -> bool:
        """Count a read that costs less than queueing, and return whether it may run at once."""
        if not self._skips:
            asyncio.get_running_loop().call_soon(self._reset_skips)
        self._skips += 1
        return self._skips <= SKIPS_PER_ITERATION

    def _reset_skips(self) -> None:
        self._skips = 0

    async def wait(self, ticket: Ticket) -> None:
        """Queue until a later iteration has time for ``ticket``."""
        waiter = _Waiter(ticket.number)
        insort(self._lanes.setdefault(ticket.lane, []), waiter, key=attrgetter("number"))
        self._schedule()
        try:
            await waiter.wakeup
            while not self.has_time():
                waiter.wakeup = asyncio.get_running_loop().create_future()
                await waiter.wakeup
        finally:
            lane = self._lanes.pop(ticket.lane)
            lane.remove(waiter)
            if lane:
                self._lanes[ticket.lane] = lane

    def _schedule(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._end_iteration)

    def _end_iteration(self) -> None:
        now = self.now()
        used_up = self._deadline is not None and now >= self._deadline
        self._rest(REST_ITERATIONS if used_up else 0, now + limits.READ_TURN_S_MAX)

    def _rest(self, iterations: int, end: float) -> None:
        """Pause reads for a few loop iterations, but not beyond ``end``.

        A heartbeat needs several iterations, and one iteration accepts only a few new connections.
        """
        if iterations and self.now() < end:
            asyncio.get_running_loop().call_soon(self._rest, iterations - 1, end)
        else:
            self._next_iteration()

    def _next_iteration(self) -> None:
        self._scheduled = False
        self._deadline = None
        if not self._lanes:
            return
        rounds = itertools.zip_longest(*itertools.islice(self._lanes.values(), WAKEUPS_PER_ITERATION))
        for waiter in itertools.islice(filter(None, itertools.chain.from_iterable(rounds)), WAKEUPS_PER_ITERATION):
            if not waiter.wakeup.done():
                waiter.wakeup.set_result(None)
        self._schedule()  # runs after the tasks that were just woken


_budgets: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, Budget]] = WeakKeyDictionary()
_ticket: Final[ContextVar[Ticket | None]] = ContextVar("ticket", default=None)
_numbers: Final = itertools.count()


def current() -> Budget:
    """Return the budget of the running loop, which the HTTP and xDS servers share."""
    loop = asyncio.get_running_loop()
    return _budgets.get(loop) or _budgets.setdefault(loop, Budget())


def take_ticket(lane: str) -> Ticket:
    """Give the current task the last place in ``lane``. It keeps that place until it takes another ticket."""
    ticket = Ticket(lane, next(_numbers))
    _ticket.set(ticket)
    return ticket


async def wait_in_lane(lane: str) -> None:
    """Wait at the end of ``lane``. Streams call this before each unit of work."""
    await current().wait(take_ticket(lane))


async def pause() -> None:
    """Continue the current read in a later loop iteration."""
    await current().wait(_ticket.get() or take_ticket(""))


async def checkpoint() -> None:
    """Pause the current read if this iteration's time is used up. The state may change meanwhile."""
    if not current().has_time():
        await pause()
