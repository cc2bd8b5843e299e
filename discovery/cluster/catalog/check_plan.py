"""Plan the registration, results and removal of Consul checks. No I/O."""

from typing import Final

from msgspec.structs import replace

from discovery.base.reserved_keys import catalog_names, core_keys
from discovery.base.reserved_keys.catalog_records import (
    ACTIVE_KINDS,
    LIVENESS,
    MAINTENANCE,
    CheckRecord,
    Owner,
    ServiceRecord,
    Status,
    check_at,
    encode,
    key_of,
)
from discovery.base.traffic import health
from discovery.cluster.catalog import check_definition, check_rules, instance_plan, ownership, takeover
from discovery.cluster.catalog.check_definition import require_own_targets, targets_are_limited
from discovery.cluster.catalog.fields import reject
from discovery.cluster.catalog.plan import lease_key, needs_lease
from discovery.cluster.catalog.planner import CatalogPlan
from discovery.cluster.lease.ids import new_lease_id

_TARGET_FIELDS: Final = ("http", "tcp", "grpc", "aliasnode", "aliasservice")

# Registration


def put_check(catalog: CatalogPlan, check: CheckRecord, *, keep_status: bool = True) -> None:
    """Register a check. It replaces any check with the same ID on its node.

    Args:
        keep_status: an existing check keeps its status and output. Agent clients repeat the initial status in
            every registration, whereas catalog clients send the current one.
    """
    if keep_status and catalog.plan.has_inherited and catalog.planned.check_at(key_of(check)) is None:
        check = takeover.recall(catalog.plan, check)
    define_check(catalog, check, keep_status=keep_status)


def define_check(catalog: CatalogPlan, check: CheckRecord, *, keep_status: bool) -> None:
    """Register a check like :func:`put_check`, without a status that a takeover has stored for it."""
    catalog.authorize_check(check)
    authorize_target(catalog, check)
    if check.kind == "alias":  # reading the store costs a barrier
        check_rules.authorize_alias(catalog.plan.store, catalog.access, check)
    _displace(catalog, check)
    old = catalog.planned.check_at(key_of(check))
    if old is not None and old.origin != check.origin:
        ownership.release(catalog.plan, "check", old)
    _claim_check(catalog, check)
    redefined = old is None or _definition(old) != _definition(check)
    if check.kind != MAINTENANCE:
        catalog.changes_definitions |= redefined
    elif not catalog.store_outputs:
        check = replace(check, notes="")
    if old is not None and keep_status and (check.kind != "script" or check.agent) and not _has_moved(old, check):
        # A client that registers again may have restarted, and needs time to pass. A service file shows no restart.
        restarts = old.status == "critical" and check.deregister_after_ms > 0 and not check.file_agent
        current = catalog.planned.current(replace(old, output=_output(catalog, old)) if redefined or restarts else old)
        check = replace(check, status=current.status, output=current.output, restarts=old.restarts + int(restarts))
    elif old is not None and not catalog.store_outputs:
        check = replace(check, output="")
    write_check(catalog, leased(catalog, check, old))
    _enforce(catalog, check)


def authorize_target(catalog: CatalogPlan, check: CheckRecord) -> None:
    """Require permission for the address that an agent would probe."""
    if not (check.agent and targets_are_limited(catalog.plan.key, catalog.access)):
        return
    location, active = (check.label, check.instance), check_definition.runnable(check)
    if not check.label:
        node = catalog.node(check.node)
        addresses: tuple[str, ...] = (instance_plan.node_address(node),) if node else ()
    elif (spec := catalog.instances.specs.get(location)) is not None:
        addresses = spec.addresses
    else:
        addresses = stored.spec.addresses if (stored := catalog.plan.instance(*location)) else ()
    require_own_targets([active.check.target] if active else [], addresses)


def _has_moved(old: CheckRecord, new: CheckRecord) -> bool:
    """Return whether a check now probes another target, about which the stored result says nothing."""
    are_active = old.kind in ACTIVE_KINDS and new.kind in ACTIVE_KINDS
    return are_active and any(old.definition.get(key) != new.definition.get(key) for key in _TARGET_FIELDS)


def _displace(catalog: CatalogPlan, check: CheckRecord) -> None:
    """Remove the check of another service or of the node that has this check's ID."""
    displaced = catalog.planned.check(check.node, check.id)
    if displaced is not None:
        _reject_liveness(displaced)
        if key_of(displaced) != key_of(check):
            remove_check(catalog, displaced)


def _reject_liveness(check: CheckRecord) -> None:
    if check.kind == LIVENESS:
        reject(f'Check "{check.id}" shows whether agent {check.node} is alive and cannot be changed: use another ID')


def _claim_check(catalog: CatalogPlan, check: CheckRecord) -> None:
    if check.kind != MAINTENANCE and ownership.has_owner(check):
        record = catalog.planned.service_at(check.label, check.instance) if check.label else None
        private = record is None or catalog.has_default_id(record)
        ownership.claim(
            catalog.planned,
            "check",
            check.id,
            Owner(check.node, check.origin, check.locality != "remote", private=private),
        )


def move_check(catalog: CatalogPlan, check: CheckRecord, record: ServiceRecord) -> None:
    """Move a check to the node of its service. It keeps its key, status and lease."""
    ownership.release(catalog.plan, "check", check)
    catalog.plan.delete(_id_key(check))
    indexed = record.node != catalog_names.CLUSTER_NODE and check.kind != MAINTENANCE
    moved = replace(check, node=record.node, origin=record.origin if indexed else "", output=_output(catalog, check))
    if check.kind not in ACTIVE_KINDS:  # the locality of an active check decides which targets it may probe
        moved = replace(moved, locality="host" if record.local else "remote")
    _displace(catalog, moved)
    _claim_check(catalog, moved)
    write_check(catalog, catalog.planned.current(moved))


# Results


def report(catalog: CatalogPlan, check: CheckRecord, status: Status, output: str) -> None:
    """Set the status of a TTL check and restart its TTL. A new output alone wakes no blocking query."""
    catalog.authorize_check(check)
    _reject_liveness(check)
    if check.kind != "ttl":
        reject(f'CheckID "{check.id}" does not have associated TTL')
    _write_result(catalog, check, leased(catalog, replace(check, status=status), check), output)


def replay(catalog: CatalogPlan, check: CheckRecord, status: Status, output: str) -> None:
    """Record a report that an agent accepted for a TTL check.

    It always gives the check a new revision, so that no earlier report can take effect after it.
    """
    updated = replace(check, status=status, output=output if catalog.store_outputs else "")
    catalog.plan.delete(key_of(check))
    write_check(catalog, leased(catalog, updated, check))


def record_result(catalog: CatalogPlan, check: CheckRecord, status: Status, output: str) -> bool:
    """Record the result of an active check. A new output alone wakes no blocking query.

    Returns:
        False if the check was removed, or its definition or agent has changed. Nothing is recorded then.
    """
    stored = catalog.planned.check_at(key_of(check))
    if stored is None or stored.kind not in (*ACTIVE_KINDS, "script") or _definition(stored) != _definition(check):
        return False
    _write_result(catalog, stored, replace(stored, status=status), output)
    if stored.label:
        catalog.instances.affected.add((stored.label, stored.instance))
    return True


def _write_result(catalog: CatalogPlan, check: CheckRecord, updated: CheckRecord, output: str) -> None:
    if updated != check:
        write_check(catalog, replace(updated, output=output if catalog.store_outputs else ""))
        return
    _enforce(catalog, check)
    if catalog.store_outputs and _output(catalog, check) != output:
        catalog.plan.put(catalog_names.output_key(key_of(check)), output.encode())


def _output(catalog: CatalogPlan, check: CheckRecord) -> str:
    """Return the latest output of a stored check."""
    key = key_of(check)
    return (check_at(key, catalog.plan.key(key), catalog.plan.store.key(catalog_names.output_key(key))) or check).output


def expire(catalog: CatalogPlan, key: str) -> None:
    """Mark the check at ``key`` critical if its lease has expired."""
    check = catalog.planned.check_at(key)
    if check is not None and (current := catalog.planned.current(check)) != check:
        write_check(catalog, current)


def unchanged(catalog: CatalogPlan, check: CheckRecord) -> bool:
    """Return whether a check still has the revision at which it was read."""
    record = catalog.plan.key(key_of(check))
    return record is not None and record.mod_revision == check.modify


def hidden_failure(catalog: CatalogPlan, label: str, instance: str) -> str:
    """Return an event detail if a check of the instance is critical, but its status does not show that.

    Consul's maintenance mode replaces even the own status, so no event reports a failure during it.
    """
    stored = catalog.plan.instance(label, instance)
    if stored is None or not health.hold_of(stored.spec.status):
        return ""
    checks = (catalog.planned.current(check) for check in catalog.planned.checks_of(label, instance))
    is_failing = any(check.status == "critical" and check.kind != MAINTENANCE for check in checks)
    return health.WAS_FAILING if is_failing else ""


def _enforce(catalog: CatalogPlan, check: CheckRecord) -> None:
    """Apply a critical check even if it is unchanged: an interrupted request may have left its instances ready."""
    location = (check.label, check.instance)
    if check.status != "critical" or location in catalog.instances.affected:
        return
    instance = catalog.plan.store.instance(catalog_names.NAMESPACE, *location)
    if not check.label or (instance and instance.spec.status == "ready"):
        catalog.instances.affected.add(location)


# Removal


def remove_check(catalog: CatalogPlan, check: CheckRecord) -> None:
    """Remove a check if it exists."""
    catalog.authorize_check(check)
    _reject_liveness(check)
    drop_check(catalog, check)


def drop_check(catalog: CatalogPlan, check: CheckRecord) -> None:
    """Remove a check if it exists, and derive the status of its instances again. This needs no permission."""
    if catalog.plan.key(key_of(check)) is not None:
        delete_check(catalog, check)
    catalog.instances.affected.add((check.label, check.instance))


def delete_check(catalog: CatalogPlan, check: CheckRecord) -> None:
    """Delete the keys of a check, and leave the status of its instances to the caller."""
    for key in (key_of(check), _id_key(check), lease_key(check), catalog_names.output_key(key_of(check))):
        catalog.plan.delete(key)
    ownership.release(catalog.plan, "check", check)


def delete_checks(catalog: CatalogPlan, label: str, instance: str) -> bool:
    """Delete the checks of an instance or a node. Return whether all deletions fit into the plan."""
    for check in catalog.planned.checks_of(label, instance):
        if catalog.plan.full:
            return False
        delete_check(catalog, check)
    return True


# Stored form


def leased(catalog: CatalogPlan, check: CheckRecord, old: CheckRecord | None) -> CheckRecord:
    """Return the check with the lease it needs, and plan that lease's renewal or grant."""
    if not needs_lease(check):
        return replace(check, lease=0)
    if old is not None and old.ttl_ms == check.ttl_ms and needs_lease(old) and catalog.planned.current(old).lease:
        catalog.renewals.add(old.lease)
        return replace(check, lease=old.lease)
    lease = new_lease_id()
    catalog.plan.grant(lease, check.ttl_ms)
    return replace(check, lease=lease)


def write_check(catalog: CatalogPlan, check: CheckRecord) -> None:
    """Store a check with its ID and lease keys. This needs no permission."""
    key = key_of(check)
    if check.lease:
        catalog.plan.ensure(lease_key(check), b"", check.lease)
    if catalog.plan.ensure(key, encoded(check)):
        catalog.instances.affected.add((check.label, check.instance))
        catalog.plan.delete(catalog_names.output_key(key))
        if not check.lease:
            catalog.plan.delete(lease_key(check))
    catalog.plan.ensure(_id_key(check), key.encode())


def _id_key(check: CheckRecord) -> str:
    return core_keys.key(catalog_names.CHECK_IDS, check.node, check.id)


def _definition(check: CheckRecord) -> bytes:
    return encoded(replace(check, status="critical", output="", lease=0, restarts=0))


def encoded(check: CheckRecord) -> bytes:
    """Return a check as it is stored."""
    return encode(replace(check, create=1, modify=1))
