"""The xDS codec: protobuf encoding, gRPC framing, and rejection of malformed input.

``tests/integration/test_xds.py`` compares the codec with the protobuf library.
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


def test_request_decoding_skips_node_extensions() -> None:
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


def test_nack_has_error_message() -> None:
    assert messages.decode_request(b"\x32\x0a" + b"\x08\x0d" + b"\x12\x06broken").error == "broken"


def test_resource_names_are_limited() -> None:
    name = string(3)("a.b")
    assert len(messages.decode_request(name * limits.ENVOY_RESOURCES_MAX).names) == limits.ENVOY_RESOURCES_MAX
    for excess in (1, 1_000):
        with pytest.raises(Malformed, match="more than"):
            messages.decode_request(name * (limits.ENVOY_RESOURCES_MAX + excess))


@given(st.binary(max_size=200))
def test_arbitrary_bytes_decode_or_raise_malformed(data: bytes) -> None:
    try:
        messages.decode_request(data)
    except Malformed:
        return


@given(st.integers(0, 2**64 - 1))
def test_varint_round_trips(value: int) -> None:
    assert list(fields(b"\x08" + varint(value), 1)) == [(1, value)]


@given(st.lists(st.binary(max_size=50), max_size=20), st.integers(1, 30))
def test_chunks_preserve_bytes(parts: list[bytes], size: int) -> None:
    chunks = list(grpc.chunks(parts, size))
    assert b"".join(chunks) == b"".join(parts)
    assert all(len(chunk) == size for chunk in chunks[:-1])


@given(st.lists(st.binary(max_size=50), max_size=10), st.integers(1, 30))
def test_messages_are_reassembled_from_any_chunking(messages: list[bytes], size: int) -> None:
    stream = b"".join(grpc.prefix(len(message)) + message for message in messages)
    buffer, received = grpc.MessageBuffer(), list[bytes]()
    for offset in range(0, len(stream), size):
        buffer.add(stream[offset : offset + size])
        while (message := buffer.next()) is not None:
            received.append(message)
    assert (received, len(buffer)) == (messages, 0)


def test_status_message_is_percent_encoded() -> None:
    trailers = grpc.trailers(GrpcError(grpc.Code.INTERNAL, "50 % of é\nfailed"))
    assert trailers == [("grpc-status", "13"), ("grpc-message", "50 %25 of %C3%A9%0Afailed")]
