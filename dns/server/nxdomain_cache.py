"""A cache of NXDOMAIN responses for names that differ only in their first label. No I/O.

Such names come from random-subdomain floods, and from resolvers that append each domain of their search list to a name.
The key is the query without the text of the first label, but with its length. The response is joined from the entry,
the question and the current serial. A hit checks that the service in the name still does not exist, so a change of the
zone invalidates nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import Final

import msgspec

from discovery.dns.protocol import message
from discovery.dns.protocol.name import NS_LABELS
from discovery.dns.server.cache import SERIAL_FROM_END
from discovery.dns.zone.catalog import Catalog

ENTRIES_MAX: Final = 16_384  # an entry takes about 400 bytes, and never more than 1 KiB
_EVICTED_SHARE: Final = 16
_SIZE_AT: Final = message.HEADER_BYTES - 2  # offsets in this module are relative to the end of the ID
_LABEL_AT: Final = _SIZE_AT + 1
_UNDERSCORE: Final = ord("_")  # marks a DNS-SD name or the name of a Consul service, which may exist
_PARENTS: Final = frozenset({b"svc", NS_LABELS[-1]})  # the labels directly below the apex that have children


class _Entry(msgspec.Struct, gc=False):
    """The parts of an NXDOMAIN response, and the service that must not exist.

    Args:
        namespace: ``None`` if no service can create the name.
        service: ``None`` if it is the first label of the query.
        question_end: the offset after the question, in both the query and the response.
        soa: the SOA record up to its serial.
        after: the rest of the response after the serial.
    """

    namespace: bytes | None
    service: bytes | None
    header: bytes
    question_end: int
    soa: bytes
    after: bytes


class NxdomainCache:
    """NXDOMAIN responses of the main zone. When the cache is full, it evicts the oldest.

    Args:
        serial: the zone's current serial in wire format, which the caller updates in place.

    Attributes:
        hits: responses served from this cache.
    """

    def __init__(self, serial: bytearray) -> None:
        self.hits = 0
        self._serial = serial
        self._entries: dict[bytes, _Entry] = {}

    def __len__(self) -> int:
        return len(self._entries)

    def clear(self) -> None:
        """Remove all entries, because the zone or the OPT record has changed."""
        self._entries.clear()

    def put(self, labels: Sequence[bytes], body: bytes, question_end: int, reply: bytes, opt_bytes: int) -> None:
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
        if len(self._entries) >= ENTRIES_MAX:
            for key in list(islice(self._entries, 1 + ENTRIES_MAX // _EVICTED_SHARE)):
                del self._entries[key]
        serial_at = len(reply) - opt_bytes - SERIAL_FROM_END
        self._entries[body[:_LABEL_AT] + body[_LABEL_AT + body[_SIZE_AT] :]] = _Entry(
            namespace, service, reply[:_SIZE_AT], question_end, reply[question_end:serial_at], reply[serial_at + 4 :]
        )

    def get(self, catalog: Catalog | None, body: bytes) -> bytes | None:
        """Return the response without its ID, or ``None`` if there is no entry or the name may exist.

        Args:
            catalog: the catalog for the client's network.
            body: any datagram without its ID. The response preserves the letter case of the first label.
        """
        try:
            label_end = _LABEL_AT + body[_SIZE_AT]
        except IndexError:
            return None
        entry = self._entries.get(body[:_LABEL_AT] + body[label_end:])
        if entry is None or catalog is None:
            return None
        if entry.namespace is not None:
            service = entry.service or body[_LABEL_AT:label_end].lower()
            if _UNDERSCORE in service or catalog.find(entry.namespace, service) is not None:
                return None
        self.hits += 1
        return b"".join((entry.header, body[_SIZE_AT : entry.question_end], entry.soa, self._serial, entry.after))
