"""The whole replicated state, as data: every field of it is in the snapshot or follows from what is."""

from __future__ import annotations

from typing import TYPE_CHECKING

from discovery.model import Group, Token
from discovery.store.tables.brakes import Brakes
from discovery.store.tables.catalog import Catalog
from discovery.store.tables.changelog import ChangeLog, EventLog
from discovery.store.tables.drains import Drains
from discovery.store.tables.idempotency import IdempotencyTable
from discovery.store.tables.interning import Interner
from discovery.store.tables.keyspace import Keyspace
from discovery.store.tables.leases import Leases
from discovery.store.tables.ledger import Ledger

if TYPE_CHECKING:
    from discovery.store.apply.restore import ValidatingLoader


class StagedRestore:
    """A backup on its way into an empty cluster.

    Args:
        time_ms: log time of its last part.
        parts: as they came; that is what a snapshot holds.
        size: bytes of all parts.
        loaded: the state that they make so far; follows from ``parts``, ``None`` when it must be made again.
    """

    __slots__ = ("id", "loader", "parts", "size", "time_ms")

    def __init__(self, id: int, time_ms: int) -> None:
        self.id = id
        self.time_ms = time_ms
        self.parts: list[bytes] = []
        self.size = 0
        self.loader: ValidatingLoader | None = None

    def add(self, part: bytes, time_ms: int) -> None:
        """Keep the next part."""
        self.parts.append(part)
        self.size += len(part)
        self.time_ms = time_ms


class Tables:
    """The tables of one state machine.

    Only :class:`discovery.store.apply.context.ApplyContext` changes them; on an edge, which applies no commands,
    :mod:`discovery.store.replica`.
    ``base`` is the revision at which a backup was restored: everything that can be asked for has changed then.
    """

    __slots__ = (
        "base",
        "brakes",
        "catalog",
        "drains",
        "events",
        "history",
        "idempotency",
        "interner",
        "keys",
        "leases",
        "ledger",
        "log",
        "revision",
        "serial",
        "staged",
        "time_ms",
        "tokens",
    )

    def __init__(self) -> None:
        self.history = ""
        self.revision = 0
        self.serial = 0
        self.base = 0
        self.time_ms = 0
        self.catalog = Catalog()
        self.keys = Keyspace()
        self.leases = Leases()
        self.brakes = Brakes()
        self.drains = Drains()
        self.log = ChangeLog()
        self.events = EventLog()
        self.ledger = Ledger()
        self.idempotency = IdempotencyTable(self.ledger)
        self.interner = Interner()
        self.staged: StagedRestore | None = None
        self.tokens: dict[str, Token] = {}

    def commit(self, group: Group) -> None:
        """The changes of ``group`` were made: its revision holds, and followers find them in the log."""
        self.revision, self.serial = group.revision, group.serial
        for old in self.log.append(group):
            self.catalog.prune_tombstones(old.changes, self.log.floor)
            self.keys.prune_tombstones(old.changes, self.log.floor)
