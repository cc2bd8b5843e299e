"""Combine the heartbeats and lease renewals of an edge's clients into few requests.

Only requests with the same token share a batch, so the node checks the same permissions as for single requests. A batch
reports only successes. Every other request is forwarded on its own, and its client gets the node's exact response.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence
from typing import Final, Generic, TypeVar

from discovery.errors import RegistryError

INTERVAL_S: Final = 0.05
ITEMS_MAX: Final = 1_000

Credentials = tuple[tuple[str, str], ...]
"""The headers that determine the permissions of a request."""
Item = TypeVar("Item", bound=Hashable)
Result = TypeVar("Result")
_Waiters = list[tuple[Item, "asyncio.Future[Result | None]"]]


class Batcher(Generic[Item, Result]):
    """Sends at most one batch per token and :data:`INTERVAL_S`. The first item after a pause leaves at once.

    The queues are bounded by the number of client connections, because each waits for one item.

    Args:
        send: sends distinct items with a token, and returns the results of those that succeeded. Raises RegistryError.
    """

    def __init__(self, send: Callable[[Credentials, Sequence[Item]], Awaitable[Mapping[Item, Result]]]) -> None:
        self._send = send
        self._queues: dict[Credentials, _Waiters[Item, Result]] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    async def submit(self, credentials: Credentials, item: Item) -> Result | None:
        """Return the item's result, or ``None`` if it must be sent on its own. Raises the errors of ``send``."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Result | None] = loop.create_future()
        if credentials not in self._queues:
            self._queues[credentials] = []
            loop.call_soon(self._flush, credentials)
        self._queues[credentials].append((item, future))
        return await future

    def _flush(self, credentials: Credentials) -> None:
        waiters = self._queues.pop(credentials)
        if not waiters:
            return
        loop = asyncio.get_running_loop()
        self._queues[credentials] = []
        loop.call_later(INTERVAL_S, self._flush, credentials)
        for start in range(0, len(waiters), ITEMS_MAX):
            task = loop.create_task(self._deliver(credentials, waiters[start : start + ITEMS_MAX]))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _deliver(self, credentials: Credentials, waiters: _Waiters[Item, Result]) -> None:
        results: Mapping[Item, Result] = {}
        try:
            results = await self._send(credentials, list(dict.fromkeys(item for item, _ in waiters)))
        except RegistryError as error:
            for _, future in waiters:
                if not future.done():
                    future.set_exception(type(error)(error.detail, error.errors, error.retry_after_s))
        finally:
            for item, future in waiters:
                if not future.done():
                    future.set_result(results.get(item))
