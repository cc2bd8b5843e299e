"""Count the requests for identities, and add them to the audit trail in batches.

No request waits for a write, and a node writes at most once per interval, whatever its clients send. Without a quorum
the records wait in memory.
"""

import asyncio
import contextlib
import itertools
import logging
import time
from collections.abc import Iterator
from typing import Final, Literal, NamedTuple

from discovery.api.schema import views
from discovery.base import limits
from discovery.base.command import Note, Notes
from discovery.base.errors import RegistryError
from discovery.cluster.feed.frames import Sample
from discovery.cluster.registry.served import ServedRegistry

logger: Final = logging.getLogger("discovery.audit")

Action = Literal["issued", "refused"]

INTERVAL_S: Final = 2.0
DELAY_S_MAX: Final = 10.0
"""A record that is written later than this states the time of its request."""
PENDING_MAX: Final[dict[Action, int]] = {
    "issued": limits.IDENTITY_GRANTS_PENDING_MAX,
    "refused": limits.IDENTITY_REFUSALS_PENDING_MAX,
}
"""Further requests are counted in one record."""
BATCH_MAX: Final = 500
LAST_WRITE_S_MAX: Final = 1.0


class _Request(NamedTuple):
    actor: str
    action: Action
    name: str
    detail: str


class IdentityAudit:
    """The requests that the node ``node`` has not written to the audit trail yet."""

    def __init__(self, registry: ServedRegistry, node: str) -> None:
        self._registry, self._node = registry, node
        self._counts = {"issued": 0, "refused": 0, "failed": 0}
        self._pending: dict[_Request, tuple[int, float]] = {}  # how often, and the Unix time of the first
        self._sizes = dict.fromkeys(PENDING_MAX, 0)
        self._task: asyncio.Task[None] | None = None

    def add(self, actor: str, action: Action, name: str, detail: str) -> None:
        """Record a request. Equal ones that are pending share a record."""
        self._counts[action] += 1
        request = _Request(actor, action, name, detail[: limits.AUDIT_RECORD_BYTES])
        if request not in self._pending and self._sizes[action] >= PENDING_MAX[action]:
            request = _Request(self._node, action, "*", "too many requests to list")
        count, first = self._pending.get(request, (0, time.time()))
        self._pending[request] = count + 1, first
        self._sizes[action] += not count
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run(), name="identity audit")

    def count_failure(self) -> None:
        """Count a request that this node could not decide or sign."""
        self._counts["failed"] += 1

    def samples(self) -> Iterator[Sample]:
        """Yield the number of requests by outcome."""
        return (Sample("identity_requests_total", (("outcome", name),), count) for name, count in self._counts.items())

    async def close(self) -> None:
        """Try once more to write what is pending."""
        if self._task is not None:
            self._task.cancel()
        with contextlib.suppress(RegistryError, TimeoutError):
            async with asyncio.timeout(LAST_WRITE_S_MAX):
                while self._pending:
                    await self._write()
        if self._pending:
            logger.warning("cannot add %d records of identity requests to the audit trail", len(self._pending))

    async def _run(self) -> None:
        while self._pending:
            await asyncio.sleep(INTERVAL_S)
            with contextlib.suppress(RegistryError):  # after an unknown outcome, a repeat is better than a gap
                await self._write()

    async def _write(self) -> None:
        batch, now = dict(itertools.islice(self._pending.items(), BATCH_MAX)), time.time()
        records = tuple((request.actor, _note(request, *state, now)) for request, state in batch.items())
        await self._registry.write(Notes(records), actor=self._node)
        for request, (written, _) in batch.items():
            if remaining := self._pending.pop(request)[0] - written:
                self._pending[request] = remaining, now
            else:
                self._sizes[request.action] -= 1


def _note(request: _Request, count: int, first: float, now: float) -> Note:
    times = f"; {count} times" if count > 1 else ""
    delay = f"; requested at {views.timestamp(int(first * 1000))}" if now - first > DELAY_S_MAX else ""
    return Note("identity", request.action, request.name, request.detail + times + delay)
