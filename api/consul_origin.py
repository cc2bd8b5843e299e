"""The names under which the Consul API shows an instance, for ``?consul=true`` in the native API. No I/O."""

from __future__ import annotations

from discovery.api.schema.views import ConsulView
from discovery.keys import names
from discovery.keys.records import node_named, service_at
from discovery.model import Instance
from discovery.store import Store


def consul_view(store: Store, spec: Instance) -> ConsulView | None:
    """Return the names of an instance, or ``None`` if it was not registered through the Consul API."""
    if spec.namespace != names.NAMESPACE:
        return None
    record = service_at(spec.service, spec.id, store.key(names.key(names.SERVICES, spec.service, spec.id)))
    if record is None:
        return None
    node = node_named(record.node, store.key(names.key(names.NODES, record.node)))
    return ConsulView(record.node, node.address if node else "", record.id, record.name)
