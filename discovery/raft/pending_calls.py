"""Who waits for an answer of the engine, and until when.

The engine answers in its time if passes end; beyond that its caller is answered here: a disk may stand still. One timer
looks after all who wait, because a timer for each would cost a write more than its way into the log.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

from discovery.errors import OutcomeUnknown, RegistryError

GRACE_S: Final = 0.25
"""So much more time than the engine has."""


class PendingCalls:
    """The futures that the engine is to answer."""

    def __init__(self) -> None:
        self._pending: dict[asyncio.Future[Any], tuple[float, type[RegistryError], str]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._next_check = float("inf")
        self._closed = False

    def create(self, timeout_s: float, error: type[RegistryError], message: str) -> asyncio.Future[Any]:
        """A future for the engine, which fails with ``error(late)`` when its time is over; see :meth:`wait`."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Any] = loop.create_future()
        if self._closed:
            future.set_exception(_stopped_error())
            return future
        deadline = loop.time() + timeout_s + GRACE_S
        self._pending[future] = deadline, error, message
        if deadline < self._next_check:
            self._schedule_check(deadline)
        return future

    async def wait(self, future: asyncio.Future[Any]) -> Any:
        """What the engine answers, or the error; whoever is cancelled meanwhile waits no longer."""
        try:
            return await future
        finally:
            self._pending.pop(future, None)

    def close(self) -> None:
        """The member stops: what became of the rest, and of what is still asked, nobody knows."""
        self._closed = True
        for future in self._pending:
            if not future.done():
                future.set_exception(_stopped_error())
        if self._timer is not None:
            self._timer.cancel()

    def _schedule_check(self, when: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._next_check = when
        self._timer = asyncio.get_running_loop().call_at(when, self._expire)

    def _expire(self) -> None:
        now, self._next_check = asyncio.get_running_loop().time(), float("inf")
        for future, (deadline, error, late) in self._pending.items():
            if deadline <= now and not future.done():
                future.set_exception(error(late))
        following = min((deadline for deadline, _, _ in self._pending.values() if deadline > now), default=None)
        if following is not None:
            self._schedule_check(following)


def _stopped_error() -> OutcomeUnknown:
    return OutcomeUnknown("the node stopped before the answer")
