"""Carrying out transactions on Consul's keys: tried on what this node sees, done if it still is so, else tried anew.

A node may be behind: what it would answer without writing (a key is held, its index is another, it is so already) is
only said after it has caught up with all that was acknowledged before. So all of it is linear, at whichever node.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any, Final
from weakref import WeakValueDictionary

import msgspec

from discovery import limits
from discovery.api.consul.backend import lock_delay
from discovery.api.consul.backend.txn_plan import Op, OpError, OpResult, RecordedView, TxnPlan
from discovery.api.consul.protocol.request import ConsulRequest, reject
from discovery.command import Command, TxnDone, Written
from discovery.errors import Unavailable
from discovery.store import Store

ATTEMPTS_MAX: Final = 64
_KEY_LOCKS: Final[WeakValueDictionary[tuple[int, str], asyncio.Lock]] = WeakValueDictionary()


class TxnOutcome(msgspec.Struct, frozen=True):
    """What came of it: ``shown``, or why nothing was done."""

    results: tuple[OpResult, ...] = ()
    errors: tuple[OpError, ...] = ()


class TxnExecutor:
    """Writes keys through one node.

    Args:
        store: the state as it is now.
        write: applies a command and returns once this node has.
        barrier: returns once this node has applied all that was acknowledged before.
        remaining: asks the leader how much is left of leases.
    """

    def __init__(
        self,
        store: Callable[[], Store],
        write: Callable[[Command], Awaitable[Written | TxnDone]],
        barrier: Callable[[], Awaitable[None]],
        remaining: lock_delay.Remaining,
    ) -> None:
        self._store = store
        self._write = write
        self._barrier = barrier
        self._remaining = remaining

    async def execute(self, ops: Sequence[Op]) -> TxnOutcome:
        """All of it, or nothing.

        Raises:
            Refusal: it cannot be; or the keys change all the time.
            RegistryError: it was not done, or nobody knows.
        """
        fresh = False
        elapsed: set[int] = set()
        for _ in range(ATTEMPTS_MAX):
            run = TxnPlan(ops, self._store(), elapsed)
            change = None if run.errors else run.transaction()
            if change is not None:
                result = await self._write(change)
                assert isinstance(result, TxnDone)
                if result.succeeded:
                    return _committed_outcome(ops, run, result, elapsed)
            elif fresh:
                if leases := await lock_delay.elapsed(run.delays, self._remaining):
                    elapsed |= leases
                    continue
                return TxnOutcome(tuple(run.results), tuple(run.errors))
            await self._barrier()
            fresh = True
        reject("The keys change all the time; try again", 500)


def _committed_outcome(ops: Sequence[Op], run: TxnPlan, result: TxnDone, elapsed: set[int]) -> TxnOutcome:
    """What it answers, with the revision it got; a tree that was read may have grown since it was tried."""
    if run.read_prefixes:
        found = {prefix: one.items for prefix, one in zip(run.read_prefixes, result.results, strict=False)}
        run = TxnPlan(ops, RecordedView(run.read_keys, found), elapsed)
    return TxnOutcome(tuple(_with_revision(one, result.revision) for one in run.results))


def _with_revision(shown: OpResult, revision: int) -> OpResult:
    entry = shown.entry
    if entry is None or entry.modify:
        return shown
    dated = msgspec.structs.replace(entry, create=entry.create or revision, modify=revision)
    return msgspec.structs.replace(shown, entry=dated)


def executor_for(ask: ConsulRequest) -> TxnExecutor:
    """The keeper of the node that was asked."""
    registry = ask.call.registry

    async def write(command: Command) -> Any:
        return await registry.write(command, actor=ask.call.actor)

    return TxnExecutor(lambda: ask.call.store, write, registry.barrier, registry.remaining)


async def execute_txn(ask: ConsulRequest, ops: Sequence[Op]) -> TxnOutcome:
    """What a client asks for; those who write one key at one node do it one after the other."""
    async with _lock_keys(ask, sorted({op.key for op in ops})):
        return await executor_for(ask).execute(ops)


@contextlib.asynccontextmanager
async def _lock_keys(ask: ConsulRequest, keys: Sequence[str]) -> AsyncIterator[None]:
    node = id(ask.call.app)
    async with contextlib.AsyncExitStack() as held:
        try:
            async with asyncio.timeout(limits.WRITE_TIMEOUT_S):
                for key in keys:
                    await held.enter_async_context(_KEY_LOCKS.setdefault((node, key), asyncio.Lock()))
        except TimeoutError:
            raise Unavailable("others who write the same key have waited for too long") from None
        yield
