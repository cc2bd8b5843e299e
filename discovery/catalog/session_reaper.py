"""End sessions whose checks fail, and release the locks of sessions that have ended.

The leader's :class:`.check_reaper.CheckReaper` drives this. It scans all sessions and lock markers when the node
becomes leader, and then follows the applied changes.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

from discovery.catalog import agent_membership
from discovery.catalog.session_invalidation import SessionInvalidator
from discovery.command import Command, TxnDone, Written
from discovery.errors import ClientError, RegistryError
from discovery.keys import names
from discovery.keys.agents import LIVENESS_CHECK, TTL_MS
from discovery.keys.records import SessionRecord, check_at, session_at
from discovery.model import Change, Group, KeyRecord
from discovery.raft.protocol.types import RaftStatus
from discovery.store import Store

log: Final = logging.getLogger(__name__)

PAGE_SIZE: Final = 1_000
BATCH_SIZE: Final = 32  # sessions that end concurrently, so that Raft commits them together


class SessionReaper:
    """The leader's index of sessions and of the keys that they depend on.

    Args:
        store: returns the current store.
        write: applies a command.
        status: returns the members and the feature level.

    Attributes:
        due: IDs of the sessions to process, in order.
    """

    def __init__(
        self,
        store: Callable[[], Store],
        write: Callable[[Command], Awaitable[Written | TxnDone]],
        status: Callable[[], RaftStatus],
    ) -> None:
        self._store = store
        self._status = status
        self._invalidator = SessionInvalidator(store, write, lambda: status().level)
        self._watchers: dict[str, set[str]] = {}  # key -> IDs of the sessions that depend on it
        self._watched: dict[str, tuple[str, ...]] = {}  # session ID -> the keys that it depends on
        self._nodes: dict[str, str] = {}  # session ID -> its node, if that was no agent when it was created
        self._unreachable_at: dict[str, float] = {}  # member -> when it was first seen to be unreachable
        self.due: dict[str, None] = {}

    # Change notifications

    async def load(self) -> None:
        """Queue all sessions and lock holders. Changes before this term were only tracked by the previous leader."""
        async for key, record in self._scan(names.SESSIONS):
            self._on_session_change(key, record)
        async for key, _ in self._scan(names.LOCKS):
            self.due[names.parts(key, names.LOCKS)[0]] = None

    async def _scan(self, prefix: str) -> AsyncIterator[tuple[str, KeyRecord]]:
        last: str | None = None
        while page := self._store().keys(prefix, last, PAGE_SIZE):
            for item in page:
                yield item
            last = page[-1][0]
            await asyncio.sleep(0)

    def reset(self) -> None:
        """Clear the tracked sessions after losing leadership."""
        for table in (self._watchers, self._watched, self._nodes, self._unreachable_at, self.due):
            table.clear()

    def applied(self, group: Group) -> bool:
        """Queue the sessions affected by ``group``, the changes of one revision. Return whether any session is due."""
        for change in group.changes:
            if change.resource == "key":
                self._on_key_change(change)
        return bool(self.due)

    def _on_key_change(self, change: Change) -> None:
        for id in self._watchers.get(change.name, ()):
            self.due[id] = None
        if change.name.startswith(names.SESSIONS):
            self._on_session_change(change.name, change.record if isinstance(change.record, KeyRecord) else None)

    def _on_session_change(self, key: str, record: KeyRecord | None) -> None:
        [id, *_] = names.parts(key, names.SESSIONS)
        session = session_at(key, record)
        self._unwatch(id)
        if session is not None:
            self._watch(session)
        self.due[id] = None

    def _watch(self, session: SessionRecord) -> None:
        keys, liveness = session.watched, agent_membership.check_key(session.node)
        if session.node != names.CLUSTER_NODE and LIVENESS_CHECK in session.node_checks and liveness not in keys:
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
            if len(batch) == BATCH_SIZE:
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
        store, now = self._store(), time.monotonic()
        members = self._status().members if self._nodes else ()
        self._unreachable_at = {m.id: self._unreachable_at.get(m.id, now) for m in members if not m.alive}
        unreachable = (name for name, since in self._unreachable_at.items() if now - since >= TTL_MS / 1000)
        return {name for name in unreachable if store.key(agent_membership.check_key(name)) is None}

    def _has_ended(self, id: str) -> bool:
        """Return whether a session is gone or no longer valid."""
        key = names.key(names.SESSIONS, id)
        record = self._store().key(key)
        session = session_at(key, record)
        if session is None:
            return record is None  # a key that holds something other than a session has no locks
        if cause := self._invalidation_reason(session):
            log.info("invalidating Consul session %s: %s", id, cause)
        return bool(cause)

    async def _clean_up(self, id: str) -> bool:
        """End a session and release a batch of its locks. It stays due if more remain. Return false on a rejection."""
        try:
            await self._invalidator.end(id)
            if not await self._invalidator.release_locks(id):
                self.due[id] = None
        except ClientError as error:
            log.info("cannot clean up Consul session %s, will retry: %s", id, error.detail)
            self.due[id] = None
            return False
        except RegistryError:
            self.due[id] = None
            raise
        except Exception:
            log.exception("internal error while processing Consul session %s, skipping it; please report this", id)
        return True

    def _invalidation_reason(self, session: SessionRecord) -> str:
        """Return why a session must end, or an empty string if it is still valid."""
        store = self._store()
        for key in session.watched:
            record = store.key(key)
            if record is None:
                return f"{key} was deregistered"
            check = check_at(key, record) if key.startswith(names.CHECKS) else None
            if check is not None and check.status == "critical":
                return f"check {check.id} is critical"
        if session.id not in self._nodes:
            return ""
        key = agent_membership.check_key(session.node)
        check = check_at(key, store.key(key))
        failed = session.node in self._failed_members() if check is None else check.status == "critical"
        return "its node is not reachable" if failed else ""
