"""A minimal client for ``grpc.health.v1`` over HTTP/2 (github.com/grpc/grpc, doc/health-checking.md).

The h2 library implements HTTP/2. This module adds the gRPC framing and the two small messages; grpcio would add 10 MB
and its own threads. h2 takes over 1 MB, so it is loaded for the first gRPC check.
"""

import asyncio
import importlib
import struct
from typing import Final

import msgspec
lazy from h2 import events
lazy from h2.config import H2Configuration
lazy from h2.connection import H2Connection
lazy from h2.events import Event
lazy from h2.exceptions import ProtocolError

from discovery.base import limits

_CHUNK_BYTES: Final = 256  # fed to h2 at once, so that a flood of small frames (0.05 ms each) is noticed early
_PREFIX: Final = struct.Struct("!BI")  # compressed flag and length, which precede each gRPC message
_STATES: Final = {0: "UNKNOWN", 1: "SERVING", 2: "NOT_SERVING", 3: "SERVICE_UNKNOWN"}
_STATUS_ERRORS: Final = {
    "5": "the server does not know this service",
    "12": "the server does not implement grpc.health.v1",
}


class _Response(msgspec.Struct):
    """The response received so far."""

    headers: dict[bytes, bytes] = {}
    data: bytearray = msgspec.field(default_factory=bytearray)
    ended: bool = False
    events: int = 0


def load_library() -> None:
    """Import h2 ahead of :func:`check`, so that the import does not count toward the timeout of a check."""
    importlib.import_module("h2.connection")


async def check(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, authority: str, service: str) -> str:
    """Check the health of a service on a new connection, or of the server if ``service`` is empty.

    Returns:
        The reason for the failure, or an empty string if the service is serving.

    Raises:
        OSError: if the connection fails.
        ValueError: if the response is not valid HTTP/2 or gRPC.
    """
    connection = H2Connection(H2Configuration(client_side=True, header_encoding=None))
    try:
        return _evaluate(await _exchange(connection, reader, writer, authority, service))
    except ProtocolError as error:
        raise ValueError("invalid HTTP/2 response") from error
    finally:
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
            (":scheme", "http" if writer.get_extra_info("sslcontext") is None else "https"),
            (":path", "/grpc.health.v1.Health/Check"),
            (":authority", authority),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
        ],
    )
    message = encode_request(service)
    connection.send_data(stream, _PREFIX.pack(0, len(message)) + message, end_stream=True)
    response, left = _Response(), limits.CHECK_ANSWER_BYTES_MAX
    while not response.ended:
        writer.write(connection.data_to_send())
        data = await reader.read(left)
        left -= len(data)
        if not data or not left:
            raise ValueError("incomplete response")
        for start in range(0, len(data), _CHUNK_BYTES):
            for event in connection.receive_data(data[start : start + _CHUNK_BYTES]):
                _on_event(response, event)
    return response


def _on_event(response: _Response, event: Event) -> None:
    response.events += 1
    if response.events > limits.CHECK_FRAMES_MAX:
        raise ValueError("too many frames")
    if isinstance(event, events.ResponseReceived | events.TrailersReceived):
        response.headers.update(dict(event.headers or ()))
    elif isinstance(event, events.DataReceived):
        response.data += event.data or b""
    elif isinstance(event, events.StreamEnded):
        response.ended = True
    elif isinstance(event, events.StreamReset | events.ConnectionTerminated):
        raise ValueError("the server reset the stream or the connection")


def _evaluate(response: _Response) -> str:
    http = response.headers.get(b":status")
    status = response.headers.get(b"grpc-status", b"").decode("ascii", "replace")
    if http != b"200" or not status.isdecimal():
        raise ValueError("not a gRPC response")
    if status != "0":
        return _STATUS_ERRORS.get(status, f"gRPC status {status[:3]}")
    state = decode_response(bytes(response.data[_PREFIX.size :]))
    return "" if state == 1 else f"status {_STATES.get(state, 'not recognized')}"


def encode_request(service: str) -> bytes:
    """Encode ``HealthCheckRequest {string service = 1}``. ``service`` has at most 255 ASCII characters."""
    name = service.encode("ascii")
    length = bytes((len(name) & 0x7F | 0x80, len(name) >> 7)) if len(name) > 0x7F else bytes((len(name),))
    return b"\x0a" + length + name if name else b""


def decode_response(message: bytes) -> int:
    """Decode ``HealthCheckResponse {ServingStatus status = 1}``. The default status, 0, is omitted on the wire.

    Raises:
        ValueError: if the message is anything else.
    """
    if not message:
        return 0
    if len(message) != 2 or message[0] != 0x08:
        raise ValueError("invalid HealthCheckResponse")
    return message[1]
