"""Plan the registration and removal of catalog nodes and agents. No I/O."""

from msgspec.structs import replace

from discovery.base.command import DeregisterReason
from discovery.base.reserved_keys import agents, catalog_names, core_keys
from discovery.base.reserved_keys.catalog_records import (
    LIVENESS,
    UNPROVEN,
    NodeRecord,
    encode,
    instance_of,
    is_maintained_by,
    key_of,
    liveness_check,
)
from discovery.cluster.catalog import check_plan, instance_plan, service_plan
from discovery.cluster.catalog.fields import reject
from discovery.cluster.catalog.instance_plan import NODE_SERVICES_PER_PLAN
from discovery.cluster.catalog.plan import BatchPlan, PlannedCatalog
from discovery.cluster.catalog.planner import CatalogPlan

# Catalog nodes


def put_node(catalog: CatalogPlan, node: NodeRecord, *, update: bool) -> None:
    """Register a catalog node. An agent is left as it is, and so is any existing node without ``update``."""
    stored = catalog.node(node.name)
    external = stored is None or stored.external or stored.left
    node = replace(node, external=external)
    changed = (stored is None or (update and not stored.role)) and _write_node(catalog, node, stored)
    catalog.changes_definitions |= changed
    if changed or not catalog.is_visible(""):
        catalog.authorize_nodes()
    unusable = changed and not instance_plan.node_address(node)
    if unusable and any(record.inherits_address for record in catalog.planned.services_of(node.name)):
        reject(f"Invalid Address: services inherit the address of node {node.name}; give an IP address or host name")


def _write_node(catalog: CatalogPlan, node: NodeRecord, stored: NodeRecord | None) -> bool:
    """Return whether the record changes. Services that inherit the node's address or locality follow it."""
    changed = catalog.plan.ensure(core_keys.key(core_keys.NODES, node.name), encode(replace(node, create=1, modify=1)))
    if changed and stored is not None:
        catalog.instances.affected.add(("", node.name))
    return changed


def remove_node(catalog: CatalogPlan, name: str) -> None:
    """Remove a node with its services and checks. Raises ConsulError for a live agent."""
    catalog.authorize_nodes()
    liveness = catalog.planned.check(name, agents.LIVENESS_CHECK)
    if liveness is not None and liveness.kind == LIVENESS and catalog.planned.current(liveness).lease:
        reject(
            f"Cannot deregister node {name}, because its agent is running: "
            "stop the agent and wait until serfHealth is critical, or deregister its services"
        )
    if not (_remove_services(catalog, name) and check_plan.delete_checks(catalog, "", name)):
        catalog.remainder = lambda rest: remove_node(rest, name)
    elif catalog.plan.key(key := core_keys.key(core_keys.NODES, name)) is not None:
        catalog.plan.delete(key)


def _remove_services(catalog: CatalogPlan, node: str, *, only_local: bool = False, planned: bool | None = None) -> bool:
    """Return whether all removals fit into the plan."""
    catalog.plan.keys(catalog_names.service_ids_prefix(node))  # guards against a concurrent registration on this node
    records = (record for record in catalog.planned.services_of(node) if record.local or not only_local)
    # The agent may yet return with its record, so its services must not count as deregistered.
    cause: tuple[DeregisterReason, str] = ("check_failed", agents.AGENT_GONE) if only_local else ("deregistered", "")
    return all(
        catalog.instances.has_capacity() and service_plan.drop_service(catalog, record, *cause, planned)
        for record in records
    )


# Agents. The caller checks permissions.


def put_agent(catalog: CatalogPlan, node: NodeRecord, ttl_ms: int = agents.TTL_MS) -> None:
    """Register an agent with a passing ``serfHealth``. If nothing has changed, this only renews the lease."""
    if node.name == catalog_names.CLUSTER_NODE:
        reject(f"Agent name {node.name} is reserved for the cluster: choose another name")
    _write_node(catalog, node, catalog.node(node.name))
    check = replace(liveness_check(node.name, alive=True), ttl_ms=ttl_ms)
    displaced = catalog.planned.check(node.name, check.id)
    if displaced is not None and displaced.label:
        check_plan.drop_check(catalog, displaced)
    check_plan.write_check(catalog, check_plan.leased(catalog, check, catalog.planned.check_at(key_of(check))))


def remove_agent(catalog: CatalogPlan, name: str) -> None:
    """Remove an agent with its checks and local services. Its node stays while it has other services."""
    if not (_remove_services(catalog, name, only_local=True) and check_plan.delete_checks(catalog, "", name)):
        catalog.remainder = lambda rest: remove_agent(rest, name)
    elif (node := catalog.node(name)) is not None:
        former = replace(node, role="", url="", version="", record="", boot="", lock="", network=None)
        former = replace(former, ephemeral=False, renewal="", left=True)
        _write_node(catalog, former, node)
        service_plan.remove_node_if_left(catalog, name)


def remove_local_services(catalog: CatalogPlan, name: str, planned: bool | None = None) -> None:
    """Remove the services that an agent's local clients registered. If that is ``planned``, they are not lost."""
    if not _remove_services(catalog, name, only_local=True, planned=planned):
        catalog.remainder = lambda rest: remove_local_services(rest, name, planned)


def distrust_checks(catalog: CatalogPlan, name: str, *, has_rebooted: bool) -> None:
    """Make the checks that an agent's host maintains critical, as far as they fit, until they have a new result.

    An instance that the eviction brake has kept ready stays so, unless the host has rebooted. A result that has
    arrived since the agent's failure is new.
    """
    # checks that stay as they are must not fill the plan with guards
    stored = PlannedCatalog(BatchPlan(catalog.plan.store))
    liveness = stored.check(name, agents.LIVENESS_CHECK)
    failed_at = liveness.modify if liveness and liveness.status == "critical" else catalog.plan.store.revision
    services = ((record.label, instance_of(record)) for record in stored.services_of(name) if record.local)
    for location in (("", name), *services):
        instance = catalog.plan.store.instance(catalog_names.NAMESPACE, *location)
        if instance is not None and instance.spec.status == "ready" and not has_rebooted:
            continue
        for check in stored.checks_of(*location):
            if catalog.plan.full or len(catalog.instances.affected) >= NODE_SERVICES_PER_PLAN:
                return
            is_old = check.modify <= failed_at and is_maintained_by(check, name)
            if is_old and stored.current(check).status != "critical":
                catalog.plan.key(key_of(check))
                check_plan.write_check(catalog, replace(check, status="critical", output=UNPROVEN, lease=0))
