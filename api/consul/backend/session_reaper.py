"""The warden's part for sessions: those that are over let go of what they held, those whose checks fail are ended.

Only the leader's warden acts. It is told of every change; when it begins to lead it looks at all sessions and at all
that is still marked as held by one that is gone.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

from discovery.api.consul.backend.catalog_reader import CatalogReader
from discovery.api.consul.backend.session_invalidation import SessionInvalidator
from discovery.api.consul.protocol import names
from discovery.api.consul.protocol.records import SessionRecord, check_at, session_at
from discovery.command import Command, TxnDone, Written
from discovery.errors import ClientError, RegistryError
from discovery.model import Change, Group, KeyRecord
from discovery.store import Store

log: Final = logging.getLogger(__name__)

SERF: Final = "serfHealth"
PAGE_SIZE: Final = 1_000


class SessionReaper:
    """What the warden knows of sessions.

    Args:
        store: the state as it is now.
        write: applies a command.
        look: the directory as it is now.
        level: the feature level in force.

    Attributes:
        due: ids of sessions that are to be looked at.
    """

    def __init__(
        self,
        store: Callable[[], Store],
        write: Callable[[Command], Awaitable[Written | TxnDone]],
        reader: Callable[[], CatalogReader],
        level: Callable[[], int],
    ) -> None:
        self._store = store
        self._reader = reader
        self._invalidator = SessionInvalidator(store, write, level)
        self._watchers: dict[str, set[str]] = {}
        self._watched: dict[str, tuple[str, ...]] = {}
        self._nodes: dict[str, str] = {}
        self.due: dict[str, None] = {}

    # What happens

    async def load(self) -> None:
        """Look at all there is: what happened before was another's to see; what happens meanwhile is noted."""
        async for key, record in self._scan(names.SESSIONS):
            self._on_session_change(key, record)
        async for key, _ in self._scan(names.LOCKS):
            self.due[names.parts(key, names.LOCKS)[0]] = None

    async def _scan(self, prefix: str) -> AsyncIterator[tuple[str, KeyRecord]]:
        last: str | None = None
        while found := self._store().keys(prefix, last, PAGE_SIZE):
            for one in found:
                yield one
            last = found[-1][0]
            await asyncio.sleep(0)

    def reset(self) -> None:
        """Another leads."""
        for known in (self._watchers, self._watched, self._nodes, self.due):
            known.clear()

    def applied(self, group: Group) -> bool:
        """A revision was applied; whether something is to be done."""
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
        self._watched[session.id] = session.watched
        for key in session.watched:
            self._watchers.setdefault(key, set()).add(session.id)
        if session.node != names.NODE and SERF in session.node_checks:
            self._nodes[session.id] = session.node

    def _unwatch(self, id: str) -> None:
        self._nodes.pop(id, None)
        for key in self._watched.pop(id, ()):
            watchers = self._watchers.get(key, set())
            watchers.discard(id)
            if not watchers:
                self._watchers.pop(key, None)

    # What is done about it

    async def process_due(self) -> bool:
        """Do what is due, each a portion: whoever held thousands of keys does not hold up the others.

        Returns:
            Whether nothing was refused; what was is to be tried again after a moment.

        Raises:
            RegistryError: the registry cannot be written now.
        """
        well = True
        for id in [*self.due, *self._sessions_on_failed_nodes()]:
            self.due.pop(id, None)  # before it is looked at: what changes meanwhile makes it due again
            try:
                done = await self._process_session(id)
            except ClientError as error:
                log.info("session %s of Consul's API is looked at again: %s", id, error.detail)
                done = well = False
            except RegistryError:
                self.due[id] = None
                raise
            except Exception:
                log.exception("defect at session %s, it is passed over: report it", id)
                continue
            if not done:
                self.due[id] = None
        return well

    def _sessions_on_failed_nodes(self) -> list[str]:
        """Sessions at nodes of ours that are not there any more: no key says so."""
        if not self._nodes:
            return []
        directory = self._reader()
        gone = {node.name for node in directory.servers() if directory.serf_check(node).status == "critical"}
        return [id for id, node in self._nodes.items() if node in gone]

    async def _process_session(self, id: str) -> bool:
        """Whether nothing is left to do."""
        store = self._store()
        key = names.key(names.SESSIONS, id)
        found = store.key(key)
        session = session_at(key, found)
        if session is None and found is not None:
            return True  # somebody wrote something else there: nobody locks by it
        if session is not None:
            cause = self._invalidation_reason(session)
            if not cause:
                return True
            log.info("session %s of Consul's API is ended: %s", id, cause)
            await self._invalidator.end(id)
        return await self._invalidator.release_locks(id)

    def _invalidation_reason(self, session: SessionRecord) -> str:
        """Why a session cannot go on; empty when it can."""
        store = self._store()
        for key in session.watched:
            found = store.key(key)
            if found is None:
                return f"{key} was deregistered"
            check = check_at(key, found) if key.startswith(names.CHECKS) else None
            if check is not None and check.status == "critical":
                return f"check {check.id} is critical"
        directory = self._reader()
        node = directory.node(session.node) if session.id in self._nodes else None
        return (
            "its node is not reachable" if node is not None and directory.serf_check(node).status == "critical" else ""
        )
