"""Commands of the catalogue: register, deregister, status, and the settings of a service."""

from __future__ import annotations

import msgspec

from discovery import limits
from discovery.command import DeleteService, Deregister, Failure, Guarded, Register, Result, SetService, SetStatus
from discovery.core import feature_levels, validation
from discovery.errors import FieldError
from discovery.model import OWN_SERVICE, Instance, InstanceRecord, ServiceRecord, Status, lease_text
from discovery.store.apply.context import ApplyContext, check_revision, invalid, limit_reached, unknown_lease
from discovery.store.apply.quotas import Growth, fits_any_registration
from discovery.store.tables.catalog import ServiceState
from discovery.store.tables.drains import Drain


def register(work: ApplyContext, command: Register) -> Result:
    """Put an instance and settle its lease (CONTRACT section 2, Instances)."""
    given = command.instance
    state = work.tables.catalog.find(given.namespace, given.service)
    record = None if state is None else state.instances.get(given.id)
    spec, errors = _resolve_spec(work, command, state, record)
    if errors:
        return invalid(errors)
    refusal = _registration_refusal(work, command, state, record)
    if refusal is not None:
        return refusal
    lease = _resolve_lease(work, command, state, record)
    if isinstance(lease, Failure):
        return lease
    drain = work.tables.drains.after_registration(command, work.time_ms) if lease[0] else None
    if drain is not None:
        spec = _with_status(spec, drain.status)
    if record is not None and _is_unchanged(work, record, spec, lease):
        result = _renew(work, record, lease)
    elif refusal := _quota_refusal(work, record, spec, lease[0]):
        return refusal
    else:
        result = _replace(work, record, spec, lease, _event_detail(command, record, drain))
    if drain is None:
        work.tables.drains.discard((given.namespace, given.service, given.id))
    else:
        work.tables.drains.put(drain)
    return result


def _event_detail(command: Register, old: InstanceRecord | None, drain: Drain | None) -> str:
    if old is None:
        return f"status {drain.status}, set by an operator before the lease was lost" if drain else ""
    return "" if old.lease in (0, command.holder, command.join) else "replaced by another holder"


def permanent_refusal(work: ApplyContext, command: Register) -> Failure | None:
    """Return the reason why :func:`register` would refuse an instance without a lease. Changes nothing."""
    given = command.instance
    state = work.tables.catalog.find(given.namespace, given.service)
    record = None if state is None else state.instances.get(given.id)
    _, errors = _resolve_spec(work, command, state, record)
    return invalid(errors) if errors else _registration_refusal(work, command, state, record)


def put_permanent(work: ApplyContext, command: Register) -> None:
    """Put an instance that passed :func:`permanent_refusal`."""
    given = command.instance
    state = work.tables.catalog.find(given.namespace, given.service)
    record = None if state is None else state.instances.get(given.id)
    spec, _ = _resolve_spec(work, command, state, record)
    work.tables.drains.discard((given.namespace, given.service, given.id))
    if record is None or record.lease or record.spec != spec:
        _replace(work, record, spec, (0, 0, False), "replaced by another holder" if record and record.lease else "")


def _quota_refusal(work: ApplyContext, old: InstanceRecord | None, spec: Instance, lease_id: int) -> Failure | None:
    if fits_any_registration(work.tables) or work.is_own_registration(spec):
        return None
    leases = work.tables.leases
    growth = Growth(work)
    growth.put_instance(spec)
    if lease_id and lease_id not in leases.records:
        replaces_lease = (
            old is not None and old.lease and leases.records[old.lease].implicit and leases.count(old.lease) == 1
        )
        growth.add_leases(0 if replaces_lease else 1)
    return growth.refusal()


def _resolve_spec(
    work: ApplyContext, command: Register, state: ServiceState | None, record: InstanceRecord | None
) -> tuple[Instance, list[FieldError]]:
    """The instance as it would be kept, and the rules it breaks."""
    given = command.instance
    errors = validation.identity(given)
    if command.if_revision is not None:
        errors += validation.revision(command.if_revision)
    if command.ttl_ms is not None:
        errors += validation.ttl(command.ttl_ms)
        if command.join:
            errors.append(FieldError("lease", "must not be given together with ttl"))
    namespace, service = (given.namespace, given.service) if state is None else (state.namespace, state.name)
    spec = work.tables.interner.instance(given, namespace, service, errors)
    if record is not None and not command.status_given and record.spec.status != spec.status:
        spec = _with_status(spec, record.spec.status)
    if record is not None and spec.checks and record.spec.checks and spec.checks.items == record.spec.checks.items:
        # Through whichever node the same comes again: who runs the checks does not change by that.
        spec = msgspec.structs.replace(spec, checks=record.spec.checks)
    return spec, errors


def _with_status(spec: Instance, status: Status) -> Instance:
    return msgspec.structs.replace(spec, status=status)


def _registration_refusal(
    work: ApplyContext, command: Register, state: ServiceState | None, record: InstanceRecord | None
) -> Failure | None:
    if command.if_revision is not None:
        refusal = check_revision(command.if_revision, record.mod_revision if record else 0)
        if refusal is not None:
            return refusal
    if state is not None and state.record is not None and state.record.spec.type == "external":
        text = f"service {state.name} is external and has no instances: change its type first"
        return Failure("conflict", text, "type", "must not be external")
    if work.level >= feature_levels.QUOTAS:
        return None
    catalog = work.tables.catalog
    if record is None and catalog.instances >= limits.INSTANCES_MAX:
        return limit_reached("instances", limits.INSTANCES_MAX)
    if state is None and catalog.services >= limits.SERVICES_MAX:
        return limit_reached("services", limits.SERVICES_MAX)
    return None


def _resolve_lease(
    work: ApplyContext, command: Register, state: ServiceState | None, record: InstanceRecord | None
) -> tuple[int, int, bool] | Failure:
    """The lease that the instance will hang on: (id or 0, TTL in ms, own)."""
    if command.join:
        return _join_lease(work, command)
    ttl_ms = command.ttl_ms
    if not command.ttl_given:
        settings = None if state is None else state.record
        ttl_ms = (settings and settings.spec.default_ttl_ms) or limits.LEASE_TTL_MS_DEFAULT
    if ttl_ms is None:
        return 0, 0, False
    leases = work.tables.leases.records
    if record is not None and record.lease and record.lease == command.holder and leases[record.lease].implicit:
        return record.lease, ttl_ms, True
    if errors := validation.lease_id(command.new_lease, "new_lease"):
        return invalid(errors)
    if command.new_lease in leases:
        return lease_exists(command.new_lease)
    if work.level < feature_levels.QUOTAS and len(leases) >= limits.LEASES_MAX:
        return limit_reached("leases", limits.LEASES_MAX)
    return command.new_lease, ttl_ms, True


def _join_lease(work: ApplyContext, command: Register) -> tuple[int, int, bool] | Failure:
    held = work.tables.leases.records.get(command.join)
    if held is None:
        return unknown_lease(command.join)
    return check_attachment_limit(work, command.join, [command.instance]) or (command.join, held.ttl_ms, held.implicit)


def check_attachment_limit(work: ApplyContext, lease_id: int, things: list[Instance] | list[str]) -> Failure | None:
    """The refusal when a lease cannot carry ``things`` (each named once) beside what hangs on it already."""
    leases = work.tables.leases
    count = leases.count(lease_id)
    most = limits.LEASE_ATTACHMENTS_MAX
    if count + len(things) <= most or count + sum(not leases.is_attached(lease_id, thing) for thing in things) <= most:
        return None
    text = f"lease {lease_text(lease_id)} would carry more than {most} instances and keys: use another lease"
    return Failure("conflict", text, "lease", f"must carry at most {most} things")


def lease_exists(lease_id: int) -> Failure:
    """The refusal of an id for a new lease that another lease has."""
    text = f"lease {lease_text(lease_id)} exists already: repeat the request with another id"
    return Failure("conflict", text, "lease", "must be new")


def _is_unchanged(work: ApplyContext, record: InstanceRecord, spec: Instance, lease: tuple[int, int, bool]) -> bool:
    lease_id, ttl_ms, _ = lease
    if record.lease != lease_id or record.spec != spec:
        return False
    return not lease_id or work.tables.leases.records[lease_id].ttl_ms == ttl_ms


def _renew(work: ApplyContext, record: InstanceRecord, lease: tuple[int, int, bool]) -> Result:
    """The same body from the same holder: the lease starts anew, nothing else moves."""
    lease_id, ttl_ms, own = lease
    if lease_id:
        work.start_lease(lease_id, ttl_ms, implicit=own)
        spec = record.spec  # releasing a brake may have changed the record's revision
        record = work.tables.catalog.instance(spec.namespace, spec.service, spec.id) or record
    return work.written(dns=record.mod_revision, instance=record, lease=work.brief_lease(lease_id))


def _replace(
    work: ApplyContext, old: InstanceRecord | None, spec: Instance, lease: tuple[int, int, bool], detail: str
) -> Result:
    lease_id, ttl_ms, own = lease
    revision = work.revision
    if old is None:
        record = InstanceRecord(spec, lease_id, revision, revision, 1)
        work.put_instance(record, "registered", detail)
    else:
        record = InstanceRecord(spec, lease_id, old.create_revision, revision, old.version + 1)
        work.put_instance(record, "updated", detail)
        if old.lease and old.lease != lease_id:
            work.detach(old.lease, spec)
    if lease_id:
        work.start_lease(lease_id, ttl_ms, implicit=own)
        work.attach(lease_id, spec)
    return work.written(created=old is None, instance=record, lease=work.brief_lease(lease_id))


def check_holder(record: InstanceRecord, holder: int) -> Failure | None:
    """The refusal when a caller names a holder that is not (or no longer) the instance's."""
    if not holder or record.lease == holder:
        return None
    text = (
        f"instance {record.spec.id} is held by another lease than {lease_text(holder)}: "
        "register it again to take it over"
    )
    return Failure("holder_conflict", text, "lease", "must be the lease that holds the instance")


def deregister(work: ApplyContext, command: Deregister) -> Result:
    """Remove an instance; gone already is no error."""
    names = (command.namespace, command.service, command.id)
    if errors := validation.names(*names) + validation.revision(command.if_revision):
        return invalid(errors)
    record = work.tables.catalog.instance(*names)
    refusal = check_revision(command.if_revision, record.mod_revision if record else 0)
    if refusal is None and record is not None:
        refusal = check_holder(record, command.holder)
    if refusal is not None:
        return refusal
    if record is None:
        work.tables.drains.discard(names)
        return work.written(dns=work.tables.catalog.index(work.tables.log.floor, *names))
    work.remove_instance(record, command.reason, None, command.detail)
    if record.lease:
        work.detach(record.lease, record.spec)
    return work.written(deleted=1)


def guarded(work: ApplyContext, command: Guarded) -> Result:
    """Register or deregister, if nothing that this was decided by has changed since."""
    if any(_last_change(work, place) > command.revision for place in command.places):
        text = f"what this was decided by has changed since revision {command.revision}: read it again and decide anew"
        return Failure("precondition_failed", text)
    inner = command.command
    return register(work, inner) if isinstance(inner, Register) else deregister(work, inner)


def _last_change(work: ApplyContext, place: tuple[str, str, str]) -> int:
    """Revision of the last change at a place; at least the last of which nobody knows any more what it changed.

    What an instance means depends on the settings of its service too.
    """
    catalog, forgotten = work.tables.catalog, max(work.tables.log.floor, work.tables.base)
    names = [name for name in place if name]
    state = catalog.find(*place[:2]) if place[2] else None
    settings = 0 if state is None or state.record is None else state.record.mod_revision
    return max(forgotten, settings, catalog.index(forgotten, *names) if names else catalog.changed)


def set_status(work: ApplyContext, command: SetStatus) -> Result:
    """Change the status of an instance; its lease stays as it is."""
    names = (command.namespace, command.service, command.id)
    if errors := validation.names(*names):
        return invalid(errors)
    record = work.tables.catalog.instance(*names)
    if record is None:
        text = f"no instance {command.id} of {command.service}: register it first"
        return Failure("not_found", text, "id", "must exist")
    refusal = check_holder(record, command.holder)
    if refusal is not None:
        return refusal
    before = record.spec.status
    # The nodes' own instances are exempt: a restore replaces them.
    retains = record.lease and work.level >= feature_levels.RETENTION and names[:2] != OWN_SERVICE
    status = work.tables.drains.on_status(command, work.owner) if retains else command.status
    if before != status:
        spec = _with_status(record.spec, status)
        record = InstanceRecord(spec, record.lease, record.create_revision, work.revision, record.version + 1)
        work.put_instance(record, "updated", f"status {before} -> {status}")
        if record.lease:
            work.attach(record.lease, spec)  # a lease names its instance by the specification: let the old one go
    return work.written(dns=record.mod_revision, instance=record, lease=work.brief_lease(record.lease))


def set_service(work: ApplyContext, command: SetService) -> Result:
    """Put the settings of a service."""
    spec = command.service
    if errors := validation.service(spec) + validation.revision(command.if_revision):
        return invalid(errors)
    catalog = work.tables.catalog
    state = catalog.find(spec.namespace, spec.name)
    old = None if state is None else state.record
    refusal = check_revision(command.if_revision, old.mod_revision if old else 0)
    if refusal is not None:
        return refusal
    if state is not None and state.instances and spec.type == "external":
        text = f"service {spec.name} has {len(state.instances)} instances: deregister them before it becomes external"
        return Failure("conflict", text, "type", "must not be external while instances live")
    if state is None and catalog.services >= limits.SERVICES_MAX:
        return limit_reached("services", limits.SERVICES_MAX)
    if old is not None and old.spec == spec:
        return work.written(dns=old.mod_revision, service=old)
    growth = Growth(work)
    growth.put_service(spec)
    if refusal := growth.refusal():
        return refusal
    created, version = (work.revision, 1) if old is None else (old.create_revision, old.version + 1)
    record = ServiceRecord(spec, created, work.revision, version)
    work.put_service(record)
    return work.written(created=old is None, service=record)


def delete_service(work: ApplyContext, command: DeleteService) -> Result:
    """Remove the settings of a service; refused while instances live, no error when there is nothing."""
    if errors := validation.names(command.namespace, command.service):
        return invalid(errors)
    catalog = work.tables.catalog
    state = catalog.find(command.namespace, command.service)
    if state is None:
        return work.written(dns=catalog.index(work.tables.log.floor, command.namespace, command.service))
    if state.instances:
        text = f"service {command.service} has {len(state.instances)} instances: deregister them first"
        return Failure("conflict", text, "service", "must have no instances")
    work.remove_service(command.namespace, command.service)
    return work.written(deleted=1)
