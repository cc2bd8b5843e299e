"""Decide which instances and failures match the words of a search. No I/O."""

from collections.abc import Container
from typing import Final, Literal

import msgspec

from discovery.base.model import Event, InstanceRecord
from discovery.base.traffic import marks
from discovery.cluster.store.tables.instance_index import Names

Row = InstanceRecord | Event
"""A registered instance, or the event with which one has failed."""
State = Literal["passing", "warning", "critical", "drained", "failed"]

_STATUS: Final = "status:"
_VALUE_CHARS: Final = 200  # searchable characters of a metadata value
_FAILURE_WORDS: Final = {  # as api/ui/events.js shows them
    "expired": "expired no heartbeat",
    "container_died": "died",
    "check_failed": "failed its check",
}


class FailedSuspect(InstanceRecord, frozen=True, gc=False):
    """A ready instance whose mark has outlasted a reload (``registry.outages.failed_suspects``)."""


def row_of(record: InstanceRecord, suspects: Container[Names]) -> InstanceRecord:
    """Return a record as a :class:`FailedSuspect` if it is ready and among these suspects."""
    spec = record.spec
    if spec.status == "ready" and (spec.namespace, spec.service, spec.id) in suspects:
        return FailedSuspect(*msgspec.structs.astuple(record))
    return record


def state_of(row: Row) -> State:
    """Return the state that the web UI shows. ``warning`` is for a ready instance that warns or is newly suspect."""
    if isinstance(row, Event):
        return "failed"
    if isinstance(row, FailedSuspect):
        return "critical"
    spec = row.spec
    if spec.status == "ready":
        return "warning" if spec.warning or spec.marks else "passing"
    return "critical" if spec.status == "not_ready" else "drained"


def _statuses_of(row: Row) -> list[str]:
    """Return the words that ``status:`` can select a row by."""
    if isinstance(row, Event):
        return [state_of(row)]
    spec = row.spec
    statuses: list[str] = [state_of(row), spec.status]
    if spec.suspect:
        statuses.append("suspect")
    if spec.is_inactive:
        statuses.append("inactive")
    return statuses


def text_of(row: Row) -> str:
    """Return the searchable text of a row in lower case, without the names of its service."""
    if isinstance(row, Event):
        words = [row.id, *(row.container or ()), state_of(row), _FAILURE_WORDS.get(row.kind, ""), row.detail]
        return " ".join(words).lower()
    spec = row.spec
    parts = [spec.id, spec.hostname or "", spec.node, spec.host, spec.locality]
    parts += spec.addresses
    parts += spec.tags
    for port in spec.ports:
        parts.append(f"{port.name or ''}:{port.port}")
    for name, value in spec.meta:
        parts.append(f"{name}={value[:_VALUE_CHARS]}")
    parts += [status for status in _statuses_of(row) if status != "passing"]
    if spec.suspect:
        parts.append(marks.REASONS.get(spec.suspect, ""))  # an edge may follow a newer cluster
    if spec.mirror is not None:
        parts.append(spec.mirror.sync)
    return " ".join(parts).lower()


class Search(msgspec.Struct, frozen=True, gc=False):
    """The conditions of a search, all of which must hold.

    Args:
        words: parts of the searchable text, in lower case.
        states: each is the start of a state or a status.
    """

    words: tuple[str, ...] = ()
    states: tuple[str, ...] = ()

    @classmethod
    def parse(cls, text: str) -> Search:
        """Split a text into words and ``status:STATE`` terms."""
        terms = sorted(set(text.lower().split()))
        words = [term for term in terms if not term.startswith(_STATUS)]
        states = [term.removeprefix(_STATUS) for term in terms if term.startswith(_STATUS)]
        return cls(tuple(words), tuple(states))

    def __bool__(self) -> bool:
        return bool(self.words or self.states)

    def without(self, text: str) -> Search:
        """Return the conditions that are left once the words in ``text`` are found."""
        return Search(tuple([word for word in self.words if word not in text]), self.states)

    def matches(self, row: Row) -> bool:
        """Return whether a row meets all conditions."""
        for start in self.states:
            if not any(status.startswith(start) for status in _statuses_of(row)):
                return False
        if not self.words:
            return True
        text = text_of(row)
        return all(map(text.__contains__, self.words))
