"""Keep the inherited hosts, localities and addresses of instances up to date (:mod:`discovery.base.traffic.placement`).

Only the leader acts. It scans all instances when it takes office and when an agent changes, and otherwise examines the
instances that are written. The latter covers registrations that a lagging node completed with an outdated locality.
"""

import asyncio
import time
from collections.abc import Iterable, Iterator
from itertools import filterfalse
from typing import Final

from discovery.base import limits
from discovery.base.command import Relocate, Relocation
from discovery.base.model import ChangeSet, InstanceRecord
from discovery.base.naming import sites
from discovery.base.traffic import placement
from discovery.cluster.registry.agent_directory import AgentDirectory
from discovery.cluster.registry.leader_loop import LeaderLoop
from discovery.cluster.registry.service import Registry
from discovery.cluster.store import Store

ACTOR: Final = "locality"
SLICE: Final = 250
"""The instances that are examined, and at most moved, before other work gets a turn."""
BATCH_PAUSE_S: Final = 0.1
"""The pause after a full batch. An upgrade can move all instances, and slow watchers and edges must keep up."""
SCAN_SHARE: Final = 0.1
"""The most that repeated scans may take of the leader's time, as during a rolling restart of many agents."""


class Relocator(LeaderLoop):
    """The leader's task that makes instances follow their agents."""

    INTERVAL_S = 0.25

    def __init__(self, registry: Registry) -> None:
        super().__init__(registry.lead)
        self._registry = registry
        self._agents = AgentDirectory.of(registry)
        self._scanned: int | None = None  # the directory's version at the last scan
        self._next_scan = 0.0
        self._due: set[tuple[str, str, str]] = set()
        registry.waiting.catalog_listeners.append(self)

    def reset(self) -> None:
        """Examine all instances in the next term."""
        self._scanned = None

    async def work(self) -> bool:
        """Update the queued instances, and all of them if an agent has changed or the last attempt failed."""
        due, self._due = self._due, set()
        scanned, self._scanned = self._scanned, None
        if not self._registry.lead.ready:
            return True
        store = self._registry.store
        await self._update(filter(None, (store.instance(*names) for names in due)))
        if self._agents.version != scanned and time.monotonic() >= self._next_scan:
            scanned = self._agents.version
            self._next_scan = await self._update(_all_instances(store)) / SCAN_SHARE + time.monotonic()
        self._scanned = scanned
        return True

    async def _update(self, records: Iterable[InstanceRecord]) -> float:
        """Move the instances that need it, and return the seconds spent on finding them."""
        moves: list[Relocation] = []
        spent_s, started = 0.0, time.monotonic()
        for number, record in enumerate(records, 1):
            if move := self._move(record):
                moves.append(move)
            if number % SLICE == 0:
                spent_s += time.monotonic() - started
                if is_full := len(moves) >= SLICE:
                    await self._send(moves)
                await asyncio.sleep(BATCH_PAUSE_S if is_full else 0)
                started = time.monotonic()
        await self._send(moves)
        return spent_s

    def _move(self, record: InstanceRecord) -> Relocation | None:
        spec = record.spec
        position, address = placement.follow(spec, self._agents), self._agents.new_address(spec)
        if not (position or address):
            return None
        host, locality = position or (spec.host, spec.locality)
        return Relocation(spec.namespace, spec.service, spec.id, record.mod_revision, host, locality, address)

    async def _send(self, moves: list[Relocation]) -> None:
        """Write and clear ``moves``. An instance that changed meanwhile is skipped, but its change has queued it."""
        if not moves:
            return
        assert len(moves) <= limits.RELOCATIONS_PER_COMMAND_MAX
        await self._registry.write(Relocate(tuple(moves)), actor=ACTOR)
        moves.clear()

    # Change notifications

    def applied(self, change_set: ChangeSet) -> None:
        """Queue the outdated instances in ``change_set``."""
        if not self._registry.lead.ready:
            return
        for change in change_set.changes:
            if isinstance(change.record, InstanceRecord) and self._move(change.record):
                self._due.add((change.namespace, change.service, change.name))

    def replaced(self) -> None:
        """Do nothing: the directory's version changes, which starts a scan."""


def _all_instances(store: Store) -> Iterator[InstanceRecord]:
    """Yield the instances while the store may change between any two. Each service is copied when it is reached."""
    for namespace in filterfalse(sites.is_mirror, store.namespaces()):
        for service in store.services(namespace):
            yield from list(store.instances(namespace, service).values())
