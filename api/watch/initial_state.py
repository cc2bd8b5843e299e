"""The initial state of a watch without ``since``: captured in one loop iteration and encoded over many.

A small state is shared while any watcher reads it, so that thousands of watchers that connect together cost little.
"""

from collections.abc import Callable, Iterator
from itertools import chain
from typing import Final

from discovery.api.watch import encoding
from discovery.api.watch.encoding import ChangeEncoder, Chunk, Entry, Format
from discovery.base.naming import sites
from discovery.base.reserved_keys import sync_keys
from discovery.cluster.registry.topics import Topic
from discovery.cluster.store import Store

SHARED_ENTRIES_MAX: Final = 2_000  # up to this size, the encoded state is kept for other watchers
LARGE_ENTRIES: Final = 100  # above this size, only a limited number of states are sent at once


class InitialState:
    """The entries of a topic at one revision.

    Attributes:
        shared: whether its chunks are kept, so that any number of watchers can read it from the start.
        readers: the number of watchers reading it.
    """

    def __init__(self, store: Store, topic: Topic, format: Format, encoder: ChangeEncoder) -> None:
        self.entries: Final = _ENTRIES_BY_TOPIC[topic[0]](store, *topic[1:])
        self.revision: Final = store.revision
        self.history: Final = store.history
        self.large: Final = len(self.entries) > LARGE_ENTRIES
        self.readers = 0
        self.shared: Final = len(self.entries) <= SHARED_ENTRIES_MAX
        self._source: Final = encoding.encode_chunks(encoding.changes_of_state(topic, self.entries), format, encoder)
        self._chunks: Final[list[Chunk]] = []

    def chunks(self) -> Iterator[Chunk | None]:
        """Yield all chunks. ``None`` stands for a step without output. The caller may pause after each item."""
        if not self.shared:
            yield from self._source
            return
        position = 0
        while True:
            if position < len(self._chunks):
                yield self._chunks[position]
                position += 1
                continue
            try:
                chunk = next(self._source)
            except StopIteration:
                return
            if chunk is None:
                yield None
            else:
                self._chunks.append(chunk)


def _service(store: Store, namespace: str, service: str) -> list[Entry]:
    record = store.service(namespace, service)
    return [*([] if record is None else [record]), *store.instances(namespace, service).values()]


def _sites(store: Store, namespace: str, service: str) -> list[Entry]:
    entries = _service(store, namespace, service)
    for site in store.service_sites(namespace, service):
        entries += store.instances(sites.mirror_namespace(namespace, site), service).values()
    keys = [sync_keys.stale_key(sync_keys.site_sync(site)) for site in sorted(store.stale_sites)]
    return [*entries, *((key, record) for key in keys if (record := store.key(key)) is not None)]


def _namespace(store: Store, namespace: str) -> list[Entry]:
    return list(chain.from_iterable(_service(store, namespace, name) for name in store.services(namespace)))


def _catalog(store: Store) -> list[Entry]:
    return [*store.all_services(), *store.all_instances()]


def _prefix(store: Store, prefix: str) -> list[Entry]:
    first_keys = store.client_keys(prefix, None, SHARED_ENTRIES_MAX + 1)
    return list(first_keys if len(first_keys) <= SHARED_ENTRIES_MAX else store.all_keys())


_ENTRIES_BY_TOPIC: Final[dict[str, Callable[..., list[Entry]]]] = {
    "service": _service,
    "sites": _sites,
    "namespace": _namespace,
    "catalog": _catalog,
    "prefix": _prefix,
}
