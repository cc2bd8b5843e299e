"""What a watch sends: changes as lines of JSON (NDJSON) or Server-Sent Events, packed into pieces. Pure.

A *piece* is some lines, ready for the wire. All changes of one revision stand together, all but the last with ``"more":
true``; only the last carries an SSE ``id``, so that a client resumes after a whole group.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import merge
from operator import itemgetter
from typing import Any, Final

import msgspec

from discovery.api.schema import codec, views
from discovery.model import Change, Group, InstanceRecord, KeyRecord, Lease, ServiceRecord, lease_text
from discovery.registry.topics import Topic

CHUNK_BYTES: Final = 32 * 1024
STEP: Final = 100  # lines made, or ten times as many changes looked at, before the loop may turn: about a millisecond
SCAN_STEP: Final = 1_000
SORT_STEP: Final = 1_000  # things put in order at once

Entry = InstanceRecord | ServiceRecord | tuple[str, KeyRecord]
"""What a state holds."""
_Item = tuple[int, Change, bool] | None


class Format(msgspec.Struct, frozen=True):
    """How lines go over the wire.

    Args:
        sse: as Server-Sent Events (WHATWG HTML section 9.2), else one line each (NDJSON).
        chunked: in the chunks of RFC 9112 section 7.1; not for HTTP/1.0.
        feed: not as lines at all but as the frames that edges read (:mod:`discovery.api.watch.edge_feed`).
    """

    sse: bool
    chunked: bool
    feed: bool = False


class Chunk(msgspec.Struct, frozen=True, gc=False):
    """Some lines.

    Args:
        top: the revision of the last line.
        revision: up to here everything was sent once this was; 0 when it ends no group.
        always: sent whatever the receiver has already: it tells of no change.
    """

    data: bytes
    last_revision: int
    complete_revision: int
    always: bool = False


class ChangeEncoder:
    """Changes as objects.

    Args:
        zone: the DNS suffix.
        lease: a lease by its id, ``None`` when it is gone.
    """

    def __init__(self, zone: str, lease: Callable[[int], Lease | None]) -> None:
        self._zone: Final = zone
        self._lease: Final = lease

    def line(self, revision: int, change: Change, more: bool) -> bytes:
        """One change as JSON."""
        found: dict[str, Any] = {"kind": change.kind, "revision": revision, "resource": change.resource}
        if change.resource == "key":
            found["key"] = change.name
        else:
            found["namespace"], found["service"] = change.namespace, change.service
            if change.resource == "instance":
                found["id"] = change.name
        self._add_record(found, change.record)
        if change.record is None:
            found["reason"] = change.reason
        if more:
            found["more"] = True
        return codec.encode(found)

    def _add_record(self, found: dict[str, Any], record: InstanceRecord | ServiceRecord | KeyRecord | None) -> None:
        if isinstance(record, InstanceRecord):
            found["instance"] = self._instance(record)
        elif isinstance(record, KeyRecord):
            found["value_base64"] = codec.encode_base64(record.value)
            found["lease"] = lease_text(record.lease) if record.lease else None
            found["create_revision"], found["version"] = record.create_revision, record.version
        elif isinstance(record, ServiceRecord):
            found["settings"] = views.settings(record.spec)

    def _instance(self, record: InstanceRecord) -> views.InstanceView:
        """As a GET shows it; what remains of its lease is not asked for, and a lease that is gone has no TTL."""
        shown = views.instance(record, None, None, self._zone)
        if record.lease:
            held = self._lease(record.lease)
            shown.lease = views.LeaseView(lease_text(record.lease), codec.seconds((held and held.ttl_ms) or None), None)
        return shown


def matches(topic: Topic, change: Change) -> bool:
    """Whether the change belongs to the topic: ``catalog``, ``namespace``, ``service`` or ``prefix``."""
    kind = topic[0]
    if change.resource == "key":
        return kind == "prefix" and change.name.startswith(topic[1])
    if kind == "service":
        return change.service == topic[2] and change.namespace == topic[1]
    return kind == "catalog" or (kind == "namespace" and change.namespace == topic[1])


def changes_of_groups(topic: Topic, groups: Iterable[Group]) -> Iterator[_Item]:
    """The changes of the topic, each with its revision and whether more of that revision follow.

    ``None`` stands where much was looked at and nothing found.
    """
    looked = 0
    for group in groups:
        chosen = [change for change in group.changes if matches(topic, change)]
        looked += len(group.changes)
        if not chosen and looked >= SCAN_STEP:
            looked = 0
            yield None
        last = len(chosen) - 1
        for position, change in enumerate(chosen):
            yield group.revision, change, position < last


def changes_of_state(topic: Topic, things: Sequence[Entry]) -> Iterator[_Item]:
    """Things that are there, in the order of their revisions: whoever has some of them can go on from there too.

    Args:
        things: in any order; keys that do not belong to the topic may be among them.
    """
    parts = []
    for start in range(0, len(things), SORT_STEP):
        found = [change for change in map(_put, things[start : start + SORT_STEP]) if matches(topic, change)]
        parts.append(sorted([(_revision(change), change) for change in found], key=itemgetter(0)))
        yield None
    before: tuple[int, Change] | None = None
    for one in merge(*parts, key=itemgetter(0)):
        if before is not None:
            yield *before, before[0] == one[0]
        before = one
    if before is not None:
        yield *before, False


def _put(thing: Entry) -> Change:
    if isinstance(thing, InstanceRecord):
        spec = thing.spec
        return Change("put", "instance", spec.namespace, spec.service, spec.id, thing)
    if isinstance(thing, ServiceRecord):
        return Change("put", "service", thing.spec.namespace, thing.spec.name, "", thing)
    return Change("put", "key", "", "", *thing)


def _revision(change: Change) -> int:
    assert change.record is not None
    return change.record.mod_revision


def encode_chunks(changes: Iterable[_Item], style: Format, shown: ChangeEncoder) -> Iterator[Chunk | None]:
    """The changes as pieces; ``None`` stands for work without a result. The loop may turn after each."""
    lines: list[bytes] = []
    size = top = revision = 0
    for marked in changes:
        if marked is not None:
            top, change, more = marked
            lines.append(frame_line(shown.line(top, change, more), style, None if more else top))
            size += len(lines[-1])
            revision = revision if more else top
        if lines and (marked is None or size >= CHUNK_BYTES or len(lines) >= STEP):
            yield Chunk(transfer_encode(b"".join(lines), style), top, revision)
            lines, size, revision = [], 0, 0
        elif marked is None:
            yield None
    if lines:
        yield Chunk(transfer_encode(b"".join(lines), style), top, revision)


def frame_line(line: bytes, style: Format, id: int | None) -> bytes:
    """One object as a line, or as an event whose ``id`` is the revision to resume after."""
    if not style.sse:
        return line + b"\n"
    head = b"" if id is None else b"id: %d\n" % id
    return b"%sdata: %s\n\n" % (head, line)


def transfer_encode(data: bytes, style: Format) -> bytes:
    """Bytes of the body as they go over the wire."""
    return b"%x\r\n%s\r\n" % (len(data), data) if style.chunked else data


def marker(kind: str, revision: int, style: Format) -> Chunk:
    """``synced`` or ``progress``: all changes up to the revision were sent."""
    line = codec.encode({"kind": kind, "revision": revision})
    return Chunk(transfer_encode(frame_line(line, style, revision), style), revision, revision, True)


def end_line(revision: int, reason: str, detail: str, style: Format) -> bytes:
    """The last line: why there is no more, and after which revision to resume."""
    line = codec.encode({"kind": "end", "revision": revision, "reason": reason, "detail": detail})
    return transfer_encode(frame_line(line, style, None), style)
