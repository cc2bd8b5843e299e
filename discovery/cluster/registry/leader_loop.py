"""The loop of all work that only the leader does: scan when a term starts, follow the changes, and retry."""

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable
from typing import ClassVar, Final

from discovery.base.errors import RegistryError
from discovery.base.model import KeyRecord
from discovery.base.retry.backoff import retry_delay_s
from discovery.base.system.tasks import wait_for_event
from discovery.cluster.lease.leadership import Leadership
from discovery.cluster.store import Store

logger: Final = logging.getLogger(__name__)

PAGE_SIZE: Final = 1_000  # keys listed per event loop iteration, about 1 ms


class LeaderLoop(ABC):
    """A task that runs on every node, but acts only while its node is the leader. Run :meth:`run` as a task.

    Leadership can end at any ``await``, and a deposed leader's writes go to its successor. :meth:`work` must therefore
    guard them, or confirm its state with a read barrier.

    Attributes:
        INTERVAL_S: the pause between two calls of :meth:`work`, unless :meth:`wake` ends it.
        RETRY_S_MAX: the longest pause after a failure, if that is shorter than the interval.
    """

    INTERVAL_S: ClassVar[float]
    RETRY_S_MAX: ClassVar[float] = float("inf")

    def __init__(self, lead: Leadership) -> None:
        self._lead: Final = lead
        self._term = 0  # the term of the last scan; 0 if the next step must scan
        self._failures = 0
        self._woken: Final = asyncio.Event()

    # What a subclass provides

    def reset(self) -> None:  # noqa: B027 -- optional
        """Forget what only holds within one term. This is called before each scan, and while the node does not lead."""

    async def scan(self) -> None:  # noqa: B027 -- optional
        """Find the work that earlier leaders have left. This only reads the local state."""

    @abstractmethod
    async def work(self) -> bool:
        """Do what is due. Return false or raise RegistryError to be called again after a short pause."""

    # The loop

    def wake(self) -> None:
        """Call :meth:`work` without waiting for the interval. This does not shorten the pause after a failure."""
        self._woken.set()

    def rescan(self) -> None:
        """Start again as in a new term."""
        self._term = 0
        self.wake()

    async def run(self) -> None:
        """Take steps until the task is canceled."""
        while True:
            self._woken.clear()
            if await self.step():
                await wait_for_event(self._woken, self.INTERVAL_S)
            else:
                await asyncio.sleep(retry_delay_s(self._failures, min(self.INTERVAL_S, self.RETRY_S_MAX)))

    async def step(self) -> bool:
        """Work once if this node is the leader, after a scan if its term is new. Return false after a failure."""
        if self._lead.ready and self._lead.term != self._term:
            await self.start_term()
        if not self._lead.ready:  # leadership may also have ended during the scan
            self._term = self._failures = 0
            self.reset()
            return True
        return await self.try_work()

    async def start_term(self) -> None:
        """Reset and scan."""
        self._term = self._lead.term  # first, so that a call of rescan() during the scan counts
        self.reset()
        await self.scan()

    async def try_work(self) -> bool:
        """Call :meth:`work`, and return false if it failed."""
        try:
            is_done = await self.work()
        except RegistryError as error:
            is_done = False
            fields = {"task": type(self).__name__, "error": error.detail}
            logger.log(
                logging.DEBUG if self._failures else logging.INFO, "leader task failed, will retry", extra=fields
            )
        self._failures = 0 if is_done else self._failures + 1
        return is_done


async def scan_keys(store: Callable[[], Store], prefix: str) -> AsyncIterator[tuple[str, KeyRecord]]:
    """Yield the keys with a prefix, and let other tasks run between pages. ``store`` returns the current state."""
    last: str | None = None
    while page := store().keys(prefix, last, PAGE_SIZE):
        for item in page:
            yield item
        last = page[-1][0]
        await asyncio.sleep(0)
