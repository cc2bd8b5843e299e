"""Peer messages, each with a strict msgpack schema, and their length-prefixed frames. No I/O.

Every Raft message carries the sender's ``term`` (hazards 10 and 16). A receiver ignores an older term and adopts a
newer one. Messages are plain data decoded by schema, so they cannot execute code.

A frame is ``u32 big endian length | msgpack``. The transport's handshake frames precede these on a connection.

A *round* is a numbered heartbeat that confirms leadership, and a *wire id* identifies one proposal. Hazard numbers
refer to ``docs/internals/raft.md``.
"""

import struct
from typing import Annotated, Final

import msgspec

from discovery.base import limits
from discovery.base.errors import InvalidInput

Number = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
"""A term, index, counter or size."""

Entry = tuple[bytes, Number, Number]
"""(command, index, term), in PySyncObj's order."""

Item = tuple[bytes, bytes]
"""(wire id of a proposal, command)."""


class AppendEntries(msgspec.Struct, frozen=True, array_like=True, tag="append"):
    """The leader's entries that follow (``prev_index``, ``prev_term``). A heartbeat has none.

    Args:
        commit: an index that is committed. It may be behind the leader's commit index.
        round: the number of the leader's newest confirmation round, which the response echoes.
    """

    term: Number
    prev_index: Number
    prev_term: Number
    commit: Number
    round: Number
    entries: tuple[Entry, ...] = ()


class NextIndex(msgspec.Struct, frozen=True, array_like=True, tag="next"):
    """The follower's response to :class:`AppendEntries` (PySyncObj's ``next_node_idx``).

    Args:
        next: with ``success``, all entries below it are verified against this leader and durable. With ``reset``, the
            leader should resend from it. With neither, the response reports only the term and the round.
        round: the round number of the request; 0 if it had none.
        applied: the follower's applied index, for status reports.
    """

    term: Number
    next: Number
    reset: bool
    success: bool
    round: Number = 0
    applied: Number = 0


class RequestVote(msgspec.Struct, frozen=True, array_like=True, tag="vote"):
    """A candidate's request for a vote."""

    term: Number
    last_log_index: Number
    last_log_term: Number


class ResponseVote(msgspec.Struct, frozen=True, array_like=True, tag="voted"):
    """The response to :class:`RequestVote`. A rejection serves only to report the sender's term."""

    term: Number
    granted: bool


class PreVote(msgspec.Struct, frozen=True, array_like=True, tag="prevote"):
    """A query whether the receiver would vote for the sender in ``next_term`` (Raft dissertation, section 9.6)."""

    term: Number
    next_term: Number
    attempt: Number
    last_log_index: Number
    last_log_term: Number


class PreVoteResponse(msgspec.Struct, frozen=True, array_like=True, tag="prevoted"):
    """The response to the :class:`PreVote` with the same ``attempt``."""

    term: Number
    attempt: Number
    granted: bool


class Propose(msgspec.Struct, frozen=True, array_like=True, tag="propose"):
    """Commands that a follower forwards to the leader of ``term``. They are refused in any other term (hazard 24)."""

    term: Number
    items: tuple[Item, ...]


class ProposeRefused(msgspec.Struct, frozen=True, array_like=True, tag="refused"):
    """The wire ids of refused :class:`Propose` items. Unless ``overloaded``, the sender does not lead that term."""

    term: Number
    ids: tuple[bytes, ...]
    overloaded: bool = False


class SnapshotChunk(msgspec.Struct, frozen=True, array_like=True, tag="chunk"):
    """Raw bytes of a snapshot file, for a follower whose next entry has been compacted.

    Args:
        index, last_term: the last log entry in the snapshot.
        offset, size: the position of ``data``, and the size of the entire file.
        digest: the SHA-256 of the entire file.
    """

    term: Number
    index: Number
    last_term: Number
    offset: Number
    size: Number
    digest: bytes
    data: bytes


class SnapshotAck(msgspec.Struct, frozen=True, array_like=True, tag="chunked"):
    """The response to :class:`SnapshotChunk`: continue at ``offset``, or ``done`` if ``index`` is applied durably."""

    term: Number
    index: Number
    offset: Number
    done: bool


class ReadIndex(msgspec.Struct, frozen=True, array_like=True, tag="read"):
    """A follower's request for the index that it must apply before serving a read that starts now."""

    term: Number
    token: Number


class ReadIndexReply(msgspec.Struct, frozen=True, array_like=True, tag="readable"):
    """The read index, confirmed by a round that started after the request; ``None`` if the sender is not the leader."""

    term: Number
    token: Number
    index: Number | None


class Campaign(msgspec.Struct, frozen=True, array_like=True, tag="campaign"):
    """The leader's request that the transfer target start an election at once, without a pre-vote (TimeoutNow)."""

    term: Number


class Reminder(msgspec.Struct, frozen=True, array_like=True, tag="reminder"):
    """The first message on a connection: the sender has seen the receiver hold the committed log up to ``index``."""

    term: Number
    index: Number


class AppRequest(msgspec.Struct, frozen=True, array_like=True, tag="ask"):
    """An application request between nodes, such as a batch of heartbeats."""

    id: Number
    kind: str
    payload: bytes


class AppResponse(msgspec.Struct, frozen=True, array_like=True, tag="answer"):
    """The response to the :class:`AppRequest` with the same ``id``.

    On failure, ``error`` is a code from :mod:`discovery.base.errors` and ``payload`` is the error text.
    """

    id: Number
    error: str
    payload: bytes


RaftMessage = (
    AppendEntries
    | NextIndex
    | RequestVote
    | ResponseVote
    | PreVote
    | PreVoteResponse
    | Propose
    | ProposeRefused
    | SnapshotChunk
    | SnapshotAck
    | ReadIndex
    | ReadIndexReply
    | Campaign
    | Reminder
)
"""The messages that the engine sends and receives."""

Message = RaftMessage | AppRequest | AppResponse
"""Every message on a peer connection after the handshake. The last two belong to the RPC layer."""

_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(Message)
_LENGTH: Final = struct.Struct(">I")


def encode(message: Message) -> bytes:
    """Return the payload of the frame for a message."""
    return _encoder.encode(message)


def decode(payload: bytes | memoryview) -> Message:
    """Decode the payload of a frame.

    Raises:
        InvalidInput: it is not a message that this version knows; close the connection.
    """
    try:
        message: Message = _decoder.decode(payload)
        return message
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, OverflowError) as error:
        raise InvalidInput(f"cannot decode peer message: {error}") from error


def frame(payload: bytes) -> bytes:
    """Prefix a payload with its length.

    Raises:
        InvalidInput: it exceeds the frame limit. This is an internal error: entries, proposals and chunks are smaller.
    """
    if len(payload) > limits.PEER_FRAME_BYTES_MAX:
        raise InvalidInput(f"a peer frame of {len(payload)} bytes exceeds the limit of {limits.PEER_FRAME_BYTES_MAX}")
    return _LENGTH.pack(len(payload)) + payload
