"""One question of ``grpc.health.v1`` over HTTP/2, without TLS (github.com/grpc/grpc, doc/health-checking.md).

The library h2 speaks HTTP/2; what gRPC and its one message of a few bytes add stands here. grpcio would be 10 MB and
threads of its own for it.
"""

from __future__ import annotations

import asyncio
import struct
from typing import Final

import msgspec
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import (
    ConnectionTerminated,
    DataReceived,
    Event,
    ResponseReceived,
    StreamEnded,
    StreamReset,
    TrailersReceived,
)
from h2.exceptions import ProtocolError

from discovery import limits
from discovery.config.validation import join_address

_CHUNK_BYTES: Final = 256  # bytes taken at once: many small frames are noticed before all are worked on, 0.05 ms each
_PREFIX: Final = struct.Struct("!BI")  # whether compressed, length: before each message of gRPC
_STATES: Final = {0: "UNKNOWN", 1: "SERVING", 2: "NOT_SERVING", 3: "SERVICE_UNKNOWN"}
_STATUS_ERRORS: Final = {
    "5": "the server does not know this service",
    "12": "the server does not offer grpc.health.v1",
}


class _Response(msgspec.Struct):
    """What came so far."""

    headers: dict[bytes, bytes] = {}
    data: bytearray = msgspec.field(default_factory=bytearray)
    ended: bool = False
    events: int = 0


async def ask(address: str, port: int, service: str) -> str:
    """Ask a server how a service is (empty: how it is itself). Returns what is wrong, or nothing.

    Raises:
        OSError: the connection failed.
        ValueError: the answer is none of HTTP/2 or gRPC.
    """
    reader, writer = await asyncio.open_connection(address, port)
    connection = H2Connection(H2Configuration(client_side=True, header_encoding=None))
    try:
        return _evaluate(await _exchange(connection, reader, writer, join_address(address, port), service))
    except ProtocolError as error:
        raise ValueError("no HTTP/2") from error
    finally:
        writer.close()
        vars(connection).clear()  # H2Connection refers to itself, so only the garbage collector would free it


async def _exchange(
    connection: H2Connection, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, authority: str, service: str
) -> _Response:
    connection.initiate_connection()
    stream = connection.get_next_available_stream_id()
    connection.send_headers(
        stream,
        [
            (":method", "POST"),
            (":scheme", "http"),
            (":path", "/grpc.health.v1.Health/Check"),
            (":authority", authority),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
        ],
    )
    message = encode_request(service)
    connection.send_data(stream, _PREFIX.pack(0, len(message)) + message, end_stream=True)
    answer, left = _Response(), limits.CHECK_ANSWER_BYTES_MAX
    while not answer.ended:
        writer.write(connection.data_to_send())
        data = await reader.read(left)
        left -= len(data)
        if not data or not left:
            raise ValueError("no whole answer")
        for start in range(0, len(data), _CHUNK_BYTES):
            for event in connection.receive_data(data[start : start + _CHUNK_BYTES]):
                _on_event(answer, event)
    return answer


def _on_event(answer: _Response, event: Event) -> None:
    answer.events += 1
    if answer.events > limits.CHECK_FRAMES_MAX:
        raise ValueError("more frames than an answer takes")
    if isinstance(event, ResponseReceived | TrailersReceived):
        answer.headers.update(dict(event.headers or ()))
    elif isinstance(event, DataReceived):
        answer.data += event.data or b""
    elif isinstance(event, StreamEnded):
        answer.ended = True
    elif isinstance(event, StreamReset | ConnectionTerminated):
        raise ValueError("the server ended it")


def _evaluate(answer: _Response) -> str:
    http, status = answer.headers.get(b":status"), answer.headers.get(b"grpc-status", b"").decode("ascii", "replace")
    if http != b"200" or not status.isdecimal():
        raise ValueError("no answer of gRPC")
    if status != "0":
        return _STATUS_ERRORS.get(status, f"gRPC status {status[:3]}")
    state = decode_response(bytes(answer.data[_PREFIX.size :]))
    return "" if state == 1 else f"answered {_STATES.get(state, 'an unknown state')}"


def encode_request(service: str) -> bytes:
    """``HealthCheckRequest {string service = 1}`` as protobuf; ``service`` has at most 255 characters of ASCII."""
    name = service.encode("ascii")
    length = bytes((len(name) & 0x7F | 0x80, len(name) >> 7)) if len(name) > 0x7F else bytes((len(name),))
    return b"\x0a" + length + name if name else b""


def decode_response(message: bytes) -> int:
    """``HealthCheckResponse {ServingStatus status = 1}``; the default, 0, is left out on the wire.

    Raises:
        ValueError: it is something else.
    """
    if not message:
        return 0
    if len(message) != 2 or message[0] != 0x08:
        raise ValueError("no HealthCheckResponse")
    return message[1]
