"""End sessions, release their locks, and delay the next holder. The leader ends those whose checks fail.

A session that expires, or holds too much for one command, ends first and its locks are released afterwards. In between,
they show no holder and cannot be acquired. Each key is released together with the start of its lock delay.

The locks of a session are found through its *markers*: one key under ``consul/lock/SESSION/`` for each locked key.

A *lock delay* is a key whose value is its duration in milliseconds. Waiting for the key to expire would be too coarse,
because a lease lasts at least a second. The lease is never renewed, so its remaining time gives the delay's age.
"""

import asyncio
import contextlib
import itertools
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from discovery.base import limits
from discovery.base.command import Delete, Revoke
from discovery.base.errors import ClientError, Overloaded, PreconditionFailed, RegistryError, TooLarge
from discovery.base.model import Change, ChangeSet, KeyRecord
from discovery.base.reserved_keys import catalog_names, core_keys, kv_entry
from discovery.base.reserved_keys.agents import LIVENESS_CHECK, TTL_MS
from discovery.base.reserved_keys.catalog_records import (
    LOCK_DELAY_MS_MAX,
    LockRecord,
    QueryRecord,
    SessionRecord,
    check_at,
    session_at,
)
from discovery.base.reserved_keys.core_keys import decode
from discovery.base.validation import key_rules
from discovery.cluster.catalog import agent_membership
from discovery.cluster.catalog.plan import BatchPlan, Write, commit_keys
from discovery.cluster.lease.ids import new_lease_id
from discovery.cluster.registry.leader_loop import scan_keys
from discovery.cluster.registry.served import ServedRegistry
from discovery.cluster.store import Store
lazy from discovery.cluster.registry.service import Registry

logger: Final = logging.getLogger(__name__)

LOCKS_PER_BATCH: Final = 32  # locks that are released concurrently
SESSIONS_PER_BATCH: Final = 32  # sessions that end concurrently, so that Raft commits them together
PAGE_SIZE: Final = 1_000  # sessions examined per event loop iteration
Remaining = Callable[[Sequence[int]], Awaitable[dict[int, int | None]]]
"""Returns the milliseconds left on each lease, or ``None`` if unknown."""


class SessionInvalidator:
    """The operations that end sessions and release their locks through one node."""

    def __init__(self, registry: ServedRegistry, actor: str) -> None:
        self._registry = registry
        self._write: Write = lambda command: registry.write(command, actor=actor)

    async def destroy(self, session: str) -> None:
        """End a session and release its locks. The local state must be current."""
        await self.end(session)
        with contextlib.suppress(ClientError, Overloaded):  # the session has ended; the leader releases the rest
            for _ in range(limits.LEASE_ATTACHMENTS_MAX):
                if await self.release_locks(session):
                    return

    async def end(self, session: str) -> None:
        """End a session, if it exists. Its locks are released too if one command can do both."""
        if (plan := _plan_destroy(self._registry.store, session)) is not None:
            with contextlib.suppress(PreconditionFailed, TooLarge, Overloaded):
                await self._write(plan.batch())
        key = core_keys.key(catalog_names.SESSIONS, session)
        while (record := self._registry.store.key(key)) is not None:  # a renewal may move it to another lease
            await self._write(Revoke(record.lease) if record.lease else Delete(key))

    async def release_locks(self, session: str) -> bool:
        """Release one batch of the locks of an ended session. Return whether none are left."""
        markers = self._registry.store.keys(catalog_names.locks_prefix(session), None, LOCKS_PER_BATCH)
        released = await asyncio.gather(*(self._release_lock(session, marker) for marker, _ in markers))
        return all(released) and len(markers) < LOCKS_PER_BATCH

    async def _release_lock(self, session: str, marker: str) -> bool:
        """Release one lock. Return false if the session still exists or a concurrent write interfered."""
        plan = BatchPlan(self._registry.store)
        if plan.key(core_keys.key(catalog_names.SESSIONS, session)) is not None:
            return False
        _plan_release(plan, marker)
        return await commit_keys(plan, self._write)


def _plan_destroy(store: Store, session: str) -> BatchPlan | None:
    """Plan the end of a session with all its locks; return ``None`` if it is gone or needs several commands."""
    plan, key = BatchPlan(store), core_keys.key(catalog_names.SESSIONS, session)
    record = plan.key(key)
    if record is None or (record.lease and not store.lease_terms()[record.lease].implicit):
        return None  # a separately granted lease would outlive the key and still accept renewals
    if len(store.keys(catalog_names.locks_prefix(session), None, limits.TXN_OPS_MAX + 1)) > limits.TXN_OPS_MAX:
        return None
    plan.delete(key)
    for marker, _ in plan.keys(catalog_names.locks_prefix(session)):
        if plan.full:
            return None
        _plan_release(plan, marker)
    return plan


def _plan_release(plan: BatchPlan, marker: str) -> None:
    """Remove a lock marker, and release or delete its key if the session still holds it."""
    record = plan.key(marker)
    plan.delete(marker)
    lock = None if record is None else decode(record.value, LockRecord)
    if lock is None or not _is_valid_marker(marker, lock) or (stored := plan.key(lock.key)) is None:
        return
    if lock.key.startswith(catalog_names.QUERIES):  # a prepared query that is bound to the session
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
        _start_delay(plan, lock.key, lock.delay_ms)


def _is_valid_marker(marker: str, lock: LockRecord) -> bool:
    """Return whether a marker matches its lock. Clients of ``/api/v1`` can write arbitrary values to these keys."""
    is_consul_key = lock.key.startswith((catalog_names.KV, catalog_names.QUERIES)) and not key_rules.key(lock.key)
    return is_consul_key and marker == catalog_names.lock_key(lock.session, lock.key)


# Lock delays


def _start_delay(plan: BatchPlan, key: str, delay_ms: int) -> None:
    """Add a lock delay for a stored key to the plan."""
    plan.use_reserve = True  # allowed in a full store, because a lock cannot be released without its delay
    lease = new_lease_id()
    plan.grant(lease, max(limits.LEASE_TTL_MS_MIN, delay_ms))
    plan.put(catalog_names.delay_key(key), b"%d" % delay_ms, lease)


async def expired_delays(delays: Sequence[KeyRecord], get_remaining_ms: Remaining) -> set[int]:
    """Return the leases of the delays that are known to be over."""
    if not delays:
        return set()
    left_ms = await get_remaining_ms([delay.lease for delay in delays])
    return {delay.lease for delay in delays if _is_over(delay, left_ms[delay.lease])}


def _is_over(delay: KeyRecord, left_ms: int | None) -> bool:
    try:
        delay_ms = int(delay.value)
    except ValueError:  # a delay without a length: wait for the whole lease
        delay_ms = LOCK_DELAY_MS_MAX
    return left_ms is not None and left_ms <= max(0, limits.LEASE_TTL_MS_MIN - delay_ms)


# At the leader


class SessionReaper:
    """The leader's index of sessions and of the keys that they depend on.

    :class:`.check_reaper.CheckReaper` drives it. It scans all sessions and lock markers when the node becomes leader,
    and then follows the applied changes.

    Attributes:
        due: IDs of the sessions to process, in order.
    """

    def __init__(self, registry: Registry, actor: str) -> None:
        self._registry = registry
        self._invalidator = SessionInvalidator(registry, actor)
        self._watchers: dict[str, set[str]] = {}  # key -> IDs of the sessions that depend on it
        self._watched: dict[str, tuple[str, ...]] = {}  # session ID -> the keys that it depends on
        self._nodes: dict[str, str] = {}  # session ID -> its node, if that was no agent when it was created
        self._unreachable_at: dict[str, float] = {}  # member -> when it was first seen to be unreachable
        self.due: dict[str, None] = {}

    # Change notifications

    async def load(self) -> None:
        """Queue all sessions and lock holders. Changes before this term were only tracked by the previous leader."""
        async for key, record in scan_keys(lambda: self._registry.store, catalog_names.SESSIONS):
            self._on_session_change(key, record)
        async for key, _ in scan_keys(lambda: self._registry.store, catalog_names.LOCKS):
            self.due[core_keys.parts(key, catalog_names.LOCKS)[0]] = None

    def reset(self) -> None:
        """Clear the tracked sessions after losing leadership."""
        for table in (self._watchers, self._watched, self._nodes, self._unreachable_at, self.due):
            table.clear()

    def applied(self, change_set: ChangeSet) -> bool:
        """Queue the sessions affected by ``change_set``. Return whether any session is due."""
        for change in change_set.changes:
            if change.resource == "key":
                self._on_key_change(change)
        return bool(self.due)

    def _on_key_change(self, change: Change) -> None:
        for id in self._watchers.get(change.name, ()):
            self.due[id] = None
        if change.name.startswith(catalog_names.SESSIONS):
            self._on_session_change(change.name, change.record if isinstance(change.record, KeyRecord) else None)

    def _on_session_change(self, key: str, record: KeyRecord | None) -> None:
        [id, *_] = core_keys.parts(key, catalog_names.SESSIONS)
        session = session_at(key, record)
        self._unwatch(id)
        if session is not None:
            self._watch(session)
        self.due[id] = None

    def _watch(self, session: SessionRecord) -> None:
        keys, liveness = session.watched, agent_membership.check_key(session.node)
        if (
            session.node != catalog_names.CLUSTER_NODE
            and LIVENESS_CHECK in session.node_checks
            and liveness not in keys
        ):
            self._nodes[session.id] = session.node
            keys = (*keys, liveness)
        self._watched[session.id] = keys
        for key in keys:
            self._watchers.setdefault(key, set()).add(session.id)

    def _unwatch(self, id: str) -> None:
        self._nodes.pop(id, None)
        for key in self._watched.pop(id, ()):
            watchers = self._watchers.get(key, set())
            watchers.discard(id)
            if not watchers:
                self._watchers.pop(key, None)

    # Processing

    async def process_due(self) -> bool:
        """Process one batch of the due sessions. The rest stay due, so that the caller can mark expired checks first.

        Returns:
            False if a write was rejected. The caller then retries after a pause.

        Raises:
            RegistryError: if the registry cannot be written now.
        """
        self.due.update(dict.fromkeys(self._sessions_on_failed_nodes()))
        batch = []
        for id in list(itertools.islice(self.due, PAGE_SIZE)):
            del self.due[id]  # removed first, so that a concurrent change queues it again
            if self._has_ended(id):
                batch.append(id)
            if len(batch) == SESSIONS_PER_BATCH:
                break
        await asyncio.sleep(0)  # a page of valid sessions awaits nothing else
        results = await asyncio.gather(*map(self._clean_up, batch), return_exceptions=True)
        for result in results:
            if isinstance(result, BaseException):
                raise result
        return all(results)

    def _sessions_on_failed_nodes(self) -> list[str]:
        failed = self._failed_members()
        return [id for id, node in self._nodes.items() if node in failed] if failed else []

    def _failed_members(self) -> set[str]:
        """Return the failed members that are not agents. No key changes when they fail, so this is polled.

        A member may be unreachable for as long as an agent's lease lasts, so that a restart ends no session.
        """
        store, now = self._registry.store, time.monotonic()
        members = self._registry.status().members if self._nodes else ()
        self._unreachable_at = {m.id: self._unreachable_at.get(m.id, now) for m in members if not m.alive}
        unreachable = (name for name, since in self._unreachable_at.items() if now - since >= TTL_MS / 1000)
        return {name for name in unreachable if store.key(agent_membership.check_key(name)) is None}

    def _has_ended(self, id: str) -> bool:
        """Return whether a session is gone or no longer valid."""
        key = core_keys.key(catalog_names.SESSIONS, id)
        record = self._registry.store.key(key)
        session = session_at(key, record)
        if session is None:
            return record is None  # a key that holds something other than a session has no locks
        if cause := self._invalidation_reason(session):
            logger.info("invalidating Consul session %s: %s", id, cause)
        return bool(cause)

    async def _clean_up(self, id: str) -> bool:
        """End a session and release a batch of its locks. It stays due if more remain. Return false on a rejection."""
        try:
            await self._invalidator.end(id)
            if not await self._invalidator.release_locks(id):
                self.due[id] = None
        except ClientError as error:
            logger.info("cannot clean up Consul session %s, will retry: %s", id, error.detail)
            self.due[id] = None
            return False
        except RegistryError:
            self.due[id] = None
            raise
        except Exception:
            logger.exception("internal error while processing Consul session %s, skipping it; please report this", id)
        return True

    def _invalidation_reason(self, session: SessionRecord) -> str:
        """Return why a session must end, or an empty string if it is still valid."""
        store = self._registry.store
        for key in session.watched:
            record = store.key(key)
            if record is None:
                return f"{key} was deregistered"
            check = check_at(key, record) if key.startswith(catalog_names.CHECKS) else None
            if check is not None and check.status == "critical":
                return f"check {check.id} is critical"
        if session.id not in self._nodes:
            return ""
        key = agent_membership.check_key(session.node)
        check = check_at(key, store.key(key))
        failed = session.node in self._failed_members() if check is None else check.status == "critical"
        return "its node is not reachable" if failed else ""
