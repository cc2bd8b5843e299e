"""Plan the registration and removal of Consul services. No I/O.

A Consul service is an instance, plus keys for the fields that instances lack.
"""

from collections.abc import Collection
from itertools import count
from typing import Final

from msgspec.structs import replace

from discovery.base import holders, limits
from discovery.base.access.acl import AccessTarget
from discovery.base.command import Deregister, DeregisterReason, Register
from discovery.base.model import Instance, Port
from discovery.base.reserved_keys import agents, catalog_names, core_keys
from discovery.base.reserved_keys.catalog_records import (
    LIVENESS,
    MAINTENANCE,
    CheckRecord,
    NodeRecord,
    Owner,
    ServiceRecord,
    encode,
    instance_of,
    key_of,
    operator_check,
    service_pointer,
)
from discovery.base.traffic.default_port import from_consul, pin_first
from discovery.base.traffic.health import Hold
from discovery.cluster.catalog import check_plan, instance_plan, ownership, takeover
from discovery.cluster.catalog.check_definition import targets_are_limited
from discovery.cluster.catalog.fields import reject
from discovery.cluster.catalog.ownership import OwnerIndex, endpoint
from discovery.cluster.catalog.parsing import ServiceRegistration
from discovery.cluster.catalog.planner import CatalogPlan
from discovery.cluster.lease.ids import new_lease_id
from discovery.cluster.registry import tracker_meta

DEREGISTRATION_TTL_MS: Final = limits.DRAIN_RETENTION_MS
FORMER_OWNER_TTL_MS: Final = 600_000  # covers repeated deregistrations and the heartbeats that are still to come

# Registration


def put_service(
    catalog: CatalogPlan,
    registration: ServiceRegistration,
    *,
    keep_status: bool = True,
    replace_checks: bool = False,
    predecessor: ServiceRecord | None = None,
    unreported: Collection[str] = (),
) -> None:
    """Register a service with its checks. Without an address, it inherits that of its node.

    Args:
        keep_status: as for :func:`.check_plan.put_check`.
        replace_checks: remove checks that the registration does not list, except for maintenance.
        predecessor: the entry with this ID on another node. It moves here with its instance and its checks.
        unreported: the IDs of checks that an external monitor maintains, and for which it has sent no status.
    """
    record = registration.record
    catalog.authorize(record.label)
    previous = _previous(catalog, record, predecessor)
    if previous is not None:
        record = _with_tag_override(record, previous)
    elif record.enable_tag_override and catalog.plan.has_mirrors:
        record = takeover.with_mirrored_tags(catalog.planned, record)
    spec = _spec(catalog, replace(registration, record=record))
    instance = _new_instance_id(catalog, registration, spec) if previous is None else instance_of(previous)
    record = replace(
        record,
        instance="" if instance == catalog_names.instance_id(record.node, record.id) else instance,
        inherits_address=spec.inherits_address,
    )
    if record.node == catalog_names.CLUSTER_NODE and registration.caller:
        spec = instance_plan.at_caller(spec, registration.caller, catalog.node(registration.caller.agent))
    if spec.meta:
        tracker_meta.authorize(
            catalog.access, spec, catalog.plan.store.instance(spec.namespace, record.label, instance)
        )
    catalog.instances.specs[record.label, instance] = replace(spec, id=instance)
    if registration.sender is not None:
        catalog.instances.senders[record.label, instance] = registration.sender
    catalog.instances.affected.add((record.label, instance))
    _write_service(catalog, record, previous)
    may_take_over = previous is None and catalog.plan.has_mirrors
    mirror = takeover.mirror_at(catalog.plan, record.label, instance) if may_take_over else None
    for check in registration.checks:
        is_own = check.label and check.service_id == record.id
        placed = replace(check, node=record.node, instance=instance) if is_own else check
        if mirror is not None and (takeover.expects_result(check) or check.id in unreported):
            placed = takeover.inherit(placed, mirror)
        check_plan.define_check(catalog, placed, keep_status=keep_status)
    named = {check.id for check in registration.checks}
    if mirror is not None:
        _keep_health(catalog, record, mirror, named)
    # A replaced client can no longer report its checks, so they would fail its successor.
    replaced_origin = "" if previous is None else _replaced_origin(catalog, record, previous)
    for check in catalog.planned.checks_of(record.label, instance) if replace_checks or replaced_origin else ():
        is_dropped = replace_checks or check.origin == replaced_origin
        if is_dropped and check.id not in named and check.kind != MAINTENANCE:
            check_plan.delete_check(catalog, check)
    if previous is not None and targets_are_limited(catalog.plan.key, catalog.access):
        stored = catalog.plan.instance(record.label, instance)
        if stored is not None and stored.spec.addresses != spec.addresses:  # its other checks stay
            for check in catalog.planned.checks_of(record.label, instance):
                check_plan.authorize_target(catalog, check)


def _replaced_origin(catalog: CatalogPlan, record: ServiceRecord, previous: ServiceRecord) -> str:
    """Return the origin of the client whose service a registration from another source moves, or an empty string."""
    location = record.label, instance_of(record)
    sender = catalog.instances.senders.get(location)
    if sender is None or not sender.source:
        return ""
    stored = catalog.plan.instance(*location)
    if stored is None or stored.registrant is None or stored.registrant.source in ("", sender.source):
        return ""
    return previous.origin if holders.has_moved(stored.spec, catalog.instances.specs[location]) else ""


def _keep_health(catalog: CatalogPlan, record: ServiceRecord, mirror: Instance, registered: Collection[str]) -> None:
    """Carry over the health of a mirrored instance, apart from the checks that its registration lists."""
    for check in takeover.waiting_node_checks(catalog.planned, record.node, mirror):
        check_plan.write_check(catalog, check_plan.leased(catalog, check, None))
    if (maintenance := takeover.maintenance(record, mirror)) is not None:
        check_plan.define_check(catalog, maintenance, keep_status=True)
    if catalog.store_outputs:
        takeover.remember(catalog.planned, record.node, mirror, registered)


def _previous(catalog: CatalogPlan, record: ServiceRecord, predecessor: ServiceRecord | None) -> ServiceRecord | None:
    """Return the entry that a registration updates, and remove any other entry that it replaces."""
    replaced = [entry for entry in (predecessor, catalog.planned.service(record.node, record.id)) if entry is not None]
    same = (entry for entry in replaced if entry.label == record.label)
    previous = next((entry for entry in same if not catalog.is_orphan(entry.label, instance_of(entry))), None)
    for entry in replaced:
        catalog.authorize_service(entry)
        if entry is not previous:
            for check in catalog.planned.checks_of(entry.label, instance_of(entry)):  # a registration is never split
                check_plan.delete_check(catalog, check)
            drop_service(catalog, entry)
    return previous


def _with_tag_override(record: ServiceRecord, previous: ServiceRecord) -> ServiceRecord:
    """Apply ``EnableTagOverride``: tags from a catalog write last until the agent's client registers different ones."""
    if not (previous.origin and record.enable_tag_override):
        return record
    own = previous.tags if previous.agent_tags is None else previous.agent_tags
    if not record.origin:
        return record if record.tags == own else replace(record, agent_tags=own)
    return replace(record, tags=previous.tags, agent_tags=previous.agent_tags) if record.tags == own else record


def _spec(catalog: CatalogPlan, registration: ServiceRegistration) -> Instance:
    """Return the instance of a registration, without its ID and health."""
    record = registration.record
    if registration.address:
        addresses = instance_plan.addresses(registration.address, record)
    elif not (addresses := instance_plan.inherited_addresses(record, catalog.node(record.node))):
        reject(f"Missing service address: node {record.node} has no valid address to inherit")
    return Instance(
        namespace=catalog_names.NAMESPACE,
        service=record.label,
        id="",
        addresses=addresses,
        ports=_ports(registration),
        tags=record.tags,
        meta=tuple(sorted(record.meta.items())),
        inherits_address=not registration.address,
    )


def _ports(registration: ServiceRegistration) -> tuple[Port, ...]:
    """Return the default port, followed by the other entries of ``Ports`` whose names can be SRV labels."""
    named = ((item["Name"], item["Port"]) for item in registration.record.extra.get("Ports", ()))
    ordered = from_consul(registration.port, named)
    if registration.record.node == catalog_names.CLUSTER_NODE:
        ordered = pin_first(ordered)
    return ordered[: limits.PORTS_PER_INSTANCE_MAX]


def _new_instance_id(catalog: CatalogPlan, registration: ServiceRegistration, spec: Instance) -> str:
    """Return the instance ID of the mirror that a new service replaces, or else a free one."""
    record, caller = registration.record, registration.caller
    node = caller.agent if caller and record.node == catalog_names.CLUSTER_NODE else record.node
    mirror_id = takeover.mirror_instance_id(catalog.planned, record, node) if catalog.plan.has_mirrors else ""
    return mirror_id or _free_instance_id(catalog, record, spec)


def _free_instance_id(catalog: CatalogPlan, record: ServiceRecord, spec: Instance) -> str:
    """Choose the instance ID of a new service. The first agent with a service ID gets it without a qualifier."""
    if ownership.has_owner(record):
        plain = catalog_names.instance_id(catalog_names.CLUSTER_NODE, record.id)
        if catalog.planned.service_at(record.label, plain) is None and not _would_swap_holds(catalog, record, plain):
            native = None if record.node == catalog_names.CLUSTER_NODE else catalog.plan.instance(record.label, plain)
            if native is None or native.spec.addresses == spec.addresses:
                return plain
    qualified = (catalog_names.qualified_id(record.node, record.id, attempt) for attempt in count())
    return next(instance for instance in qualified if catalog.planned.service_at(record.label, instance) is None)


def _would_swap_holds(catalog: CatalogPlan, record: ServiceRecord, plain: str) -> bool:
    """Return whether the unqualified ID would give a service the holds of another node's, or shed its own."""
    if record.node == catalog_names.CLUSTER_NODE:
        return False
    qualified = catalog_names.qualified_id(record.node, record.id)
    service = (catalog_names.NAMESPACE, record.label)
    keys = [core_keys.key(core_keys.HOLDS, *service, instance) for instance in (plain, qualified)]
    if all(catalog.plan.key(key) is None for key in keys):
        return False  # these reads are guarded, so the usual registration needs no read barrier
    store = catalog.plan.store
    if store.intent(catalog_names.NAMESPACE, record.label, qualified).holds:
        return True
    return store.intent(catalog_names.NAMESPACE, record.label, plain).node not in ("", record.node)


def _write_service(catalog: CatalogPlan, record: ServiceRecord, previous: ServiceRecord | None) -> None:
    """Write a service record and its indexes. A catalog registration, which has no origin, keeps the owner."""
    instance = instance_of(record)
    moves = previous is not None and previous.node != record.node
    if previous is not None and moves:
        catalog.plan.delete(catalog_names.service_id_key(previous.node, previous.id))
    if previous is not None and not record.origin:
        record = replace(record, origin=previous.origin, local=previous.local, file_agent=previous.file_agent)
    else:
        if previous is not None and (previous.node, previous.origin) != (record.node, record.origin):
            ownership.release(catalog.plan, "service", previous)
        _claim_service(catalog, record, catalog.instances.specs[record.label, instance])
    catalog.plan.ensure(catalog_names.service_id_key(record.node, record.id), service_pointer(record))
    catalog.changes_definitions |= catalog.plan.ensure(
        core_keys.key(catalog_names.SERVICES, record.label, instance), encode(record)
    )
    if previous is not None and moves:
        for check in catalog.planned.checks_of(record.label, instance):
            check_plan.move_check(catalog, check, record)
        remove_node_if_left(catalog, previous.node)


def _claim_service(catalog: CatalogPlan, record: ServiceRecord, spec: Instance) -> None:
    if ownership.has_owner(record):
        port = spec.ports[0].port if spec.ports else 0
        owner = Owner(record.node, record.origin, record.local, endpoint=endpoint(spec.addresses[0], port))
        ownership.claim(catalog.planned, "service", record.id, replace(owner, private=catalog.has_default_id(record)))


# Changes of a registered service


def set_legacy_hold(catalog: CatalogPlan, record: ServiceRecord, hold: Hold | None) -> None:
    """Start, change or end a hold that is stored as a status and a check. The service may be new in this plan."""
    catalog.authorize_service(record)
    location, check = (record.label, instance_of(record)), operator_check(record)
    catalog.instances.drains[location] = hold == "draining"
    catalog.instances.affected.add(location)
    if hold == "maintenance":
        catalog.plan.ensure(
            key_of(check), check_plan.encoded(check)
        )  # without an ID key, so that clients cannot remove it
    else:
        check_plan.drop_check(catalog, check)


def detach(catalog: CatalogPlan, check: CheckRecord) -> None:
    """Make the service of a check independent of its agent's life, because its client reports elsewhere."""
    record = catalog.planned.service_at(check.label, check.instance) if check.label else None
    if record is not None and record.local:
        catalog.plan.put(
            core_keys.key(catalog_names.SERVICES, check.label, check.instance),
            encode(replace(record, local=False)),
        )
        catalog.instances.affected.add((check.label, check.instance))


def is_on_failed_agent(catalog: CatalogPlan, check: CheckRecord) -> bool:
    """Return whether a check belongs to a local service of an agent whose lease has expired."""
    record = catalog.planned.service_at(check.label, check.instance) if check.label else None
    return record is not None and record.local and catalog.plan.key(agents.liveness_key(record.node)) is None


# Removal


def remove_service(
    catalog: CatalogPlan, record: ServiceRecord, reason: DeregisterReason = "deregistered", detail: str = ""
) -> None:
    """Remove a service with its checks."""
    catalog.authorize_service(record)
    if not record.local:
        remember_owner(catalog, record)
    if not drop_service(catalog, record, reason, detail):
        catalog.remainder = lambda rest: remove_service(rest, record, reason, detail)
    else:
        remove_node_if_left(catalog, record.node)


def remove_orphan(catalog: CatalogPlan, label: str, instance: str) -> None:
    """Remove the records of a service if its instance is gone."""
    if catalog.is_orphan(label, instance) and (record := catalog.planned.service_at(label, instance)) is not None:
        remove_service(catalog, record)
        if catalog.remainder is not None:
            catalog.remainder = lambda rest: remove_orphan(rest, label, instance)


def hand_over(catalog: CatalogPlan, record: ServiceRecord, node: NodeRecord, sync: str) -> Instance | None:
    """Remove a service, and leave a mirrored instance on ``node`` in its place. Return that instance."""
    stored = catalog.plan.instance(record.label, instance_of(record))
    remove_service(catalog, record)
    if stored is None:
        return None
    spec = takeover.handed_over(stored.spec, record, node, sync)
    if catalog.remainder is not None or catalog.planned.service_at(record.label, spec.id) is not None:
        reject(f'Cannot hand over service ID "{record.id}" in one step: deregister it without ?mirror=', 409)
    catalog.plan.change(Register(spec, status_given=True, ttl_ms=None, ttl_given=True, join=0, holder=0, new_lease=0))
    return spec


def drop_service(
    catalog: CatalogPlan,
    record: ServiceRecord,
    reason: DeregisterReason = "deregistered",
    detail: str = "",
    planned: bool | None = None,
) -> bool:
    """Remove a service without a check of permissions. Return whether the whole removal fits into the plan."""
    instance = instance_of(record)
    stored = catalog.planned.service_at(record.label, instance)
    if stored is None or stored.node != record.node:
        return True
    if not catalog.is_orphan(record.label, instance):
        detail = detail or check_plan.hidden_failure(catalog, record.label, instance)
        names = (catalog_names.NAMESPACE, record.label, instance)
        catalog.plan.change(Deregister(*names, reason=reason, detail=detail, planned=planned))
    if not check_plan.delete_checks(catalog, record.label, instance):
        return False
    catalog.plan.delete(core_keys.key(catalog_names.SERVICES, record.label, instance))
    catalog.plan.delete(catalog_names.service_id_key(record.node, record.id))
    if stored.local and catalog.plan.key(brake := catalog_names.brake_key(record.label, instance)) is not None:
        catalog.plan.delete(brake)
    ownership.release(catalog.plan, "service", stored)
    return True


def remove_node_if_left(catalog: CatalogPlan, name: str) -> None:
    """Remove the node of a removed agent once it has no services."""
    node = catalog.node(name)
    if node is None or not node.left:
        return
    remaining = dict(catalog.plan.keys(catalog_names.service_ids_prefix(name)))
    if not any(
        catalog_names.service_id_key(name, record.id) in remaining for record in catalog.planned.services_of(name)
    ):
        catalog.plan.delete(core_keys.key(core_keys.NODES, name))


def remember_owner(catalog: CatalogPlan, record: ServiceRecord) -> None:
    """Note, ahead of its removal, that a client had a replica. It must not mistake another one for its own."""
    index = OwnerIndex(catalog.plan, "service", record.id)
    owner = index.get(record.origin, record.node) if record.origin and catalog.store_outputs else None
    if owner is None or not owner.shared:
        return
    marker = catalog.plan.key(key := index.former_key(record.origin))
    if marker is None:
        lease = new_lease_id()
        catalog.plan.grant(lease, FORMER_OWNER_TTL_MS)
        catalog.plan.put(key, b"", lease)
    elif marker.lease and marker.mod_revision:
        catalog.renewals.add(marker.lease)


def remember_deregistration(catalog: CatalogPlan, node: str, id: str) -> None:
    """Keep a failed agent from restoring a service that is already gone.

    The store remembers other deregistrations itself, but this one has no instance to name.
    """
    liveness = catalog.planned.check(node, agents.LIVENESS_CHECK)
    has_failed = liveness is not None and liveness.kind == LIVENESS and not catalog.planned.current(liveness).lease
    may_write = catalog.access.allows("register", AccessTarget(catalog_names.NAMESPACE)) and catalog.store_outputs
    if has_failed and may_write:
        lease = new_lease_id()
        catalog.plan.grant(lease, DEREGISTRATION_TTL_MS)
        catalog.plan.put(_deregistration_key(node, id), b"%d" % catalog.plan.store.revision, lease)


def is_deregistered(catalog: CatalogPlan, node: str, id: str, created: int) -> bool:
    """Return whether :func:`remember_deregistration` was called after a service was created."""
    mark = catalog.plan.key(_deregistration_key(node, id))
    return mark is not None and mark.value.isdigit() and int(mark.value[:20]) >= created


def _deregistration_key(node: str, id: str) -> str:
    return core_keys.key(catalog_names.FORMER_OWNERS, "agent", catalog_names.qualified_id(node, id))
