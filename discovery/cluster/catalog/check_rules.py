"""The rules about stored checks that several write paths share. No I/O."""

import itertools
from typing import Final

from discovery.base.access.acl import Access, AccessTarget, permission_error
from discovery.base.model import Instance
from discovery.base.reserved_keys import catalog_names, mirrored
from discovery.base.reserved_keys.catalog_records import MAINTENANCE, CheckRecord
from discovery.cluster.catalog.check_definition import alias_of
from discovery.cluster.catalog.reader import CatalogReader, ServiceEntry
from discovery.cluster.store import Store

_MIRROR_SCAN_MAX: Final = 10_000  # instances of one node; the scan cannot pause


def has_checks(store: Store, spec: Instance) -> bool:
    """Return whether an instance has health checks, from either API or from the source of its sync."""
    if spec.checks is not None or (spec.mirror is not None and spec.mirror.checks):
        return True
    is_consul = spec.namespace == catalog_names.NAMESPACE
    stored = CatalogReader(store, ()).stored_checks(spec.service, spec.id) if is_consul else ()
    return any(check.kind != MAINTENANCE for check in stored)


def authorize_alias(store: Store, access: Access, check: CheckRecord) -> None:
    """Require ``read`` on the service that a Consul alias check follows, because the check reveals its health.

    An ID that no service has yet counts as a service name, which is the default ID.
    """
    if check.agent and (id := alias_of(check)[1]):
        entry = aliased_service(store, CatalogReader(store, ()), check)
        label = catalog_names.label(id) if entry is None else entry.instance.spec.service
        if not access.allows("read", AccessTarget(catalog_names.NAMESPACE, label)):
            raise permission_error(access, "read", f'service ID "{id}", which the alias check follows')


def aliased_service(store: Store, reader: CatalogReader, alias: CheckRecord) -> ServiceEntry | None:
    """Return the service that a Consul alias check with ``AliasService`` follows, if it exists."""
    node_name, service_id = alias_of(alias)
    service = reader.find(node_name, service_id)
    # An alias that was stored with a cluster-wide ID names an agent, but means a service beside it.
    if service is None and alias.node == catalog_names.CLUSTER_NODE:
        service = reader.find(catalog_names.CLUSTER_NODE, service_id)
    if service is not None:
        return reader.entry(service)
    host = alias.agent if node_name == catalog_names.CLUSTER_NODE else node_name
    specs = itertools.islice(store.mirrored_nodes.get(host, {}).values(), _MIRROR_SCAN_MAX)
    spec = next((spec for spec in specs if mirrored.service_id(spec) == service_id), None)
    return None if spec is None else reader.entry_at(spec.service, spec.id)
