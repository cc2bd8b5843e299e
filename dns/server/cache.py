"""The response cache: encoded responses, keyed by the exact bytes of the query. No I/O.

Records are served round-robin, so an entry holds one response per *rotation* (order of the records). A hit costs one
dictionary lookup and one call, which returns the next rotation.

A hit needs no validation. Each service's index (its *view*) removes the affected entries when it changes
(:attr:`ServiceView.on_change`), and a negative response gets the current SOA serial each time it is served.

The key is the entire query after the ID, so a hit has the right RD, CD and EDNS fields by construction. If client
networks are configured, the key starts with a byte that identifies the network
(:mod:`discovery.dns.server.network_responder`).

To withstand floods, the cache is bounded and stores only common queries (:func:`is_cacheable`) for names that exist.
See ``docs/internals/dns-fast-path.md``.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import chain, cycle, repeat
from typing import Final

from discovery import limits
from discovery.dns.protocol import codes, edns, message
from discovery.dns.protocol.message import Query
from discovery.dns.zone.instance import ENTIRE_SERVICE, Dependency
from discovery.dns.zone.rotation import SMALL_SET_MAX
from discovery.dns.zone.service import ServiceView

ROTATIONS_MAX: Final = SMALL_SET_MAX
# An RRset of more than 8 records is cached in only 8 rotations. They expire after this many hits, so that the load does
# not stay on the same 8 instances.
LARGE_SET_USES: Final = 64
_ENTRY_BYTES: Final = 600  # approximate overhead of an entry
_COMMON_FLAGS: Final = message.RD | message.AD | message.CD
_SERIAL_FROM_END: Final = 20  # an SOA ends with serial, refresh, retry, expire and minimum (RFC 1035 section 3.3.13)

NextReply = Callable[[], bytes]


def is_cacheable(query: Query) -> bool:
    """Return whether a query has a common form: lower case, a known type and EDNS size, and no EDNS options."""
    query_edns = query.edns
    return (
        not query.flags & ~_COMMON_FLAGS
        and query.rtype in codes.TYPE_TEXT
        and query.rclass == codes.IN
        and (
            query_edns is None
            or (query_edns.size in edns.COMMON_SIZES and not query_edns.has_options and not query_edns.has_unused_bits)
        )
        and query.question[:-4] == query.question[:-4].lower()
    )


def set_size(records: int, max_answers: int) -> int:
    """Return the RRset size to pass to :meth:`ResponseCache.put` for a response with ``records`` answers.

    A response with ``max_answers`` records may hold only part of a larger RRset. It is treated as large, so that its
    entry expires and the other records are served too.
    """
    return records if records < max_answers else max(records, ROTATIONS_MAX + 1)


class _Entry:
    """The cached responses to one query, one per rotation."""

    __slots__ = ("dependency", "large", "replies", "rotations", "size", "view")

    def __init__(self, view: ServiceView, dependency: Dependency, records: int) -> None:
        self.view = view
        self.dependency = dependency
        self.replies: list[bytes] = []
        self.rotations = max(1, min(records, ROTATIONS_MAX))
        self.large = records > ROTATIONS_MAX
        self.size = _ENTRY_BYTES

    def supplier(self) -> NextReply:
        """Return a function that cycles through the responses.

        For a large RRset, it raises ``StopIteration`` after :data:`LARGE_SET_USES` calls.
        """
        if self.large:
            rounds = repeat(self.replies, LARGE_SET_USES // len(self.replies))
            return chain.from_iterable(rounds).__next__
        return (repeat(self.replies[0]) if len(self.replies) == 1 else cycle(self.replies)).__next__


class ResponseCache:
    """A cache of UDP responses. It is cleared when it reaches ``limits.DNS_CACHE_BYTES_MAX``.

    Attributes:
        ready: maps a query to a function that returns the next response, both without the ID. If the function raises
            ``StopIteration``, the caller must :meth:`remove` the entry and build a new response.
        serial: the zone's serial in wire format. It must be set before queries are served.
    """

    def __init__(self, bytes_max: int = limits.DNS_CACHE_BYTES_MAX) -> None:
        self.ready: dict[bytes, NextReply] = {}
        self.serial = bytes(4)
        self._entries: dict[bytes, _Entry] = {}
        self._keys_by_view: dict[ServiceView, dict[Dependency, set[bytes]]] = {}
        self._bytes = 0
        self._bytes_max = bytes_max

    def __len__(self) -> int:
        return len(self._entries)

    def clear(self) -> None:
        """Remove all entries."""
        for view in self._keys_by_view:
            view.on_change = None
        self._keys_by_view.clear()
        self._entries.clear()
        self.ready.clear()
        self._bytes = 0

    def put(
        self, key: bytes, view: ServiceView, records: int, reply: bytes, dependency: Dependency = ENTIRE_SERVICE
    ) -> None:
        """Store one rotation of a positive response. The entry is served once it has all rotations, at most 8.

        Args:
            key: the query without its ID.
            view: the service that the response was built from.
            records: the size of the RRset.
            reply: the response without its ID.
            dependency: the part of the view that the response depends on. Other changes do not invalidate it.
        """
        entry = self._entry(key, view, dependency, records)
        entry.replies.append(reply)
        self._grow(entry, len(reply))
        if len(entry.replies) == entry.rotations:
            self.ready[key] = entry.supplier()

    def put_all(
        self, key: bytes, view: ServiceView, replies: list[bytes], dependency: Dependency = ENTIRE_SERVICE
    ) -> None:
        """Store all rotations of a positive response, at most :data:`ROTATIONS_MAX`, and serve them at once."""
        self.remove(key)
        entry = self._entry(key, view, dependency, len(replies))
        entry.replies = replies
        self._grow(entry, len(replies) * len(replies[0]))
        self.ready[key] = entry.supplier()

    def put_negative(
        self, key: bytes, view: ServiceView, reply: bytes, opt_bytes: int, dependency: Dependency = ENTIRE_SERVICE
    ) -> None:
        """Store a NODATA response. It must end with the zone's SOA, followed by an OPT record of ``opt_bytes``."""
        offset = len(reply) - opt_bytes - _SERIAL_FROM_END
        before, after = reply[:offset], reply[offset + 4 :]
        self._grow(self._entry(key, view, dependency, 1), len(reply))
        self.ready[key] = lambda: before + self.serial + after

    def remove(self, key: bytes) -> None:
        """Remove an entry, if present."""
        entry = self._entries.pop(key, None)
        self.ready.pop(key, None)
        if entry is not None:
            self._bytes -= entry.size

    def _entry(self, key: bytes, view: ServiceView, dependency: Dependency, records: int) -> _Entry:
        entry = self._entries.get(key)
        if entry is not None:
            return entry
        if self._bytes >= self._bytes_max:
            self.clear()
        entry = self._entries[key] = _Entry(view, dependency, records)
        dependencies = self._keys_by_view.get(view)
        if dependencies is None:
            dependencies = self._keys_by_view[view] = {}
            view.on_change = self._invalidate
        keys = dependencies.get(dependency)
        if keys is None:
            dependencies[dependency] = {key}
        else:
            keys.add(key)
        self._bytes += entry.size
        self._grow(entry, len(key))
        return entry

    def _grow(self, entry: _Entry, size: int) -> None:
        entry.size += size
        self._bytes += size

    def _invalidate(self, view: ServiceView, changed: frozenset[Dependency] | None) -> None:
        """Remove the entries that depend on the ``changed`` parts of a view, or on any part if that is ``None``."""
        dependencies = self._keys_by_view[view]
        for dependency in list(dependencies) if changed is None else changed & dependencies.keys():
            for key in dependencies.pop(dependency):
                self.remove(key)
        if not dependencies:
            del self._keys_by_view[view]
            view.on_change = None
