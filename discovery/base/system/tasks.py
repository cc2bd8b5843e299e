"""Run tasks in the background, notice their failure, and keep their event loop responsive."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from discovery.base.system.loop_lag import LoopLag

LAG_INTERVAL_S: Final = 0.25
THREADS_MAX: Final = 64


class _ThreadPool(ThreadPoolExecutor):
    """A pool that makes do with the threads that it has while the host's process table is full."""

    def _adjust_thread_count(self) -> None:
        try:
            super()._adjust_thread_count()
        except RuntimeError:  # the call is queued already
            if not self._threads:
                raise


def allow_more_threads() -> None:
    """Let the running loop start threads for ``to_thread`` as it needs them.

    By default it has six on two cores. A frozen disk holds one for each file that is saved, and would leave none for
    other work, such as changing the kernel's rules.
    """
    asyncio.get_running_loop().set_default_executor(_ThreadPool(THREADS_MAX, "asyncio"))


async def measure_lag(lag: LoopLag, on_tick: Callable[[], None] = lambda: None) -> None:
    """Measure the lag of the running loop until canceled."""
    while True:
        on_tick()
        due = time.monotonic() + LAG_INTERVAL_S
        await asyncio.sleep(LAG_INTERVAL_S)
        lag.note(due, time.monotonic())


async def wait_for_event(event: asyncio.Event, timeout_s: float | None) -> bool:
    """Wait up to ``timeout_s`` for an event, and return whether it is set."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
    return event.is_set()


class BackgroundTasks:
    """A set of background tasks whose failure is fatal.

    Args:
        fatal: called with the task's name and exception. It is expected to exit the process.
    """

    def __init__(self, fatal: Callable[[str, BaseException], object]) -> None:
        self._fatal = fatal
        self._tasks: dict[asyncio.Task[None], None] = {}

    def spawn(self, name: str, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run ``work`` as a task. An exception in it is fatal."""
        task = asyncio.get_running_loop().create_task(work, name=name)
        self._tasks[task] = None
        task.add_done_callback(self._done)
        return task

    def cancel(self) -> None:
        """Cancel all tasks."""
        for task in list(self._tasks):
            task.cancel()

    async def wait(self) -> None:
        """Wait until the present tasks have ended. A canceled one may still have to save something."""
        if self._tasks:
            await asyncio.wait(list(self._tasks))

    def _done(self, task: asyncio.Task[None]) -> None:
        self._tasks.pop(task, None)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._fatal(task.get_name(), error)
