"""End sessions and release their locks.

A session that expires, or holds too much for one command, ends first and its locks are released afterwards. In between,
they show no holder and cannot be acquired. Each key is released together with the start of its lock delay.

The locks of a session are found through its *markers*: one key under ``consul/lock/SESSION/`` for each locked key.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from discovery import feature_levels, limits, validation
from discovery.catalog import lock_delay
from discovery.catalog.key_commit import Write, commit_keys
from discovery.catalog.plan import Plan
from discovery.command import Delete, Revoke
from discovery.errors import ClientError, Overloaded, PreconditionFailed, TooLarge
from discovery.keys import kv_entry, names
from discovery.keys.records import LockRecord, QueryRecord, decode
from discovery.store import Store

BATCH_SIZE: Final = 32
"""Number of locks released concurrently."""


class SessionInvalidator:
    """The operations that end sessions and release their locks through one node.

    Args:
        store: returns the current store.
        write: applies a command and returns once the local state includes it.
        level: returns the cluster's feature level.
    """

    def __init__(self, store: Callable[[], Store], write: Write, level: Callable[[], int]) -> None:
        self._store = store
        self._write = write
        self._level = level

    async def destroy(self, session: str) -> None:
        """End a session and release its locks. The local state must be current."""
        await self.end(session)
        with contextlib.suppress(ClientError, Overloaded):  # the session has ended; the leader releases the rest
            for _ in range(limits.LEASE_ATTACHMENTS_MAX):
                if await self.release_locks(session):
                    return

    async def end(self, session: str) -> None:
        """End a session, if it exists. Its locks are released too if one command can do both."""
        if self._level() >= feature_levels.ATOMIC and (plan := _plan_destroy(self._store(), session)) is not None:
            with contextlib.suppress(PreconditionFailed, TooLarge, Overloaded):
                await self._write(plan.batch())
        key = names.key(names.SESSIONS, session)
        while (record := self._store().key(key)) is not None:  # a renewal may move it to another lease
            await self._write(Revoke(record.lease) if record.lease else Delete(key))

    async def release_locks(self, session: str) -> bool:
        """Release one batch of the locks of an ended session. Return whether none are left."""
        markers = self._store().keys(names.locks_prefix(session), None, BATCH_SIZE)
        released = await asyncio.gather(*(self._release_lock(session, marker) for marker, _ in markers))
        return all(released) and len(markers) < BATCH_SIZE

    async def _release_lock(self, session: str, marker: str) -> bool:
        """Release one lock. Return false if the session still exists or a concurrent write interfered."""
        plan = Plan(self._store())
        if plan.key(names.key(names.SESSIONS, session)) is not None:
            return False
        _plan_release(plan, marker)
        return await commit_keys(plan, self._write, self._level())


def _plan_destroy(store: Store, session: str) -> Plan | None:
    """Plan the end of a session with all its locks; return ``None`` if it is gone or needs several commands."""
    plan, key = Plan(store), names.key(names.SESSIONS, session)
    record = plan.key(key)
    if record is None or (record.lease and not store.lease_terms()[record.lease].implicit):
        return None  # a separately granted lease would outlive the key and still accept renewals
    if len(store.keys(names.locks_prefix(session), None, limits.TXN_OPS_MAX + 1)) > limits.TXN_OPS_MAX:
        return None
    plan.delete(key)
    for marker, _ in plan.keys(names.locks_prefix(session)):
        if plan.full:
            return None
        _plan_release(plan, marker)
    return plan


def _plan_release(plan: Plan, marker: str) -> None:
    """Remove a lock marker, and release or delete its key if the session still holds it."""
    record = plan.key(marker)
    plan.delete(marker)
    lock = None if record is None else decode(record.value, LockRecord)
    if lock is None or not _is_valid_marker(marker, lock) or (stored := plan.key(lock.key)) is None:
        return
    if lock.key.startswith(names.QUERIES):  # a prepared query that is bound to the session
        if (query := decode(stored.value, QueryRecord)) is not None and query.session == lock.session:
            plan.delete(lock.key)
        return
    entry = kv_entry.read(stored)
    released = kv_entry.unlocked(entry, lock.session, entry.value, entry.flags)
    if released is None:
        return
    if lock.behavior == "delete":
        plan.delete(lock.key)
    else:
        plan.put(lock.key, released.encoded())
    if lock.delay_ms:
        lock_delay.start(plan, lock.key, lock.delay_ms)


def _is_valid_marker(marker: str, lock: LockRecord) -> bool:
    """Return whether a marker matches its lock. Clients of ``/api/v1`` can write arbitrary values to these keys."""
    is_consul_key = lock.key.startswith((names.KV, names.QUERIES)) and not validation.key(lock.key)
    return is_consul_key and marker == names.lock_key(lock.session, lock.key)
