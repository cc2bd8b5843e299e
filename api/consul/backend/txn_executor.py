"""Execute Consul KV transactions optimistically: plan on local state, commit with revision guards, retry on conflict.

The local state may be stale. An outcome that needs no write (the key is locked, the index differs, the value is
unchanged) is therefore returned only after a read barrier. This makes every transaction linearizable on any node.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

import msgspec

from discovery.api.consul.backend.txn_plan import Op, OpError, OpResult, RecordedView, TxnPlan
from discovery.api.consul.protocol.request import ConsulRequest
from discovery.catalog.fields import reject
from discovery.catalog.sessions import Remaining, expired_delays
from discovery.command import Command, TxnDone, Written
from discovery.errors import PreconditionFailed
from discovery.registry.write_locks import WriteLocks
from discovery.store import Store

ATTEMPTS_MAX: Final = 64


class TxnOutcome(msgspec.Struct, frozen=True):
    """The results of a transaction, or the errors that prevented it."""

    results: tuple[OpResult, ...] = ()
    errors: tuple[OpError, ...] = ()


class TxnExecutor:
    """The executor of KV transactions on one node.

    Args:
        store: returns the current store.
        write: applies a command and returns once the local state includes it.
        barrier: waits until the local state includes every acknowledged write.
        get_remaining_ms: requests the remaining time of leases from the leader.
    """

    def __init__(
        self,
        store: Callable[[], Store],
        write: Callable[[Command], Awaitable[Written | TxnDone]],
        barrier: Callable[[], Awaitable[None]],
        get_remaining_ms: Remaining,
    ) -> None:
        self._store = store
        self._write = write
        self._barrier = barrier
        self._get_remaining_ms = get_remaining_ms

    async def execute(self, ops: Sequence[Op]) -> TxnOutcome:
        """Apply all operations, or none of them.

        Raises:
            ConsulError: if the transaction keeps conflicting with other writes.
            RegistryError: if the write failed or its outcome is unknown.
        """
        caught_up = False
        expired_lock_delays: set[int] = set()  # lease IDs
        for _ in range(ATTEMPTS_MAX):
            plan = TxnPlan(ops, self._store(), expired_lock_delays)
            change = None if plan.errors else plan.transaction()
            if change is not None:
                with contextlib.suppress(PreconditionFailed):
                    return _committed_outcome(ops, plan, await self._write(change), expired_lock_delays)
            elif caught_up:
                if leases := await expired_delays(plan.delays, self._get_remaining_ms):
                    expired_lock_delays |= leases
                    continue
                return TxnOutcome(tuple(plan.results), tuple(plan.errors))
            await self._barrier()
            caught_up = True
        reject("Cannot commit the transaction because its keys keep changing; try again", 500)


def _committed_outcome(
    ops: Sequence[Op], plan: TxnPlan, result: Written | TxnDone, expired_lock_delays: set[int]
) -> TxnOutcome:
    """Return the results with the commit revision. Raises PreconditionFailed if a guard has failed.

    The results of ``get-tree`` are rebuilt from the keys that the commit read. The revision guards do not cover whole
    prefixes, so keys may have been added since planning.
    """
    if isinstance(result, TxnDone) and not result.succeeded:
        raise PreconditionFailed("a key changed after it was read")
    if isinstance(result, TxnDone) and plan.read_prefixes:
        trees = {prefix: item.items for prefix, item in zip(plan.read_prefixes, result.results, strict=False)}
        plan = TxnPlan(ops, RecordedView(plan.read_keys, trees), expired_lock_delays)
    return TxnOutcome(tuple(with_revision(item, result.revision) for item in plan.results))


def with_revision(result: OpResult, revision: int) -> OpResult:
    """Return a result with the revision of the commit in place of its pending indexes."""
    entry = result.entry
    if entry is None or entry.modify:
        return result
    committed = msgspec.structs.replace(entry, create=entry.create or revision, modify=revision)
    return msgspec.structs.replace(result, entry=committed)


async def execute_txn(request: ConsulRequest, ops: Sequence[Op]) -> TxnOutcome:
    """Execute a client's transaction.

    Writes to the same key through the same node are serialized to avoid conflicts.
    """
    registry = request.call.registry
    write = partial(registry.write, actor=request.call.actor)
    async with WriteLocks(request.call.app, "key", [(op.key,) for op in ops]):
        return await TxnExecutor(lambda: registry.store, write, registry.barrier, registry.remaining).execute(ops)
