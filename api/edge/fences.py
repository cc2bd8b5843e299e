"""Keep a TTL check update that an edge has repeated or given up on from taking effect after a later one.

A node that is paused or cut off may still hold such an attempt. Each attempt therefore carries a :class:`Fence`, and
changes a check only if the check's record is no newer than the fence. The next update of a check with an unsettled
attempt rewrites the record even if the result is the same, which disables that attempt for good.
"""

from collections.abc import Awaitable, Callable
from typing import Final

from discovery.api.edge.upstream import Reply
from discovery.api.request.context import REVISION
from discovery.api.request.fence import OUTDATED_STATUS, Fence
from discovery.base.errors import NotApplied
from discovery.cluster.registry.write_locks import WriteLocks
from discovery.cluster.store import Store

CHECKS_MAX: Final = 10_000
ATTEMPTS_MAX: Final = 5


class CheckFences:
    """The fences of the check updates that one edge forwards.

    Args:
        store: returns the edge's copy. An earlier process may have left attempts up to its current revision.
    """

    def __init__(self, store: Callable[[], Store]) -> None:
        self._store: Final = store
        self._history = store().history
        self._floor = store().revision  # applies to every check
        self._unsettled: Final[dict[str, int]] = {}  # check ID -> the highest revision in an unsettled attempt's fence

    async def send(self, check_id: str, forward: Callable[[Fence], Awaitable[Reply]]) -> Reply:
        """Forward an update after the earlier ones of that check have ended. Raises ServerError."""
        async with WriteLocks(self, "check", [(check_id,)]):
            self._follow_history()
            revision = self._store().revision
            for _ in range(ATTEMPTS_MAX):
                reply = await self._attempt(check_id, revision, forward)
                if reply.status != OUTDATED_STATUS:
                    return reply
                revision = int(reply.headers[REVISION])
        raise NotApplied("the check keeps changing; send the update again")

    async def _attempt(self, check_id: str, revision: int, forward: Callable[[Fence], Awaitable[Reply]]) -> Reply:
        is_settled = False
        try:
            reply = await forward(Fence(revision, max(self._floor, self._unsettled.get(check_id, 0))))
            is_settled = not reply.is_repeat and (reply.status < 500 or reply.not_applied)
            return reply
        except NotApplied:
            is_settled = True
            raise
        finally:
            if not is_settled:
                self._record(check_id, revision)

    def _record(self, check_id: str, revision: int) -> None:
        self._unsettled[check_id] = max(revision, self._unsettled.pop(check_id, 0))
        if len(self._unsettled) > CHECKS_MAX:
            self._floor = max(self._floor, self._unsettled.pop(next(iter(self._unsettled))))

    def _follow_history(self) -> None:
        """Start again in a new history, whose revisions may be lower."""
        store = self._store()
        if store.history != self._history:
            self._history, self._floor = store.history, store.revision
            self._unsettled.clear()
