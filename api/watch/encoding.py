"""Encode the changes of a watch as NDJSON lines or Server-Sent Events, packed into chunks. No I/O.

The changes of one revision are adjacent, and all but the last have ``"more": true``. Only the last has an SSE ``id``,
so that a client resumes after a complete revision.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import merge
from operator import itemgetter
from typing import Final

import msgspec
from msgspec import UNSET

from discovery.api.schema import codec, views
from discovery.api.schema.responses.instances import ConsulView, InstanceView
from discovery.api.schema.responses.watch import WatchLine
from discovery.base.model import (
    Change,
    ChangeSet,
    Instance,
    InstanceRecord,
    KeyRecord,
    Lease,
    ServiceRecord,
    lease_text,
)
from discovery.base.naming import sites
from discovery.base.reserved_keys import own_keys
from discovery.base.reserved_keys.sync_keys import stale_site
from discovery.cluster.catalog.checks.redaction import public_value
from discovery.cluster.registry.topics import Topic
from discovery.cluster.store.layered import VIEW_REASON

CHUNK_BYTES: Final = 32 * 1024
STEP: Final = 100  # lines encoded before yielding to the event loop: about a millisecond
SCAN_STEP: Final = 1_000  # changes scanned in about the same time
SORT_STEP: Final = 1_000  # entries sorted at once


class SiteChange(msgspec.Struct, frozen=True, gc=False):
    """A change of a site's stale key. A watch of all sites sends it in place of the key, which needs a permission."""

    site: str
    stale: bool


Entry = InstanceRecord | ServiceRecord | tuple[str, KeyRecord]
"""One entry of the state."""
ConsulNames = Callable[[Instance], ConsulView | None]
_Item = tuple[int, Change | SiteChange, bool] | None


class Format(msgspec.Struct, frozen=True):
    """The wire format of a watch.

    Args:
        sse: Server-Sent Events (WHATWG HTML section 9.2) instead of NDJSON.
        chunked: chunked transfer coding (RFC 9112 section 7.1), which HTTP/1.0 lacks.
        feed: the binary frames for edges (:mod:`.edge_feed`) instead of lines.
        consul: instances have the field ``consul``.
        old_edge: set for the feed to edges of the previous release, as :class:`.edge_feed.Audience` describes.
    """

    sse: bool
    chunked: bool
    feed: bool = False
    consul: bool = False
    old_edge: str | None = None


class Chunk(msgspec.Struct, frozen=True, gc=False):
    """Encoded lines, ready to be written to a connection.

    Args:
        last_revision: the revision of the last line.
        complete_revision: the last revision that this chunk completes, or 0 if it completes none.
        always: it contains no change, so it is sent whatever revision the watcher has.
    """

    data: bytes
    last_revision: int
    complete_revision: int
    always: bool = False


class ChangeEncoder:
    """An encoder of changes as JSON.

    Args:
        zone: the DNS suffix.
        lease: returns a lease by ID, or ``None`` if it has ended.
        consul: returns the current Consul names of an instance, if it has any.
    """

    def __init__(self, zone: str, lease: Callable[[int], Lease | None], consul: ConsulNames = lambda _: None) -> None:
        self._consul: Final = consul
        self._zone: Final = zone
        self._lease: Final = lease

    def line(self, revision: int, change: Change | SiteChange, more: bool, consul: bool = False) -> bytes:
        """Encode one change."""
        if isinstance(change, SiteChange):
            line = WatchLine("put", revision, "site", site=change.site, stale=change.stale, more=more or UNSET)
            return codec.encode(line)
        line = WatchLine(change.kind, revision, change.resource)
        if change.resource == "key":
            line.key = change.name
        else:
            line.namespace, line.service = change.namespace, change.service
            if change.resource == "instance":
                line.id = change.name
        self._add_record(line, change, consul)
        if change.record is None or change.reason == VIEW_REASON:
            line.reason = change.reason
        if more:
            line.more = True
        return codec.encode(line)

    def _add_record(self, line: WatchLine, change: Change, consul: bool) -> None:
        record = change.record
        if isinstance(record, InstanceRecord):
            line.instance = self._instance(record)
            if consul:
                line.instance.consul = self._consul(record.spec) or UNSET
        elif isinstance(record, KeyRecord):
            line.value_base64 = codec.encode_base64(public_value(change.name, record.value))
            line.lease = lease_text(record.lease) if record.lease else None
            line.create_revision, line.version = record.create_revision, record.version
        elif isinstance(record, ServiceRecord):
            line.settings = views.settings(record.spec)

    def _instance(self, record: InstanceRecord) -> InstanceView:
        """Return the instance as GET does, but without the remaining lease time. An ended lease has no TTL."""
        view = views.instance(record, None, None, self._zone)
        if record.lease:
            lease = self._lease(record.lease)
            view.lease = views.lease(record.lease, lease.ttl_ms if lease else 0, None)
        return view


def matches(topic: Topic, change: Change) -> bool:
    """Return whether the change belongs to a ``catalog``, ``namespace``, ``service``, ``sites`` or ``prefix`` topic."""
    kind = topic[0]
    if kind == "sites":
        if change.resource == "key":
            return bool(stale_site(change.name))
        return change.service == topic[2] and sites.split(change.namespace)[0] == topic[1]
    if change.resource == "key":
        has_prefix = kind == "prefix" and change.name.startswith(topic[1])
        return has_prefix and not own_keys.is_hidden_from(topic[1], change.name)
    if kind == "service":
        return change.service == topic[2] and change.namespace == topic[1]
    return kind == "catalog" or (kind == "namespace" and change.namespace == topic[1])


def _as_sent(topic: Topic, change: Change) -> Change | SiteChange:
    if topic[0] == "sites" and change.resource == "key":
        return SiteChange(stale_site(change.name), change.kind == "put")
    return change


def changes_of_topic(topic: Topic, change_sets: Iterable[ChangeSet]) -> Iterator[_Item]:
    """Yield (revision, change, more) for each change of the topic.

    ``more`` is false on the last change of a revision. ``None`` marks a point to pause after many changes were skipped.
    """
    scanned = 0
    for change_set in change_sets:
        matching = [change for change in change_set.changes if matches(topic, change)]
        scanned += len(change_set.changes)
        if not matching and scanned >= SCAN_STEP:
            scanned = 0
            yield None
        last = len(matching) - 1
        for position, change in enumerate(matching):
            yield change_set.revision, _as_sent(topic, change), position < last


def changes_of_state(topic: Topic, entries: Sequence[Entry]) -> Iterator[_Item]:
    """Yield state entries as changes in revision order, so that a client can resume from a partial state.

    Args:
        entries: in any order. They may include keys outside the topic.
    """
    parts = []
    for start in range(0, len(entries), SORT_STEP):
        changes = [change for change in map(_put, entries[start : start + SORT_STEP]) if matches(topic, change)]
        parts.append(sorted([(_revision(each), _as_sent(topic, each)) for each in changes], key=itemgetter(0)))
        yield None
    previous: tuple[int, Change | SiteChange] | None = None
    for current in merge(*parts, key=itemgetter(0)):
        if previous is not None:
            yield *previous, previous[0] == current[0]
        previous = current
    if previous is not None:
        yield *previous, False


def _put(entry: Entry) -> Change:
    if isinstance(entry, InstanceRecord):
        spec = entry.spec
        return Change("put", "instance", spec.namespace, spec.service, spec.id, entry)
    if isinstance(entry, ServiceRecord):
        return Change("put", "service", entry.spec.namespace, entry.spec.name, "", entry)
    return Change("put", "key", "", "", *entry)


def _revision(change: Change) -> int:
    assert change.record is not None
    return change.record.mod_revision


def encode_chunks(changes: Iterable[_Item], format: Format, encoder: ChangeEncoder) -> Iterator[Chunk | None]:
    """Pack changes into chunks. ``None`` stands for a step without output. The caller may pause after each item."""
    lines: list[bytes] = []
    size = last_revision = revision = 0
    for item in changes:
        if item is not None:
            last_revision, change, more = item
            line = encoder.line(last_revision, change, more, format.consul)
            lines.append(frame_line(line, format, None if more else last_revision))
            size += len(lines[-1])
            revision = revision if more else last_revision
        if lines and (item is None or size >= CHUNK_BYTES or len(lines) >= STEP):
            yield Chunk(transfer_encode(b"".join(lines), format), last_revision, revision)
            lines, size, revision = [], 0, 0
        elif item is None:
            yield None
    if lines:
        yield Chunk(transfer_encode(b"".join(lines), format), last_revision, revision)


def frame_line(line: bytes, format: Format, id: int | None) -> bytes:
    """Frame one JSON object as a line, or as an event whose ``id`` is the revision to resume after."""
    if not format.sse:
        return line + b"\n"
    head = b"" if id is None else b"id: %d\n" % id
    return b"%sdata: %s\n\n" % (head, line)


def transfer_encode(data: bytes, format: Format) -> bytes:
    """Apply the chunked transfer coding if the format uses it."""
    return b"%x\r\n%s\r\n" % (len(data), data) if format.chunked else data


def marker(kind: str, revision: int, format: Format) -> Chunk:
    """Encode a ``synced`` or ``progress`` line: all changes up to ``revision`` have been sent."""
    line = codec.encode(WatchLine(kind, revision))
    return Chunk(transfer_encode(frame_line(line, format, revision), format), revision, revision, True)


def end_line(revision: int, reason: str, detail: str, format: Format) -> bytes:
    """Encode the last line of a watch, with the reason and the revision to resume after."""
    line = codec.encode(WatchLine("end", revision, reason=reason, detail=detail))
    return transfer_encode(frame_line(line, format, None), format)
