"""The response cache: encoded responses, keyed by the exact bytes of the query. No I/O.

Records are served round-robin, so an entry holds one response per *rotation* (order of the records). A hit costs one
dictionary lookup and one call, which returns the next rotation. Under a selection policy, the entry draws each response
from the sequences of the answer's plan (:mod:`discovery.dns.zone.plan`).

A hit needs no validation. Each service's index (its *roster*) removes the affected entries when it changes
(:attr:`ServiceRoster.on_change`), and a negative response gets the current SOA serial each time it is served.

The key is the entire query after the ID, so a hit has the right RD, CD and EDNS fields by construction. If answers
depend on the client, the key starts with a tag that identifies its host and network
(:mod:`discovery.dns.server.network_responder`).

To withstand floods, the cache stores only common queries (:func:`common_form`) for names that exist. It is bounded in
bytes, and holds no reference to a roster. See ``docs/internals/dns.md``.
"""

from collections.abc import Callable, Iterator
from itertools import chain, cycle, islice, repeat
from typing import Final

import msgspec
from msgspec.structs import replace

from discovery.base import limits
from discovery.dns.protocol import codes, edns, message
from discovery.dns.protocol.edns import Edns
from discovery.dns.protocol.message import Query
from discovery.dns.protocol.name import TAG_LABEL
from discovery.dns.zone.instance import ENTIRE_SERVICE, Dependency
from discovery.dns.zone.plan import AnswerPlan, Group
from discovery.dns.zone.rotation import SMALL_SET_MAX
from discovery.dns.zone.service import ServiceRoster

ROTATIONS_MAX: Final = SMALL_SET_MAX
# An RRset of more than 8 records is cached in only 8 rotations. They expire after this many hits, so that the load does
# not stay on the same 8 instances.
LARGE_SET_USES: Final = 64
SAMPLE_USES: Final = 10  # a plan with a large group expires after this many hits per stored response
# A draw visits a dozen objects, which are rarely in the CPU's cache. An entry therefore draws this many at once.
DRAWN_AHEAD: Final = 64
EAGER_COST_MAX: Final = 256  # a plan whose responses cost more to encode is stored only once it has been used
TAGGED: Final[Dependency] = TAG_LABEL  # tag queries depend on the entire service, but are bounded separately
TAGGED_ENTRIES_MAX: Final = 1024  # per service, because clients can combine and repeat its tags without limit
SERIAL_FROM_END: Final = 20  # an SOA ends with serial, refresh, retry, expire and minimum (RFC 1035 section 3.3.13)
_COMMON_FLAGS: Final = message.RD | message.AD | message.CD
_EVICTED_SHARE: Final = 128  # a full cache frees 1/128 of its size at once, which takes about a millisecond
# The memory that CPython needs besides the bytes of queries and responses.
_STRING_BYTES: Final = 41  # the header of a bytes object, and its alignment
_GROUP_BYTES: Final = 280  # the dictionary of a group, and its entry in the index
_HOST_BYTES: Final = 200  # the name of a host's group, and its entry in the labels of its service
_LABELS_BYTES: Final = 280  # the set of those labels
_NEGATIVE_BYTES: Final = 240  # the supplier of a negative response, and its entries in ``ready`` and in the index
_POSITIVE_BYTES: Final = 370  # the same for a positive response
_SEQUENCE_BYTES: Final = 650  # the iterators of one sequence of a plan
_CYCLE_BYTES: Final = 100
_POINTER_BYTES: Final = 8

NextReply = Callable[[], bytes]
# If the response depends on the client's size limit, the key includes that limit. No datagram can imitate such a key.
Key = bytes | tuple[bytes, int]
# The index groups the entries by service (its wire name). Those that depend on a host label have a group per label, so
# that a change in a large service does not visit the entries of its other instances.
_Group = bytes | tuple[bytes, bytes]


def common_form(query: Query) -> Query | None:
    """Return the form under which a query is cached: in lower case and without its cookie.

    Return ``None`` for a query over TCP, and for unusual flags, types, EDNS sizes or options.
    """
    if query.flags & ~_COMMON_FLAGS or query.rtype not in codes.TYPE_TEXT or query.rclass != codes.IN:
        return None
    if query.idle_s is not None:
        return None
    query_edns = query.edns
    if query_edns is not None:
        if query_edns.size not in edns.COMMON_SIZES or query_edns.has_unused_bits:
            return None
        if query_edns.has_options and query_edns.cookie is None:
            return None
        query_edns = Edns(query_edns.size, 0, query_edns.dnssec_ok, has_options=False)
    return replace(query, question=query.question[:-4].lower() + query.question[-4:], edns=query_edns)


def cache_key(query: Query) -> bytes:
    """Encode a result of :func:`common_form`, without its ID. Its only record, if any, is an OPT without options."""
    opt = b"" if query.edns is None else edns.write(query.edns.size, 0, query.edns.dnssec_ok, None)
    return message.HEADER.pack(0, query.flags, 1, 0, 0, 1 if opt else 0)[2:] + query.question + opt


def set_size(records: int, max_answers: int) -> int:
    """Return the RRset size to pass to :meth:`ResponseCache.put` for a response with ``records`` answers.

    A response with ``max_answers`` records may hold only part of a larger RRset. It is treated as large, so that its
    entry expires and the other records are served too.
    """
    return records if records < max_answers else max(records, ROTATIONS_MAX + 1)


def cookie_reserve[T](plan: AnswerPlan[T], opt: bytes) -> int:
    """Return the bytes that the cached responses of a plan must leave free for a cookie.

    A response without room for the cookie is replaced by the plan's next one, which would favor the shorter groups.
    """
    return edns.COOKIE_OPTION_BYTES if opt and len(plan.groups) > 1 else 0


class _Indexed(msgspec.Struct, gc=False):
    """The dependency of an entry, and its size in bytes."""

    dependency: Dependency
    size: int


class _Negative(msgspec.Struct, gc=False):
    """A NODATA response, split around the serial of its SOA."""

    before: bytes
    serial: bytearray
    after: bytes

    def reply(self) -> bytes:
        """Return the response with the current serial."""
        return self.before + self.serial + self.after


class ResponseCache:
    """A cache of UDP responses. When it is full, it evicts the entries of the services that were cached first.

    Attributes:
        ready: maps a query to a function that returns the next response, both without the ID. If the function raises
            ``StopIteration``, the caller must :meth:`remove` the entry and build a new response.
            :mod:`discovery.dns.server.nxdomain_cache` adds entries of its own, which do not count toward ``size``.
        serial: the zone's serial in wire format, shared with the negative entries. It must be overwritten in place
            before queries are served.
        size: the memory that the entries and their index use, in bytes.
    """

    def __init__(self, bytes_max: int = limits.DNS_CACHE_BYTES_MAX) -> None:
        self.ready: dict[Key, NextReply] = {}
        self.serial: Final = bytearray(4)
        self.size = 0
        self._incomplete: dict[Key, list[bytes]] = {}  # entries that still lack rotations
        self._index: dict[_Group, dict[Key, _Indexed]] = {}  # the oldest group first
        self._labels: dict[bytes, set[bytes]] = {}  # by service: the host labels that have a group
        self._seen: set[Key] = set()  # see admit
        self._bytes_max = bytes_max
        self._on_change = self._invalidate  # one bound method for all rosters

    def __len__(self) -> int:
        return sum(map(len, self._index.values()))

    def clear(self) -> None:
        """Remove all entries."""
        self._index.clear()
        self._labels.clear()
        self._incomplete.clear()
        self.ready.clear()
        self.size = 0

    def put(
        self, key: Key, roster: ServiceRoster, records: int, reply: bytes, dependency: Dependency = ENTIRE_SERVICE
    ) -> None:
        """Store one rotation of a positive response. The entry is served once it has all rotations, at most 8.

        Args:
            key: the query without its ID.
            roster: the service that the response was built from.
            records: the size of the RRset.
            reply: the response without its ID.
            dependency: the part of the roster that the response depends on. Other changes do not invalidate it.
        """
        replies = [*self._incomplete.pop(key, ()), reply]
        if len(replies) < min(records, ROTATIONS_MAX):
            self._incomplete[key] = replies
        elif records > ROTATIONS_MAX:
            self.ready[key] = chain.from_iterable(repeat(replies, LARGE_SET_USES // len(replies))).__next__
        else:
            self.ready[key] = _cycle(replies)
        self._add_to_index(key, roster, dependency, _POSITIVE_BYTES + _memory(replies))

    def put_all(
        self, key: Key, roster: ServiceRoster, replies: list[bytes], dependency: Dependency = ENTIRE_SERVICE
    ) -> None:
        """Store all rotations of a positive response, at most :data:`ROTATIONS_MAX`, and serve them at once."""
        self._incomplete.pop(key, None)
        self.ready[key] = _cycle(replies)
        self._add_to_index(key, roster, dependency, _POSITIVE_BYTES + _memory(replies))

    def put_plan[T](
        self,
        key: Key,
        roster: ServiceRoster,
        plan: AnswerPlan[T],
        encode: Callable[[Group[T], list[T]], bytes | None],
        dependency: Dependency,
    ) -> NextReply | None:
        """Store the responses of a plan: all rotations of each small group, and a sample of each large one.

        Args:
            encode: returns the response without its ID for some items of a group, or ``None`` if it cannot.

        Returns:
            The entry, or ``None`` if ``encode`` failed or the plan is too large to encode for a few queries.
        """
        groups, total = plan.groups, sum(plan.shares)
        counts = [
            group.items if group.is_small else max(1, round(ROTATIONS_MAX * share / total))
            for group, share in zip(groups, plan.shares, strict=True)
        ]
        cost = sum([group.cost * count for group, count in zip(groups, counts, strict=True)])
        if cost > EAGER_COST_MAX and plan.uses < sum(counts):
            return None
        sources: list[Iterator[bytes]] = []
        size = _POSITIVE_BYTES
        for group, count in zip(groups, counts, strict=True):
            replies = []
            for items in group.rotations() if group.is_small else group.sample(count, plan.batches):
                if (reply := encode(group, items)) is None:
                    return None
                replies.append(reply)
            sources.append(cycle(replies) if group.firsts is None else map(replies.__getitem__, group.firsts))
            size += _memory(replies) + (_CYCLE_BYTES if group.firsts is None else _SEQUENCE_BYTES)
        source = sources[0] if len(sources) == 1 else map(next, map(sources.__getitem__, plan.picks))
        if not all(group.is_small for group in groups):
            source = iter(tuple(islice(source, SAMPLE_USES * sum(counts))))
            size += SAMPLE_USES * sum(counts) * _POINTER_BYTES
            plan.batches += 1
        elif len(groups) > 1 or groups[0].firsts is not None:
            source = chain.from_iterable(map(tuple, map(islice, repeat(source), repeat(DRAWN_AHEAD))))
            size += _SEQUENCE_BYTES * min(len(groups), 2) + DRAWN_AHEAD * _POINTER_BYTES
        self._incomplete.pop(key, None)
        entry = self.ready[key] = source.__next__
        self._add_to_index(key, roster, dependency, size)
        return entry

    def put_negative(
        self, key: Key, roster: ServiceRoster, reply: bytes, opt_bytes: int, dependency: Dependency = ENTIRE_SERVICE
    ) -> None:
        """Store a NODATA response. It must end with the zone's SOA, followed by an OPT record of ``opt_bytes``."""
        offset = len(reply) - opt_bytes - SERIAL_FROM_END
        self.ready[key] = _Negative(reply[:offset], self.serial, reply[offset + 4 :]).reply
        self._add_to_index(key, roster, dependency, _NEGATIVE_BYTES + 2 * _STRING_BYTES + len(reply))

    def remove(self, key: Key) -> None:
        """Stop serving an entry, if present. Its size counts until it is replaced, invalidated or evicted."""
        self.ready.pop(key, None)
        self._incomplete.pop(key, None)

    def admit(self, key: Key, roster: ServiceRoster, entries_max: int) -> bool:
        """Return whether to store the response for an alias or static name. A wildcard has any number of those.

        Only a query that was seen recently is stored. If its service has ``entries_max`` entries, they are removed.
        """
        if key not in self._seen:
            if len(self._seen) >= entries_max:
                self._seen.clear()
            self._seen.add(key)
            return False
        if len(self._index.get(roster.wire, ())) >= entries_max:
            self._remove_from(roster.wire, None)
        return True

    def _invalidate(self, roster: ServiceRoster, changed: frozenset[Dependency] | None) -> None:
        """Remove the entries that depend on the ``changed`` parts of a roster, or on any part if that is ``None``."""
        service = roster.wire
        labels = self._labels.get(service)
        if labels is not None:
            for label in labels.copy() if changed is None else labels.intersection((*changed, TAGGED)):
                self._remove_from((service, label), None)
        if service in self._index:
            self._remove_from(service, changed)

    def _remove_from(self, group: _Group, changed: frozenset[Dependency] | None) -> None:
        """Remove the entries of a group that depend on ``changed``, or all, and the group if it is then empty."""
        entries = self._index[group]
        for key in [key for key, entry in entries.items() if changed is None or entry.dependency in changed]:
            self.size -= entries.pop(key).size
            self.remove(key)
        if entries:
            return
        del self._index[group]
        self.size -= _GROUP_BYTES
        if isinstance(group, tuple):
            service, label = group
            self._labels[service].remove(label)
            self.size -= _HOST_BYTES
            if not self._labels[service]:
                del self._labels[service]
                self.size -= _LABELS_BYTES

    def _add_to_index(self, key: Key, roster: ServiceRoster, dependency: Dependency, size: int) -> None:
        """Record a new or replaced entry that needs ``size`` bytes besides its key, and evict if the cache is full."""
        roster.on_change = self._on_change
        group = (roster.wire, dependency) if isinstance(dependency, bytes) else roster.wire
        entries = self._index.get(group) or self._add_group(group)
        if len(entries) >= TAGGED_ENTRIES_MAX and dependency == TAGGED and key not in entries:
            oldest = next(iter(entries))
            self.size -= entries.pop(oldest).size
            self.remove(oldest)
        size += _STRING_BYTES + len(key)
        replaced = entries.get(key)
        if replaced is not None:
            self.size -= replaced.size
            if replaced.dependency != dependency:  # its earlier rotations came from the general path
                dependency = ENTIRE_SERVICE
        entries[key] = _Indexed(dependency, size)
        self.size += size
        if self.size > self._bytes_max:
            self._evict()

    def _add_group(self, group: _Group) -> dict[Key, _Indexed]:
        self.size += _GROUP_BYTES
        if isinstance(group, tuple):
            service, label = group
            self.size += _HOST_BYTES if service in self._labels else _HOST_BYTES + _LABELS_BYTES
            self._labels.setdefault(service, set()).add(label)
        return self._index.setdefault(group, {})

    def _evict(self) -> None:
        """Remove the oldest groups. Several go at once, because finding the first key of a dictionary is not O(1)."""
        excess = self.size - self._bytes_max + self._bytes_max // _EVICTED_SHARE
        oldest = []
        for group, entries in self._index.items():
            oldest.append(group)
            excess -= _GROUP_BYTES + sum(entry.size for entry in entries.values())
            if excess <= 0:
                break
        for group in oldest:
            self._remove_from(group, None)


def _cycle(replies: list[bytes]) -> NextReply:
    return (repeat(replies[0]) if len(replies) == 1 else cycle(replies)).__next__


def _memory(replies: list[bytes]) -> int:
    return _STRING_BYTES * len(replies) + sum(map(len, replies))
