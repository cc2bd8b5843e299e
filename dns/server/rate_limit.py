"""Response rate limiting (RRL), which stops spoofed queries from using the server as a reflector. No I/O.

Each client network (IPv4 /24, IPv6 /56) gets a limited number of responses per second. Above the limit, every
``slip``-th query gets an empty response with TC, so that a real client retries over TCP. The other queries are dropped.
A client that sends a cookie gets BADCOOKIE and a server cookie instead of TC (RFC 7873 section 5.2.3). Queries with a
valid server cookie are not limited.

Addresses are not inspected while the worker's total query rate is below the limit for one network. Memory is bounded,
because all networks share 65,536 counters. While no network is near the limit, IPv4 addresses are collected and counted
later, once for all queries of a client.
"""

import ipaddress
import os
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import Enum
from itertools import repeat
from typing import Any, Final

from discovery.base import limits
from discovery.dns.protocol import codes, edns, message
from discovery.dns.protocol.message import Query
from discovery.dns.protocol.sections import Response
from discovery.dns.server.edns_options import packed_address
from discovery.dns.server.responder import Responder
from discovery.dns.transport.mmsg import Buffers
from discovery.dns.transport.udp import Server

_WINDOW_S: Final = 1.0
DEFERRED_MAX: Final = 2048  # counting this many different addresses takes a millisecond
_PREFIX_BYTES: Final = {4: 4, 16: 8}  # by address size: how many leading bytes are read to find the network
_NETWORK_MASKS: Final = {
    4: int.from_bytes(b"\xff\xff\xff\0", sys.byteorder),
    16: int.from_bytes(b"\xff" * 7 + b"\0", sys.byteorder),
}
_FIRST_OCTET_SHIFT: Final = {
    size: 0 if sys.byteorder == "little" else 8 * width - 8 for size, width in _PREFIX_BYTES.items()
}
_NONE_EXEMPT, _SOME_EXEMPT, _ALL_EXEMPT = range(3)  # for the addresses that share a first octet
_ARCOUNT: Final = slice(10, 12)  # a query with a cookie has at least one additional record
_IGNORED_SIZE: Final = 2  # shorter than a header, so the server drops the datagram


class Action(Enum):
    """The action to take for a query."""

    ANSWER = "answer"
    SLIP = "slip"
    DROP = "drop"


class RateLimiter:
    """Counts queries per client network.

    Args:
        rate: queries per second allowed from one network. Must be positive.
        slip: above the limit, send a truncated response to every Nth query. 0 drops all.
        exempt: CIDR ranges that are not limited.
        clock: returns monotonic seconds.

    Attributes:
        slipped, dropped: queries above the limit that got a truncated response, or none.
    """

    def __init__(self, rate: int, slip: int, exempt: Iterable[str], clock: Callable[[], float]) -> None:
        self.slipped = 0
        self.dropped = 0
        self._rate = rate
        self._slip = slip
        # a random hash key, so that a client cannot choose which network shares its counter
        self._key = int.from_bytes(os.urandom(8)) | 1
        self._clock = clock
        self._window_end = 0.0
        self._total = 0
        self._counts: dict[int, int] = {}
        self._highest = 0  # no counter is higher
        self._deferred: list[int] = []  # the IPv4 addresses of allowed queries that are not in ``_counts`` yet
        self.set_exempt(exempt)

    def set_exempt(self, exempt: Iterable[str]) -> None:
        """Replace the CIDR ranges that are not limited."""
        self._count_deferred()
        self._exempt = _masks(exempt)
        self._by_octet = {size: _exemptions_by_octet(masks, 8 * size) for size, masks in self._exempt.items()}

    def is_busy(self, count: int) -> bool:
        """Count ``count`` more queries, and return whether any network could be above the limit in this second."""
        now = self._clock()
        if now >= self._window_end:
            self._window_end = now + _WINDOW_S
            self._total = self._highest = 0
            self._counts.clear()
            self._deferred.clear()
        self._total += count
        return self._total > self._rate

    def check(self, client: bytes) -> Action:
        """Count one query from ``client``, an address of 4 or 16 bytes, and return the action."""
        size = len(client)
        prefix = int.from_bytes(client[: _PREFIX_BYTES[size]], sys.byteorder)
        limited = self.check_batch([prefix], size, lambda _: client)
        return limited[0][1] if limited else Action.ANSWER

    def check_batch(
        self, prefixes: Sequence[int], size: int, client: Callable[[int], bytes]
    ) -> list[tuple[int, Action]]:
        """Count a batch of queries. Return the index and the action of each query above the limit.

        Exempt clients are not counted, so they do not use up the limit of their network.

        Args:
            prefixes: see :meth:`discovery.dns.transport.mmsg.Buffers.address_prefixes`.
            size: the address size, 4 or 16 bytes.
            client: returns the complete address for an index.
        """
        if size != 4 or not self._may_defer(len(self._deferred) + len(prefixes)):
            self._count_deferred()
            if size != 4 or not self._may_defer(len(prefixes)):
                return self._count(zip(prefixes, repeat(1)), size, client)
        self._deferred += prefixes
        return []

    def _may_defer(self, count: int) -> bool:
        """Return whether so many uncounted queries are within the limit even if all are from the busiest network."""
        return self._highest + count <= self._rate and count <= DEFERRED_MAX

    def _count_deferred(self) -> None:
        if self._deferred:
            queries = list(Counter(self._deferred).items())
            self._deferred.clear()
            self._count(queries, 4, lambda index: queries[index][0].to_bytes(4, sys.byteorder))

    def _count(
        self, queries: Iterable[tuple[int, int]], size: int, client: Callable[[int], bytes]
    ) -> list[tuple[int, Action]]:
        """Like :meth:`check_batch`, for pairs of a prefix and its number of queries."""
        by_octet, shift, network = self._by_octet[size], _FIRST_OCTET_SHIFT[size], _NETWORK_MASKS[size]
        counts, rate, key, bucket_mask = self._counts, self._rate, self._key, limits.DNS_RATE_COUNTS_MAX - 1
        limited = []
        for index, (prefix, number) in enumerate(queries):
            exempt = by_octet[prefix >> shift & 255]
            if exempt and (exempt == _ALL_EXEMPT or self._is_exempt(client(index))):
                continue
            bucket = (prefix & network) * key >> 48 & bucket_mask
            count = counts[bucket] = counts.get(bucket, 0) + number
            if count > self._highest:
                self._highest = count
            if count > rate:
                limited.append((index, self._action(count - rate)))
        return limited

    def _action(self, excess: int) -> Action:
        return Action.SLIP if self._slip and excess % self._slip == 0 else Action.DROP

    def _is_exempt(self, client: bytes) -> bool:
        value = int.from_bytes(client, "big")
        return any(value & mask == network for mask, network in self._exempt[len(client)])


def _masks(networks: Iterable[str]) -> dict[int, list[tuple[int, int]]]:
    """Return (mask, network) integers by address size, so that testing an address is cheap and stores nothing."""
    masks: dict[int, list[tuple[int, int]]] = {4: [], 16: []}
    for text in networks:
        network = ipaddress.ip_network(text, strict=False)
        masks[network.max_prefixlen // 8].append((int(network.netmask), int(network.network_address)))
    return masks


def _exemptions_by_octet(masks: list[tuple[int, int]], bits: int) -> list[int]:
    """Return for each first octet whether none, some or all addresses are exempt. Most need only this lookup."""
    table = []
    for octet in range(256):
        first, last = octet << bits - 8, (octet + 1 << bits - 8) - 1
        all_exempt = any(first & mask == last & mask == network for mask, network in masks)
        some_exempt = any(network >> bits - 8 == octet for _, network in masks)
        table.append(_ALL_EXEMPT if all_exempt else _SOME_EXEMPT if some_exempt else _NONE_EXEMPT)
    return table


class RateLimitedServer:
    """A UDP server with response rate limiting.

    Args:
        server: handles the queries that pass the limiter.
        responder: validates and issues cookies.
    """

    def __init__(self, server: Server, responder: Responder, limiter: RateLimiter) -> None:
        self._server = server
        self._responder = responder
        self._limiter = limiter

    def serve(self, batch: list[tuple[bytes, Any]]) -> list[tuple[bytes, Any]]:
        """Return the responses to a batch of datagrams, each with its destination."""
        if not self._limiter.is_busy(len(batch)):
            return self._server.serve(batch)
        allowed, slipped = [], []
        for packet, address in batch:
            client = packed_address(address)
            action = self._limiter.check(client)
            reply = None if action is Action.ANSWER else self._limited_reply(action, packet, client)
            if reply is None:
                allowed.append((packet, address))
            elif reply:
                slipped.append((reply, address))
        return self._server.serve(allowed) + slipped

    def serve_buffers(self, buffers: Buffers, count: int) -> int:
        """Like :meth:`serve`, for the buffers of one ``recvmmsg`` call. Return how many got no response."""
        if not self._limiter.is_busy(count):
            return self._server.serve_buffers(buffers, count)
        replies = {}
        limited = self._limiter.check_batch(buffers.address_prefixes(count), buffers.address_bytes, buffers.client)
        for index, action in limited:
            reply = self._limited_reply(action, buffers.datagrams[index][: buffers.sizes[index]], buffers.client(index))
            if reply is not None:
                replies[index] = reply
        return serve_other_buffers(self._server, buffers, count, replies)

    def _limited_reply(self, action: Action, packet: bytes, client: bytes) -> bytes | None:
        """Handle a query above the limit.

        Return a TC or BADCOOKIE response, ``b""`` to drop the query, or ``None`` to let it through because its cookie
        is valid. The query is parsed only if it gets such a response or may have a cookie among other options.
        """
        is_valid, cookie = self._responder.options.is_valid_cookie, edns.trailing_cookie(packet)
        if is_valid(cookie, client):
            return None
        needs_parsing = action is Action.SLIP or packet[_ARCOUNT] != b"\0\0"
        query = message.valid_query(packet) if needs_parsing else None  # an invalid one gets no error response
        query_edns = query.edns if query is not None else None
        if query_edns is not None and query_edns.cookie != cookie and is_valid(query_edns.cookie, client):
            return None
        if query is None or action is Action.DROP:
            self._limiter.dropped += 1
            return b""
        self._limiter.slipped += 1
        return self._slip_reply(query, client)

    def _slip_reply(self, query: Query, client: bytes) -> bytes:
        """Return an empty TC or BADCOOKIE response.

        It is longer than the query by at most its EDNS options, so it is useless for amplification.
        """
        query_edns, responder = query.edns, self._responder
        has_cookie = query_edns is not None and query_edns.cookie is not None and responder.options.cookies is not None
        query.client, query.ra_flag = client, responder.ra_flag
        response = Response(
            rcode=codes.BADCOOKIE if has_cookie else codes.NOERROR, authoritative=False, truncated=not has_cookie
        )
        opt = b""
        if query_edns is not None:
            options = responder.options.encode(query, query_edns) if has_cookie else b""
            opt = edns.write(responder.settings.udp_size, response.rcode, query_edns.dnssec_ok, None, options)
        return message.encode_response(query, response, message.TCP_BYTES_MAX, opt)


def serve_other_buffers(server: Server, buffers: Buffers, count: int, replies: Mapping[int, bytes]) -> int:
    """Give some buffers their ``replies``, where ``b""`` is none, and serve the others. Return how many got none."""
    for index in replies:
        buffers.sizes[index] = _IGNORED_SIZE
    dropped = server.serve_buffers(buffers, count)
    for index, reply in replies.items():
        if reply:
            buffers.datagrams[index].raw = reply
            buffers.lengths[index] = len(reply)
            dropped -= 1
    return dropped
