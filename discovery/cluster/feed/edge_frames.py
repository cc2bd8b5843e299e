"""Wire format of the feed to edges (``GET /api/v1/feed``): a full state, then incremental frames. No I/O.

An edge keeps a copy of the registry outside the Raft cluster. A full state is a gzip-compressed snapshot
(:mod:`discovery.cluster.store.snapshot`) without the sections that only nodes need. An edge stores its state on disk in
the same format. Frames are length-prefixed msgpack arrays, as in :mod:`discovery.cluster.feed.frames`:

* :class:`ChangeSets`: the next revisions, complete and without gaps;
* :class:`Compressed`: a large :class:`ChangeSets` frame;
* :class:`State`: sent when the edge has caught up, and then once a second;
* :class:`End`: the last frame, if the node has time to give a reason.

Unknown trailing fields are ignored, so either side can be upgraded first. An edge announces its feature level in
:data:`LEVEL_HEADER`, and one below the floor is refused.
"""

import zlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import msgspec

from discovery.base import limits
from discovery.base.errors import CorruptData
from discovery.base.model import ChangeSet, Token
from discovery.cluster.feed import frames
from discovery.cluster.raft.protocol.status import MemberStatus
from discovery.cluster.store import Snapshot, Store
from discovery.cluster.store.replica import SideData
from discovery.cluster.store.snapshot.writer import NODE_ONLY, ChangeRow, Converter, change_rows

CONTENT_TYPE: Final = "application/vnd.discovery.feed"
STATE_TYPE: Final = "application/gzip"
LEVEL_HEADER: Final = "X-Registry-Level"
CLOCK_HEADER: Final = "X-Registry-Clock-Ms"
"""The node's monotonic clock at the start of a feed. With it, an edge can tell how long a frame was under way."""
ANONYMOUS_HEADER: Final = "X-Registry-Anonymous"
"""The ``http.anonymous`` of the server of a feed. A refusal lacks the header."""
TOKEN_REQUIRED_HEADER: Final = "X-Registry-Token-Required"  # noqa: S105
"""``true`` or ``false``: the same for the previous release, whose edges either check every read or none."""
_UNCOMPRESSED_BYTES_MAX: Final = 4_096  # a smaller frame costs hardly more than its system call
_COMPRESSED_BYTES_MAX: Final = 1024 * 1024  # before compression; a larger frame would hold up the event loop
_GZIP: Final = 16 + zlib.MAX_WBITS
_COMPRESSION_LEVEL: Final = 1  # compresses to a fifth; higher levels save only another 10%
_CHUNK_BYTES: Final = 256 * 1024


class ChangeSets(msgspec.Struct, frozen=True, array_like=True, tag="groups"):
    """The changes of one or more revisions, in order, with the related events and lease data (``side_data``)."""

    rows: tuple[ChangeRow, ...]
    side_data: SideData = SideData()


class Compressed(msgspec.Struct, frozen=True, array_like=True, tag="zlib"):
    """The body of another frame, compressed (RFC 1950). A node compresses it once and sends it to all its edges."""

    body: bytes


class State(msgspec.Struct, frozen=True, array_like=True, tag="state"):
    """What the node knows about itself and the cluster.

    Args:
        stale_ms: how far the node's state may be out of date.
        tokens: one for each secret of each token, if they may have changed since the previous frame.
        clock_ms: the node's monotonic clock, like :data:`CLOCK_HEADER`, if it sends one.
    """

    leader: str | None
    term: int
    stale_ms: int
    level: int
    members: tuple[MemberStatus, ...] = ()
    tokens: tuple[Token, ...] | None = None
    clock_ms: int | None = None


class End(msgspec.Struct, frozen=True, array_like=True, tag="end"):
    """The end of the feed, with a watch termination reason and a message."""

    reason: str
    detail: str


Frame = ChangeSets | State | End
_decoder: Final[msgspec.msgpack.Decoder[Frame | Compressed]] = msgspec.msgpack.Decoder(Frame | Compressed)
_inner_decoder: Final[msgspec.msgpack.Decoder[Frame]] = msgspec.msgpack.Decoder(Frame)


def change_sets_frame(store: Store, change_sets: Sequence[ChangeSet], convert: Converter | None = None) -> bytes:
    """Encode a :class:`ChangeSets` frame, compressed if that pays. Raises FeedError if it is too large."""
    frame = frames.encode(ChangeSets(tuple(change_rows(change_sets, convert)), store.beside(change_sets)))
    if _UNCOMPRESSED_BYTES_MAX < len(frame) <= _COMPRESSED_BYTES_MAX:
        return frames.encode(Compressed(zlib.compress(frame[frames.LENGTH_BYTES :], _COMPRESSION_LEVEL)))
    return frame


def decode(body: bytes) -> Frame:
    """Decode a frame from a node. Raises :class:`discovery.cluster.feed.frames.FeedError`."""
    try:
        frame = _decoder.decode(body)
        if isinstance(frame, Compressed):
            return _inner_decoder.decode(zlib.decompressobj().decompress(frame.body, limits.FEED_FRAME_BYTES_MAX))
        return frame
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, OverflowError, zlib.error) as error:
        raise frames.FeedError(f"cannot decode frame from node: {error}") from error


def pack(snapshot: Snapshot, convert: Converter | None = None) -> Iterator[bytes]:
    """Yield a compressed full state in chunks. Safe to run in any thread."""
    packer = zlib.compressobj(_COMPRESSION_LEVEL, wbits=_GZIP)
    pending = b""
    for chunk in snapshot.chunks(NODE_ONLY, convert):
        pending += packer.compress(chunk)
        if len(pending) >= _CHUNK_BYTES:
            yield pending
            pending = b""
    yield pending + packer.flush()


def unpack(chunks: Iterable[bytes], running: Store | None = None) -> Store:
    """Load the output of :func:`pack` with :meth:`Store.load`. This is slow, and safe to run in any thread.

    Raises:
        CorruptData: the data is corrupt, truncated or in an unsupported format.
    """
    return Store.load(_decompress(chunks), running)


def _decompress(chunks: Iterable[bytes]) -> Iterator[bytes]:
    unpacker = zlib.decompressobj(wbits=_GZIP)
    try:
        for chunk in chunks:
            yield unpacker.decompress(chunk)
    except zlib.error as error:
        raise CorruptData(f"cannot decompress the registry snapshot: {error}") from error
    if not unpacker.eof:
        raise CorruptData("the compressed registry snapshot is truncated")
