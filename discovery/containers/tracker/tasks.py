"""Background tasks for the tracker. An exception in such a task is an internal error and terminates the tracker."""

from __future__ import annotations

import asyncio
import contextlib

from discovery.system.tasks import BackgroundTasks


async def wait_for_event(event: asyncio.Event, timeout_s: float) -> bool:
    """Wait up to ``timeout_s`` for an event, and return whether it is set.

    Before Python 3.12, :func:`asyncio.wait_for` swallows a cancellation that coincides with the event being set. The
    task would then run forever and block the code that cancelled it. This function does not have that race.
    """
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
    return event.is_set()


class TrackerTasks(BackgroundTasks):
    """Background tasks whose first failure somebody awaits. Create it inside a running event loop."""

    def __init__(self) -> None:
        super().__init__(self._on_failure)
        self._failure: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def _on_failure(self, name: str, error: BaseException) -> None:
        if not self._failure.done():
            self._failure.set_exception(error)

    async def wait_for_failure(self) -> None:
        """Wait until a task fails, and raise its exception."""
        await asyncio.shield(self._failure)

    def close(self) -> None:
        """Cancel all running tasks."""
        self.cancel()
        self._failure.cancel()
