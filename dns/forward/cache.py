"""Answers of other servers, kept as long as they hold, and longer for the day when nobody answers.

Pure. TTLs run down while an answer is kept (RFC 1035 section 4.1.3), denials are kept as RFC 2308 section 5 says,
failures for a moment (RFC 9520 section 3.2). What has run out stays for :data:`limits.DNS_FORWARD_STALE_S_MAX` and is
given only when no server answers (RFC 8767). Bounded by entries and by bytes; the longest unused goes first.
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
_ENTRY_BYTES: Final = 800  # about what an entry costs besides its bytes
_RECORD_BYTES: Final = 60
_SET_BYTES: Final = 150
_ADDRESS_TYPES: Final = frozenset({codes.A, codes.AAAA})


class CacheKey(NamedTuple):
    """What an answer depends on. ``zone``: whose servers were asked."""

    labels: Labels
    rtype: int
    dnssec_ok: bool
    checking_disabled: bool
    zone: Labels


class _Entry(msgspec.Struct):
    answer: Response
    stored_at: float
    expires_at: float
    size: int
    hits: int = 0


class ForwardCache:
    """Answers by :class:`CacheKey`. Times are monotonic seconds."""

    def __init__(
        self,
        entries_max: int = limits.DNS_FORWARD_CACHE_ENTRIES_MAX,
        bytes_max: int = limits.DNS_FORWARD_CACHE_BYTES_MAX,
    ) -> None:
        self.bytes = 0
        self._entries_max = entries_max
        self._bytes_max = bytes_max
        self._entries: dict[CacheKey, _Entry] = {}  # the longest unused first
        self._failures: dict[CacheKey, float] = {}

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, key: CacheKey, now: float) -> Response | None:
        """An answer that still holds, its TTLs as they stand now."""
        entry = self._entries.get(key)
        if entry is None or now >= entry.expires_at:
            return None
        return self._serve(key, entry, int(now - entry.stored_at))

    def get_stale(self, key: CacheKey, now: float) -> Response | None:
        """An answer that held once, for want of a better one; marked as such (RFC 8914, codes 3 and 19)."""
        entry = self._entries.get(key)
        if entry is None or now >= entry.expires_at + limits.DNS_FORWARD_STALE_S_MAX:
            return None
        if now < entry.expires_at:
            return self._serve(key, entry, int(now - entry.stored_at))
        answer = self._serve(key, entry, None)
        answer.ede = codes.EDE_STALE_NXDOMAIN if answer.rcode == codes.NXDOMAIN else codes.EDE_STALE
        return answer

    def put(self, key: CacheKey, answer: Response, ttl: int, now: float) -> None:
        """Keep an answer for ``ttl`` seconds, within the limits; 0: not at all. The one before is past either way."""
        denial = is_negative(key.rtype, answer.rcode, answer.answer)
        ttl = min(ttl, limits.DNS_FORWARD_DENIAL_TTL_S_MAX if denial else limits.DNS_FORWARD_TTL_S_MAX)
        self._failures.pop(key, None)
        self._remove(key)
        size = _estimated_size(key, answer)
        if ttl <= 0 or size > self._bytes_max // 8:
            return
        self._entries[key] = _Entry(_with_ttl_cap(answer, ttl), now, now + ttl, size)
        self.bytes += size
        while len(self._entries) > self._entries_max or self.bytes > self._bytes_max:
            self._remove(next(iter(self._entries)))

    def put_failure(self, key: CacheKey, now: float) -> None:
        """Nobody answered: for a moment nobody is asked again."""
        if len(self._failures) >= self._entries_max:
            self._failures.clear()
        self._failures[key] = now + limits.DNS_FORWARD_FAILURE_S

    def has_failed(self, key: CacheKey, now: float) -> bool:
        """Whether nobody answered just now."""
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
        """A copy, addresses turned by one from the time before; ``age`` in seconds, ``None``: stale."""
        self._entries[key] = self._entries.pop(key)
        entry.hits += 1
        kept = entry.answer
        return Response(
            rcode=kept.rcode,
            answer=[_with_age(rrset, age, entry.hits) for rrset in kept.answer],
            authority=[_with_age(rrset, age, 0) for rrset in kept.authority],
            additional=[_with_age(rrset, age, 0) for rrset in kept.additional],
            authoritative=False,
        )


def _with_age(rrset: RRSet, age: int | None, turn: int) -> RRSet:
    ttl = min(rrset.ttl, STALE_TTL_S) if age is None else max(0, rrset.ttl - age)
    data = rrset.data
    if len(data) > 1 and turn and rrset.rtype in _ADDRESS_TYPES:  # many programs take the first address and stay with it
        at = turn % len(data)
        data = data[at:] + data[:at]
    return RRSet(rrset.rtype, ttl, data, rrset.owner)


def _with_ttl_cap(answer: Response, ttl: int) -> Response:
    """Nobody is told to keep longer what we do not keep longer."""
    longest = max(ttl, 1)

    def cut(sets: list[RRSet]) -> list[RRSet]:
        return [RRSet(one.rtype, min(one.ttl, longest), one.data, one.owner) for one in sets]

    parts = cut(answer.answer), cut(answer.authority), cut(answer.additional)
    return Response(answer.rcode, parts[0], parts[1], parts[2], authoritative=False)


def _estimated_size(key: CacheKey, answer: Response) -> int:
    sets = (*answer.answer, *answer.authority, *answer.additional)
    records = sum(len(data) + _RECORD_BYTES for rrset in sets for data in rrset.data)
    return _ENTRY_BYTES + sum(map(len, key.labels)) + _SET_BYTES * len(sets) + records
