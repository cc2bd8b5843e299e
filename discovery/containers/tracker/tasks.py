"""Background tasks for the tracker. An exception in such a task is an internal error and terminates the tracker."""

import asyncio

from discovery.base.system.tasks import BackgroundTasks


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
