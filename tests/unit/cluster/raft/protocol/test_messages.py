"""Peer messages, frames and entries: round trips, and rejection of invalid input."""

import asyncio
from types import SimpleNamespace

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.base import limits
from discovery.base.errors import InvalidInput
from discovery.cluster.raft.protocol import entries, messages
from discovery.cluster.raft.protocol.messages import decode, encode, frame
from discovery.cluster.raft.transport.connection import Connection

numbers = st.integers(0, 2**63 - 1)
blobs = st.binary(max_size=64)
FIELDS = {
    "commit": numbers,
    "data": blobs,
    "digest": blobs,
    "done": st.booleans(),
    "entries": st.lists(st.tuples(blobs, numbers, numbers), max_size=4).map(tuple),
    "error": st.text(max_size=20),
    "granted": st.booleans(),
    "ids": st.lists(blobs, max_size=4).map(tuple),
    "items": st.lists(st.tuples(blobs, blobs), max_size=4).map(tuple),
    "kind": st.text(max_size=20),
    "overloaded": st.booleans(),
    "payload": blobs,
    "reset": st.booleans(),
    "success": st.booleans(),
}
KINDS = messages.Message.__args__


def message_of(kind: type) -> st.SearchStrategy[messages.Message]:
    index = numbers | st.none() if kind is messages.ReadIndexReply else numbers
    fields = {
        field.name: index if field.name == "index" else FIELDS.get(field.name, numbers)
        for field in msgspec.structs.fields(kind)
    }
    return st.builds(kind, **fields)


any_message = st.one_of([message_of(kind) for kind in KINDS])


@given(any_message)
def test_message_round_trip(message):
    assert decode(encode(message)) == message


@given(st.binary(max_size=200))
def test_decode_returns_a_message_or_raises_invalid_input(data):
    try:
        message = decode(data)
    except InvalidInput:
        return
    assert isinstance(message, KINDS)


@given(any_message, st.data())
def test_truncated_message_is_rejected(message, data):
    payload = encode(message)
    with pytest.raises(InvalidInput):
        decode(payload[: data.draw(st.integers(0, len(payload) - 1))])


@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind not in (messages.AppRequest, messages.AppResponse)])
def test_every_raft_message_carries_the_senders_term(kind):
    assert msgspec.structs.fields(kind)[0].name == "term"


@pytest.mark.parametrize(
    "payload",
    [
        msgspec.msgpack.encode(["append", -1, 0, 0, 0, 0, []]),  # a negative term
        msgspec.msgpack.encode(["append", 2**63, 0, 0, 0, 0, []]),  # above the range of log numbers
        msgspec.msgpack.encode(["append", "1", 0, 0, 0, 0, []]),
        msgspec.msgpack.encode(["append", 1, 0, 0, 0, 0, [["text", 1, 1]]]),
        msgspec.msgpack.encode(["voted", 1]),
        msgspec.msgpack.encode(["nonsense", 1]),
        b"\x80\x04\x95",  # a pickle
        b"\x91" * 100_000,
    ],
    ids=["negative", "too large", "text term", "text command", "short", "unknown tag", "pickle", "deep nesting"],
)
def test_schema_violation_is_rejected(payload):
    with pytest.raises(InvalidInput, match="cannot decode peer message"):
        decode(payload)


def receive(*chunks):
    """Feed bytes to a connection that is past its handshake, and return the delivered messages and logged errors."""
    delivered, errors = [], []
    owner = SimpleNamespace(
        received=lambda _, message: delivered.append(message), log_refusal=lambda _, text: errors.append(text)
    )

    async def feed():
        connection = Connection(owner, None)
        for chunk in chunks:
            connection.data_received(chunk)

    asyncio.run(feed())
    return delivered, errors


def test_undecodable_message_is_blamed_on_the_sender():
    delivered, (error,) = receive(frame(b"\xc1"))
    assert not delivered
    assert "sent invalid data: cannot decode peer message" in error


@given(st.lists(blobs, max_size=8), st.data())
def test_frames_are_reassembled_from_any_split(payloads, data):
    sent = [messages.AppRequest(1, "kind", payload) for payload in payloads]
    stream = b"".join(frame(encode(message)) for message in sent)
    chunks, offset = [], 0
    while offset < len(stream):
        step = data.draw(st.integers(1, len(stream) - offset))
        chunks.append(stream[offset : offset + step])
        offset += step
    assert receive(*chunks) == (sent, [])


def test_oversized_frame_is_rejected_before_its_payload_arrives():
    _, (error,) = receive((limits.PEER_FRAME_BYTES_MAX + 1).to_bytes(4, "big"))
    assert "announced a frame" in error
    with pytest.raises(InvalidInput, match="exceeds the limit"):
        frame(bytes(limits.PEER_FRAME_BYTES_MAX + 1))


@given(st.integers(0, 2**63), st.lists(st.tuples(blobs, blobs), max_size=8))
def test_entry_round_trip(time_ms, items):
    packed = entries.pack(time_ms, items)
    assert entries.unpack(packed) == (time_ms, items)
    assert entries.time_of(packed) == time_ms


@given(st.binary(max_size=100))
def test_unpack_returns_commands_or_raises_invalid_input(data):
    try:
        time_ms, items = entries.unpack(data)
    except InvalidInput:
        return
    assert time_ms >= 0
    assert all(isinstance(wire_id, bytes) and isinstance(command, bytes) for wire_id, command in items)


def test_largest_command_fits_an_entry():
    entry = entries.pack(0, [(bytes(16), bytes(limits.COMMAND_BYTES_MAX))])
    assert len(entry) <= limits.ENTRY_BYTES_MAX < 1024 * 1024
