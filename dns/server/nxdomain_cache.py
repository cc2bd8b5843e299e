"""A cache of NXDOMAIN responses for names that differ only in their first label. No I/O.

Such names come from random-subdomain floods, and from resolvers that append each domain of their search list to a name.
A *pattern* matches all queries that differ only in the text of that label, and holds the parts of their responses.
A sample of the queries that match a pattern also get an entry in the response cache's table, where a hit costs half as
much. Frequent queries soon have one, while a flood creates few. This module bounds and evicts those entries.

Each hit checks that the service in the name still does not exist, so a change of a service invalidates nothing. A
change of an alias clears the cache. A name among aliases and static records has siblings that exist, so it gets only
an entry, and no pattern.
"""

from collections.abc import Collection, Sequence
from itertools import islice
from typing import Any, Final

import msgspec

from discovery.dns.protocol import message
from discovery.dns.protocol.name import NS_LABELS
from discovery.dns.server.cache import SERIAL_FROM_END, ResponseCache
from discovery.dns.zone.build import IndexIncomplete
from discovery.dns.zone.catalog import Catalog
from discovery.dns.zone.zone import Zone

ENTRIES_MAX: Final = 16_384  # of each kind; an entry takes about 400 bytes, and never more than 1 KiB
_SAMPLE_ONE_IN: Final = 32
_EVICTED_SHARE: Final = 16
_SIZE_AT: Final = message.HEADER_BYTES - 2  # offsets in this module are relative to the end of the ID
_LABEL_AT: Final = _SIZE_AT + 1
_UNDERSCORE: Final = ord("_")  # marks a DNS-SD name or the name of a Consul service, which may exist
_PARENTS: Final = frozenset({b"svc", NS_LABELS[-1]})  # the labels directly below the apex that have children


class _Pattern(msgspec.Struct, gc=False):
    """The parts of an NXDOMAIN response, and the service that must not exist.

    Args:
        namespace: ``None`` if no service can create the name.
        service: ``None`` if it is the first label of the query.
        start, middle, end: the response before the text of the first label, up to the SOA's serial, and after that.
        unsampled: the number of hits before the next one that is sampled. Many patterns have only one name.
    """

    namespace: bytes | None
    service: bytes | None
    start: bytes
    middle: bytes
    end: bytes
    unsampled: int = 0


class _Reply(msgspec.Struct):
    """The response to one query, the serial in it, and the service that must not exist.

    Args:
        serial_at: 0 if the SOA is from a zone file, whose serial never changes.
    """

    cache: NxdomainCache
    catalog: Catalog
    namespace: bytes | None
    service: bytes
    reply: bytes
    serial: bytes
    serial_at: int

    def next_reply(self) -> bytes:
        """Return the response with the current serial. Raise ``StopIteration`` if the service exists now."""
        try:
            namespace, addressed = self.namespace, self.cache.addressed
            if namespace is not None and self.catalog.find(namespace, self.service) is not None:
                raise StopIteration
            if addressed and (namespace, self.service) in addressed:
                raise StopIteration
        except IndexIncomplete:  # only a service that exists has an index
            raise StopIteration from None
        cache = self.cache
        if self.serial is not cache.serial and self.serial_at:
            self.serial = cache.serial
            self.reply = self.reply[: self.serial_at] + self.serial + self.reply[self.serial_at + 4 :]
        cache.ready_hits += 1
        return self.reply


class NxdomainCache:
    """NXDOMAIN responses of the main zone and the extra zones. When the cache is full, it evicts the oldest.

    Args:
        responses: its ``ready`` table receives the sampled queries. It must be cleared when the catalog is replaced.

    Attributes:
        hits: responses built from a pattern.
        ready_hits: responses served through ``responses``.
        addressed: the services whose names exist for the clients that get service addresses.
        exempt_tags: those of the clients for which a name may exist although the zone lacks it.
        serial: the zone's serial in wire format. It must be set before queries are served.
    """

    def __init__(self, responses: ResponseCache) -> None:
        self.hits = 0
        self.ready_hits = 0
        self.serial = bytes(4)
        self.addressed: Collection[tuple[bytes, bytes]] = ()
        self.exempt_tags: set[bytes] = set()
        self._ready = responses.ready
        self._patterns: dict[bytes, _Pattern] = {}  # by the query without the text of its first label
        self._sampled: dict[bytes, None] = {}  # the keys added to ``_ready``, oldest first

    def __len__(self) -> int:
        return len(self._patterns)

    def clear(self) -> None:
        """Remove all entries, because the zone or the OPT record has changed."""
        self._patterns.clear()
        for key in self._sampled:
            self._ready.pop(key, None)
        self._sampled.clear()

    def watch(self, catalog: Catalog | None) -> None:
        """Remove all entries now, and whenever an alias changes."""
        self.clear()
        self.addressed = ()
        self.exempt_tags.clear()
        if isinstance(catalog, Zone):
            self.addressed = catalog.service_addresses.rosters
            catalog.aliases.on_change = self.clear

    def put(self, labels: Sequence[bytes], body: bytes, reply: bytes, opt_bytes: int) -> None:
        """Store an NXDOMAIN response, if it applies to other first labels. The name must not be below a service.

        Args:
            labels: the name relative to the apex.
            body: the validated query in lower case, without its ID.
            reply: the response without its ID. It must end with the SOA, followed by an OPT record of ``opt_bytes``.
        """
        namespace = service = None
        if len(labels) > 2 and labels[-1] == b"svc":
            namespace, service = labels[-2], labels[-3] if len(labels) > 3 else None
        elif len(labels) == 1 or (len(labels) == 2 and labels[-1] in _PARENTS):
            return
        _make_room(self._patterns)
        label_end, serial_at = _LABEL_AT + body[_SIZE_AT], len(reply) - opt_bytes - SERIAL_FROM_END
        self._patterns[body[:_LABEL_AT] + body[label_end:]] = _Pattern(
            namespace, service, reply[:_LABEL_AT], reply[label_end:serial_at], reply[serial_at + 4 :]
        )

    def put_free_name(self, catalog: Catalog, key: bytes, reply: bytes, opt_bytes: int, has_zone_serial: bool) -> None:
        """Store the response for one name that no alias or static record matches. ``reply`` is as in :meth:`put`."""
        serial_at = len(reply) - opt_bytes - SERIAL_FROM_END if has_zone_serial else 0
        self._add_entry(key, _Reply(self, catalog, None, b"", reply, b"", serial_at))

    def _add_entry(self, key: bytes, entry: _Reply) -> None:
        for oldest in _make_room(self._sampled):
            self._ready.pop(oldest, None)
        self._ready[key] = entry.next_reply
        self._sampled[key] = None

    def get(self, catalog: Catalog | None, body: bytes, tag: bytes) -> bytes | None:
        """Return the response without its ID, or ``None`` if there is no entry or the name may exist.

        Args:
            catalog: the catalog for the client's network.
            body: any datagram without its ID. The response preserves the letter case of the first label.
            tag: the network tag that prefixes the keys of the response cache.
        """
        try:
            label_end = _LABEL_AT + body[_SIZE_AT]
        except IndexError:
            return None
        pattern = self._patterns.get(body[:_LABEL_AT] + body[label_end:])
        if pattern is None or catalog is None or tag in self.exempt_tags:
            return None
        label = body[_LABEL_AT:label_end]
        service = pattern.service or label.lower()
        namespace = pattern.namespace
        if namespace is not None and (_UNDERSCORE in service or catalog.find(namespace, service) is not None):
            return None
        if self.addressed and (namespace, service) in self.addressed:
            return None
        reply = b"".join((pattern.start, label, pattern.middle, self.serial, pattern.end))
        self.hits += 1
        if pattern.unsampled:
            pattern.unsampled -= 1
        else:
            pattern.unsampled = _SAMPLE_ONE_IN - 1
            serial_at = label_end + len(pattern.middle)
            self._add_entry(tag + body, _Reply(self, catalog, namespace, service, reply, self.serial, serial_at))
        return reply


def _make_room(entries: dict[bytes, Any]) -> list[bytes]:
    """Evict the oldest entries if the table is full, and return their keys."""
    if len(entries) < ENTRIES_MAX:
        return []
    oldest = list(islice(entries, 1 + ENTRIES_MAX // _EVICTED_SHARE))
    for key in oldest:
        del entries[key]
    return oldest
