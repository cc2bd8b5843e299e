"""Select from all instances and nodes through :mod:`discovery.cluster.catalog.scans`.

A long read pauses, and the state may change meanwhile. Each row is read from one revision, which is never older than
the start of the read. A *label* is a service's name in the registry.
"""

from bisect import insort
from collections.abc import Callable, Iterator
from itertools import groupby, islice
from typing import Final

import msgspec

from discovery.api.consul_wire.request import ConsulRequest, local_address
from discovery.api.http import read_budget
from discovery.api.request.pagination import CHECKPOINT_ITEMS, SCAN_STEP, in_slices
from discovery.base.access.acl import AccessTarget
from discovery.base.reserved_keys.catalog_names import CLUSTER_NODE
from discovery.base.reserved_keys.catalog_records import NodeRecord
from discovery.cluster.catalog.index import CatalogIndex
from discovery.cluster.catalog.reader import CatalogNodes, CatalogReader, ServiceEntry
from discovery.cluster.catalog.scans import NODE, Row, Scan, ScanKey, Subject, subject_of
from discovery.cluster.store import Store
from discovery.integrations.consul.api.catalog_access import nodes_for

_SELECTED: Final = b""  # the JSON of a row if only its subject is needed


class ScanQuery(msgspec.Struct, frozen=True):
    """What to select. Requests with the same ``name`` and ``parameters`` share the result.

    Args:
        of_instance, of_node: return the JSON to keep, or ``None`` to omit the instance or node.
    """

    name: str
    of_instance: Callable[[CatalogReader, ServiceEntry], bytes | None]
    of_node: Callable[[CatalogNodes, NodeRecord], bytes | None] = lambda _catalog, _node: None
    parameters: tuple[str, ...] = ()

    def examine(self, catalog: CatalogNodes, subject: Subject) -> bytes | None:
        """Return the JSON of a subject, or ``None`` if it is absent or not selected."""
        label, name = subject
        if label != NODE:
            entry = catalog.reader.entry_at(label, name)
            return None if entry is None else self.of_instance(catalog.reader, entry)
        node = catalog.listed_node(name)
        return None if node is None else self.of_node(catalog, node)


async def scan_json(request: ConsulRequest, query: ScanQuery) -> list[bytes]:
    """Return the JSON of the selected nodes and then instances that the client may read."""
    rows = await _rows(request, query)
    catalog = await nodes_for(request)
    parts: list[bytes] = []
    for start in range(0, len(rows), SCAN_STEP):
        step = rows[start : start + SCAN_STEP]
        found = [row.json for row in step]
        if not all(found):  # the scan had no room for the JSON of some rows
            found = [row.json or query.examine(catalog, row.subject) async for row in in_slices(step)]
        parts.extend(filter(None, found))
        await read_budget.checkpoint()
    return parts


async def node_entries(request: ConsulRequest, catalog: CatalogNodes, name: str) -> Iterator[ServiceEntry | None]:
    """Return the services of a node, with ``None`` for each one skipped. The cluster node has no keys to list them."""
    if name == CLUSTER_NODE and not request.site:
        query = ScanQuery("on the cluster node", lambda _, entry: _SELECTED if entry.node.name == name else None)
        rows = await _rows(request, query)
        entries: Iterator[ServiceEntry | None] = (catalog.reader.entry_at(*row.subject) for row in rows)
    else:
        entries = catalog.entries(name)
    return (entry if entry and entry.node.name == name else None for entry in entries)


async def _rows(request: ConsulRequest, query: ScanQuery) -> list[Row]:
    """Return the rows as the client sees them."""
    call = request.call
    if not call.access.allows_any_in("read", request.namespace):  # it sees only the members, without their records
        catalog = await nodes_for(request)
        found = (Row((NODE, node.name), query.of_node(catalog, node)) for node in catalog.nodes())
        return [row for row in found if row.json is not None]
    rows = await _shared_rows(request, query)
    if call.edition:
        rows = await _with_host_view(request, query, rows)
    if not call.access.allows("read", AccessTarget(request.namespace)):
        rows = await _readable(request, rows)
    return rows


async def _shared_rows(request: ConsulRequest, query: ScanQuery) -> list[Row]:
    """Bring a scan up to date, and return a copy of its rows. It reads the store with all permissions."""
    await nodes_for(request)  # loads the nodes of another site
    call = request.call
    namespace = request.namespace
    store = call.registry.store
    index = CatalogIndex.of(call.registry.waiting)
    mirrors = index.mirrors(namespace)
    members = call.registry.status().members
    address = local_address(request)

    key = ScanKey(namespace, query.name, query.parameters)
    scan = index.scans.get(key)
    if scan is None:
        nodes = CatalogNodes(CatalogReader(store, members, site=request.site), mirrors)
        scan = Scan(_all_subjects(store, namespace, nodes), members)
    index.scans.use(key, scan)
    for name in scan.follow_members(members):
        scan.stale.update(index.subjects_on(name))
    scan.stale.add((NODE, CLUSTER_NODE))  # whether it is listed depends on the scope of IDs

    def of_instance(reader: CatalogReader, entry: ServiceEntry) -> bytes | None:
        if entry.record is not None:
            index.track(entry.record)
        return query.of_instance(reader, entry)

    tracking = msgspec.structs.replace(query, of_instance=of_instance)
    due = scan.due()
    while subjects := list(islice(due, CHECKPOINT_ITEMS)):
        # A reader remembers nodes, so it must not outlast a pause.
        reader = CatalogReader(store, scan.members, address, None, request.datacenter, site=request.site)
        catalog = CatalogNodes(reader, mirrors)
        bytes_max = index.scans.bytes_max(scan)
        for subject in subjects:
            scan.put(subject, tracking.examine(catalog, subject), bytes_max)
            label, id = subject
            if label != NODE and not request.site:
                instance = store.instance(namespace, label, id)
                scan.note_mirror(subject, is_mirrored=instance is not None and instance.spec.mirror is not None)
        await read_budget.checkpoint()
    return scan.rows.copy()


def _all_subjects(store: Store, namespace: str, catalog: CatalogNodes) -> Iterator[Subject]:
    """Yield all nodes and instances in order. Those that appear meanwhile may be missing, but they get marked."""
    for node in catalog.nodes():
        yield NODE, node.name
    for label in store.services(namespace).copy():
        for id in store.instance_ids(namespace, label).copy():
            yield label, id


async def _with_host_view(request: ConsulRequest, query: ScanQuery, rows: list[Row]) -> list[Row]:
    """Replace the rows in which the host's view may differ from the store: its changed services, and its own node."""
    call = request.call
    catalog = await nodes_for(request)
    subjects = {(NODE, CLUSTER_NODE), *CatalogIndex.of(call.registry.waiting).subjects_on(call.app.agent.name)}
    for namespace, label in call.app.view.editions:
        if namespace == request.namespace:
            for store in (call.registry.store, call.store):
                subjects.update((label, id) for id in store.instances(namespace, label))
    rows = [row async for row in in_slices(rows) if row.subject not in subjects]
    async for subject in in_slices(subjects):
        if (json := query.examine(catalog, subject)) is not None:
            insort(rows, Row(subject, json), key=subject_of)
    return rows


async def _readable(request: ConsulRequest, rows: list[Row]) -> list[Row]:
    """Return the rows of the nodes, and of the services that the client may read."""
    namespace = request.namespace
    readable: list[Row] = []
    async for label, own in in_slices(groupby(rows, key=lambda row: row.subject[0])):
        if label == NODE or request.call.can_read(namespace, label):
            readable += own
    return readable
