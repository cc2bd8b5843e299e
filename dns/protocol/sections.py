"""The sections of a response before it is encoded. No I/O."""

from collections.abc import Callable

import msgspec

from discovery.dns.protocol import codes


class RRSet(msgspec.Struct, gc=False):
    """The records of one name and type.

    Each item of ``data`` is RDATA prefixed with its length. An ``owner`` of ``None`` means the query name.
    ``by_priority`` is set when ``data`` is not in priority order. It reorders the records if they do not all fit.
    If tags or a selection policy chose the records, ``planned`` lets the response cache build the other answers. Under
    a split, ``planned_bytes`` is the size of the largest of them.
    """

    rtype: int
    ttl: int
    data: list[bytes]
    owner: bytes | None = None
    by_priority: Callable[[int], list[bytes]] | None = None
    planned: object | None = None
    planned_bytes: int = 0


class Response(msgspec.Struct):
    """The RCODE and sections of a response.

    Args:
        ede: the extended DNS error (RFC 8914) for clients with EDNS, or ``None``.
        roster: the zone's roster of a service, if the response depends on only one. Other responses are not cached.
        negative: whether the authority section holds the SOA, so that the response depends on the zone's serial.
        is_free_name: whether the name is an alias or static. A wildcard has any number of those.
        is_provisional: the query should wait, for a service address or for the rules of its container.
        truncated: whether to set TC regardless of size, because an upstream did or the client must retry over TCP.
    """

    rcode: int = codes.NOERROR
    answer: list[RRSet] = []
    authority: list[RRSet] = []
    additional: list[RRSet] = []
    authoritative: bool = True
    ede: int | None = None
    roster: object | None = None
    negative: bool = False
    truncated: bool = False
    is_free_name: bool = False
    is_provisional: bool = False
