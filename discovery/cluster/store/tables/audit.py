"""The audit trail: who changed what, when and from where. It exists from feature level 12.

Each kind of record has its own capacity, so key writes cannot displace the records of tokens. Within a kind, a client
that writes much displaces its own records first. A *client* is a token, or an address for requests without one.
"""

from collections import Counter, deque
from collections.abc import Iterable
from heapq import heappop, heapreplace, merge
from operator import attrgetter
from typing import Final, get_args

import msgspec
from msgspec.structs import astuple

from discovery.base import limits
from discovery.base.access import actors
from discovery.base.command import AuditKind

KINDS: Final[tuple[AuditKind, ...]] = get_args(AuditKind)
_TRIMMED_PARTS: Final = 16  # a full kind drops one such part at a time, so that few writes pay for choosing it
_HEAVY_PARTS: Final = 2  # a client that has this many parts loses its own records


class AuditRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One change. It never holds a secret or the value of a key.

    Args:
        id: its position in the trail, from 1. A snapshot row with ID 0 only holds the time of a kind's last loss.
        time_ms: the leader's wall clock in Unix ms.
        actor: see :mod:`discovery.base.access.actors`.
        name: what was changed.
    """

    id: int
    time_ms: int
    actor: str
    kind: AuditKind
    action: str = ""
    name: str = ""
    detail: str = ""


by_id: Final = attrgetter("id")


def capacity(kind: AuditKind) -> int:
    """Return how many records of a kind are kept, if none is larger than ``limits.AUDIT_RECORD_BYTES``."""
    return limits.AUDIT_KEY_RECORDS_MAX if kind == "key" else limits.AUDIT_RECORDS_MAX


def size_of(record: AuditRecord) -> int:
    """Return the bytes that a record counts for. The minimum makes one budget bound both records and bytes."""
    size = len(f"{record.actor}{record.action}{record.name}{record.detail}".encode())
    return size if size > limits.AUDIT_RECORD_BYTES else limits.AUDIT_RECORD_BYTES


class _Records:
    """The records of one kind.

    Attributes:
        by_client: each client's records, oldest first.
        dropped_ms: the time of the newest record that was dropped, or ``None``.
    """

    __slots__ = ("by_client", "dropped_ms", "size", "sizes")

    def __init__(self) -> None:
        self.by_client: dict[str, deque[AuditRecord]] = {}
        self.sizes: dict[str, int] = {}
        self.size = 0
        self.dropped_ms: int | None = None

    def append(self, record: AuditRecord) -> None:
        client, size = actors.client_of(record.actor), size_of(record)
        if (records := self.by_client.get(client)) is None:
            self.by_client[client], self.sizes[client] = deque((record,)), size
        else:
            records.append(record)
            self.sizes[client] += size
        self.size += size

    def trim(self, budget: int, newest: AuditRecord) -> None:
        """Free a part of the budget: the oldest records of the largest client if it is heavy, else of all."""
        part = budget // _TRIMMED_PARTS
        while self.size > budget:
            largest, client = max(zip(self.sizes.values(), self.sizes, strict=True))
            is_heavy = largest >= _HEAVY_PARTS * part and self.by_client[client][0] is not newest
            clients = [client] if is_heavy else list(self.by_client)
            if not self._drop_oldest(clients, self.size - budget + part, newest):
                return

    def _drop_oldest(self, clients: list[str], excess: int, newest: AuditRecord) -> bool:
        """Drop ``excess`` bytes of some clients' records, but not ``newest``. Return whether any was dropped."""
        heads = sorted((self.by_client[client][0].id, client) for client in clients)  # a heap
        times = []
        while excess > 0 and heads and heads[0][0] != newest.id:
            client = heads[0][1]
            records = self.by_client[client]
            size = size_of(record := records.popleft())
            times.append(record.time_ms)
            excess -= size
            self.size -= size
            if records:
                self.sizes[client] -= size
                heapreplace(heads, (records[0].id, client))
            else:
                del self.by_client[client], self.sizes[client]
                heappop(heads)
        if times:
            self.mark_dropped(max(times))
        return bool(times)

    def mark_dropped(self, time_ms: int) -> None:
        self.dropped_ms = max(self.dropped_ms or 0, time_ms)


class AuditTrail:
    """The most recent records of each kind. ``last_id`` is 0 while there are none."""

    __slots__ = ("_kinds", "last_id")

    def __init__(self) -> None:
        self._kinds: Final = {kind: _Records() for kind in KINDS}
        self.last_id = 0

    def add(self, time_ms: int, actor: str, kind: AuditKind, action: str, name: str, detail: str = "") -> None:
        """Append a record, and drop old ones of its kind if there are too many. Long texts are truncated."""
        self.last_id += 1
        if len(actor) + len(action) + len(name) + len(detail) > limits.AUDIT_TEXT_CHARS_MAX:
            actor, action, name, detail = map(_truncate, (actor, action, name, detail))
        record = AuditRecord(self.last_id, time_ms, actor, kind, action, name, detail)
        records = self._kinds[kind]
        records.append(record)
        if records.size > (budget := capacity(kind) * limits.AUDIT_RECORD_BYTES):
            records.trim(budget, record)

    def records(self, kinds: Iterable[AuditKind] = KINDS) -> list[AuditRecord]:
        """Return the records of some kinds, in no particular order."""
        found: list[AuditRecord] = []
        for kind in kinds:
            for records in self._kinds[kind].by_client.values():
                found += records
        return found

    def retention(self, kind: AuditKind) -> tuple[int, int | None]:
        """Return the number of a kind's records, and the time after which none was dropped (``None``: ever)."""
        records = self._kinds[kind]
        return sum(map(len, records.by_client.values())), records.dropped_ms

    def rows(self) -> list[AuditRecord]:
        """Return the rows of a snapshot. Once they are sorted by ID, :meth:`load` rebuilds the same trail from them."""
        times = ((kind, records.dropped_ms) for kind, records in self._kinds.items())
        return [AuditRecord(0, time_ms, "", kind) for kind, time_ms in times if time_ms is not None] + self.records()

    def load(self, row: AuditRecord) -> None:
        """Add the next row of a snapshot."""
        if row.id:
            self._kinds[row.kind].append(row)
            self.last_id = row.id
        else:
            self._kinds[row.kind].mark_dropped(row.time_ms)

    def adopt(self, row: AuditRecord) -> None:
        """Add a row of another trail, such as that of a backup. It gets a new ID, and the limits apply."""
        if row.id:
            self.add(*astuple(row)[1:])
        else:
            self.load(row)


def _truncate(text: str) -> str:
    return text if len(text) <= limits.AUDIT_TEXT_CHARS_MAX else text[: limits.AUDIT_TEXT_CHARS_MAX - 1] + "…"


def combine(restored: AuditTrail, own: AuditTrail) -> AuditTrail:
    """Return the trail after a restore: the records of the backup and of the cluster, in the order of their times.

    A record that both have appears once.
    """
    rows = sorted(own.rows(), key=by_id)
    shared = Counter(astuple(row)[1:] for row in rows)
    earlier = []
    for row in sorted(restored.rows(), key=by_id):
        content = astuple(row)[1:]
        shared[content] -= 1
        if shared[content] < 0:
            earlier.append(row)
    trail = AuditTrail()
    for row in merge(earlier, rows, key=lambda row: row.time_ms if row.id else 0):
        trail.adopt(row)
    return trail
