"""Catalog commands: register, deregister, set status, relocate, and service settings.

An *implicit* lease was created by a registration and ends with its last instance. Which process may change an instance
is in :mod:`.holders`, and what operators want for it is in :mod:`.intents`.
Below feature level 14, the handlers in :mod:`.drains` replace those for instances.

Failure texts are replicated state and must not change; :mod:`discovery.cluster.store.failure_text` rewords them for
users.
"""

from typing import Final

import msgspec

from discovery.base import feature_levels, limits, service_settings
from discovery.base.command import (
    DeleteService,
    Deregister,
    Dismiss,
    Failure,
    Guarded,
    Register,
    Relocate,
    Relocation,
    Result,
    SetService,
    SetStatus,
)
from discovery.base.errors import FieldError
from discovery.base.holders import is_restart, starts_afresh
from discovery.base.model import Instance, InstanceRecord, Registrant, Service, ServiceRecord, lease_text
from discovery.base.traffic import checked, marks, placement, removals
from discovery.base.traffic.holds import NO_INTENT, Intent, own
from discovery.base.validation import instance_rules, name_rules, number_rules, service_rules
from discovery.cluster.store.apply import holders, holds, intents
from discovery.cluster.store.apply.context import ApplyContext, check_revision, invalid, limit_reached, unknown_lease
from discovery.cluster.store.apply.quotas import Growth, fits_any_registration
from discovery.cluster.store.tables.catalog import ServiceState
from discovery.cluster.store.tables.departures import INVOLUNTARY


class LeaseChoice(msgspec.Struct, frozen=True, gc=False):
    """The lease that an instance will be attached to. It may not exist yet."""

    id: int
    ttl_ms: int
    implicit: bool


NO_LEASE: Final = LeaseChoice(0, 0, implicit=False)


def register(ctx: ApplyContext, command: Register) -> Result:
    """Create or replace an instance, and grant, join or renew its lease."""
    requested = command.instance
    state = ctx.tables.catalog.find(requested.namespace, requested.service)
    record = None if state is None else state.instances.get(requested.id)
    spec, errors = resolve_spec(ctx, command, state, record)
    if errors:
        return invalid(errors)
    refusal = registration_refusal(ctx, command, state, record)
    if refusal is not None:
        return refusal
    sender = holders.sender_of(ctx, command)
    if record is not None and sender is not None and ctx.tables.holders(record).refuses(command, sender, ctx.wall_ms):
        return holders.replaced(record)
    lease = resolve_lease(ctx, command, state, record)
    if isinstance(lease, Failure):
        return lease

    # What operators and hosts have said about the instance can outlast a registration.
    replaces_status = record is not None and command.status_given
    if record is not None and not (record.lease or lease.id) and ctx.level >= feature_levels.CHECKED_FIRST:
        replaces_status = False  # without a lease, nothing tells a new process from a repeated request
    spec, intent = _with_holds(ctx, spec, command, record, replaces_status=replaces_status)
    if record is not None and record.spec.marks:
        spec = _with_marks(command, spec, record, lease.id)

    if record is not None and is_unchanged(ctx, record, spec, lease):
        record = holders.confirm(ctx, record, holders.take_over(ctx, record, command, sender))
        result = renew(ctx, ctx.put_marks(record, spec), lease)
    else:
        if refusal := quota_refusal(ctx, record, spec, lease.id):
            return refusal
        if ctx.tables.losses.instances:
            ctx.tables.losses.on_return(spec, command.holder)
        detail = event_detail(command, record, spec)
        has_new_lease = record is None or record.lease != lease.id
        is_new_process = ctx.tables.base > 0 and has_new_lease and not command.holder
        registrant = holders.take_over(ctx, record, command, sender)
        result = put_instance(ctx, record, spec, lease, detail, registrant, is_new_process=is_new_process)

    # The intent is saved last, because a refused command must change nothing.
    if intent is not NO_INTENT:
        _save_intent(ctx, spec, intent)
    return result


def _with_holds(
    ctx: ApplyContext, spec: Instance, command: Register, old: InstanceRecord | None, *, replaces_status: bool
) -> tuple[Instance, Intent]:
    """Return a registered instance as it is served, and the intent that is left for it. Changes nothing."""
    intent = intents.find(ctx.tables, (spec.namespace, spec.service, spec.id))
    has_active_host = (spec.namespace, spec.service) in ctx.tables.catalog.active_hosts
    if intent is NO_INTENT and not ctx.tables.keys.holds.hosts and not has_active_host:
        return spec, intent
    intent = intent.at(ctx.time_ms)
    has_restarted = replaces_status
    if sender := holders.sender_of(ctx, command):
        has_restarted = is_restart(old, command, sender, replaces_status=replaces_status)
    intent = intents.after_registration(intent, spec, names_lease=bool(command.holder), has_restarted=has_restarted)
    return ctx.tables.serve(spec, intent), intent


def _with_marks(command: Register, spec: Instance, old: InstanceRecord, lease_id: int) -> Instance:
    """Return a registered instance with the marks that it keeps. Only a copy of a stored instance arrives with any."""
    if old.lease != lease_id:
        return spec
    return marks.after_registration(spec, old.spec, is_rewrite=command.instance.is_suspect)


def _save_intent(ctx: ApplyContext, spec: Instance, intent: Intent) -> None:
    if spec.is_mirrored:
        ctx.retain_holds(spec)
    else:
        intents.save(ctx, intents.names_of(spec), intent, "a new process has registered")


def event_detail(command: Register, old: InstanceRecord | None, spec: Instance) -> str:
    if old is not None:
        has_other_holder = old.lease not in (0, command.holder, command.join)
        return "replaced by another holder" if has_other_holder else ""
    if spec.is_inactive:
        return "inactive, because another host is active"
    if spec.declared and spec.declared.status != spec.status:
        return f"status {spec.status}, set by an operator"
    return ""


def permanent_refusal(ctx: ApplyContext, command: Register) -> Failure | None:
    """Return the reason why :func:`register` would refuse an instance without a lease. Changes nothing."""
    requested = command.instance
    state = ctx.tables.catalog.find(requested.namespace, requested.service)
    record = None if state is None else state.instances.get(requested.id)
    _, errors = resolve_spec(ctx, command, state, record)
    if errors:
        return invalid(errors)
    return registration_refusal(ctx, command, state, record)


def put_permanent(ctx: ApplyContext, command: Register) -> None:
    """Store an instance that passed :func:`permanent_refusal`."""
    requested = command.instance
    state = ctx.tables.catalog.find(requested.namespace, requested.service)
    record = None if state is None else state.instances.get(requested.id)
    spec, _ = resolve_spec(ctx, command, state, record)

    # In a batch, the status is that of the checks.
    spec, intent = _with_holds(ctx, spec, command, record, replaces_status=False)
    if intent is not NO_INTENT:
        _save_intent(ctx, spec, intent)
    if record is not None and record.spec.marks:
        spec = _with_marks(command, spec, record, lease_id=0)

    registrant = holders.take_over(ctx, record, command, holders.sender_of(ctx, command))
    if record is not None and is_unchanged(ctx, record, spec, NO_LEASE):
        ctx.put_marks(holders.confirm(ctx, record, registrant), spec)
    else:
        detail = "replaced by another holder" if record and record.lease else ""
        put_instance(ctx, record, spec, NO_LEASE, detail, registrant)


def quota_refusal(ctx: ApplyContext, old: InstanceRecord | None, spec: Instance, lease_id: int) -> Failure | None:
    if fits_any_registration(ctx.tables) or ctx.is_own_registration(spec):
        return None
    leases = ctx.tables.leases
    growth = Growth(ctx)
    growth.put_instance(spec)
    if lease_id and lease_id not in leases.records:
        replaces_lease = (
            old is not None and old.lease and leases.records[old.lease].implicit and leases.count(old.lease) == 1
        )
        growth.add_leases(0 if replaces_lease else 1)
    return growth.refusal()


def resolve_spec(
    ctx: ApplyContext, command: Register, state: ServiceState | None, record: InstanceRecord | None
) -> tuple[Instance, list[FieldError]]:
    """Return the instance as it would be stored, and its validation errors."""
    requested = command.instance
    if requested.declared and ctx.level >= feature_levels.HOLDS:  # it repeats a stored instance
        requested = msgspec.structs.replace(requested, declared=None) if requested.mirror else own(requested)
    errors = instance_rules.identity(requested, ctx.level)
    if command.if_revision is not None:
        errors += number_rules.revision(command.if_revision)
    if command.ttl_ms is not None:
        errors += number_rules.ttl(command.ttl_ms)
        if command.join:
            errors.append(FieldError("lease", "must not be given together with ttl"))

    if state is None:
        namespace = requested.namespace
        service = requested.service
    else:  # equal strings, but shared by all instances of the service
        namespace = state.namespace
        service = state.name
    spec = ctx.tables.interner.instance(requested, namespace, service, errors, ctx.level)
    if record is not None:
        spec = _inherit(ctx, command, spec, record)
    if ctx.level >= feature_levels.CHECKED_FIRST and not errors and spec.checks:
        old = None if record is None else ctx.own(record.spec)
        is_return = record is None and command.holder != 0  # its checks may have removed it
        spec = checked.after_registration(spec, old, asks_for_status=command.status_given and not is_return)
    return spec, errors


def _inherit(ctx: ApplyContext, command: Register, spec: Instance, record: InstanceRecord) -> Instance:
    """Return a registered instance with what it keeps of the one that it replaces."""
    if not command.status_given and not starts_afresh(record, command, holders.sender_of(ctx, command)):
        is_takeover = record.spec.mirror is not None and spec.mirror is None  # the source's status no longer applies
        stored = ctx.own(record.spec)
        if stored.status != spec.status and not is_takeover:
            # A successor only inherits the status, so an operator can release it.
            is_reported = stored.status_is_reported and record.lease in (command.holder, command.join)
            spec = msgspec.structs.replace(spec, status=stored.status, status_is_reported=is_reported)
    if spec.inherits_host:
        same_client = record.lease != 0 and record.lease in (command.holder, command.join)
        spec = placement.keep(spec, record.spec, same_client=same_client)
    if spec.checks and record.spec.checks and spec.checks.items == record.spec.checks.items:
        # Registering the same checks keeps their result. It changes which agent runs them only if they probe
        # the agent's own host.
        old, new = record.spec.checks, spec.checks
        probes_own_host = old.loopback or old.local or new.loopback or new.local
        checks = new if probes_own_host else old
        spec = msgspec.structs.replace(spec, checks=checks, warning=record.spec.warning)
    return spec


def registration_refusal(
    ctx: ApplyContext, command: Register, state: ServiceState | None, record: InstanceRecord | None
) -> Failure | None:
    if command.if_revision is not None:
        refusal = check_revision(command.if_revision, record.mod_revision if record else 0)
        if refusal is not None:
            return refusal
    if state is not None and state.record is not None and state.record.spec.type == "external":
        text = f"service {state.name} is external and has no instances: change its type first"
        return Failure("conflict", text, "type", "must not be external")
    return _agent_refusal(ctx, command.instance) if command.instance.local else None


def _agent_refusal(ctx: ApplyContext, spec: Instance) -> Failure | None:
    """Bound the number of instances that change when one agent's lease expires."""
    names = ctx.tables.catalog.local.get(spec.node, ())
    limit = limits.AGENT_INSTANCES_MAX
    if len(names) < limit or (spec.namespace, spec.service, spec.id) in names:
        return None
    text = f"agent {spec.node} already has {limit} local services: deregister some first"
    return Failure("conflict", text, "node", f"must have at most {limit} local services")


def resolve_lease(
    ctx: ApplyContext, command: Register, state: ServiceState | None, record: InstanceRecord | None
) -> LeaseChoice | Failure:
    """Choose the lease of a registration: the one that it joins, none, its holder's, or a new one."""
    if command.join:
        return _join_lease(ctx, command)
    ttl_ms = command.ttl_ms
    if not command.ttl_given:
        settings = None if state is None else state.record
        service_ttl_ms = None if settings is None else settings.spec.default_ttl_ms
        ttl_ms = service_ttl_ms or limits.LEASE_TTL_MS_DEFAULT
    if ttl_ms is None:
        return NO_LEASE

    leases = ctx.tables.leases.records
    is_holder = record is not None and record.lease != 0 and record.lease == command.holder
    if is_holder and leases[command.holder].implicit:
        return LeaseChoice(command.holder, ttl_ms, implicit=True)

    if errors := number_rules.lease_id(command.new_lease, "new_lease"):
        return invalid(errors)
    if command.new_lease in leases:
        return lease_exists(command.new_lease)
    return LeaseChoice(command.new_lease, ttl_ms, implicit=True)


def _join_lease(ctx: ApplyContext, command: Register) -> LeaseChoice | Failure:
    lease = ctx.tables.leases.records.get(command.join)
    if lease is None:
        return unknown_lease(command.join)
    if refusal := check_attachment_limit(ctx, command.join, [command.instance]):
        return refusal
    return LeaseChoice(command.join, lease.ttl_ms, lease.implicit)


def check_attachment_limit(ctx: ApplyContext, lease_id: int, items: list[Instance] | list[str]) -> Failure | None:
    """Return a failure if attaching the distinct ``items`` would exceed the lease's attachment limit."""
    leases = ctx.tables.leases
    count = leases.count(lease_id)
    limit = limits.LEASE_ATTACHMENTS_MAX
    if count + len(items) <= limit:
        return None
    added = [item for item in items if not leases.is_attached(lease_id, item)]
    if count + len(added) <= limit:
        return None
    text = f"lease {lease_text(lease_id)} would carry more than {limit} instances and keys: use another lease"
    return Failure("conflict", text, "lease", f"must carry at most {limit} things")


def lease_exists(lease_id: int) -> Failure:
    """Return the failure for a new lease whose ID is already in use."""
    text = f"lease {lease_text(lease_id)} exists already: repeat the request with another id"
    return Failure("conflict", text, "lease", "must be new")


def is_unchanged(ctx: ApplyContext, record: InstanceRecord, spec: Instance, lease: LeaseChoice) -> bool:
    if record.lease != lease.id or marks.unmarked(record.spec) != marks.unmarked(spec):
        return False
    return not lease.id or ctx.tables.leases.records[lease.id].ttl_ms == lease.ttl_ms


def renew(ctx: ApplyContext, record: InstanceRecord, lease: LeaseChoice) -> Result:
    """Handle an identical registration from the same holder: restart the lease and change nothing else."""
    if lease.id:
        ctx.start_lease(lease.id, lease.ttl_ms, implicit=lease.implicit)
        spec = record.spec  # restarting a lease kept by the eviction brake may change the record's revision
        record = ctx.tables.catalog.instance(spec.namespace, spec.service, spec.id) or record
    return ctx.written(dns=record.mod_revision, instance=record, lease=ctx.brief_lease(lease.id))


def put_instance(
    ctx: ApplyContext,
    old: InstanceRecord | None,
    spec: Instance,
    lease: LeaseChoice,
    detail: str,
    registrant: Registrant | None = None,
    *,
    is_new_process: bool = False,
) -> Result:
    """Store a new or changed instance, and move it to its lease."""
    revision = ctx.revision
    if old is None:
        record = InstanceRecord(spec, lease.id, revision, revision, version=1, registrant=registrant)
        ctx.put_instance(record, "registered", detail, is_new_process=is_new_process)
    else:
        record = InstanceRecord(spec, lease.id, old.create_revision, revision, old.version + 1, registrant=registrant)
        if spec.node != old.spec.node or spec.mirror is not None:  # it moves to another agent, or to a sync
            ctx.record_departure(old.spec, "deregistered")
        ctx.put_instance(record, "updated", detail, is_new_process=is_new_process)
        if old.lease and old.lease != lease.id:
            ctx.detach(old.lease, spec)

    if lease.id:
        ctx.start_lease(lease.id, lease.ttl_ms, implicit=lease.implicit)
        ctx.attach(lease.id, spec)
    return ctx.written(created=old is None, instance=record, lease=ctx.brief_lease(lease.id))


def deregistration_target(ctx: ApplyContext, command: Deregister) -> InstanceRecord | Failure | None:
    """Return the instance to remove, or the reason why the command is refused, or ``None`` if it is missing."""
    names = (command.namespace, command.service, command.id)
    if errors := name_rules.names(*names, ctx.level) + number_rules.revision(command.if_revision):
        return invalid(errors)
    record = ctx.tables.catalog.instance(*names)
    if refusal := check_revision(command.if_revision, record.mod_revision if record else 0):
        return refusal
    if record is None:
        return None
    return holders.refusal(ctx, record, command) or record


def deregister(ctx: ApplyContext, command: Deregister) -> Result:
    """Remove an instance. A missing instance is not an error."""
    record = deregistration_target(ctx, command)
    if isinstance(record, Failure):
        return record
    if record is None:
        return _deregister_missing(ctx, command)

    names_lease = bool(command.holder)
    ctx.remove_instance(record, command.reason, None, command.detail, command.planned, is_by_holder=names_lease)
    intents.on_deregistration(ctx, command, record.spec)
    if record.lease:
        ctx.detach(record.lease, record.spec)
    return ctx.written(deleted=1)


def _deregister_missing(ctx: ApplyContext, command: Deregister) -> Result:
    """Update what outlasts an instance that is already gone: its holds, its loss and its departure."""
    names = (command.namespace, command.service, command.id)
    intents.on_deregistration(ctx, command, None)
    is_correction = _take_back_loss(ctx, command)
    if command.reason not in INVOLUNTARY and not is_correction:
        ctx.tables.departures.on_missing(*names, ctx.departure_revision)
    return ctx.written(dns=ctx.tables.catalog.index(ctx.tables.log.floor, *names))


def _take_back_loss(ctx: ApplyContext, command: Deregister) -> bool:
    """Stop counting a missing instance as lost if its stop was planned after all.

    Return whether the command only corrects an earlier deregistration, which has recorded the departure.
    """
    key = (command.namespace, command.service)
    losses = ctx.tables.losses
    lost = losses.instances.get((key, command.id))
    if lost is None or command.holder not in (0, lost.lease):
        return False
    if not command.holder and command.planned is None:  # a script may clean up after every exit, also after a crash
        return False
    if not removals.is_planned(command.reason, command.detail, command.planned):
        return False

    losses.take_back(lost)
    state = ctx.tables.catalog.find(*key)
    was_last = state is None or not state.instances
    if was_last and key not in losses.services:
        losses.forget(key)
    return lost.kind not in INVOLUNTARY


def guarded(ctx: ApplyContext, command: Guarded) -> Result:
    """Register or deregister, unless one of the guarded parts of the catalog has changed."""
    if refusal := guard_refusal(ctx, command):
        return refusal
    inner = command.command
    return register(ctx, inner) if isinstance(inner, Register) else deregister(ctx, inner)


def guard_refusal(ctx: ApplyContext, command: Guarded) -> Failure | None:
    """Return a failure if a guarded part of the catalog has changed."""
    if any(_last_change(ctx, location) > command.revision for location in command.places):
        text = f"what this was decided by has changed since revision {command.revision}: read it again and decide anew"
        return Failure("precondition_failed", text)
    return None


def _last_change(ctx: ApplyContext, location: tuple[str, str, str]) -> int:
    """Return the revision of the last change at a location, and at least the compaction floor.

    For an instance, a change to its service's settings counts too.
    """
    catalog = ctx.tables.catalog
    floor = max(ctx.tables.log.floor, ctx.tables.base)
    names = [name for name in location if name]
    changed = catalog.index(floor, *names) if names else catalog.changed

    namespace, service, instance_id = location
    state = catalog.find(namespace, service) if instance_id else None
    if state is not None and state.record is not None:
        changed = max(changed, state.record.mod_revision)
    return max(floor, changed)


def status_refusal(record: InstanceRecord, command: SetStatus) -> Failure | None:
    """Return a failure if an operator sets the status of a mirrored instance, because its sync would undo that."""
    origin = record.spec.mirror
    if origin is None or command.holder:
        return None
    text = f"instance {command.id} is mirrored by the sync {origin.sync}: change its status in the source"
    return Failure("conflict", text, "status", "must not be set on a mirrored instance")


def status_target(ctx: ApplyContext, command: SetStatus) -> InstanceRecord | Failure:
    """Return the instance whose status is to change, or the reason why the command is refused."""
    names = (command.namespace, command.service, command.id)
    if errors := name_rules.names(*names, ctx.level):
        return invalid(errors)
    record = ctx.tables.catalog.instance(*names)
    if record is None:
        text = f"no instance {command.id} of {command.service}: register it first"
        return Failure("not_found", text, "id", "must exist")
    refusal = check_revision(command.if_revision, record.mod_revision)
    return refusal or holders.refusal(ctx, record, command) or status_refusal(record, command) or record


def set_status(ctx: ApplyContext, command: SetStatus) -> Result:
    """Change the status of an instance without touching its lease."""
    record = status_target(ctx, command)
    return record if isinstance(record, Failure) else holds.set_status(ctx, command, record)


def set_service(ctx: ApplyContext, command: SetService) -> Result:
    """Create or replace the settings of a service."""
    spec = command.service
    if errors := service_rules.service(spec, ctx.level) + number_rules.revision(command.if_revision):
        return invalid(errors)

    catalog = ctx.tables.catalog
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
    if refusal := _alias_refusal(ctx, command, None if old is None else old.spec):
        return refusal

    if old is not None:
        spec = _with_kept_settings(command, old.spec)
    if old is not None and old.spec == spec:
        return ctx.written(dns=old.mod_revision, service=old)

    growth = Growth(ctx)
    growth.put_service(spec)
    if refusal := growth.refusal():
        return refusal
    if old is None:
        record = ServiceRecord(spec, create_revision=ctx.revision, mod_revision=ctx.revision, version=1)
    else:
        record = ServiceRecord(spec, old.create_revision, mod_revision=ctx.revision, version=old.version + 1)
    ctx.put_service(record)
    if state is not None and spec.sole_host != ("" if old is None else old.spec.sole_host):
        for id in sorted(state.instances):
            ctx.serve_again(state.instances[id], f"the active host is {spec.sole_host or 'any'}")
    return ctx.written(created=old is None, service=record)


def _with_kept_settings(command: SetService, old: Service) -> Service:
    """Return the new settings with those stored ones that a client must not erase by omitting them."""
    given = service_settings.values(command.service)
    stored = service_settings.values(old)
    kept = {}
    for setting in service_settings.KEPT_IF_OMITTED:
        is_omitted = given[setting.name] == setting.default and not getattr(command, setting.cleared_by)
        if is_omitted and setting.outlasts(stored[setting.name], command.service.type):
            kept[setting.name] = stored[setting.name]
    return service_settings.changed(command.service, **kept)


def _alias_refusal(ctx: ApplyContext, command: SetService, old: Service | None) -> Failure | None:
    """Check the aliases that the command adds. The text omits the other service, which the client may not read."""
    index = ctx.tables.catalog.aliases
    aliases = command.service.aliases
    current = () if old is None else old.aliases
    for position, alias in enumerate(aliases):
        if alias in current:
            continue
        if alias in command.retained:
            text = f"alias {alias} was removed from the service in the meantime: read the settings again and retry"
            return Failure("conflict", text, f"aliases[{position}]", "must still belong to the service")
        if index.owner(alias) is not None:
            text = f"alias {alias} belongs to another service: remove it there first, or use another name"
            return Failure("conflict", text, f"aliases[{position}]", "must not belong to another service")
    added = len(aliases) - len(current)
    if added > 0 and len(index) + added > limits.ALIASES_MAX:
        return limit_reached("aliases", limits.ALIASES_MAX)
    return None


def delete_service(ctx: ApplyContext, command: DeleteService) -> Result:
    """Remove the settings of a service. Fails while it has instances or callers; a missing service is not an error."""
    errors = name_rules.names(command.namespace, command.service, level=ctx.level)
    if errors := errors + number_rules.revision(command.if_revision):
        return invalid(errors)
    catalog = ctx.tables.catalog
    state = catalog.find(command.namespace, command.service)
    revision = state.record.mod_revision if state and state.record else 0
    if refusal := check_revision(command.if_revision, revision):
        return refusal
    if state is None:
        return ctx.written(dns=catalog.index(ctx.tables.log.floor, command.namespace, command.service))
    if state.instances:
        text = f"service {command.service} has {len(state.instances)} instances: deregister them first"
        return Failure("conflict", text, "service", "must have no instances")
    if state.record is not None and state.record.spec.allow_from:  # an older sync deletes settings that look empty
        remedy = f"discovery service set {command.namespace}/{command.service} --unset allow-from"
        text = f"service {command.service} has allowed callers: remove them first with `{remedy}`"
        return Failure("conflict", text, "allow_from", "must be empty")

    ctx.remove_service(command.namespace, command.service)
    return ctx.written(deleted=1)


def dismiss(ctx: ApplyContext, command: Dismiss) -> Result:
    """Forget the lost instances and the crashes of a service, and that it is away. Having none is not an error."""
    key = (command.namespace, command.service)
    losses = ctx.tables.losses
    if loss := losses.services.get(key):
        ctx.audit("status", "dismissed", "/".join(key), f"lost instances: {loss.count}")
    elif crashes := losses.crashes.get(key):
        ctx.audit("status", "dismissed", "/".join(key), f"crashes: {crashes.count}")
    elif hosts := losses.away.get(key):
        ctx.audit("status", "dismissed", "/".join(key), f"hosts in maintenance: {len(hosts)}")
    losses.forget(key)
    losses.away.pop(key, None)
    return ctx.written()


def relocate(ctx: ApplyContext, command: Relocate) -> Result:
    """Give instances the host, locality and address that they inherit. Skip those that are at another revision.

    No quota applies: an agent's locality must reach all its instances, and each grows by a bounded amount.
    """
    if len(command.moves) > limits.RELOCATIONS_PER_COMMAND_MAX:
        return invalid([FieldError("moves", f"must be at most {limits.RELOCATIONS_PER_COMMAND_MAX} entries")])
    for move in command.moves:
        record = ctx.tables.catalog.instance(move.namespace, move.service, move.id)
        if record is not None and record.mod_revision == move.revision:
            _move(ctx, move, record)
    return ctx.written()


def _move(ctx: ApplyContext, move: Relocation, record: InstanceRecord) -> None:
    errors: list[FieldError] = []
    interner = ctx.tables.interner
    host = interner.agents.intern(move.host, errors) if move.host else ""
    locality = interner.localities.intern(move.locality, errors) if move.locality else ""
    old = ctx.own(record.spec)
    addresses = interner.hosts.intern((move.address,), errors) if move.address else old.addresses
    if errors or (host, locality, addresses) == (old.host, old.locality, old.addresses):
        return
    if addresses != old.addresses and not old.follows_host:
        return

    spec = msgspec.structs.replace(placement.relocated(old, host, locality), addresses=addresses)
    spec = marks.after_registration(marks.unmarked(spec), old, is_rewrite=True)
    detail = f"host {spec.agent or 'unknown'}, locality {locality or 'unknown'}"
    if move.address:
        detail += f", address {move.address}"
    ctx.update_instance(record, spec, "updated", detail)
