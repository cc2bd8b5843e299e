"""The feed as edges follow it over HTTP (``GET /api/v1/feed``): a whole state as a file, then frames. Pure.

A whole state is the stream of a snapshot (:mod:`discovery.store.snapshot`) without what only nodes need, through gzip:
so is the file in which an edge keeps its own. What comes after it are frames as DNS workers get them, a length and a
msgpack array (:mod:`discovery.feed`):

* :class:`Groups`: the next revisions, each whole, none left out;
* :class:`State`: once a second, and first of all once everything up to now was sent;
* :class:`End`: the last one, if the node has time to say why there is no more.

Unknown fields at the end of a frame are passed over, so that either side can be upgraded first.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import msgspec

from discovery.errors import CorruptData
from discovery.feed import frames
from discovery.model import Group, Token
from discovery.raft.protocol.status import MemberStatus
from discovery.store import Snapshot, Store
from discovery.store.replica import SideData
from discovery.store.snapshot.writer import NODE_ONLY, ChangeRow, change_rows

CONTENT_TYPE: Final = "application/vnd.discovery.feed"
STATE_TYPE: Final = "application/gzip"
_GZIP: Final = 16 + zlib.MAX_WBITS
_COMPRESSION_LEVEL: Final = 1  # a fifth of the bytes; more effort would save a tenth of these
_CHUNK_BYTES: Final = 256 * 1024


class Groups(msgspec.Struct, frozen=True, array_like=True, tag="groups"):
    """Changes of one revision or several, in order, and what belongs to them."""

    rows: tuple[ChangeRow, ...]
    side_data: SideData = SideData()


class State(msgspec.Struct, frozen=True, array_like=True, tag="state"):
    """What the node knows about itself and the cluster.

    Args:
        stale_ms: how old its state may be, milliseconds.
        tokens: every token, when they may be others than were told before.
    """

    leader: str | None
    term: int
    stale_ms: int
    level: int
    members: tuple[MemberStatus, ...] = ()
    tokens: tuple[Token, ...] | None = None


class End(msgspec.Struct, frozen=True, array_like=True, tag="end"):
    """Why there is no more: one of the reasons of a watch, and a sentence."""

    reason: str
    detail: str


Frame = Groups | State | End
_decoder: Final[msgspec.msgpack.Decoder[Frame]] = msgspec.msgpack.Decoder(Frame)


def groups_frame(store: Store, groups: Sequence[Group]) -> bytes:
    """The encoded :class:`Groups`."""
    return frames.encode(Groups(tuple(change_rows(groups)), store.beside(groups)))


def decode(body: bytes) -> Frame:
    """The frame that a node sent. Raises :class:`discovery.feed.frames.FeedError`."""
    try:
        return _decoder.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, OverflowError) as error:
        raise frames.FeedError(f"not a frame of a node: {error}") from error


def pack(snapshot: Snapshot) -> Iterator[bytes]:
    """A whole state as a file, piece by piece; in any thread."""
    packer = zlib.compressobj(_COMPRESSION_LEVEL, wbits=_GZIP)
    pending = b""
    for chunk in snapshot.chunks(without=NODE_ONLY):
        pending += packer.compress(chunk)
        if len(pending) >= _CHUNK_BYTES:
            yield pending
            pending = b""
    yield pending + packer.flush()


def unpack(pieces: Iterable[bytes]) -> Store:
    """The state in such a file; takes a while, in any thread.

    Raises:
        CorruptData: the file is damaged, incomplete, or of another version.
    """
    return Store.load(_decompress(pieces))


def _decompress(pieces: Iterable[bytes]) -> Iterator[bytes]:
    unpacker = zlib.decompressobj(wbits=_GZIP)
    try:
        for piece in pieces:
            yield unpacker.decompress(piece)
    except zlib.error as error:
        raise CorruptData(f"the state is damaged: {error}") from error
    if not unpacker.eof:
        raise CorruptData("the state is incomplete: the file ends before its end")
