"""Protocol Buffers' wire format, as far as a few messages need it. Pure.

Source: "Protocol Buffers: Encoding". A message is written from its JSON form, so that one value serves both: its type
is a table of fields, each a function from the value to bytes with their tag. What is read is taken apart by fields.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final

Encoder = Callable[[Any], bytes]
"""A value to bytes."""

VARINT: Final = 0
FIXED64: Final = 1
LENGTH: Final = 2
FIXED32: Final = 5
_FIXED_BYTES: Final = {FIXED64: 8, FIXED32: 4}


class Malformed(ValueError):
    """Bytes that are no message, or one of too many parts."""


# Writing


def varint(value: int) -> bytes:
    """A number that is not negative."""
    if value < 0x80:
        return bytes((value,))
    out = bytearray()
    while value >= 0x80:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def message(fields: Mapping[str, Encoder]) -> Encoder:
    """A message; what is empty or zero is left out, as proto3 has it. A field that the table lacks is a defect."""

    def write(value: Mapping[str, Any]) -> bytes:
        return b"".join([fields[name](given) for name, given in value.items() if given or given == {}])

    return write


def string(number: int) -> Encoder:
    """A ``string``."""
    tag = varint(number << 3 | LENGTH)

    def write(value: str) -> bytes:
        data = value.encode()
        return b"%b%b%b" % (tag, varint(len(data)), data)

    return write


def integer(number: int) -> Encoder:
    """A ``uint32``, ``uint64`` or ``bool``."""
    tag = varint(number << 3 | VARINT)
    return lambda value: tag + varint(value)


def enum(number: int, values: Mapping[str, int]) -> Encoder:
    """An ``enum``, by the names of its values."""
    known = {name: varint(number << 3 | VARINT) + varint(value) for name, value in values.items()}
    return known.__getitem__


def embedded(number: int, write: Encoder) -> Encoder:
    """A message in a message."""
    tag = varint(number << 3 | LENGTH)

    def nested(value: Any) -> bytes:
        data = write(value)
        return b"%b%b%b" % (tag, varint(len(data)), data)

    return nested


def repeated(number: int, write: Encoder) -> Encoder:
    """``repeated`` messages."""
    each = embedded(number, write)
    return lambda values: b"".join(map(each, values))


def pre_encoded(parts: Iterable[bytes]) -> bytes:
    """``repeated`` messages that were written before, with their tags."""
    return b"".join(parts)


# Reading


def fields(data: bytes, most: int) -> Iterator[tuple[int, int | bytes]]:
    """The fields of a message as they come: number and value. Nested messages and strings are left as bytes.

    Raises:
        Malformed: it is none, or has more than ``most`` fields.
    """
    at, end = 0, len(data)
    for _ in range(most):
        if at == end:
            return
        key, at = _read_varint(data, at)
        number, kind = key >> 3, key & 7
        if kind == VARINT:
            value, at = _read_varint(data, at)
            yield number, value
            continue
        size = _FIXED_BYTES.get(kind)
        if size is None:
            if kind != LENGTH:
                raise Malformed(f"wire type {kind} is not known")
            size, at = _read_varint(data, at)
        if size > end - at:
            raise Malformed("it ends in the middle of a field")
        yield number, data[at : at + size]
        at += size
    if at != end:
        raise Malformed(f"it has more than {most} fields")


def _read_varint(data: bytes, at: int) -> tuple[int, int]:
    """A number of at most 64 bits, and where the next thing begins."""
    if at < len(data) and (value := data[at]) < 0x80:
        return value, at + 1  # nearly all are
    value = 0
    for shift in range(0, 70, 7):
        if at == len(data):
            raise Malformed("it ends in the middle of a number")
        byte = data[at]
        at += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value & 0xFFFF_FFFF_FFFF_FFFF, at
    raise Malformed("a number has more than 64 bits")


def decode_string(value: int | bytes) -> str:
    """A ``string`` that was read. Raises Malformed."""
    if isinstance(value, int):
        raise Malformed("a number stands where text belongs")
    try:
        return value.decode()
    except UnicodeDecodeError:
        raise Malformed("text is not UTF-8") from None
