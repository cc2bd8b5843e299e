"""Run tasks in the background, and notice their failure."""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from typing import Any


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

    def _done(self, task: asyncio.Task[None]) -> None:
        self._tasks.pop(task, None)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._fatal(task.get_name(), error)
