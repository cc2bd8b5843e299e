"""Lay changes that are not replicated over a state, without changing that state. No I/O.

The result shares every record, and every service that the changes leave alone. It is therefore cheap to build, may only
be read, and is outdated by the next revision of the original. Its change log is empty, so readers cannot skip a change.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import copy
from typing import Final

from msgspec.structs import replace

from discovery.model import Change, InstanceRecord, KeyRecord
from discovery.store.tables.catalog import Catalog
from discovery.store.tables.changelog import ChangeLog
from discovery.store.tables.instance_index import InstanceIndex
from discovery.store.tables.leases import LeaseRecord
from discovery.store.tables.state import Tables
from discovery.traffic.marks import host_of

VIEW_REASON: Final = "view"
"""The reason that a watch gives for a change that is not replicated."""


def layered(original: Tables, changes: Sequence[Change], ttls_ms: Mapping[int, int]) -> Tables:
    """Return the tables with changed instances and keys. ``ttls_ms`` has the leases of those instances, by ID."""
    tables = copy(original)
    tables.log = ChangeLog(floor=original.revision)

    instances = [change for change in changes if change.resource == "instance"]
    tables.catalog = _with_instances(original.catalog, instances, original.revision)

    keys = [change for change in changes if change.resource == "key"]
    if keys:
        tables.keys = original.keys.copy()
    for change in keys:
        if isinstance(change.record, KeyRecord):
            tables.keys.put(change.name, change.record)
        elif change.name in tables.keys.records:
            tables.keys.remove(change.name, original.revision)

    if ttls_ms:
        tables.leases = copy(original.leases)
        tables.leases.records = original.leases.records.copy()
    for change in instances:
        record = change.record
        if isinstance(record, InstanceRecord) and record.lease in ttls_ms:
            tables.leases.records[record.lease] = LeaseRecord(
                ttls_ms[record.lease], version=1, remaining_ms=None, implicit=True, attached=record.spec
            )
    return tables


def _with_instances(original: Catalog, changes: Sequence[Change], revision: int) -> Catalog:
    services = {(change.namespace, change.service) for change in changes}
    catalog = _unshared(original, services)
    catalog.hosted = original.hosted.copy()
    for host in _hosts_of(original, changes) & original.hosted.keys():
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
    return catalog


def _hosts_of(original: Catalog, changes: Sequence[Change]) -> set[str]:
    """Return the hosts of the changed instances, before and after."""
    before = [original.instance(change.namespace, change.service, change.name) for change in changes]
    after = [change.record for change in changes]
    return {host_of(record.spec) for record in (*before, *after) if isinstance(record, InstanceRecord)}


def _unshared(original: Catalog, services: set[tuple[str, str]]) -> Catalog:
    """Return a catalog in which the instances of these local services can be changed."""
    catalog = copy(original)
    catalog.tombstones = {}
    catalog.local = {agent: names.copy() for agent, names in original.local.items()}
    catalog.suspects = original.suspects.copy()
    catalog.impaired = original.impaired.copy()
    catalog.by_term = InstanceIndex(original.by_term)
    catalog.mirrored_nodes = {node: specs.copy() for node, specs in original.mirrored_nodes.items()}
    catalog.namespaces = original.namespaces.copy()
    for namespace in {namespace for namespace, _ in services}:
        if (parent := original.namespaces.get(namespace)) is not None:
            catalog.namespaces[namespace] = replace(parent, services=parent.services.copy())
    for namespace, service in services:
        if (state := original.find(namespace, service)) is not None:
            catalog.namespaces[namespace].services[service] = replace(state, instances=state.instances.copy())
    return catalog
