"""End the consistent reads that are waiting when this agent loses contact with a quorum, or falls behind it.

A lock holder learns that it has lost its lock from a blocking query. That query waits on the local copy, which stops
changing during a partition and is late over a slow link, so it must fail before the cluster ends the holder's session.

While the copy is fresh, this costs one timer for all reads. Once it is stale, they share one read barrier, which
outlasts an election. Only if that barrier fails do the reads fail.
"""

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Final

from discovery.base import limits
from discovery.base.errors import ServerError, Unavailable
from discovery.cluster.registry.served import ServedRegistry

POLL_S: Final = 0.1
CONFIRM_S: Final = 2.5
"""How long the barrier may take. It starts when the copy is ``limits.STALE_AFTER_S`` old."""
RECONFIRM_S: Final = 0.25
"""The same after a barrier has failed in this outage: ``consul lock`` retries three times before it gives up."""
LOST: Final = "this agent has lost contact with a quorum, or lags behind it; use another agent or retry"


class QuorumMonitor:
    """The consistent reads that are waiting at one agent. It runs only while there are any."""

    def __init__(self, registry: ServedRegistry) -> None:
        self._registry: Final = registry
        self._readers: Final[dict[Callable[[], object], None]] = {}
        self._task: asyncio.Task[None] | None = None
        self._lost_at = -math.inf

    @contextlib.contextmanager
    def on_loss(self, end: Callable[[], object]) -> Iterator[None]:
        """Call ``end`` once if the quorum is lost within the block."""
        self._readers[end] = None
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run(), name="quorum monitor")
        try:
            yield
        finally:
            self._readers.pop(end, None)

    @contextlib.asynccontextmanager
    async def required(self) -> AsyncIterator[None]:
        """Interrupt the block with Unavailable if the quorum is lost."""
        try:
            async with asyncio.timeout(None) as timeout:
                with self.on_loss(lambda: timeout.reschedule(0)):
                    yield
        except TimeoutError as error:
            if not timeout.expired():
                raise
            if error.__context__ is not None:  # the cancellation, which forms the cycle that body.ReadErrors describes
                error.__context__.__traceback__ = None
            raise Unavailable(LOST) from None

    async def _run(self) -> None:
        while self._readers:
            if self._is_stale() and not await self._confirm():
                await self._end_readers()
            else:
                await asyncio.sleep(POLL_S)

    def _is_stale(self) -> bool:
        return self._registry.staleness_ms() >= limits.STALE_AFTER_S * 1000

    async def _confirm(self) -> bool:
        """Return whether a barrier succeeds, or contact with a leader returns, in time."""
        clock = asyncio.get_running_loop().time
        same_outage = clock() - self._registry.staleness_ms() / 1000 < self._lost_at
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RECONFIRM_S if same_outage else CONFIRM_S):
                while self._is_stale():
                    with contextlib.suppress(ServerError):
                        await self._registry.barrier()
                        self._lost_at = -math.inf
                        return True
                    await asyncio.sleep(POLL_S)
        if not self._is_stale():
            return True
        self._lost_at = clock()
        return False

    async def _end_readers(self) -> None:
        for number, end in enumerate(list(self._readers), 1):
            if end in self._readers:
                del self._readers[end]
                end()
            if number % limits.WOKEN_ANSWERS_MAX == 0:
                await asyncio.sleep(0)
