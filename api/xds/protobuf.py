"""The subset of the Protocol Buffers wire format that xDS needs ("Protocol Buffers: Encoding"). No I/O.

A message is encoded from its JSON form, so the same value also serves the REST API. A message type is a table that maps
each field name to a function that encodes the tag and the value. Decoding yields the raw fields of a message.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

Encoder = Callable[[Any], bytes]
"""A function that encodes a value."""

VARINT: Final = 0
FIXED64: Final = 1
LENGTH: Final = 2
FIXED32: Final = 5
_FIXED_BYTES: Final = {FIXED64: 8, FIXED32: 4}
_ONE_BYTE: Final = tuple(bytes((value,)) for value in range(0x80))


class Malformed(ValueError):
    """The data is not a valid message, or has too many fields."""


# Encoding


def varint(value: int) -> bytes:
    """Encode a non-negative integer."""
    if value < 0x80:
        return _ONE_BYTE[value]
    out = bytearray()
    while value >= 0x80:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def message(fields: Mapping[str, Encoder]) -> Encoder:
    """Return an encoder for a message. As in proto3, zero values are omitted. An unknown field raises KeyError."""

    def write(value: Mapping[str, Any]) -> bytes:
        data = b""
        for name, item in value.items():
            if item or item == {}:
                data += fields[name](item)
        return data

    return write


def string(number: int) -> Encoder:
    """Return an encoder for a ``string`` field."""
    tag = varint(number << 3 | LENGTH)

    def write(value: str) -> bytes:
        data = value.encode()
        return b"%b%b%b" % (tag, varint(len(data)), data)

    return write


def integer(number: int) -> Encoder:
    """Return an encoder for a ``uint32``, ``uint64`` or ``bool`` field."""
    tag = varint(number << 3 | VARINT)
    return lambda value: tag + varint(value)


def enum(number: int, values: Mapping[str, int]) -> Encoder:
    """Return an encoder for an ``enum`` field, which takes the names of its values."""
    encoded = {name: varint(number << 3 | VARINT) + varint(value) for name, value in values.items()}
    return encoded.__getitem__


def embedded(number: int, write: Encoder) -> Encoder:
    """Return an encoder for an embedded message field."""
    tag = varint(number << 3 | LENGTH)
    prefixes = [tag + size for size in _ONE_BYTE]  # of the short messages, which are nearly all

    def nested(value: Any) -> bytes:
        data = write(value)
        size = len(data)
        return (prefixes[size] if size < 0x80 else tag + varint(size)) + data

    return nested


def repeated(number: int, write: Encoder) -> Encoder:
    """Return an encoder for a ``repeated`` message field."""
    each = embedded(number, write)
    return lambda values: b"".join(map(each, values))


def enclose(number: int, chunks: list[bytes]) -> list[bytes]:
    """Return an embedded message field whose content is already encoded. The chunks are not copied."""
    return [varint(number << 3 | LENGTH) + varint(sum(map(len, chunks))), *chunks]


# Decoding


def fields(data: bytes, max_fields: int) -> Iterator[tuple[int, int | bytes]]:
    """Yield the number and value of each field. Embedded messages and strings stay bytes.

    Raises:
        Malformed: if the data is invalid or has more than ``max_fields`` fields.
    """
    offset, end = 0, len(data)
    for _ in range(max_fields):
        if offset == end:
            return
        key, offset = _read_varint(data, offset)
        number, kind = key >> 3, key & 7
        if kind == VARINT:
            value, offset = _read_varint(data, offset)
            yield number, value
            continue
        size = _FIXED_BYTES.get(kind)
        if size is None:
            if kind != LENGTH:
                raise Malformed(f"unknown wire type {kind}")
            size, offset = _read_varint(data, offset)
        if size > end - offset:
            raise Malformed("truncated field")
        yield number, data[offset : offset + size]
        offset += size
    if offset != end:
        raise Malformed(f"message has more than {max_fields} fields")


def _read_varint(data: bytes, offset: int) -> tuple[int, int]:
    """Read a varint of at most 64 bits. Return it with the offset of the next byte."""
    if offset < len(data) and (value := data[offset]) < 0x80:
        return value, offset + 1  # the common case
    value = 0
    for shift in range(0, 70, 7):
        if offset == len(data):
            raise Malformed("truncated varint")
        byte = data[offset]
        offset += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value & 0xFFFF_FFFF_FFFF_FFFF, offset
    raise Malformed("varint has more than 64 bits")


def decode_string(value: int | bytes) -> str:
    """Decode the value of a ``string`` field. Raises Malformed."""
    if isinstance(value, int):
        raise Malformed("expected a string, got a number")
    try:
        return value.decode()
    except UnicodeDecodeError:
        raise Malformed("string is not valid UTF-8") from None
