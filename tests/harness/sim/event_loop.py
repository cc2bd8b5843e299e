"""An asyncio event loop in virtual time, so that the simulator can run the daemon's coroutines unchanged."""

import asyncio
from collections import deque
from collections.abc import Callable
from contextvars import Context
from typing import Any, Final

from discovery.base.errors import RegistryError
from harness.sim.network import World

_TIMER_LATENCY_S: Final = 1e-4
"""Timers fire slightly late, as real ones do. Otherwise polling for a deadline could stop virtual time."""
_THREAD_S: Final = (0.0005, 0.02)
_UNWIND_ROUNDS: Final = 3  # a canceled task may wait again while it cleans up


class _Handle:
    """A scheduled callback. Unlike ``asyncio.Handle`` it lets exceptions through, so that they fail the run."""

    __slots__ = ("_arguments", "_callback", "_context", "is_cancelled")

    def __init__(self, callback: Callable[..., object], arguments: tuple[Any, ...], context: Context | None) -> None:
        self._callback, self._arguments, self._context, self.is_cancelled = callback, arguments, context, False

    def cancel(self) -> None:
        self.is_cancelled = True

    def run(self) -> None:
        if self.is_cancelled:
            return
        if self._context is None:
            self._callback(*self._arguments)
        else:
            self._context.run(self._callback, *self._arguments)


class SimLoop(asyncio.BaseEventLoop):
    """The event loop of one simulated process: tasks, futures and timers, but no real I/O or threads.

    Args:
        dispatch: runs an event in the process: at once, after a pause, or never if the process was killed.
    """

    def __init__(self, world: World, dispatch: Callable[[Callable[[], None]], None]) -> None:
        super().__init__()
        self.set_debug(False)
        self._world, self.dispatch = world, dispatch
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._runnable: deque[_Handle] = deque()
        self.expected_error: type[Exception] = RegistryError

    def __del__(self) -> None:
        """Skip the warning about an unclosed loop: a killed process closes nothing."""

    def run[T](self, action: Callable[..., T], *arguments: Any) -> T:
        """Call ``action`` in this loop, then run every callback that is ready. No virtual time passes."""
        outer = asyncio._get_running_loop()
        if outer is self:
            return action(*arguments)
        # Since Python 3.14 the current task belongs to the thread, so a task of the outer loop must step aside.
        caller = None if outer is None else asyncio.current_task(outer)
        if caller is not None:
            asyncio._leave_task(caller.get_loop(), caller)
        asyncio._set_running_loop(self)
        try:
            result = action(*arguments)
            while self._runnable:
                self._runnable.popleft().run()
            return result
        finally:
            asyncio._set_running_loop(outer)
            if caller is not None:
                asyncio._enter_task(caller.get_loop(), caller)

    def time(self) -> float:
        """Return the virtual time in seconds."""
        return self._world.now

    def call_soon(self, callback: Any, *args: Any, **options: Any) -> Any:  # type: ignore[override]
        """Queue a callback for the current :meth:`run`."""
        handle = _Handle(callback, args, options.get("context"))
        self._runnable.append(handle)
        return handle

    def call_later(self, delay: float, callback: Any, *args: Any, **options: Any) -> Any:  # type: ignore[override]
        """Schedule a callback in ``delay`` virtual seconds."""
        return self.call_at(self._world.now + delay, callback, *args)

    def call_at(self, when: float, callback: Any, *args: Any, **options: Any) -> Any:  # type: ignore[override]
        """Schedule a callback at a virtual time."""
        handle = _Handle(callback, args, options.get("context"))
        self._world.at(when + _TIMER_LATENCY_S, lambda: None if handle.is_cancelled else self.dispatch(handle.run))
        return handle

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        """Start a task. Any exception in it other than an ``expected_error`` fails the run."""
        task = asyncio.Task(coro, loop=self, **options)
        self._tasks[task] = None
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        del self._tasks[task]
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, self.expected_error):
            raise error

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> Any:  # type: ignore[override]
        """Run a thread's job in the loop after a delay, unless the process dies first."""
        future = self.create_future()

        def finish() -> None:
            result = func(*args)
            if not future.done():
                future.set_result(result)

        self.call_later(self._world.between(*_THREAD_S), finish)
        return future

    def unwind(self) -> None:
        """End the tasks of a killed process, so that the garbage collector does not run their ``finally`` blocks."""
        for _ in range(_UNWIND_ROUNDS):
            self.run(lambda: [task.cancel() for task in list(self._tasks)])

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Ignore the garbage collector's reports about the pending tasks of a killed process."""
