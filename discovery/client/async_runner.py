"""Run operations with asyncio."""

import asyncio
import contextlib
from collections.abc import Callable

from discovery.client.async_http import AsyncClient
from discovery.client.errors import ClientClosed
from discovery.client.protocol import Operation, Request, Response, Sleep, Stream, drive_async
from discovery.client.threads import logger, report_failure


class AsyncRunner:
    """A runner of operations that share one pool of connections."""

    def __init__(self, transport: AsyncClient) -> None:
        self._transport = transport
        self._wakeup = asyncio.Event()
        self._stopped = False
        self._tasks: set[asyncio.Task[object]] = set()

    def start[T](
        self,
        name: str,
        operation: Operation[T],
        then: Callable[[], object] = lambda: None,
        *,
        on_failure: Callable[[str], object] = lambda _: None,
    ) -> asyncio.Task[T]:
        """Run an operation in a new task, and call ``then`` when it ends or is stopped.

        Args:
            on_failure: receives the reason if the operation raises, or if the application cancels the task.
        """

        def finish(task: asyncio.Task[T]) -> None:
            if task.cancelled():
                if not self._stopped:
                    logger.warning("%s was cancelled; close the client before its event loop ends", name)
                    on_failure(f"{name} was cancelled by the application")
            elif (error := task.exception()) is not None:
                report_failure(name, error, on_failure)
            then()

        task = self._create_task(name, operation)
        task.add_done_callback(finish)
        return task

    def _create_task[T](self, name: str, operation: Operation[T]) -> asyncio.Task[T]:
        if self._stopped:
            raise ClientClosed("the client is closed")
        task = asyncio.create_task(drive_async(operation, self._perform), name=name)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def run[T](self, operation: Operation[T]) -> T:
        """Run an operation and return its result. Raises :class:`ClientClosed` if the runner is stopped."""
        try:
            return await self._create_task("discovery-request", operation)
        except asyncio.CancelledError:
            caller = asyncio.current_task()
            if self._stopped and caller is not None and not caller.cancelling():
                raise ClientClosed("the client was closed during the call") from None
            raise

    def wake(self) -> None:
        """End the current or the next pause."""
        self._wakeup.set()

    async def stop(self) -> None:
        """Cancel the operations, wait for them, and close the connections."""
        self._stopped = True
        for task in self._tasks:
            task.cancel()
        try:
            if self._tasks:
                await asyncio.wait(self._tasks)
        finally:
            await self._transport.close()

    async def _perform(self, step: Request | Stream | Sleep) -> Response | None:
        if isinstance(step, Sleep):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(max(0.0, step.seconds)):
                    await self._wakeup.wait()
                self._wakeup.clear()
            return None
        return await self._transport.perform(step)
