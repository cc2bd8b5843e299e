"""No such service, said at once: a flood of names that do not exist differs in one label only.

Pure. What no cache can hold is the name; all the rest of such a question is the same again and again, and so is all the
rest of its answer. Behind everything but the letters of the first label, its length included, stand the bytes before
and behind them in the reply.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from discovery.dns.protocol import message
from discovery.dns.zone.catalog import Catalog

ENTRIES_MAX: Final = 4096
_SIZE_AT: Final = message.HEADER_BYTES - 2  # offsets here count from behind the id
_LABEL_AT: Final = _SIZE_AT + 1
_UNDERSCORE: Final = ord("_")  # begins a name to browse, which may exist


class _Entry(NamedTuple):
    namespace: bytes
    before: bytes  # of the reply, up to the label
    after: bytes


class NxdomainCache:
    """Answers that hold for one serial of the zone.

    Attributes:
        count: how many were given.
    """

    def __init__(self) -> None:
        self.hits = 0
        self._entries: dict[bytes, _Entry] = {}

    def __len__(self) -> int:
        return len(self._entries)

    def clear(self) -> None:
        """Forget them: the SOA has changed, or what is told in an OPT."""
        self._entries.clear()

    def put(self, namespace: bytes, rest: bytes, reply: bytes) -> None:
        """Remember what was said of ``<label>.<namespace>.svc`` and the zone.

        Args:
            namespace: one that exists, so that a flood cannot choose what is kept.
            rest: the question behind its id, in lower case, its name walked.
            reply: behind its id.
        """
        if len(self._entries) >= ENTRIES_MAX:
            self._entries.clear()
        behind = _LABEL_AT + rest[_SIZE_AT]
        self._entries[rest[:_LABEL_AT] + rest[behind:]] = _Entry(namespace, reply[:_LABEL_AT], reply[behind:])

    def get(self, catalogue: Catalog | None, rest: bytes) -> bytes | None:
        """The answer behind its id, or ``None``: nothing like it was asked before, or the name may exist.

        Args:
            catalogue: as the client sees it.
            rest: any datagram behind its id; the label's letters are given back as they came.
        """
        try:
            behind = _LABEL_AT + rest[_SIZE_AT]
        except IndexError:
            return None
        known = self._entries.get(rest[:_LABEL_AT] + rest[behind:])
        if known is None or catalogue is None:
            return None
        label = rest[_LABEL_AT:behind]
        if label[0] == _UNDERSCORE or catalogue.find(known.namespace, label.lower()) is not None:
            return None
        self.hits += 1
        return known.before + label + known.after
