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


class Calls:
    """The futures that the engine is to answer."""

    def __init__(self) -> None:
        self._open: dict[asyncio.Future[Any], tuple[float, type[RegistryError], str]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._look_at = float("inf")
        self._ended = False

    def open(self, timeout_s: float, error: type[RegistryError], late: str) -> asyncio.Future[Any]:
        """A future for the engine, which fails with ``error(late)`` when its time is over; see :meth:`answer`."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Any] = loop.create_future()
        if self._ended:
            future.set_exception(_stopped())
            return future
        deadline = loop.time() + timeout_s + GRACE_S
        self._open[future] = deadline, error, late
        if deadline < self._look_at:
            self._look_later(deadline)
        return future

    async def answer(self, future: asyncio.Future[Any]) -> Any:
        """What the engine answers, or the error; whoever is cancelled meanwhile waits no longer."""
        try:
            return await future
        finally:
            self._open.pop(future, None)

    def end(self) -> None:
        """The member stops: what became of the rest, and of what is still asked, nobody knows."""
        self._ended = True
        for future in self._open:
            if not future.done():
                future.set_exception(_stopped())
        if self._timer is not None:
            self._timer.cancel()

    def _look_later(self, when: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._look_at = when
        self._timer = asyncio.get_running_loop().call_at(when, self._look)

    def _look(self) -> None:
        now, self._look_at = asyncio.get_running_loop().time(), float("inf")
        for future, (deadline, error, late) in self._open.items():
            if deadline <= now and not future.done():
                future.set_exception(error(late))
        following = min((deadline for deadline, _, _ in self._open.values() if deadline > now), default=None)
        if following is not None:
            self._look_later(following)


def _stopped() -> OutcomeUnknown:
    return OutcomeUnknown("the node stopped before the answer")
