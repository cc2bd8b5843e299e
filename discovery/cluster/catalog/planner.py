"""The plan of one Consul agent or catalog write: its pending changes, and what its client may see and change. No I/O.

:mod:`.node_plan`, :mod:`.service_plan` and :mod:`.check_plan` add the changes, and :mod:`.writer` commits them.
Unchanged data is not written again, so a client that registers every few seconds changes no index.

A *label* is a service's name in the registry; an empty label refers to a node. Each read through
:class:`.plan.BatchPlan` adds a *guard*, which makes the commit fail if that data has changed.
"""

from collections.abc import Callable

from discovery.base.access import acl
from discovery.base.access.acl import Access, AccessTarget, permission_error
from discovery.base.reserved_keys import catalog_names
from discovery.base.reserved_keys.catalog_records import (
    CheckRecord,
    NodeRecord,
    ServiceRecord,
    instance_of,
)
from discovery.cluster.catalog.fields import reject
from discovery.cluster.catalog.instance_plan import InstancePlan
from discovery.cluster.catalog.ownership import IdKind, is_default_id
from discovery.cluster.catalog.plan import BatchPlan, PlannedCatalog
from discovery.cluster.store import Store


class CatalogPlan:
    """The planned changes of one request. A missing permission raises Unauthorized or Forbidden.

    Args:
        access: the client's permissions.
        store_outputs: False discards check outputs and maintenance reasons, so that a status fits into a full store.

    Attributes:
        planned: the catalog as the plan leaves it, whatever the client may read.
        renewals: leases to renew once the plan is committed.
        instances: the affected instances. Call its ``finish`` after the last change.
        remainder: the rest of a deregistration that is too large for one command.
        changes_definitions: whether a node, service or check is added or redefined, rather than only its health.
    """

    def __init__(self, store: Store, access: Access = acl.FULL, *, store_outputs: bool = True) -> None:
        self.plan = BatchPlan(store)
        self.renewals: set[int] = set()
        self.remainder: Callable[[CatalogPlan], None] | None = None
        self.changes_definitions = False
        self.access = access
        self.store_outputs = store_outputs
        self.planned = PlannedCatalog(self.plan)
        self.instances = InstancePlan(self.planned, has_space=store_outputs)

    # Permissions

    def authorize(self, label: str, subject: str = "") -> None:
        """Require permission for a service, or for nodes if ``label`` is empty. The error names only ``subject``."""
        target = AccessTarget(catalog_names.NAMESPACE, label or None)
        if not self.access.allows("register", target):
            raise permission_error(self.access, "register", subject or target)

    def authorize_service(self, record: ServiceRecord) -> None:
        """Require permission for a service that the request named by its ID."""
        self.authorize(record.label, f'service ID "{record.id}"')

    def authorize_nodes(self) -> None:
        """Require permission for nodes."""
        self.authorize("")

    def authorize_check(self, check: CheckRecord) -> None:
        """Require permission for a check that the request named by its ID."""
        self.authorize(check.label, f'check ID "{check.id}"')

    def reject_if_possibly_hidden(self, subject: str) -> None:
        """Raise a permission error for an ID that was not found, unless the client may read the whole namespace.

        The ID may exist in a service that the client cannot see. Success would then be false, and a different error
        would reveal it.
        """
        if not self.access.allows("read", AccessTarget(catalog_names.NAMESPACE)):
            raise permission_error(self.access, "register", f"{subject}, or that ID does not exist")

    def reject_if_native_instance(self, node: str, kind: IdKind, id: str) -> None:
        """Reject the service or check ID of a readable instance that was registered through ``/api/v1``."""
        if node != catalog_names.CLUSTER_NODE or (kind == "check" and not id.startswith("service:")):
            return
        service_id = id.removeprefix("service:") if kind == "check" else id
        label, _, instance = service_id.partition(":")
        stored = self.plan.instance(label, instance) if self.is_visible(label) else None
        if stored is not None and self.planned.service_at(label, instance) is None:
            if (mirror := stored.spec.mirror) is not None:
                reject(f'Service ID "{service_id}" is mirrored by the sync {mirror.sync}: change it in the source', 409)
            reject(f'Service ID "{service_id}" was not registered through this API: deregister it through /api/v1')

    def is_visible(self, label: str) -> bool:
        """Return whether the client may read a service, or nodes if ``label`` is empty."""
        if label:
            return self.access.allows("read", AccessTarget(catalog_names.NAMESPACE, label))
        return self.access.allows_any_in("read", catalog_names.NAMESPACE)

    # Lookups

    def node(self, name: str) -> NodeRecord | None:
        """Find a stored node."""
        return self.planned.node(name)

    def service(self, node: str, id: str) -> ServiceRecord | None:
        """Find a service that the client may read."""
        record = self.planned.service(node, id)
        if record is None or not self.is_visible(record.label):
            return None
        return None if self.is_orphan(record.label, instance_of(record)) else record

    def check(self, node: str, id: str) -> CheckRecord | None:
        """Find a check that the client may read."""
        check = self.planned.check(node, id)
        if check is None or not self.is_visible(check.label):
            return None
        return None if check.label and self.is_orphan(check.label, check.instance) else check

    def is_orphan(self, label: str, instance: str) -> bool:
        """Return whether records have lost their instance, as after a deregistration through ``/api/v1``.

        They count as absent until the leader removes them.
        """
        if (label, instance) in self.instances.specs:
            return False
        return self.plan.instance(label, instance) is None

    def has_default_id(self, record: ServiceRecord) -> bool:
        """Return whether a service has an ID that libraries derive from its name and port."""
        location = (record.label, instance_of(record))
        spec = self.instances.specs.get(location)
        if spec is None and (stored := self.plan.instance(*location)):
            spec = stored.spec
        return is_default_id(record.id, record.name, spec.ports[0].port if spec and spec.ports else 0)
