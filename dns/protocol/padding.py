"""Helpers for the encrypted transports: EDNS padding, the HTTP cache lifetime, and transfer detection. No I/O.

The responses passed in were encoded by this server, so they are well-formed.
"""

from collections import deque
from typing import Final

from discovery.dns.protocol import codes, edns, name
from discovery.dns.protocol.message import HEADER_BYTES, TC, TCP_BYTES_MAX, records

BLOCK_BYTES: Final = 468  # RFC 8467 section 4.1
_OPTION_BYTES: Final = 4  # option code and length
_LENGTH_BYTES: Final = 2
_ANSWER: Final = 0
_AUTHORITY: Final = 1


def pad(reply: bytes) -> bytes:
    """Pad a response to a multiple of ``BLOCK_BYTES`` with an option in its OPT record (RFC 7830).

    The response is unchanged unless its last record is OPT. That excludes signed responses, which end with TSIG.
    """
    last = deque(records(reply), maxlen=1)
    if not last or last[0].rtype != codes.OPT:
        return reply
    padded_size = -(-(len(reply) + _OPTION_BYTES) // BLOCK_BYTES) * BLOCK_BYTES
    size = min(padded_size, TCP_BYTES_MAX) - len(reply) - _OPTION_BYTES
    if size < 0:
        return reply
    option = edns.option(edns.PADDING, bytes(size))
    data_at = last[0].data_at
    length = len(reply) - data_at + len(option)
    return b"".join((reply[: data_at - _LENGTH_BYTES], length.to_bytes(_LENGTH_BYTES, "big"), reply[data_at:], option))


def max_age_s(reply: bytes) -> int:
    """Return how many seconds an HTTP cache may keep a response (RFC 8484 section 5.1).

    That is the lowest TTL in the answer section, the negative TTL of the SOA (RFC 2308 section 5), or 0 for an error.
    """
    if reply[3] & 0xF not in (codes.NOERROR, codes.NXDOMAIN) or reply[2] & TC >> 8:
        return 0
    answer_ttls, negative_ttls = [], []
    for record in records(reply):
        if record.section == _ANSWER:
            answer_ttls.append(record.ttl)
        elif record.section == _AUTHORITY and record.rtype == codes.SOA:
            negative_ttls.append(min(record.ttl, int.from_bytes(reply[record.end - 4 : record.end], "big")))
    return min(answer_ttls or negative_ttls, default=0)


def is_transfer(message: bytes) -> bool:
    """Return whether a query is for AXFR or IXFR, whose response may span many messages."""
    try:
        offset = name.skip(message, HEADER_BYTES)
    except name.BadName:
        return False
    return int.from_bytes(message[offset : offset + 2], "big") in codes.TRANSFER_TYPES
