"""The packed form of a small service: all its instances in one byte string. No I/O.

Each instance is one line of JSON. All lines would start with the same namespace and service, so that part is stored
once, as the *head*::

    ["default","web",
    "web-0",["10.0.0.7"],[["http",80,"tcp"]]]
    "web-1",["10.0.0.8"],[["http",80,"tcp"]]]

JSON never contains a raw newline, so a byte search finds an instance, and a change replaces its line without decoding
the others.
"""

from collections.abc import Iterator, Sequence
from typing import Final

import msgspec
from msgspec.structs import astuple, replace

from discovery.base.model import Instance

EMPTY: Final = b""
_encoder: Final = msgspec.json.Encoder()
_decoder: Final = msgspec.json.Decoder(Instance)


def _default_ending(field: str) -> bytes:
    """Return the end of a line in which ``field`` and all later fields have their default values."""
    defaults = astuple(Instance("", "", "", ()))[Instance.__struct_fields__.index(field) :]
    return b"," + _encoder.encode(defaults)[1:] + b"\n"


_LONG_ENDING: Final = _default_ending("hostname")
_SHORT_ENDING: Final = _default_ending("networks")


def _lines(specs: Sequence[Instance]) -> bytes:
    """Encode instances. DNS has no use for checks, and omitting default values halves the size of most lines."""
    text = _encoder.encode_lines([spec if spec.checks is None else replace(spec, checks=None) for spec in specs])
    return text.replace(_LONG_ENDING, b"]\n").replace(_SHORT_ENDING, b"]\n")


def pack(specs: Sequence[Instance]) -> bytes:
    """Return the packed form of one or more instances that have the same service and distinct IDs."""
    head = _encoder.encode((specs[0].namespace, specs[0].service))[:-1] + b","
    return head + (b"\n" + _lines(specs)).replace(b"\n" + head, b"\n")


def count(packed: bytes) -> int:
    """Return the number of instances in a form that is not :data:`EMPTY`."""
    return packed.count(b"\n") - 1


def unpack(packed: bytes) -> list[Instance]:
    """Return all instances."""
    head, _, lines = packed.partition(b"\n")
    return _decoder.decode_lines(head + lines[:-1].replace(b"\n", b"\n" + head))


def scan(packed: bytes) -> Iterator[Instance]:
    """Decode the instances one at a time, for a caller that may stop early."""
    head, _, lines = packed.partition(b"\n")
    while lines:
        line, _, lines = lines.partition(b"\n")
        yield _decoder.decode(head + line)


def put(packed: bytes, spec: Instance) -> tuple[bytes, Instance | None]:
    """Add or replace an instance. Return the new packed form and the previous instance, if any."""
    if not packed:
        return pack((spec,)), None
    head_size = packed.index(b"\n")
    line = _lines((spec,))[head_size:]
    start = packed.find(b"\n" + _encoder.encode(spec.id)) + 1
    if not start:
        return packed + line, None
    end = packed.index(b"\n", start) + 1
    return packed[:start] + line + packed[end:], _decoder.decode(packed[:head_size] + packed[start:end])


def drop(packed: bytes, instance_id: str) -> tuple[bytes, Instance | None]:
    """Remove an instance. Return the new packed form and that instance, or ``None`` if it is unknown."""
    start = packed.find(b"\n" + _encoder.encode(instance_id)) + 1
    if not start:
        return packed, None
    head_size, end = packed.index(b"\n"), packed.index(b"\n", start) + 1
    is_last = start == head_size + 1 and end == len(packed)
    return EMPTY if is_last else packed[:start] + packed[end:], _decoder.decode(packed[:head_size] + packed[start:end])
