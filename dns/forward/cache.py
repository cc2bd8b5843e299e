"""Cache of upstream responses. No I/O.

TTLs count down while a response is cached (RFC 1035 section 4.1.3). Negative responses are cached as in RFC 2308
section 5, and resolution failures briefly (RFC 9520 section 3.2). An expired response stays for
:data:`limits.DNS_FORWARD_STALE_S_MAX` and is served only when no upstream responds (RFC 8767). The cache is bounded by
entries and by bytes, and evicts the least recently used entry.

An entry can also hold its response in encoded form, by the bytes of the query. That form has a placeholder for the TTLs
and exists once for each order of the addresses, so a hit only has to insert the remaining TTL.
"""

import math
from collections import OrderedDict
from collections.abc import Callable, Container
from typing import Final, NamedTuple

import msgspec

from discovery.base import limits
from discovery.dns.forward.message import is_negative
from discovery.dns.protocol import codes, message
from discovery.dns.protocol.name import Labels
from discovery.dns.protocol.sections import Response, RRSet

STALE_TTL_S: Final = 30  # RFC 8767 section 4
_ENTRY_BYTES: Final = 800  # approximate overhead of an entry
_RECORD_BYTES: Final = 60
_SET_BYTES: Final = 150
_ENCODED_BYTES: Final = 700  # of the encoded responses to one query, with a copy of the key
_REPLY_BYTES: Final = 50
_ROTATIONS_MAX: Final = 16  # a response with more orders of its addresses is encoded for each query
_FORMS_MAX: Final = 16  # queries per entry that have encoded responses; they differ in flags and EDNS size
_PLACEHOLDER_TTL: Final = 0xFFFEFDFC  # its bytes differ, so two occurrences cannot overlap
_PLACEHOLDER: Final = _PLACEHOLDER_TTL.to_bytes(4, "big")
_ADDRESS_TYPES: Final = frozenset({codes.A, codes.AAAA})


class CacheKey(NamedTuple):
    """The parts of a query that determine its response. ``zone`` is the forward zone whose upstreams are used."""

    labels: Labels
    rtype: int
    dnssec_ok: bool
    checking_disabled: bool
    zone: Labels


class _Entry(msgspec.Struct):
    """A cached response, with its estimated size in bytes and the queries for which it has been encoded."""

    response: Response
    stored_at: float
    ttl: int
    size: int
    hits: int = 0
    queries: tuple[bytes, ...] = ()
    encoded_size: int = 0

    @property
    def expires_at(self) -> float:
        """The time at which the response becomes stale."""
        return self.stored_at + self.ttl


class _Encoded(msgspec.Struct, gc=False):
    """The responses to one query, one per rotation. There are none if the entry cannot be served in encoded form."""

    key: CacheKey
    entry: _Entry
    replies: tuple[bytes, ...]
    ttl: bytes = b""  # the remaining TTL in wire format
    ttl_until: float = -math.inf


class ForwardCache:
    """An LRU cache of upstream responses. Times are monotonic seconds."""

    def __init__(
        self,
        entries_max: int = limits.DNS_FORWARD_CACHE_ENTRIES_MAX,
        bytes_max: int = limits.DNS_FORWARD_CACHE_BYTES_MAX,
    ) -> None:
        self.bytes = 0
        self._entries_max = entries_max
        self._bytes_max = bytes_max
        self._entries: OrderedDict[CacheKey, _Entry] = OrderedDict()  # least recently used first
        self._encoded: dict[bytes, _Encoded] = {}  # by the query without its ID
        self._failures: dict[CacheKey, float] = {}

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, key: CacheKey, now: float) -> Response | None:
        """Return an unexpired response with its remaining TTLs, or ``None``."""
        entry = self._entries.get(key)
        if entry is None or now >= entry.expires_at:
            return None
        return self._serve(key, entry, int(now - entry.stored_at))

    def get_stale(self, key: CacheKey, now: float) -> Response | None:
        """Return a response even if it has expired, marked with extended error 3 or 19 in that case (RFC 8914)."""
        entry = self._entries.get(key)
        if entry is None or now >= entry.expires_at + limits.DNS_FORWARD_STALE_S_MAX:
            return None
        if now < entry.expires_at:
            return self._serve(key, entry, int(now - entry.stored_at))
        response = self._serve(key, entry, None)
        response.ede = codes.EDE_STALE_NXDOMAIN if response.rcode == codes.NXDOMAIN else codes.EDE_STALE
        return response

    def put(self, key: CacheKey, response: Response, ttl: int, now: float) -> None:
        """Cache a response for ``ttl`` seconds, capped by the limits. A TTL of 0 only removes the previous entry."""
        negative = is_negative(key.rtype, response.rcode, response.answer)
        # "Denial" in the limit's name means a negative response: NXDOMAIN or NODATA.
        ttl = min(ttl, limits.DNS_FORWARD_DENIAL_TTL_S_MAX if negative else limits.DNS_FORWARD_TTL_S_MAX)
        self._failures.pop(key, None)
        self._remove(key)
        size = _estimated_size(key, response)
        if ttl <= 0 or size > self._bytes_max // 8:
            return
        capped = _copy(response, 0, lambda own: min(own, ttl))  # clients must not cache it longer than this server
        self._entries[key] = _Entry(capped, now, ttl, size)
        self.bytes += size
        self._evict()

    @property
    def encoded_queries(self) -> Container[bytes]:
        """The queries that :meth:`get_encoded` accepts. A live view."""
        return self._encoded

    def get_encoded(self, query: bytes, bytes_max: int, now: float) -> bytes | None:
        """Like :meth:`get`, for one of :attr:`encoded_queries`. The query and the response have no ID.

        Return ``None`` also if the response is longer than ``bytes_max``.
        """
        encoded = self._encoded[query]
        entry, replies = encoded.entry, encoded.replies
        if not replies or len(replies[0]) > bytes_max:
            return None
        if now >= encoded.ttl_until:  # once per second, which is also often enough to update the LRU order
            age = int(now - entry.stored_at)
            if age >= entry.ttl:
                return None
            encoded.ttl, encoded.ttl_until = (entry.ttl - age).to_bytes(4, "big"), entry.stored_at + age + 1
            self._entries.move_to_end(encoded.key)
        entry.hits += 1
        return replies[entry.hits % len(replies)].replace(_PLACEHOLDER, encoded.ttl)

    def put_encoded(self, key: CacheKey, query: bytes, encode: Callable[[Response], bytes], now: float) -> None:
        """Encode the unexpired response for ``key``, if there is one. It is removed together with its entry.

        Args:
            query: the query without its ID.
            encode: returns the message, including an ID, that responds to this query.
        """
        entry = self._entries.get(key)
        if entry is None or now >= entry.expires_at or query in self._encoded or len(entry.queries) >= _FORMS_MAX:
            return
        replies = _encode_rotations(entry, encode)
        self._encoded[query] = _Encoded(key, entry, replies)
        size = _ENCODED_BYTES + 2 * len(query) + sum(_REPLY_BYTES + len(reply) for reply in replies)
        entry.queries += (query,)
        entry.encoded_size += size
        self.bytes += size
        self._evict()

    def clear_encoded(self) -> None:
        """Remove all encoded responses, but keep their entries."""
        for encoded in self._encoded.values():
            entry = encoded.entry
            self.bytes -= entry.encoded_size
            entry.queries, entry.encoded_size = (), 0
        self._encoded.clear()

    def put_failure(self, key: CacheKey, now: float) -> None:
        """Record that no upstream responded, which suppresses retries for ``DNS_FORWARD_FAILURE_S``."""
        if len(self._failures) >= self._entries_max:
            self._failures.clear()
        self._failures[key] = now + limits.DNS_FORWARD_FAILURE_S

    def has_failed(self, key: CacheKey, now: float) -> bool:
        """Return whether a resolution failure is cached for ``key``."""
        until = self._failures.get(key)
        if until is not None and now >= until:
            del self._failures[key]
            return False
        return until is not None

    def _remove(self, key: CacheKey) -> None:
        entry = self._entries.pop(key, None)
        if entry is not None:
            self.bytes -= entry.size + entry.encoded_size
            for query in entry.queries:
                del self._encoded[query]

    def _evict(self) -> None:
        while len(self._entries) > self._entries_max or self.bytes > self._bytes_max:
            self._remove(next(iter(self._entries)))

    def _serve(self, key: CacheKey, entry: _Entry, age: int | None) -> Response:
        """Return a copy of the entry with its addresses rotated by one. ``age`` is in seconds, or ``None`` if stale."""
        self._entries.move_to_end(key)
        entry.hits += 1
        if age is None:
            return _copy(entry.response, entry.hits, lambda ttl: min(ttl, STALE_TTL_S))
        return _copy(entry.response, entry.hits, lambda ttl: max(0, ttl - age))


def _copy(cached: Response, rotation: int, new_ttl: Callable[[int], int]) -> Response:
    """Return a copy with other TTLs, and with the addresses of the answer section rotated."""

    def copy(sets: list[RRSet], rotation: int) -> list[RRSet]:
        return [RRSet(rrset.rtype, new_ttl(rrset.ttl), _rotated(rrset, rotation), rrset.owner) for rrset in sets]

    sections = copy(cached.answer, rotation), copy(cached.authority, 0), copy(cached.additional, 0)
    return Response(cached.rcode, *sections, authoritative=False)


def _rotated(rrset: RRSet, rotation: int) -> list[bytes]:
    data = rrset.data
    if len(data) > 1 and rotation and rrset.rtype in _ADDRESS_TYPES:  # many programs use only the first address
        start = rotation % len(data)
        return data[start:] + data[:start]
    return data


def _encode_rotations(entry: _Entry, encode: Callable[[Response], bytes]) -> tuple[bytes, ...]:
    """Return every rotation without its ID, with the placeholder for its TTLs.

    Return none if the TTLs differ, there are too many rotations, the response is truncated, or its data happens to
    contain the placeholder.
    """
    cached = entry.response
    rotations = math.lcm(*(len(rrset.data) for rrset in cached.answer if rrset.rtype in _ADDRESS_TYPES))
    sets = (*cached.answer, *cached.authority, *cached.additional)
    if rotations > _ROTATIONS_MAX or any(rrset.ttl != entry.ttl for rrset in sets):
        return ()
    replies = []
    for rotation in range(rotations):
        reply = encode(_copy(cached, rotation, lambda _: _PLACEHOLDER_TTL))[2:]
        expected = encode(_copy(cached, rotation, lambda _: 0))[2:]
        if reply[0] & message.TC >> 8 or reply.replace(_PLACEHOLDER, bytes(4)) != expected:
            return ()
        replies.append(reply)
    return tuple(replies)


def _estimated_size(key: CacheKey, response: Response) -> int:
    sets = (*response.answer, *response.authority, *response.additional)
    records = sum(len(data) + _RECORD_BYTES for rrset in sets for data in rrset.data)
    return _ENTRY_BYTES + sum(map(len, key.labels)) + _SET_BYTES * len(sets) + records
