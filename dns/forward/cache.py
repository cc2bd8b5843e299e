"""Cache of upstream responses. No I/O.

TTLs count down while a response is cached (RFC 1035 section 4.1.3). Negative responses are cached as in RFC 2308
section 5, and resolution failures briefly (RFC 9520 section 3.2). An expired response stays for
:data:`limits.DNS_FORWARD_STALE_S_MAX` and is served only when no upstream responds (RFC 8767). The cache is bounded by
entries and by bytes, and evicts the least recently used entry.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import msgspec

from discovery import limits
from discovery.dns.forward.message import is_negative
from discovery.dns.protocol import codes
from discovery.dns.protocol.name import Labels
from discovery.dns.protocol.sections import Response, RRSet

STALE_TTL_S: Final = 30  # RFC 8767 section 4
_ENTRY_BYTES: Final = 800  # approximate overhead of an entry
_RECORD_BYTES: Final = 60
_SET_BYTES: Final = 150
_ADDRESS_TYPES: Final = frozenset({codes.A, codes.AAAA})


class CacheKey(NamedTuple):
    """The parts of a query that determine its response. ``zone`` is the forward zone whose upstreams are used."""

    labels: Labels
    rtype: int
    dnssec_ok: bool
    checking_disabled: bool
    zone: Labels


class _Entry(msgspec.Struct):
    """A cached response, with its estimated size in bytes."""

    response: Response
    stored_at: float
    expires_at: float
    size: int
    hits: int = 0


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
        self._entries: dict[CacheKey, _Entry] = {}  # least recently used first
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
        self._entries[key] = _Entry(_with_ttl_cap(response, ttl), now, now + ttl, size)
        self.bytes += size
        while len(self._entries) > self._entries_max or self.bytes > self._bytes_max:
            self._remove(next(iter(self._entries)))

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
            self.bytes -= entry.size

    def _serve(self, key: CacheKey, entry: _Entry, age: int | None) -> Response:
        """Return a copy of the entry with its addresses rotated by one. ``age`` is in seconds, or ``None`` if stale."""
        self._entries[key] = self._entries.pop(key)
        entry.hits += 1
        cached = entry.response
        return Response(
            rcode=cached.rcode,
            answer=[_with_age(rrset, age, entry.hits) for rrset in cached.answer],
            authority=[_with_age(rrset, age, 0) for rrset in cached.authority],
            additional=[_with_age(rrset, age, 0) for rrset in cached.additional],
            authoritative=False,
        )


def _with_age(rrset: RRSet, age: int | None, rotation: int) -> RRSet:
    ttl = min(rrset.ttl, STALE_TTL_S) if age is None else max(0, rrset.ttl - age)
    data = rrset.data
    if len(data) > 1 and rotation and rrset.rtype in _ADDRESS_TYPES:  # many programs use only the first address
        start = rotation % len(data)
        data = data[start:] + data[:start]
    return RRSet(rrset.rtype, ttl, data, rrset.owner)


def _with_ttl_cap(response: Response, ttl: int) -> Response:
    """Cap every TTL at ``ttl``, so that clients do not cache the response longer than this server does."""
    longest = max(ttl, 1)

    def cap(sets: list[RRSet]) -> list[RRSet]:
        return [RRSet(rrset.rtype, min(rrset.ttl, longest), rrset.data, rrset.owner) for rrset in sets]

    parts = cap(response.answer), cap(response.authority), cap(response.additional)
    return Response(response.rcode, parts[0], parts[1], parts[2], authoritative=False)


def _estimated_size(key: CacheKey, response: Response) -> int:
    sets = (*response.answer, *response.authority, *response.additional)
    records = sum(len(data) + _RECORD_BYTES for rrset in sets for data in rrset.data)
    return _ENTRY_BYTES + sum(map(len, key.labels)) + _SET_BYTES * len(sets) + records
