"""Tolerate a repeated ``Content-Type`` header, which Terraform's Consul provider sends with every body. No I/O.

aiohttp rejects a request that repeats any singleton header, and has no option to allow one. This filter renames each
``Content-Type`` after the first before aiohttp reads it, so the first one counts, as in Consul. It follows the length
of the requests only to leave their bodies alone, and changes nothing after a chunked one. It never changes the length
of the input or holds any of it back, so aiohttp alone decides where a request ends and whether it is valid.
"""

import re
import sys
from typing import Final

from discovery.base import limits

PARTS_PER_PACKET_MAX: Final = 1_000  # heads and bodies; bounds the time that one packet can block the event loop

_NAME: Final = b"\ncontent-type"
_NAME_IN_ANY_CASE: Final = re.compile(_NAME, re.IGNORECASE)
_OTHER_NAME: Final = b"\ncontent-typ_"  # only the last letter differs, because the others may have been passed on
_CHUNKED: Final = b"\ntransfer-encoding:"
_LENGTH: Final = re.compile(rb"\ncontent-length:\s*0*([0-9]{1,20})")
_BODY_HEADER: Final = re.compile(rb"\n(?:content-(?!length: 0(?:\r|\Z))|transfer-)")  # except that of an empty body
_ALL_FURTHER_INPUT: Final = sys.maxsize


class ContentTypeFilter:
    """The position in the requests of one connection."""

    __slots__ = ("_body_left", "_head")

    def __init__(self) -> None:
        self._head = b""  # the start of an incomplete head
        self._body_left = 0

    def feed(self, packet: bytes) -> bytes:
        """Return the next bytes of the connection as the parser should get them."""
        if not (self._head or self._body_left) and _is_plain_request(packet):
            return packet
        parts = []
        for _ in range(PARTS_PER_PACKET_MAX):
            parts.append(self._next_part(packet))
            packet = packet[len(parts[-1]) :]
            if not packet:
                return b"".join(parts)
        self._body_left = _ALL_FURTHER_INPUT
        return b"".join((*parts, packet))

    def _next_part(self, data: bytes) -> bytes:
        """Return the start of ``data``, up to the end of the current head or body."""
        if not self._body_left:
            return self._head_part(data)
        body = data[: self._body_left]
        self._body_left -= len(body)
        return body

    def _head_part(self, data: bytes) -> bytes:
        known = len(self._head)
        received = self._head + data
        end = received.find(b"\r\n\r\n")
        head = received if end < 0 else received[: end + 4]
        self._head = head if end < 0 else b""
        lower = head.lower()
        if end >= 0 and _CHUNKED in lower:
            self._body_left = _ALL_FURTHER_INPUT
        elif end >= 0 and (length := _LENGTH.search(lower)):
            self._body_left = int(length[1])
        elif end < 0 and len(head) > limits.HTTP_HEADER_BYTES_MAX:
            self._head, self._body_left = b"", _ALL_FURTHER_INPUT
        if _NAME in (after_first := lower.partition(_NAME + b":")[2]):
            head = head[: -len(after_first)] + _NAME_IN_ANY_CASE.sub(_OTHER_NAME, head[-len(after_first) :])
        return head[known:]


def _is_plain_request(packet: bytes) -> bool:
    """Return whether ``packet`` is exactly one request, without chunks or a repeated type. Nearly all packets are."""
    head, end, body = packet.partition(b"\r\n\r\n")
    head = head.lower()
    if end and not body and not _BODY_HEADER.search(head):
        return True
    if not end or head.count(_NAME) > 1 or head.count(_CHUNKED):
        return False
    length = _LENGTH.search(head)
    return len(body) == (int(length[1]) if length else 0)
