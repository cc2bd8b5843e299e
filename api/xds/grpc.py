"""gRPC over HTTP/2, as far as a stream of messages needs it. Pure.

Source: "gRPC over HTTP2" (length-prefixed messages, trailers) and the list of status codes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from enum import IntEnum
from typing import Final
from urllib.parse import quote

from discovery import limits

PREFIX_BYTES: Final = 5
CONTENT_TYPE: Final = "application/grpc"
Headers = list[tuple[str, str]]


class Code(IntEnum):
    """Status of a call."""

    OK = 0
    INVALID_ARGUMENT = 3
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    UNAUTHENTICATED = 16


class GrpcError(Exception):
    """A call ends with this status.

    Args:
        detail: a sentence for who reads the client's log.
        reason: for the metric, where it is another than the name of the code.
    """

    def __init__(self, code: Code, detail: str, reason: str = "") -> None:
        super().__init__(detail)
        self.code = code
        self.detail = detail
        self.reason = reason or code.name.lower()


def trailers(ended: GrpcError) -> Headers:
    """What closes a call."""
    message = quote(ended.detail, safe=" !\"#$&'()*+,-./:;<=>?@[\\]^_`{|}~")
    return [("grpc-status", str(int(ended.code))), ("grpc-message", message)]


def prefix(size: int) -> bytes:
    """What stands before a message of so many bytes."""
    return b"\0" + size.to_bytes(4)


def chunks(parts: Iterable[bytes], size: int) -> Iterator[bytes]:
    """The same bytes in pieces of ``size``, the last one shorter: nothing is copied before it is taken."""
    gathered = bytearray()
    for part in parts:
        rest = memoryview(part)
        while rest:
            room = size - len(gathered)
            gathered += rest[:room]
            rest = rest[room:]
            if len(gathered) == size:
                yield bytes(gathered)
                gathered.clear()
    if gathered:
        yield bytes(gathered)


class MessageBuffer:
    """Messages out of the bytes as they come."""

    __slots__ = ("_data",)

    def __init__(self) -> None:
        self._data = bytearray()

    def __len__(self) -> int:
        return len(self._data)

    def add(self, data: bytes) -> None:
        """More bytes. Raises Ended when they are more than may wait."""
        self._data += data
        if len(self._data) > limits.XDS_REQUEST_BYTES_MAX:
            raise GrpcError(Code.RESOURCE_EXHAUSTED, f"requests must be at most {limits.XDS_REQUEST_BYTES_MAX} bytes")

    def next(self) -> bytes | None:
        """The next whole message, if there is one. Raises Ended: it is compressed."""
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
