"""Saved results of the reads that examine the whole catalog, such as the list of all critical checks. No I/O.

The first read fills a :class:`Scan`. :mod:`.index` then marks the instances and nodes that change, and the next read
examines only those. Nothing here depends on a token. A *label* is a service's name in the registry.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from operator import attrgetter
from typing import Final, NamedTuple

import msgspec

from discovery.base import limits
from discovery.cluster.raft.protocol.types import MemberStatus

Subject = tuple[str, str]
"""The label and the ID of an instance, or :data:`NODE` and the name of a node."""
NODE: Final = ""

subject_of: Final = attrgetter("subject")


class Row(msgspec.Struct, frozen=True, gc=False):
    """A subject that a scan has selected. ``json`` is ``None`` if there was no room to keep it."""

    subject: Subject
    json: bytes | None


class ScanKey(NamedTuple):
    """All that a result depends on, apart from the state. ``parameters`` has the text that a client can choose."""

    namespace: str
    name: str
    parameters: tuple[str, ...]


class Scan:
    """The result of one scan. Concurrent requests share the work of bringing it up to date.

    Attributes:
        rows: sorted by subject, so nodes come first.
        bytes: the size of their JSON.
        stale: the subjects that have changed since they were examined.
        members: the cluster members with which to examine a subject. They are not part of the store.
    """

    def __init__(self, subjects: Iterator[Subject], members: Sequence[MemberStatus]) -> None:
        self._unread: Final = subjects
        self._mirrored: Final[dict[str, set[Subject]]] = {}  # by label
        self.rows: Final[list[Row]] = []
        self.bytes = 0
        self.stale: Final[set[Subject]] = set()
        self.members = members

    def due(self) -> Iterator[Subject]:
        """Yield the subjects to examine. Each stays due until the caller has :meth:`put` it."""
        while subject := next(self._unread, None):  # `yield from` would close the iterator for the other requests
            self.stale.add(subject)
            yield subject
        for subject in list(self.stale):
            if subject in self.stale:
                yield subject

    def put(self, subject: Subject, json: bytes | None, bytes_max: int) -> None:
        """Store the result for a subject, which is ``None`` unless it is selected."""
        self.stale.discard(subject)
        position = bisect_left(self.rows, subject, key=subject_of)
        if position < len(self.rows) and self.rows[position].subject == subject:
            old = self.rows.pop(position)
            self.bytes -= len(old.json or b"")
        if json is None:
            return
        if self.bytes + len(json) > bytes_max:
            self.rows.insert(position, Row(subject, None))
        else:
            self.rows.insert(position, Row(subject, json))
            self.bytes += len(json)

    def note_mirror(self, subject: Subject, *, is_mirrored: bool) -> None:
        """Record whether an instance is one that :meth:`mark_mirrors` concerns."""
        label, _ = subject
        if is_mirrored:
            self._mirrored.setdefault(label, set()).add(subject)
        elif label in self._mirrored:
            self._mirrored[label].discard(subject)
            if not self._mirrored[label]:
                del self._mirrored[label]

    def mark_mirrors(self, label: str) -> None:
        """Mark the mirrored instances of a service, because a local registration hides its mirror while it lasts."""
        self.stale.update(self._mirrored.pop(label, ()))

    def follow_members(self, members: Sequence[MemberStatus]) -> set[str]:
        """Replace :attr:`members`, and return the names of those that the catalog now shows differently."""
        before = {(member.id, member.raft, member.alive) for member in self.members}
        after = {(member.id, member.raft, member.alive) for member in members}
        self.members = members
        return {name for name, _, _ in before ^ after}


class Scans(dict[ScanKey, Scan]):
    """The scans of a node or edge, least recently used first. A request can finish one that is dropped meanwhile."""

    def use(self, key: ScanKey, scan: Scan) -> None:
        """Keep a scan. Only those with parameters are evicted, so that varying filters cannot displace the others."""
        self.pop(key, None)
        self[key] = scan
        filtered = [each for each in self if each.parameters]
        if len(filtered) > limits.CONSUL_FILTERED_SCANS_MAX:
            del self[filtered[0]]

    def bytes_max(self, scan: Scan) -> int:
        """Return how much JSON a scan may keep. Each request reads all its rows, so eviction would gain nothing."""
        return limits.CONSUL_SCANS_BYTES_MAX - sum(other.bytes for other in self.values() if other is not scan)

    def mark(self, namespace: str, subject: Subject) -> None:
        """Note that a subject has changed, and drop the scans that no client has read for too many changes."""
        for key, scan in list(self.items()):
            if key.namespace == namespace:
                scan.stale.add(subject)
                if len(scan.stale) > limits.CONSUL_SCAN_CHANGES_MAX:
                    del self[key]

    def drop_namespace(self, namespace: str) -> None:
        """Drop the scans of a namespace."""
        for key in [key for key in self if key.namespace == namespace]:
            del self[key]
