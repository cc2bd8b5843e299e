"""A cache of NXDOMAIN responses for nonexistent services. No I/O.

The queries of a random-subdomain flood differ only in their first label, and so do the responses. The key is therefore
the query without the text of that label, but with its length. The value is the response before and after the label.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from discovery.dns.protocol import message
from discovery.dns.zone.catalog import Catalog

ENTRIES_MAX: Final = 4096
_SIZE_AT: Final = message.HEADER_BYTES - 2  # offsets in this module are relative to the end of the ID
_LABEL_AT: Final = _SIZE_AT + 1
_UNDERSCORE: Final = ord("_")  # marks a DNS-SD name or the name of a Consul service, which may exist


class _Entry(NamedTuple):
    """An NXDOMAIN response, split around the first label of its question."""

    namespace: bytes
    before: bytes
    after: bytes


class NxdomainCache:
    """NXDOMAIN responses that are valid for one serial of the zone.

    Attributes:
        hits: responses served from this cache.
    """

    def __init__(self) -> None:
        self.hits = 0
        self._entries: dict[bytes, _Entry] = {}

    def __len__(self) -> int:
        return len(self._entries)

    def clear(self) -> None:
        """Remove all entries, because the SOA or the OPT record has changed."""
        self._entries.clear()

    def put(self, namespace: bytes, body: bytes, reply: bytes) -> None:
        """Store the NXDOMAIN response for ``<label>.<namespace>.svc.<zone>``.

        Args:
            namespace: must exist, so that a flood cannot choose the keys.
            body: the validated query in lower case, without its ID.
            reply: the response without its ID.
        """
        if len(self._entries) >= ENTRIES_MAX:
            self._entries.clear()
        label_end = _LABEL_AT + body[_SIZE_AT]
        self._entries[body[:_LABEL_AT] + body[label_end:]] = _Entry(namespace, reply[:_LABEL_AT], reply[label_end:])

    def get(self, catalog: Catalog | None, body: bytes) -> bytes | None:
        """Return the response without its ID, or ``None`` if there is no entry or the name may exist.

        Args:
            catalog: the catalog for the client's network.
            body: any datagram without its ID. The response preserves the letter case of the label.
        """
        try:
            label_end = _LABEL_AT + body[_SIZE_AT]
        except IndexError:
            return None
        entry = self._entries.get(body[:_LABEL_AT] + body[label_end:])
        if entry is None or catalog is None:
            return None
        label = body[_LABEL_AT:label_end]
        if _UNDERSCORE in label or catalog.find(entry.namespace, label.lower()) is not None:
            return None
        self.hits += 1
        return entry.before + label + entry.after
