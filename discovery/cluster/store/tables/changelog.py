"""The bounded change log, from which watches, DNS workers and edges resume, and the bounded event log.

The *floor* is the last revision that was compacted away.
"""

from collections import deque

from discovery.base import limits
from discovery.base.errors import Compacted, Unavailable
from discovery.base.model import Change, ChangeSet, Event, InstanceRecord, KeyRecord
from discovery.cluster.store.tables.catalog import mirror_size, routing_size

_CHANGE_BYTES = 256
_RETAINED_FRACTION = 7 / 8  # compact in steps, so that waiters on the floor do not wake at every write


def _estimated_size(change: Change) -> int:
    """Estimate the memory that a change retains, in bytes. The result must be the same on every node."""
    record = change.record
    if isinstance(record, KeyRecord):
        return _CHANGE_BYTES + len(change.name) + len(record.value)
    if isinstance(record, InstanceRecord):
        spec = record.spec
        if not (spec.tags or spec.meta or spec.checks or spec.node or spec.host or spec.locality or spec.mirror):
            return _CHANGE_BYTES
        size = _CHANGE_BYTES + sum(map(len, spec.tags)) + len(spec.node) + len(spec.host) + len(spec.locality)
        for check in spec.checks.items if spec.checks else ():
            size += len(check.body) + sum(len(name) + len(value) for name, value in check.headers)
        for pair in spec.meta:
            size += len(pair[0]) + len(pair[1])
        return size if spec.mirror is None else size + mirror_size(spec.mirror)
    return _CHANGE_BYTES if record is None else _CHANGE_BYTES + routing_size(record.spec)


class ChangeLog:
    """The most recent change sets, one for each revision after ``floor``.

    It holds at most ``limits.CHANGE_LOG_CHANGES_MAX`` changes and ``limits.CHANGE_LOG_BYTES_MAX`` bytes, but always at
    least the newest change set.
    """

    __slots__ = ("bytes", "change_sets", "changes", "floor")

    def __init__(self, floor: int = 0) -> None:
        self.change_sets: list[ChangeSet] = []
        self.floor = floor
        self.changes = 0
        self.bytes = 0

    def append(self, change_set: ChangeSet) -> list[ChangeSet]:
        """Add the next revision's change set, and return the change sets that were compacted, oldest first."""
        self.restore(change_set)
        if self.changes <= limits.CHANGE_LOG_CHANGES_MAX and self.bytes <= limits.CHANGE_LOG_BYTES_MAX:
            return []
        return self._compact()

    def restore(self, change_set: ChangeSet) -> None:
        """Add a change set without compacting. Change sets from a snapshot were within the limits when it was saved."""
        self.change_sets.append(change_set)
        for change in change_set.changes:
            self.changes += 1
            self.bytes += _estimated_size(change)

    def _compact(self) -> list[ChangeSet]:
        changes_max = limits.CHANGE_LOG_CHANGES_MAX * _RETAINED_FRACTION
        bytes_max = limits.CHANGE_LOG_BYTES_MAX * _RETAINED_FRACTION
        count = 0
        while count < len(self.change_sets) - 1 and (self.changes > changes_max or self.bytes > bytes_max):
            for change in self.change_sets[count].changes:
                self.changes -= 1
                self.bytes -= _estimated_size(change)
            count += 1
        compacted = self.change_sets[:count]
        del self.change_sets[:count]
        self.floor = compacted[-1].revision if compacted else self.floor
        return compacted

    def since(self, revision: int) -> list[ChangeSet]:
        """Return the change sets after ``revision``, oldest first.

        Raises:
            Compacted: some of them are no longer in the log.
            Unavailable: this node has not reached ``revision``.
        """
        last = self.floor + len(self.change_sets)
        if revision < self.floor:
            raise Compacted(
                f"revision {revision} was compacted, the log begins after {self.floor}: read the current state again"
            )
        if revision > last:
            raise Unavailable(f"revision {revision} is ahead of this node, which is at revision {last}")
        return self.change_sets[revision - self.floor :]


class EventLog:
    """The last ``limits.EVENTS_MAX`` events. It includes every event after revision ``floor``."""

    __slots__ = ("events", "floor")

    def __init__(self) -> None:
        self.events: deque[Event] = deque()
        self.floor = 0

    def extend(self, events: list[Event]) -> None:
        """Add events, oldest first."""
        self.events.extend(events)
        while len(self.events) > limits.EVENTS_MAX:
            self.floor = self.events.popleft().revision

    def find(self, since: int | None, namespace: str | None, service: str | None) -> list[Event]:
        """Return the events after revision ``since`` for a namespace and service. ``None`` disables a filter.

        Raises:
            Compacted: events after ``since`` have been dropped.
        """
        if since is not None and since < self.floor:
            raise Compacted(f"events after revision {since} were dropped: use since={self.floor} or later, or omit it")
        return [
            event
            for event in self.events
            if (since is None or event.revision > since)
            and (namespace is None or event.namespace == namespace)
            and (service is None or event.service == service)
        ]
