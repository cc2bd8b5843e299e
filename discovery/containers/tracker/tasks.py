"""Background tasks for the tracker. An exception in such a task is an internal error and terminates the tracker."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine
from typing import Any


async def wait_for_event(event: asyncio.Event, timeout_s: float) -> bool:
    """Wait up to ``timeout_s`` for an event, and return whether it is set.

    Before Python 3.12, :func:`asyncio.wait_for` swallows a cancellation that coincides with the event being set. The
    task would then run forever and block the code that cancelled it. This function does not have that race.
    """
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
    return event.is_set()


class BackgroundTasks:
    """A set of background tasks that reports the first failure. Create it inside a running event loop."""

    def __init__(self) -> None:
        self._running: set[asyncio.Task[None]] = set()
        self._failure: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task and hold a reference to it until it finishes."""
        task = asyncio.create_task(work)
        self._running.add(task)
        task.add_done_callback(self._on_done)
        return task

    def _on_done(self, task: asyncio.Task[None]) -> None:
        self._running.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None and not self._failure.done():
            self._failure.set_exception(error)

    async def wait_for_failure(self) -> None:
        """Wait until a task fails, and raise its exception."""
        await asyncio.shield(self._failure)

    def close(self) -> None:
        """Cancel all running tasks."""
        for task in tuple(self._running):
            task.cancel()
        with contextlib.suppress(asyncio.InvalidStateError):
            self._failure.cancel()
