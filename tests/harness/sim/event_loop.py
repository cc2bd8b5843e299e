"""An asyncio event loop in virtual time, so that the simulator can run the daemon's coroutines unchanged."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, Final, TypeVar

from discovery.errors import RegistryError
from harness.sim.network import World

_T = TypeVar("_T")

_TIMER_LATENCY_S: Final = 1e-4
"""Timers fire slightly late, as real ones do. Otherwise polling for a deadline could stop virtual time."""


class _Handle:
    """A scheduled callback. Unlike ``asyncio.Handle`` it lets exceptions through, so that they fail the run."""

    __slots__ = ("_arguments", "_callback", "cancelled")

    def __init__(self, callback: Callable[..., object], arguments: tuple[Any, ...]) -> None:
        self._callback, self._arguments, self.cancelled = callback, arguments, False

    def cancel(self) -> None:
        self.cancelled = True

    def run(self) -> None:
        if not self.cancelled:
            self._callback(*self._arguments)


class SimLoop(asyncio.BaseEventLoop):
    """The event loop of one simulated process: tasks, futures and timers, but no I/O, threads or context variables.

    Args:
        dispatch: runs an expired timer in the process: at once, after a pause, or never if the process was killed.
    """

    def __init__(self, world: World, dispatch: Callable[[Callable[[], None]], None]) -> None:
        super().__init__()
        self.set_debug(False)
        self._world, self._dispatch = world, dispatch
        self._runnable: deque[_Handle] = deque()

    def __del__(self) -> None:
        """Skip the warning about an unclosed loop: a killed process closes nothing."""

    def run(self, action: Callable[..., _T], *arguments: Any) -> _T:
        """Call ``action`` in this loop, then run every callback that is ready. No virtual time passes."""
        outer = asyncio._get_running_loop()
        if outer is self:
            return action(*arguments)
        asyncio._set_running_loop(self)
        try:
            result = action(*arguments)
            while self._runnable:
                self._runnable.popleft().run()
            return result
        finally:
            asyncio._set_running_loop(outer)

    def time(self) -> float:
        """Return the virtual time in seconds."""
        return self._world.now

    def call_soon(self, callback: Any, *args: Any, **options: Any) -> Any:  # type: ignore[override]
        """Queue a callback for the current :meth:`run`."""
        handle = _Handle(callback, args)
        self._runnable.append(handle)
        return handle

    def call_later(self, delay: float, callback: Any, *args: Any, **options: Any) -> Any:  # type: ignore[override]
        """Schedule a callback in ``delay`` virtual seconds."""
        return self.call_at(self._world.now + delay, callback, *args)

    def call_at(self, when: float, callback: Any, *args: Any, **options: Any) -> Any:  # type: ignore[override]
        """Schedule a callback at a virtual time."""
        handle = _Handle(callback, args)
        self._world.at(when + _TIMER_LATENCY_S, lambda: None if handle.cancelled else self._dispatch(handle.run))
        return handle

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        """Start a task. Any exception in it other than a ``RegistryError`` fails the run."""
        task = asyncio.Task(coro, loop=self, **options)
        task.add_done_callback(_raise_unexpected)
        return task

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Ignore the garbage collector's reports about the pending tasks of a killed process."""


def _raise_unexpected(task: asyncio.Task[Any]) -> None:
    error = None if task.cancelled() else task.exception()
    if error is not None and not isinstance(error, RegistryError):
        raise error
