"""Tasks that nobody waits for, and how a task waits. What one of them raises is a fault of ours and ends the agent."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine
from typing import Any


async def wait_for_event(event: asyncio.Event, timeout_s: float) -> bool:
    """Wait for an event, at most so long; whether it is set.

    Unlike :func:`asyncio.wait_for` before Python 3.12 it is cancelled also in the moment in which the event is set: a
    task that went on waiting then would never end, and whoever cancelled it would wait for it.
    """
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
    return event.is_set()


class BackgroundTasks:
    """Of one agent. Made within the loop."""

    def __init__(self) -> None:
        self._running: set[asyncio.Task[None]] = set()
        self._failure: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Begin; the task is kept until it ends."""
        task = asyncio.create_task(work)
        self._running.add(task)
        task.add_done_callback(self._on_done)
        return task

    def _on_done(self, task: asyncio.Task[None]) -> None:
        self._running.discard(task)
        if not task.cancelled() and (problem := task.exception()) is not None and not self._failure.done():
            self._failure.set_exception(problem)

    async def wait_for_failure(self) -> None:
        """Wait for ever, or raise what a task raised."""
        await asyncio.shield(self._failure)

    def close(self) -> None:
        """Cancel those that run."""
        for task in tuple(self._running):
            task.cancel()
        with contextlib.suppress(asyncio.InvalidStateError):
            self._failure.cancel()
