"""The sections of a response before it is encoded. No I/O."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import msgspec

from discovery.dns.protocol import codes

if TYPE_CHECKING:
    from discovery.dns.zone.plan import Group, Plan
    from discovery.dns.zone.service import ServiceView


class RRSet(msgspec.Struct, gc=False):
    """The records of one name and type.

    Each item of ``data`` is RDATA prefixed with its length. An ``owner`` of ``None`` means the query name.
    ``by_priority`` is set when ``data`` is not in priority order. It reorders the records if they do not all fit.
    ``planned`` is set if tags or a selection policy chose the records.
    """

    rtype: int
    ttl: int
    data: list[bytes]
    owner: bytes | None = None
    by_priority: Callable[[int], list[bytes]] | None = None
    planned: Planned | None = None


class Planned(msgspec.Struct):
    """The plan that an RRset came from, and a function that builds each of its answers."""

    plan: Plan[Any]
    build: Callable[[Group[Any], list[Any]], tuple[RRSet, list[RRSet]]]

    def answer(self, group: Group[Any], items: list[Any]) -> tuple[RRSet, list[RRSet]]:
        """Return the RRset and the additional section for some items of a group."""
        rrset, additional = self.build(group, items)
        rrset.planned = self
        return rrset, additional


class Response(msgspec.Struct):
    """The RCODE and sections of a response.

    Args:
        ede: the extended DNS error (RFC 8914) for clients with EDNS, or ``None``.
        view: the indexed service, if the response depends on only one. Other responses are not cached.
        negative: whether the authority section holds the SOA, so that the response depends on the zone's serial.
        is_free_name: whether the name is an alias or static. A wildcard has any number of those.
        truncated: whether to set TC regardless of size, because an upstream did or the client must retry over TCP.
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
    is_free_name: bool = False
