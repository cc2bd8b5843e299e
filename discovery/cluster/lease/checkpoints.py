"""Checkpoints of the remaining TTLs of long leases, so that frequent elections cannot prevent their expiry.

Only leases of 60 s or more that have not been renewed for a while are logged, in at most one batch a second. A
checkpoint can only delay expiry, never cause it early: before a heartbeat for a checkpointed lease is acknowledged, the
full TTL is written back to the log (:meth:`Checkpointer.clear`). etcd's ``Lessor.Renew`` does the same.
"""

import asyncio
import logging
from collections.abc import Iterable, Sequence
from typing import Final

from discovery.base import limits
from discovery.base.command import Checkpoint, Failure, encode
from discovery.base.errors import NotApplied, RegistryError
from discovery.base.system.tasks import BackgroundTasks
from discovery.cluster.lease.leadership import Consensus, Leadership, retrieve_exception

logger: Final = logging.getLogger(__name__)

PERIOD_S: Final = 1.0
BATCH: Final = 2_000
SLICE: Final = 1_000
"""Leases examined per event loop iteration, which takes about a millisecond."""


class Checkpointer:
    """The leader's checkpoint loop. It runs from :meth:`promote` to :meth:`demote`."""

    def __init__(self, raft: Consensus, leadership: Leadership, tasks: BackgroundTasks) -> None:
        self._raft = raft
        self._leadership = leadership
        self._tasks = tasks
        self._task: asyncio.Task[None] | None = None
        self._pending: dict[int, None] = {}
        self._clear_task: asyncio.Task[None] | None = None

    def promote(self, term: int) -> None:
        """Start the loop after this node has become leader."""
        self.demote()
        self._task = self._tasks.spawn("checkpoints", self._run(term))

    def demote(self) -> None:
        """Stop the loop after losing leadership."""
        if self._task is not None:
            self._task.cancel()
            self._task = None

    async def clear(self, ids: Iterable[int]) -> None:
        """Write the full TTL of these leases to the log. Raises NotApplied if the write may have failed."""
        self._pending.update(dict.fromkeys(ids))
        if self._clear_task is None:
            self._clear_task = asyncio.get_running_loop().create_task(self._clear())
            self._clear_task.add_done_callback(retrieve_exception)
        await asyncio.shield(self._clear_task)

    async def _clear(self) -> None:
        pending, self._pending, self._clear_task = self._pending, {}, None
        if not self._leadership.ready:  # the clocks are gone, and the next leader has not seen these heartbeats
            raise NotApplied("cannot renew leases: leadership was lost before their TTL checkpoints were cleared")
        lessor = self._leadership.lessor
        full = []
        for id in pending:
            version, ttl_ms = lessor.version(id), lessor.ttl_ms(id)
            if version is not None and ttl_ms is not None:
                full.append((id, version, ttl_ms))
        for start in range(0, len(full), limits.EVICTIONS_PER_COMMAND_MAX):
            batch = full[start : start + limits.EVICTIONS_PER_COMMAND_MAX]
            await self._propose(self._leadership.term, batch)
            for id, version, _ in batch:
                lessor.mark_checkpoint_cleared(id, version)

    async def _run(self, term: int) -> None:
        while True:
            await asyncio.sleep(PERIOD_S)
            await self._checkpoint_due(term)

    async def _checkpoint_due(self, term: int) -> None:
        """Examine due leases in slices until one batch has been checkpointed.

        Each slice is proposed before any other task runs, so that clearing a checkpoint cannot precede it in the log.
        """
        lessor, budget = self._leadership.lessor, BATCH
        while budget > 0:
            idle = lessor.take_checkpoints(self._leadership.now(), budget, SLICE)
            budget -= len(idle)
            if idle:
                try:
                    await self._propose(term, idle)
                except NotApplied as error:
                    logger.info("checkpoint of %d lease(s) was not applied: %s", len(idle), error.detail)
            if not lessor.has_due_checkpoints(self._leadership.now()):
                return
            await asyncio.sleep(0)

    async def _propose(self, term: int, leases: Sequence[tuple[int, int, int]]) -> None:
        try:
            result = await self._raft.propose(encode(Checkpoint(term, tuple(leases))), limits.WRITE_TIMEOUT_S, term)
        except NotApplied:
            raise
        except RegistryError as error:
            raise NotApplied(error.detail) from error
        if isinstance(result, Failure):
            raise RuntimeError(f"the state machine refused a checkpoint: {result.detail}")
