"""The nodes that catalog and health reads list: those of the catalog, and those of mirrored instances.

A name that is in both is one node. It has the local record, and the services and checks of both. Agents and
sessions use only the reader, so they never depend on a node that is merely mirrored.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Iterator
from typing import Final

from discovery.api.consul.backend.catalog_reads import reader_for
from discovery.api.consul.protocol.request import ConsulRequest
from discovery.api.request.pagination import in_slices
from discovery.catalog.fields import reject
from discovery.catalog.index import CatalogIndex, MirrorIndex
from discovery.catalog.ownership import IdKind
from discovery.catalog.reader import CatalogReader, ServiceEntry
from discovery.keys import mirrored, names
from discovery.keys.records import CheckRecord, NodeRecord
from discovery.model import Instance

_REFUSAL_SCAN_MAX: Final = 10_000  # the scan cannot pause; an ID that it misses is treated as unknown


class CatalogNodes:
    """The nodes of one datacenter, as one request sees them."""

    def __init__(self, reader: CatalogReader, mirrors: MirrorIndex) -> None:
        self.reader: Final = reader
        self._mirrors: Final = MirrorIndex() if reader.is_hidden("") else mirrors

    @classmethod
    async def for_request(cls, request: ConsulRequest) -> CatalogNodes:
        """Return the nodes of the requested datacenter. The first request for another site indexes its instances."""
        call, index = request.call, CatalogIndex.of(request.call.registry.waiting)
        namespace = request.namespace
        while not (mirrors := index.mirrors(namespace)).is_loaded:  # it starts again if the state is replaced
            store = call.store
            labels = list(store.services(namespace))
            locations = ((label, id) for label in labels for id in list(store.instances(namespace, label)))
            async for location in in_slices(locations):
                if (record := store.instance(namespace, *location)) is not None:
                    mirrors.update(location, record.spec)
            mirrors.is_loaded = True
        return cls(reader_for(request), mirrors)

    def node(self, name: str) -> NodeRecord | None:
        """Find a node by name."""
        return self.reader.node(name) or self._mirrored(name)

    def _mirrored(self, name: str) -> NodeRecord | None:
        node = self._mirrors.node(name)
        return None if node is None else node.record()

    def nodes(self) -> Iterator[NodeRecord]:
        """Yield the current nodes in name order."""
        if not self._mirrors:
            return self.reader.nodes()
        others = filter(None, map(self._mirrored, sorted(self._mirrors.names())))
        merged = heapq.merge(self.reader.nodes(), others, key=lambda node: node.name)
        return (next(same) for _, same in itertools.groupby(merged, key=lambda node: node.name))

    def checks(self, node: NodeRecord) -> list[CheckRecord]:
        """Return the checks of a node. A local check hides a mirrored one with its ID."""
        other = self._mirrors.node(node.name)
        if other is None:
            return self.reader.checks_of_node(node)
        own = self.reader.checks_of_node(node) if self.reader.node(node.name) else []
        ids = {check.id for check in own}
        return [*own, *(check for check in other.check_records() if check.id not in ids)]

    def entries(self, name: str) -> Iterator[ServiceEntry | None]:
        """Yield the services of a node, and ``None`` for instances skipped, so that a long scan can pause."""
        others = itertools.starmap(self.reader.entry_at, sorted(self._mirrors.instances(name)))
        if self.reader.site:
            return others
        own = self.reader.node_entries(name)
        return own if name == names.CLUSTER_NODE else itertools.chain(own, others)


def mirror_refusal(request: ConsulRequest, node: str, kind: IdKind | None = None, id: str = "") -> str:
    """Return why a client cannot change a mirrored service or check, or node if there is no ``kind``.

    The result is empty if the node has no such mirrored entry that the client may read.
    """
    call = request.call
    mirrors = CatalogIndex.of(call.registry.waiting).mirrors(names.NAMESPACE)
    for label, instance in itertools.islice(mirrors.instances(node), _REFUSAL_SCAN_MAX):
        record = call.store.instance(names.NAMESPACE, label, instance)
        if record is None or record.spec.mirror is None or not call.can_read(names.NAMESPACE, label):
            continue
        if kind is None or _has_id(record.spec, kind, id):
            subject = f'Node "{node}"' if kind is None else f'{kind.title()} ID "{id}" on node "{node}"'
            return (
                f"{subject} is mirrored by the sync {record.spec.mirror.sync}: "
                "change it in the source, or register the service here to take it over"
            )
    return ""


def _has_id(spec: Instance, kind: IdKind, id: str) -> bool:
    if kind == "service":
        return mirrored.service_id(spec) == id
    checks = (spec.mirror or mirrored.UNKNOWN).checks
    return any(check.id == id for check in checks) or id == f"service:{mirrored.service_id(spec)}"


def reject_if_mirrored(request: ConsulRequest, node: str, kind: IdKind | None = None, id: str = "") -> None:
    """Reject a write to an entry for which there is a :func:`mirror_refusal`."""
    if text := mirror_refusal(request, node, kind, id):
        reject(text, 409)
