"""The packed form of a small service: all its instances in one byte string. No I/O.

Each instance is one line of JSON, and the string starts with a newline. JSON never contains a raw newline, so a byte
search finds an instance, and a change replaces its line without decoding the others.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Final

import msgspec
from msgspec.structs import astuple, replace

from discovery.model import Instance

EMPTY: Final = b"\n"
_encoder: Final = msgspec.json.Encoder()
_decoder: Final = msgspec.json.Decoder(Instance)
_DEFAULTS: Final = astuple(Instance("", "", "", ()))
# The places where a line can end, each with the default values of all later fields.
_ENDINGS: Final = [
    (count, _DEFAULTS[count:]) for count in map(Instance.__struct_fields__.index, ("hostname", "networks"))
]


def _fields(spec: Instance) -> tuple[Any, ...]:
    """Return the fields to store. DNS has no use for checks, and omitting defaults halves the size of most lines."""
    fields = astuple(spec if spec.checks is None else replace(spec, checks=None))
    for count, defaults in _ENDINGS:
        if fields[count:] == defaults:
            return fields[:count]
    return fields


def pack(specs: Iterable[Instance]) -> bytes:
    """Return the packed form of instances with distinct IDs."""
    return EMPTY + _encoder.encode_lines(map(_fields, specs))


def unpack(packed: bytes) -> list[Instance]:
    """Return all instances."""
    return _decoder.decode_lines(packed)


def scan(packed: bytes) -> Iterator[Instance]:
    """Decode the instances one at a time, for a caller that may stop early."""
    start = 1
    while end := packed.find(b"\n", start) + 1:
        yield _decoder.decode(packed[start:end])
        start = end


def put(packed: bytes, spec: Instance) -> tuple[bytes, Instance | None]:
    """Add or replace an instance. Return the new packed form and the previous instance, if any."""
    fields = _fields(spec)
    line = _encoder.encode(fields)
    start = packed.find(b"\n" + _encoder.encode(fields[:3])[:-1]) + 1
    if not start:
        return b"".join((packed, line, b"\n")), None
    end = packed.index(b"\n", start)
    return b"".join((packed[:start], line, packed[end:])), _decoder.decode(packed[start:end])


def drop(packed: bytes, namespace: str, service: str, instance_id: str) -> tuple[bytes, Instance | None]:
    """Remove an instance. Return the new packed form and that instance, or ``None`` if it is unknown."""
    start = packed.find(b"\n" + _encoder.encode((namespace, service, instance_id))[:-1]) + 1
    if not start:
        return packed, None
    end = packed.index(b"\n", start)
    return packed[:start] + packed[end + 1 :], _decoder.decode(packed[start:end])
