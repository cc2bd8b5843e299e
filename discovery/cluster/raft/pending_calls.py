"""Timeouts for callers that wait for a result from the Raft engine.

The engine enforces deadlines only when the driver steps it, and the driver is blocked while the disk hangs. This module
fails the calls in that case. It uses one timer for all callers, because a timer per call would cost more than appending
the write to the log.
"""

import asyncio
from functools import cached_property
from typing import Any, Final

from discovery.base.errors import OutcomeUnknown, RegistryError

GRACE_S: Final = 0.25
"""Extra time after the engine's own deadline, so that its more precise error normally comes first."""


class PendingCalls:
    """The futures that the engine has yet to resolve."""

    def __init__(self) -> None:
        self._pending: dict[asyncio.Future[Any], tuple[float, type[RegistryError], str]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._next_check = float("inf")
        self._closed = False

    @cached_property
    def _loop(self) -> asyncio.AbstractEventLoop:
        return asyncio.get_running_loop()  # cached, because each lookup makes a system call

    def create(self, timeout_s: float, error: type[RegistryError], message: str) -> asyncio.Future[Any]:
        """Return a future for the engine that fails with ``error(message)`` on timeout. Pass it to :meth:`wait`."""
        loop = self._loop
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
        """Return the future's result, and stop tracking it even if the caller is cancelled."""
        try:
            return await future
        finally:
            self._pending.pop(future, None)

    def close(self) -> None:
        """Fail all pending and later calls with OutcomeUnknown, because the node is stopping."""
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
        self._timer = self._loop.call_at(when, self._expire)

    def _expire(self) -> None:
        now = self._loop.time()
        self._next_check = float("inf")
        for future, (deadline, error, message) in self._pending.items():
            if deadline <= now and not future.done():
                future.set_exception(error(message))
        next_deadline = min((deadline for deadline, _, _ in self._pending.values() if deadline > now), default=None)
        if next_deadline is not None:
            self._schedule_check(next_deadline)


def _stopped_error() -> OutcomeUnknown:
    return OutcomeUnknown("the node stopped before the outcome was known")
