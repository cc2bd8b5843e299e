"""Lay changes that are not replicated over a state, without changing that state. No I/O.

The result shares every record, and every service that the changes leave alone. It is therefore cheap to build, may only
be read, and is outdated by the next revision of the original. Its change log is empty, so readers cannot skip a change.
The changes can be added service by service, so that a reader pays only for the services that it reads.
"""

from collections.abc import Mapping, Sequence
from copy import copy
from typing import Final

from msgspec.structs import replace

from discovery.base.model import Change, InstanceRecord, KeyRecord
from discovery.base.traffic.marks import host_of
from discovery.cluster.store.tables.catalog import Catalog
from discovery.cluster.store.tables.changelog import ChangeLog
from discovery.cluster.store.tables.instance_index import InstanceIndex
from discovery.cluster.store.tables.leases import LeaseRecord
from discovery.cluster.store.tables.state import Tables

VIEW_REASON: Final = "view"
"""The reason that a watch gives for a change that is not replicated."""


def layered(original: Tables) -> Tables:
    """Return tables with the same content, to which :func:`add_layer` can add changes."""
    tables = copy(original)
    tables.log = ChangeLog(floor=original.revision)
    tables.catalog = _unshared(original.catalog)
    return tables


def add_layer(tables: Tables, original: Tables, changes: Sequence[Change], ttls_ms: Mapping[int, int]) -> None:
    """Change instances and keys in the result of :func:`layered`. ``ttls_ms`` has those instances' leases, by ID."""
    instances = [change for change in changes if change.resource == "instance"]
    _change_instances(tables.catalog, original.catalog, instances, original.revision)

    keys = [change for change in changes if change.resource == "key"]
    if keys and tables.keys is original.keys:
        tables.keys = original.keys.copy()
    for change in keys:
        if isinstance(change.record, KeyRecord):
            tables.keys.put(change.name, change.record)
        elif change.name in tables.keys.records:
            tables.keys.remove(change.name, original.revision)

    if ttls_ms and tables.leases is original.leases:
        tables.leases = copy(original.leases)
        tables.leases.records = original.leases.records.copy()
    for change in instances:
        record = change.record
        if isinstance(record, InstanceRecord) and record.lease in ttls_ms:
            tables.leases.records[record.lease] = LeaseRecord(
                ttls_ms[record.lease], version=1, remaining_ms=None, implicit=True, attached=record.spec
            )


def _change_instances(catalog: Catalog, original: Catalog, changes: Sequence[Change], revision: int) -> None:
    services = {(change.namespace, change.service) for change in changes}
    for namespace, service in services:
        _unshare_service(catalog, original, namespace, service)
    for host in _hosts_of(catalog, changes):
        if host in original.hosted and catalog.hosted.get(host) is original.hosted[host]:
            catalog.hosted[host] = original.hosted[host].copy()
    for change in changes:
        if isinstance(change.record, InstanceRecord):
            catalog.put_instance(change.record)
        elif (old := catalog.instance(change.namespace, change.service, change.name)) is not None:
            catalog.remove_instance(old, revision)

    # A record may be older than its service's last change, which a blocking query must not miss.
    catalog.changed = revision
    for namespace, service in services:
        if (state := catalog.find(namespace, service)) is not None:
            state.changed = revision
            catalog.namespaces[namespace].changed = revision


def _hosts_of(catalog: Catalog, changes: Sequence[Change]) -> set[str]:
    """Return the hosts of the changed instances, before and after."""
    before = [catalog.instance(change.namespace, change.service, change.name) for change in changes]
    after = [change.record for change in changes]
    return {host_of(record.spec) for record in (*before, *after) if isinstance(record, InstanceRecord)}


def _unshared(original: Catalog) -> Catalog:
    """Return a catalog with its own indexes. It still shares each namespace, and each host's set of instances."""
    catalog = copy(original)
    catalog.tombstones = {}
    catalog.local = {agent: names.copy() for agent, names in original.local.items()}
    catalog.hosted = original.hosted.copy()
    catalog.suspects = original.suspects.copy()
    catalog.impaired = original.impaired.copy()
    catalog.weightless = original.weightless.copy()
    catalog.by_term = InstanceIndex(original.by_term)
    catalog.mirrored_nodes = {node: specs.copy() for node, specs in original.mirrored_nodes.items()}
    catalog.namespaces = original.namespaces.copy()
    return catalog


def _unshare_service(catalog: Catalog, original: Catalog, namespace: str, service: str) -> None:
    """Make a local service safe to change, by copying it and its namespace unless an earlier layer has done so."""
    parent = catalog.namespaces.get(namespace)
    if parent is None:
        return
    if parent is original.namespaces.get(namespace):
        parent = catalog.namespaces[namespace] = replace(parent, services=parent.services.copy())
    state = parent.services.get(service)
    if state is not None and state is original.find(namespace, service):
        parent.services[service] = replace(state, instances=state.instances.copy())
