"""Wire format of the feed, which carries the registry from a node to its DNS workers over a Unix socket. No I/O.

A frame is a big-endian 32-bit body length followed by a msgpack array ``[tag, …fields]``. The node's side is
:mod:`discovery.cluster.feed.server`, and the worker's side is ``dns/server/feed_client.py``.

Each worker keeps a *copy* of the DNS data. A *history* is the ID of one sequence of revisions; a bootstrap, restore
or recovery starts a new one.

Message flow::

    worker                                   node
    Hello(worker, pid, history, revision)  →
                                           ←  Begin, Items…, End     a full copy; the worker switches to it at End
                                              or Resume              same history: the changes after `revision` follow
                                           ←  Changes                one per revision, in order, as it is applied
    Ack(revision)                          →                         after End, Resume and every Changes
                                           ←  Overrides              first of all, and whenever they change
                                           ←  State                  on every change, and once a second
    Bound()                                →                         once, when the worker has bound the DNS port
    Stats(samples)                         →                         once a second
    Update(id, message, mac, key)          →                         a dynamic update
                                           ←  Updated(id, rcode)     its result

Within one history, a worker never goes back to an older revision. A node that is behind a worker (because it is
replaying its log after a restart) sends only ``State`` until it has caught up. Revisions that change no instance or
service are not sent. Instead, ``State.revision`` advances the worker's revision, without an acknowledgment. A new
``Begin`` may arrive at any time, for example after the node installs a snapshot. The worker keeps serving its old copy
until the matching ``End``.

Binding the DNS port: after a worker's first ``Ack``, the node waits for that worker before acknowledging any write. The
node confirms this with ``State.counted`` once every worker on the port has a copy. A worker that starts unbound waits
for that frame before it binds, because every write acknowledged without it comes earlier in the stream.

An *override* replaces one instance in the responses of this host, without a revision. The worker keeps the instance's
state in the registry up to date behind it.

During an upgrade, node and worker can differ in version. Both ignore trailing fields that they do not know. The *copy
format* says whether a copy is complete (:data:`FORMAT`). A node never resumes a copy of another format than its own.
"""

import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from typing import Final

import msgspec

from discovery.base import limits
from discovery.base.model import Change, ChangeSet, Instance, InstanceRecord, KeyRecord, ServiceRecord
from discovery.cluster.feed import catalog_keys

PROTOCOL: Final = 1
FORMAT: Final = 5
"""The format of a complete copy."""
PARTIAL_FORMAT: Final = 1
"""The format of a copy from a saved state that lacks fields (:mod:`discovery.daemon.edge.state_file`)."""
ITEMS_PER_FRAME: Final = 256
_LENGTH: Final = struct.Struct("!I")
LENGTH_BYTES: Final = _LENGTH.size
InstanceKey = tuple[str, str, str]
"""Namespace, service and ID of an instance."""
Override = tuple[InstanceKey, Instance | None]
"""An instance and what to serve in its place. ``None`` hides it."""


class FeedError(Exception):
    """The peer sent an oversized or undecodable frame, or broke the protocol. The connection must be closed."""


# Worker to node


class Hello(msgspec.Struct, frozen=True, array_like=True, tag="hello"):
    """The worker's first frame: its identity and the copy that it already has.

    Args:
        worker: zero-based index of the worker.
        pid: process ID. The node prefers the one reported by the kernel (SO_PEERCRED).
        history: history of the worker's copy, or ``""`` before its first sync.
        revision: revision of that copy.
        bound: whether the worker has bound the DNS port. If so, it counts for ``X-Registry-Visible``.
        format: the highest copy format that the worker understands.
        view_format: the format of the copy that it has.
    """

    worker: int
    pid: int
    history: str = ""
    revision: int = 0
    bound: bool = False
    protocol: int = PROTOCOL
    format: int = 0
    view_format: int = 0


class Ack(msgspec.Struct, frozen=True, array_like=True, tag="ack"):
    """Acknowledgment that all further DNS responses reflect ``revision``."""

    revision: int


class Bound(msgspec.Struct, frozen=True, array_like=True, tag="bound"):
    """Notice that the worker has bound the DNS port."""


class Sample(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """One metric sample: name without prefix, sorted label pairs, and the value since the worker started."""

    name: str
    labels: tuple[tuple[str, str], ...]
    value: float


class Stats(msgspec.Struct, frozen=True, array_like=True, tag="stats"):
    """The absolute values of the worker's counters and gauges, which the node exports at ``/metrics``."""

    samples: tuple[Sample, ...]


class Update(msgspec.Struct, frozen=True, array_like=True, tag="update"):
    """A dynamic update (RFC 2136) with a verified signature. The node responds with :class:`Updated`.

    Args:
        id: request ID chosen by the worker.
        message: the DNS message without its TSIG record.
        mac: the TSIG MAC, which identifies retransmissions of the same message.
        key: name of the signing key.
    """

    id: int
    message: bytes
    mac: bytes
    key: str


FromWorker = Hello | Ack | Bound | Stats | Update


# Node to worker


class Begin(msgspec.Struct, frozen=True, array_like=True, tag="begin"):
    """Start of a full copy, which replaces the current one at :class:`End`."""

    history: str
    revision: int
    serial: int
    format: int = 0


class Items(msgspec.Struct, frozen=True, array_like=True, tag="items"):
    """Part of a full copy: instances of every status and service settings, in no particular order."""

    instances: tuple[InstanceRecord, ...] = ()
    services: tuple[ServiceRecord, ...] = ()


class End(msgspec.Struct, frozen=True, array_like=True, tag="end"):
    """End of a full copy. The worker switches to it and acknowledges its revision."""

    revision: int


class Resume(msgspec.Struct, frozen=True, array_like=True, tag="resume"):
    """Notice that the worker's copy is still valid. The changes after its revision follow."""

    history: str
    revision: int
    format: int = 0


class PutInstance(msgspec.Struct, frozen=True, gc=False, array_like=True, tag="pi"):
    """An instance was registered or changed."""

    record: InstanceRecord


class DropInstance(msgspec.Struct, frozen=True, gc=False, array_like=True, tag="di"):
    """An instance was removed."""

    namespace: str
    service: str
    id: str


class PutService(msgspec.Struct, frozen=True, gc=False, array_like=True, tag="ps"):
    """A service's settings were created or changed."""

    record: ServiceRecord


class DropService(msgspec.Struct, frozen=True, gc=False, array_like=True, tag="ds"):
    """A service's settings were removed. Its instances may remain."""

    namespace: str
    service: str


DnsChange = PutInstance | DropInstance | PutService | DropService


class Changes(msgspec.Struct, frozen=True, array_like=True, tag="changes"):
    """All changes of one revision. The worker applies them together and then acknowledges them.

    Args:
        serial: the zone's SOA serial after the changes. It is a replicated counter.
    """

    revision: int
    serial: int
    changes: tuple[DnsChange, ...]


class Overrides(msgspec.Struct, frozen=True, array_like=True, tag="overrides"):
    """A change of the overrides. It applies in every phase, to the current copy and to later ones.

    Args:
        put: new and changed overrides.
        ended: instances whose state in the registry is served again.
        ends_inherited: also end the overrides that were not put on this connection.
    """

    put: tuple[Override, ...] = ()
    ended: tuple[InstanceKey, ...] = ()
    ends_inherited: bool = False


class State(msgspec.Struct, frozen=True, array_like=True, tag="state"):
    """The node's leadership and freshness.

    Args:
        leader: whether a leader is known.
        stale_ms: time without a leader, or 0. The worker extrapolates it with its own clock between frames and after a
            disconnect.
        revision: the registry's revision; all DNS changes up to it have been sent. It is 0 while the node is behind the
            worker, which then keeps its own revision.
        counted: the node now waits for this worker before acknowledging writes, and all earlier writes have been sent.
        removed: the host was removed from the cluster, so the worker must not serve its copy.
        has_age: whether ``stale_ms`` is the age of the state. A node that has not been current since it started can
            only count from its start.
    """

    leader: bool
    stale_ms: int
    revision: int = 0
    counted: bool = False
    removed: bool = False
    has_age: bool = True


class Updated(msgspec.Struct, frozen=True, array_like=True, tag="updated"):
    """The DNS response code for an :class:`Update`."""

    id: int
    rcode: int


FromNode = Begin | Items | End | Resume | Changes | Overrides | State | Updated

_encoder = msgspec.msgpack.Encoder()
_from_worker: Final[msgspec.msgpack.Decoder[FromWorker]] = msgspec.msgpack.Decoder(FromWorker)
_from_node: Final[msgspec.msgpack.Decoder[FromNode]] = msgspec.msgpack.Decoder(FromNode)


def encode(frame: msgspec.Struct) -> bytes:
    """Encode a frame with its length prefix. Raises :class:`FeedError` above ``limits.FEED_FRAME_BYTES_MAX``."""
    body = _encoder.encode(frame)
    if len(body) > limits.FEED_FRAME_BYTES_MAX:
        raise FeedError(f"a feed frame of {len(body)} bytes exceeds the limit of {limits.FEED_FRAME_BYTES_MAX}")
    return _LENGTH.pack(len(body)) + body


def decode_from_worker(body: bytes) -> FromWorker:
    """Decode a frame from a worker. Raises :class:`FeedError`."""
    try:
        return _from_worker.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, OverflowError) as error:
        raise FeedError(f"cannot decode frame from worker: {error}") from error


def decode_from_node(body: bytes) -> FromNode:
    """Decode a frame from the node. Raises :class:`FeedError`."""
    try:
        return _from_node.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, OverflowError) as error:
        raise FeedError(f"cannot decode frame from node: {error}") from error


class Splitter:
    """Splitter of a byte stream into frame bodies. It buffers at most one incomplete frame.

    Args:
        frame_bytes_max: largest accepted body. A node accepts only small frames from its workers.
    """

    __slots__ = ("_buffer", "_frame_bytes_max")

    def __init__(self, frame_bytes_max: int = limits.FEED_FRAME_BYTES_MAX) -> None:
        self._buffer = bytearray()
        self._frame_bytes_max = frame_bytes_max

    def push(self, data: bytes) -> list[bytes]:
        """Consume bytes and return the completed bodies. Raises :class:`FeedError` for an oversized frame."""
        buffer = self._buffer
        buffer += data
        bodies: list[bytes] = []
        start, size = 0, len(buffer)
        while (body_start := start + LENGTH_BYTES) <= size:
            (length,) = _LENGTH.unpack_from(buffer, start)
            if length > self._frame_bytes_max:
                raise FeedError(f"a feed frame of {length} bytes exceeds the limit of {self._frame_bytes_max}")
            if size < body_start + length:
                break
            start = body_start + length
            bodies.append(bytes(buffer[body_start:start]))
        del buffer[:start]
        return bodies


def dns_changes(changes: Iterable[Change]) -> tuple[DnsChange, ...]:
    """Return the changes that affect DNS. These include the keys of :data:`catalog_keys.DNS_LOCATIONS`."""
    return tuple(filter(None, map(_dns_change, changes)))


def _dns_change(change: Change) -> DnsChange | None:
    if change.resource == "key":
        location = catalog_keys.dns_location(change.name)
        return _key_change(change, location) if location is not None else None
    if isinstance(change.record, InstanceRecord):
        return PutInstance(change.record)
    if isinstance(change.record, ServiceRecord):
        return PutService(change.record)
    if change.resource == "instance":
        return DropInstance(change.namespace, change.service, change.name)
    if change.resource == "service":
        return DropService(change.namespace, change.service)
    return None


def _key_change(change: Change, location: tuple[str, str]) -> DnsChange:
    record = change.record
    spec = catalog_keys.dns_instance(change.name, record.value) if isinstance(record, KeyRecord) else None
    return DropInstance(*location, change.name) if spec is None else PutInstance(key_record(spec))


def key_record(spec: Instance) -> InstanceRecord:
    """Wrap the DNS form of a key in an instance record."""
    return InstanceRecord(spec, 0, 1, 1, 1)


def changes_frame(change_set: ChangeSet) -> bytes | None:
    """Encode the :class:`Changes` frame of one revision. Return ``None`` if the revision does not affect DNS."""
    changes = dns_changes(change_set.changes)
    return encode(Changes(change_set.revision, change_set.serial, changes)) if changes else None


def full_copy(begin: Begin, instances: Iterable[InstanceRecord], services: Sequence[ServiceRecord]) -> Iterator[bytes]:
    """Yield encoded Begin, Items… and End frames lazily, so that the caller can pause between them."""
    yield encode(begin)
    for part in _batches(services):
        yield encode(Items(services=part))
    for batch in _batches(instances):
        yield from _fitting_frames(Items, batch)
    yield encode(End(begin.revision))


def override_frames(put: Sequence[Override]) -> Iterator[bytes]:
    """Yield the encoded :class:`Overrides` frames that put overrides."""
    for batch in _batches(put):
        yield from _fitting_frames(Overrides, batch)


def _fitting_frames[Item](frame: Callable[[tuple[Item, ...]], FromNode], batch: tuple[Item, ...]) -> Iterator[bytes]:
    """Yield a batch as one frame, or as several if very large instances make it exceed the frame limit."""
    try:
        yield encode(frame(batch))
    except FeedError:
        if len(batch) == 1:
            raise
        middle = len(batch) // 2
        yield from _fitting_frames(frame, batch[:middle])
        yield from _fitting_frames(frame, batch[middle:])


def _batches[Item](records: Iterable[Item]) -> Iterator[tuple[Item, ...]]:
    rest = iter(records)
    while batch := tuple(islice(rest, ITEMS_PER_FRAME)):
        yield batch
