"""What encrypted transports read of messages before they leave: how long a reply holds, and room for padding.

Pure. Replies are our own, or what we made of another server's: they are well-formed.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Iterator
from typing import Final, NamedTuple

from discovery.dns.protocol import codes, edns, name
from discovery.dns.protocol import message as wire

BLOCK_BYTES: Final = 468  # RFC 8467 section 4.1
_RR_HEADER: Final = struct.Struct("!HHIH")  # TYPE, CLASS, TTL, RDLENGTH
_QUESTION_BYTES: Final = 4  # behind its name
_OPTION_BYTES: Final = 4  # before its data
_LENGTH_BYTES: Final = 2
_TRANSFER_TYPES: Final = frozenset({codes.AXFR, codes.IXFR})
_ANSWER: Final = 0
_AUTHORITY: Final = 1


class _Record(NamedTuple):
    section: int
    rtype: int
    ttl: int
    data_at: int
    end: int


def _records(reply: bytes) -> Iterator[_Record]:
    _, _, questions, *counts = wire.HEADER.unpack_from(reply)
    at = wire.HEADER_BYTES
    for _ in range(questions):
        at = name.skip(reply, at) + _QUESTION_BYTES
    for section, count in enumerate(counts):
        for _ in range(count):
            at = name.skip(reply, at)
            rtype, _, ttl, length = _RR_HEADER.unpack_from(reply, at)
            data_at = at + _RR_HEADER.size
            at = data_at + length
            yield _Record(section, rtype, ttl, data_at, at)


def pad(reply: bytes) -> bytes:
    """A reply made so long that its length says little (RFC 7830), by an option in the OPT record at its end.

    One without such a record stays as it is, and so does a signed one: its signature is behind that.
    """
    last = deque(_records(reply), maxlen=1)
    if not last or last[0].rtype != codes.OPT:
        return reply
    whole = -(-(len(reply) + _OPTION_BYTES) // BLOCK_BYTES) * BLOCK_BYTES
    size = min(whole, wire.TCP_BYTES_MAX) - len(reply) - _OPTION_BYTES
    if size < 0:
        return reply
    option = edns.option(edns.PADDING, bytes(size))
    data_at = last[0].data_at
    length = len(reply) - data_at + len(option)
    return b"".join((reply[: data_at - _LENGTH_BYTES], length.to_bytes(_LENGTH_BYTES, "big"), reply[data_at:], option))


def max_age_s(reply: bytes) -> int:
    """For how many seconds a reply may be kept (RFC 8484 section 5.1).

    The least TTL among its answers; a denial, as long as its SOA says (RFC 2308 section 5); an error not at all.
    """
    if reply[3] & 0xF not in (codes.NOERROR, codes.NXDOMAIN) or reply[2] & wire.TC >> 8:
        return 0
    answers, denials = [], []
    for record in _records(reply):
        if record.section == _ANSWER:
            answers.append(record.ttl)
        elif record.section == _AUTHORITY and record.rtype == codes.SOA:
            denials.append(min(record.ttl, int.from_bytes(reply[record.end - 4 : record.end], "big")))
    return min(answers or denials, default=0)


def is_transfer(message: bytes) -> bool:
    """Whether a question is for a zone transfer, whose answer may be many messages."""
    try:
        at = name.skip(message, wire.HEADER_BYTES)
    except name.BadName:
        return False
    return int.from_bytes(message[at : at + 2], "big") in _TRANSFER_TYPES
