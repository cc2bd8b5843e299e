"""What an answer is made of: sets of records, sections, and what was found at one name.

Pure.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from discovery.dns.protocol import codes

if TYPE_CHECKING:
    from discovery.dns.zone.service import ServiceView


class RRSet(msgspec.Struct, gc=False):
    """Records of one name and type. ``data`` comes with lengths in front; ``owner`` ``None``: the question's name.

    ``by_priority`` is set when ``data`` is not in priority order. It reorders the records if they do not all fit.
    """

    rtype: int
    ttl: int
    data: list[bytes]
    owner: bytes | None = None
    by_priority: Callable[[int], list[bytes]] | None = None


class Response(msgspec.Struct):
    """The sections of an answer.

    Args:
        ede: extended DNS error (RFC 8914) for clients with EDNS, or ``None``.
        view: the one service that the answer was made from, when it was one.
        negative: whether the authority section holds a SOA, so that the answer ages with the zone's serial.
        truncated: whether records are missing already: another server cut them off, or the client is to come by TCP.
    """

    rcode: int = codes.NOERROR
    answer: list[RRSet] = []
    authority: list[RRSet] = []
    additional: list[RRSet] = []
    authoritative: bool = True
    ede: int | None = None
    view: ServiceView | None = None
    negative: bool = False
    truncated: bool = False
