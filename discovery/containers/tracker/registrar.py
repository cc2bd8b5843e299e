"""Combine the tracker's concurrent registrations into bulk requests."""

import asyncio
from collections.abc import Sequence
from typing import Final

from discovery.client import bulk
from discovery.client.async_http import FAILOVER_STATUSES, AsyncClient, Response, Unreachable
from discovery.client.protocol import OUTCOME_UNKNOWN, instance_path
from discovery.containers.tracker.tasks import TrackerTasks

REGISTRY_ERRORS: Final = (Unreachable, KeyError, TypeError)
"""Exceptions raised when no server responds, or when the response (from a proxy, for example) is malformed."""


class Registrar:
    """A queue of registrations with one request in flight. Those that arrive meanwhile share the next one."""

    def __init__(self, client: AsyncClient, tasks: TrackerTasks) -> None:
        self._client: Final = client
        self._tasks: Final = tasks
        self._queue: list[tuple[bulk.Item, asyncio.Future[Response | None]]] = []
        self._sending = False

    async def register(self, item: bulk.Item) -> Response:
        """Return the response to a registration. An instance may have only one at a time. Raises REGISTRY_ERRORS."""
        future: asyncio.Future[Response | None] = asyncio.get_running_loop().create_future()
        self._queue.append((item, future))
        if not self._sending:
            self._sending = True
            self._tasks.spawn("registrar", self._drain())
        try:
            response = await future or await self._send_single(item)
        except asyncio.CancelledError:  # the address may be another container's by the time that it would be sent
            self._queue = [queued for queued in self._queue if queued[1] is not future]
            raise
        if response.status in FAILOVER_STATUSES:  # as the client does for a single request
            outcome = OUTCOME_UNKNOWN if response.status == 504 else ""
            raise Unreachable(f"{response.server}: {response.error_text()}", outcome)
        return response

    async def _drain(self) -> None:
        """Resolve each future with its response, or with ``None`` if its item must be sent on its own."""
        while self._queue:
            batch = next(bulk.batches(item for item, _ in self._queue))
            futures, self._queue = [future for _, future in self._queue[: len(batch)]], self._queue[len(batch) :]
            outcomes: Sequence[Response | Exception | None]
            try:
                outcomes = await self._send(batch)
            except REGISTRY_ERRORS as error:
                outcomes = [error] * len(batch)
            for future, outcome in zip(futures, outcomes, strict=True):
                if future.cancelled():
                    continue
                if isinstance(outcome, Exception):
                    future.set_exception(outcome)
                else:
                    future.set_result(outcome)
        self._sending = False

    async def _send(self, batch: Sequence[bulk.Item]) -> Sequence[Response | None]:
        if len(batch) == 1:
            return [await self._send_single(batch[0])]
        response = await self._client.send("POST", bulk.PATH, None, bulk.request_body(batch))
        if not response.ok:
            return [None if bulk.is_refusal(response.status) else response] * len(batch)
        return [Response(status, body, response.server) for status, body in bulk.results(response.value, len(batch))]

    async def _send_single(self, item: bulk.Item) -> Response:
        return await self._client.send("PUT", instance_path(item.key), item.query, item.body)
