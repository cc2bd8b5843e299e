"""The gRPC framing needed for a stream of messages. No I/O.

See the specification "gRPC over HTTP2" (length-prefixed messages, trailers) and the list of gRPC status codes.
"""

from collections.abc import Iterable, Iterator
from enum import IntEnum
from typing import Final
from urllib.parse import quote

from discovery.base import limits

PREFIX_BYTES: Final = 5
CONTENT_TYPE: Final = "application/grpc"
Headers = list[tuple[str, str]]


class Code(IntEnum):
    """A gRPC status code."""

    OK = 0
    INVALID_ARGUMENT = 3
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    UNAUTHENTICATED = 16


class GrpcError(Exception):
    """The final status of a call.

    Args:
        detail: the message for the client's log.
        reason: the metric label, if it differs from the name of the code.
    """

    def __init__(self, code: Code, detail: str, reason: str = "") -> None:
        super().__init__(detail)
        self.code = code
        self.detail = detail
        self.reason = reason or code.name.lower()


def trailers(status: GrpcError) -> Headers:
    """Return the trailers that end a call."""
    message = quote(status.detail, safe=" !\"#$&'()*+,-./:;<=>?@[\\]^_`{|}~")
    return [("grpc-status", str(int(status.code))), ("grpc-message", message)]


def prefix(size: int) -> bytes:
    """Return the length prefix of an uncompressed message."""
    return b"\0" + size.to_bytes(4)


def chunks(parts: Iterable[bytes], size: int) -> Iterator[bytes]:
    """Yield the concatenated parts in chunks of ``size`` bytes, copying lazily. The last chunk may be shorter."""
    chunk = bytearray()
    for part in parts:
        rest = memoryview(part)
        while rest:
            free = size - len(chunk)
            chunk += rest[:free]
            rest = rest[free:]
            if len(chunk) == size:
                yield bytes(chunk)
                chunk.clear()
    if chunk:
        yield bytes(chunk)


class MessageBuffer:
    """A buffer that splits received bytes into gRPC messages."""

    __slots__ = ("_data",)

    def __init__(self) -> None:
        self._data = bytearray()

    def __len__(self) -> int:
        return len(self._data)

    def add(self, data: bytes) -> None:
        """Append bytes. Raises GrpcError if the buffer exceeds its limit."""
        self._data += data
        if len(self._data) > limits.XDS_REQUEST_BYTES_MAX:
            raise GrpcError(Code.RESOURCE_EXHAUSTED, f"requests must be at most {limits.XDS_REQUEST_BYTES_MAX} bytes")

    def next(self) -> bytes | None:
        """Return the next complete message, if any. Raises GrpcError if it is compressed or too large."""
        if len(self._data) < PREFIX_BYTES:
            return None
        if self._data[0]:
            raise GrpcError(Code.UNIMPLEMENTED, "messages must not be compressed")
        end = PREFIX_BYTES + int.from_bytes(self._data[1:PREFIX_BYTES])
        if end > limits.XDS_REQUEST_BYTES_MAX:
            raise GrpcError(Code.RESOURCE_EXHAUSTED, f"requests must be at most {limits.XDS_REQUEST_BYTES_MAX} bytes")
        if len(self._data) < end:
            return None
        message = bytes(self._data[PREFIX_BYTES:end])
        del self._data[:end]
        return message
