"""The commands that start and end holds, and changes of status from feature level 14.

Failure texts are replicated state and must not change.
"""

from msgspec.structs import replace

from discovery.base import feature_levels, limits
from discovery.base.command import ExpectReturn, Failure, Result, SetHold, SetHostMaintenance, SetStatus
from discovery.base.errors import FieldError
from discovery.base.model import HoldKind, Instance, InstanceRecord
from discovery.base.reserved_keys import catalog_names, core_keys
from discovery.base.traffic import health, holds
from discovery.base.traffic.holds import DRAINS, NO_INTENT, STATUS_OF, Intent
from discovery.base.traffic.reach import CONTAINER_ID
from discovery.base.validation import instance_rules, key_rules, name_rules, number_rules
from discovery.cluster.store.apply import intents
from discovery.cluster.store.apply.context import ApplyContext, check_revision, invalid


def set_hold(ctx: ApplyContext, command: SetHold, *, is_status: bool = False) -> Result:
    """Start or end one hold of an instance. Ending a hold that does not exist is not an error."""
    names = (command.namespace, command.service, command.id)
    if errors := name_rules.names(*names, ctx.level):
        return invalid(errors)
    record = ctx.tables.catalog.instance(*names)
    if refusal := check_revision(command.if_revision, record.mod_revision if record else 0):
        return refusal

    intent = intents.find(ctx.tables, names).at(ctx.time_ms)
    if command.action == "end":
        intent = _without_hold(intent, command.kind)
    else:
        if refusal := _start_refusal(ctx, command, record, intent):
            return refusal
        if command.kind == "maintenance" and ctx.level >= feature_levels.CHECKED_FIRST:
            intent = replace(intent, has_status_maintenance=is_status and not intent.has_named_maintenance)
        intent = _with_hold(ctx, intent, command)

    if record is None or record.spec.is_mirrored:  # the intent waits for a client to register
        if command.action == "expect":
            intent = _expected(ctx, intent)
        elif command.action == "keep" and intent.absence is None:
            intent = replace(intent, absence=holds.Absence(ctx.time_ms, ctx.wall_ms, host=command.host))
        intents.save(ctx, names, replace(intent, node=command.node or intent.node))
        return ctx.written()

    spec = ctx.own(record.spec)
    if command.action == "end":
        spec = _released(ctx, spec, command.kind)
        if command.is_unready:
            spec = _unready(record.spec, spec, command.kind)
    return _update(ctx, record, spec, intent)


def _with_hold(ctx: ApplyContext, intent: Intent, command: SetHold) -> Intent:
    if command.kind not in intent.holds:
        owner = intent.owner if "maintenance" in intent.holds else ctx.owner  # maintenance stays in its token's share
        intent = replace(intent, since_ms=ctx.wall_ms, owner=owner)
    if command.kind == "weight":
        intent = replace(intent, weight=command.weight)
    return intent.adding(command.kind)


def expect_return(ctx: ApplyContext, command: ExpectReturn) -> Result:
    """Keep the drains of an absent instance for its next registration, and take back its crash."""
    names = (command.namespace, command.service, command.id)
    intent = intents.find(ctx.tables, names).at(ctx.time_ms)
    if intent.absence and intent.holds:
        intents.save(ctx, names, _expected(ctx, intent))
    lost = ctx.tables.losses.instances.get((names[:2], command.id))
    if lost is not None and lost.absence:
        ctx.tables.losses.take_back_crash(lost)
    return ctx.written()


def _expected(ctx: ApplyContext, intent: Intent) -> Intent:
    """Make the next registration keep the drains, and restart the time after which they lapse."""
    absence = intent.absence or holds.Absence(ctx.time_ms, ctx.wall_ms)
    return replace(intent, absence=replace(absence, time_ms=ctx.time_ms, is_expected=True))


def _without_hold(intent: Intent, kind: HoldKind) -> Intent:
    """End a hold. One from before level 14 has no known scope, so it ends with any hold of the same status."""
    if intent.unscoped and STATUS_OF.get(intent.unscoped) == STATUS_OF.get(kind):
        intent = intent.without(intent.unscoped)
    return intent.without(kind)


def _start_refusal(
    ctx: ApplyContext, command: SetHold, record: InstanceRecord | None, intent: Intent
) -> Failure | None:
    if command.kind == "host_maintenance":
        return invalid([FieldError("kind", "must be a hold of an instance")])
    if not 0 <= command.weight <= number_rules.UINT16_MAX:
        return invalid([FieldError("weight", f"must be 0..{number_rules.UINT16_MAX}")])
    if command.action == "start":
        if record is None:
            return Failure("not_found", f"no instance {command.id} of {command.service}: register it first")
        if record.spec.is_mirrored:
            return Failure("conflict", f"instance {command.id} is mirrored by a sync: change it in the source")
    if command.kind == "maintenance" and "maintenance" not in intent.holds:
        return _limit_refusal(ctx)
    return None


def _limit_refusal(ctx: ApplyContext) -> Failure | None:
    """Bound maintenance, which never ends by itself. One token gets half, so that it cannot lock out the others."""
    owners = [intent.owner for intent in ctx.tables.keys.holds.instances.values() if "maintenance" in intent.holds]
    has_used_share = bool(ctx.owner) and owners.count(ctx.owner) >= limits.MAINTENANCE_MAX // 2
    if has_used_share or len(owners) >= limits.MAINTENANCE_MAX:
        return _too_many("instances")
    return None


def _too_many(subjects: str) -> Failure:
    return Failure("conflict", f"too many {subjects} are in maintenance: end some (see `discovery status`), or drain")


def _is_consul_service(ctx: ApplyContext, spec: Instance) -> bool:
    key = core_keys.key(catalog_names.SERVICES, spec.service, spec.id)
    return spec.namespace == catalog_names.NAMESPACE and key in ctx.tables.keys.records


def _released(ctx: ApplyContext, spec: Instance, kind: HoldKind) -> Instance:
    """End the status of a hold if the instance was only registered with it, and so waits for an operator.

    A container's status is always its engine's, and that of a Consul service follows from its checks.
    """
    if spec.status != STATUS_OF.get(kind) or spec.status_is_reported:
        return spec
    if kind in ("host_drain", "host_maintenance") and ctx.level >= feature_levels.CHECKED_FIRST:
        return spec  # the command did not name this instance
    if CONTAINER_ID in dict(spec.meta) or _is_consul_service(ctx, spec):
        return spec
    return replace(spec, status="not_ready" if spec.checks else "ready")


def _unready(stored: Instance, own: Instance, kind: HoldKind) -> Instance:
    """Keep an instance out of service after a hold, if it had that hold or its status."""
    was_held = stored.status == STATUS_OF.get(kind) or kind in holds.withholding(stored)
    return replace(own, status="not_ready") if was_held and own.status == "ready" else own


def _update(ctx: ApplyContext, record: InstanceRecord, own: Instance, intent: Intent) -> Result:
    """Store an instance's own state and its intent, and serve what follows from them."""
    old = record.spec
    old_own = ctx.own(old)
    new = ctx.tables.serve(own, intent)
    if not old.is_mirrored:
        # The record of this change of status would not show that a hold has ended.
        reveals_drain = old.status == "maintenance" and new.status == "draining"
        is_audited = old.status != new.status and not reveals_drain
        intents.save(ctx, intents.names_of(old), replace(intent, node=old.node, absence=None), is_audited=is_audited)

    if old.status != new.status:
        detail = f"status {old.status} -> {new.status}"
    elif old_own.status != own.status:
        detail = f"own status {old_own.status} -> {own.status}"
    else:
        detail = f"status {new.status}, weight {new.weight}"
    if new != old:
        record = ctx.update_instance(record, own, "updated", detail)
    return ctx.written(dns=record.mod_revision, instance=record, lease=ctx.brief_lease(record.lease))


def set_status(ctx: ApplyContext, command: SetStatus, record: InstanceRecord) -> Result:
    """Apply an accepted status request. Only one from an operator changes holds."""
    names = intents.names_of(record.spec)
    spec = ctx.own(record.spec)
    intent = intents.find(ctx.tables, names)
    is_hold = health.hold_of(command.status) is not None
    if not ctx.by_operator or spec.is_mirrored:
        return _update(ctx, record, _reported(ctx, command, spec), intent)

    if is_hold:
        kind: HoldKind = "drain" if command.status == "draining" else "maintenance"
        return set_hold(ctx, SetHold(*names, kind, "start"), is_status=True)

    remaining = intent.without(*_ended_by_status(ctx, intent))
    spec = _released(ctx, spec, "drain")
    spec = _released(ctx, spec, "maintenance")
    has_checks = spec.checks is not None or _is_consul_service(ctx, spec)
    has_hold = not {*DRAINS, "maintenance"}.isdisjoint(intent.holds)
    # An operator's "ready" overrules neither the checks nor what the client has reported.
    is_reported = spec.status_is_reported and ctx.level >= feature_levels.CHECKED_FIRST
    keeps_own_status = command.status == "ready" and (has_checks or has_hold or is_reported)
    if not keeps_own_status and not health.hold_of(spec.status):
        spec = replace(spec, status=command.status)
    return _update(ctx, record, spec, remaining)


def _ended_by_status(ctx: ApplyContext, intent: Intent) -> tuple[HoldKind, ...]:
    """Return the holds that an operator's ``ready`` or ``not_ready`` ends: those that a status may have started."""
    if ctx.level < feature_levels.CHECKED_FIRST:
        return (*DRAINS, "maintenance")
    return ("drain",) if intent.has_named_maintenance else ("drain", "maintenance")


def _reported(ctx: ApplyContext, command: SetStatus, spec: Instance) -> Instance:
    """Return an instance with the own status that its client reports."""
    status = command.status
    is_reported = health.hold_of(status) is not None
    if ctx.level >= feature_levels.CHECKED_FIRST:
        if spec.checks is None:
            is_reported = status != "ready"  # the client may run checks of its own
        elif status == "ready" and spec.status != "ready":
            status = "not_ready"  # until the checks pass
    return replace(spec, status=status, status_is_reported=is_reported and bool(command.holder))


def set_host_maintenance(ctx: ApplyContext, command: SetHostMaintenance) -> Result:
    """Start or end the maintenance of a host, and serve its instances accordingly."""
    host = command.host
    hosts = ctx.tables.keys.holds.hosts
    key = core_keys.key(core_keys.HOLDS, host)
    if errors := instance_rules.node(host) + key_rules.key(key, level=ctx.level):
        return invalid(errors)

    before = hosts.get(host)
    if command.is_on and before is None:
        if len(hosts) >= limits.MAINTENANCE_MAX:
            return _too_many("hosts")
        intent = Intent(("host_maintenance",), since_ms=ctx.wall_ms, owner=ctx.owner, address=command.address)
        intents.write(ctx, (host,), intent)
        ctx.audit("status", "maintenance", host, "all instances of the host")
    elif not command.is_on and before is not None:
        intents.write(ctx, (host,), NO_INTENT)
        ctx.audit("status", "resumed", host, "all instances of the host")
    elif before is not None and command.address:  # the host may have moved
        intents.write(ctx, (host,), replace(before, address=command.address))

    former_address = before.address if before else command.address
    current_address = hosts.get(host, NO_INTENT).address
    for record in _instances_on(ctx, host, {former_address, current_address}):
        spec = ctx.own(record.spec)
        intent = intents.find(ctx.tables, intents.names_of(spec))
        if not command.is_on:
            spec = _released(ctx, spec, "host_maintenance")
            intent = _without_hold(intent, "host_maintenance")
            if command.is_unready:
                spec = _unready(record.spec, spec, "host_maintenance")
        _update(ctx, record, spec, intent)
    return ctx.written()


def _instances_on(ctx: ApplyContext, host: str, addresses: set[str]) -> list[InstanceRecord]:
    records = ctx.tables.catalog.instances_at(host, *addresses)
    return [record for record in records if any(holds.is_on_host(record.spec, host, each) for each in addresses)]
