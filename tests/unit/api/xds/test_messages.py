"""The codec of xDS: bytes as protobuf has them, and nothing but an error from bytes that are no message.

``tests/integration/test_xds.py`` has protobuf's own library judge it.
"""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery import limits
from discovery.api.xds import grpc, messages
from discovery.api.xds.grpc import GrpcError
from discovery.api.xds.messages import ENDPOINTS
from discovery.api.xds.protobuf import Malformed, fields, string, varint


def test_a_request_is_read_without_what_nobody_needs() -> None:
    extension = b"\x52\x0b" + b"\x0a\x09extension"
    node = string(1)("edge-7") + string(2)("edge") + extension * 500
    data = b"".join(
        [
            string(1)("v1"),
            b"\x12",
            varint(len(node)),
            node,
            string(3)("a.b"),
            string(3)("c.d"),
            string(4)(ENDPOINTS),
            string(5)("7"),
        ]
    )
    assert messages.decode_request(data) == messages.Request("v1", "edge-7", ("a.b", "c.d"), ENDPOINTS, "7", None)


def test_a_refusal_has_its_cause() -> None:
    assert messages.decode_request(b"\x32\x0a" + b"\x08\x0d" + b"\x12\x06broken").error == "broken"


def test_a_request_has_at_most_so_many_names() -> None:
    name = string(3)("a.b")
    assert len(messages.decode_request(name * limits.ENVOY_RESOURCES_MAX).names) == limits.ENVOY_RESOURCES_MAX
    for more in (1, 1_000):
        with pytest.raises(Malformed, match="more than"):
            messages.decode_request(name * (limits.ENVOY_RESOURCES_MAX + more))


@given(st.binary(max_size=200))
def test_no_bytes_do_more_than_be_refused(data: bytes) -> None:
    try:
        messages.decode_request(data)
    except Malformed:
        return


@given(st.integers(0, 2**64 - 1))
def test_a_number_is_read_as_it_was_written(value: int) -> None:
    assert list(fields(b"\x08" + varint(value), 1)) == [(1, value)]


@given(st.lists(st.binary(max_size=50), max_size=20), st.integers(1, 30))
def test_pieces_are_the_same_bytes(parts: list[bytes], size: int) -> None:
    pieces = list(grpc.chunks(parts, size))
    assert b"".join(pieces) == b"".join(parts)
    assert all(len(piece) == size for piece in pieces[:-1])


@given(st.lists(st.binary(max_size=50), max_size=10), st.integers(1, 30))
def test_messages_are_found_however_their_bytes_come(messages: list[bytes], size: int) -> None:
    stream = b"".join(grpc.prefix(len(message)) + message for message in messages)
    inbox, found = grpc.MessageBuffer(), list[bytes]()
    for at in range(0, len(stream), size):
        inbox.add(stream[at : at + size])
        while (message := inbox.next()) is not None:
            found.append(message)
    assert (found, len(inbox)) == (messages, 0)


def test_a_detail_travels_in_visible_ascii() -> None:
    ended = grpc.trailers(GrpcError(grpc.Code.INTERNAL, "50 % of é\nfailed"))
    assert ended == [("grpc-status", "13"), ("grpc-message", "50 %25 of %C3%A9%0Afailed")]
