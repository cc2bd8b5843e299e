"""The state that a watch without ``since`` begins with: taken in one turn of the loop, made into bytes in many.

While somebody reads a small one, others who come read the same, so that thousands who come at once cost little.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import chain
from typing import Final

from discovery.api.watch import encoding
from discovery.api.watch.encoding import ChangeEncoder, Chunk, Entry, Format
from discovery.registry.topics import Topic
from discovery.store import Store

SHARED_ENTRIES_MAX: Final = 2_000  # things of a state whose bytes are kept for others
LARGE_ENTRIES: Final = 100  # things of a state, of which only so many are under way at once


class InitialState:
    """What belongs to a topic, as it was at a revision.

    Attributes:
        shared: whether its bytes are kept while it is read; then any number may read it, each from the beginning.
        readers: how many do.
    """

    def __init__(self, store: Store, topic: Topic, style: Format, shown: ChangeEncoder) -> None:
        self.entries: Final = _ENTRIES_BY_TOPIC[topic[0]](store, *topic[1:])
        self.revision: Final = store.revision
        self.history: Final = store.history
        self.large: Final = len(self.entries) > LARGE_ENTRIES
        self.readers = 0
        self.shared: Final = len(self.entries) <= SHARED_ENTRIES_MAX
        self._source: Final = encoding.encode_chunks(encoding.changes_of_state(topic, self.entries), style, shown)
        self._chunks: Final[list[Chunk]] = []

    def chunks(self) -> Iterator[Chunk | None]:
        """All pieces; ``None`` stands for work without a result. The loop may turn after each."""
        if not self.shared:
            yield from self._source
            return
        position = 0
        while True:
            while position < len(self._chunks):
                position += 1
                yield self._chunks[position - 1]
            try:
                piece = next(self._source)
            except StopIteration:
                if position == len(self._chunks):
                    return
                continue
            if piece is None:
                yield None
            else:
                self._chunks.append(piece)


def _service(store: Store, namespace: str, service: str) -> list[Entry]:
    record = store.service(namespace, service)
    return [*([] if record is None else [record]), *store.instances(namespace, service).values()]


def _namespace(store: Store, namespace: str) -> list[Entry]:
    return list(chain.from_iterable(_service(store, namespace, name) for name in store.services(namespace)))


def _catalog(store: Store) -> list[Entry]:
    return [*store.all_services(), *store.all_instances()]


def _prefix(store: Store, prefix: str) -> list[Entry]:
    few = store.keys(prefix, None, SHARED_ENTRIES_MAX + 1)
    return list(few if len(few) <= SHARED_ENTRIES_MAX else store.all_keys())


_ENTRIES_BY_TOPIC: Final[dict[str, Callable[..., list[Entry]]]] = {
    "service": _service,
    "namespace": _namespace,
    "catalog": _catalog,
    "prefix": _prefix,
}
