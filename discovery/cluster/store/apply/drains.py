"""Commands on instances in log entries from before holds and marks (feature level 14).

In those entries, an operator's status goes to the table of drains. The results are replicated state, so they never
change.
"""

from collections.abc import Callable
from typing import Any, Final

from msgspec.structs import replace

from discovery.base import feature_levels, limits
from discovery.base.command import Deregister, Failure, Guarded, Register, Result, SetStatus
from discovery.base.model import OWN_SERVICE
from discovery.base.traffic import removals
from discovery.cluster.store.apply import catalog, fixed_limits
from discovery.cluster.store.apply.context import ApplyContext, invalid, limit_reached
from discovery.cluster.store.tables.departures import INVOLUNTARY


def register(ctx: ApplyContext, command: Register) -> Result:
    """Create or replace an instance, which keeps its drain if it has a lease."""
    requested = command.instance
    state = ctx.tables.catalog.find(requested.namespace, requested.service)
    record = None if state is None else state.instances.get(requested.id)
    spec, errors = catalog.resolve_spec(ctx, command, state, record)
    if errors:
        return invalid(errors)
    if refusal := catalog.registration_refusal(ctx, command, state, record):
        return refusal
    has_limits = ctx.level < feature_levels.QUOTAS
    if has_limits and (refusal := fixed_limits.instance_refusal(ctx, spec)):
        return refusal
    lease = catalog.resolve_lease(ctx, command, state, record)
    if isinstance(lease, Failure):
        return lease
    leases = ctx.tables.leases.records
    if has_limits and lease.id and lease.id not in leases and len(leases) >= limits.LEASES_MAX:
        return limit_reached("leases", limits.LEASES_MAX)

    drain = ctx.tables.drains.after_registration(command, ctx.time_ms) if lease.id else None
    if drain:
        spec = replace(spec, status=drain.status)
    if record is not None and catalog.is_unchanged(ctx, record, spec, lease):
        result = catalog.renew(ctx, record, lease)
    else:
        if refusal := catalog.quota_refusal(ctx, record, spec, lease.id):
            return refusal
        detail = catalog.event_detail(command, record, spec)
        if drain and record is None:
            detail = f"status {drain.status}, set by an operator before the lease was lost"
        result = catalog.put_instance(ctx, record, spec, lease, detail)

    # The drain is saved last, because a refused command must change nothing.
    if drain is None:
        ctx.tables.drains.on_replacement(spec)
    else:
        ctx.tables.drains.put(drain)
    return result


def put_permanent(ctx: ApplyContext, command: Register) -> None:
    """Store an instance of a batch, and end its drain."""
    requested = command.instance
    state = ctx.tables.catalog.find(requested.namespace, requested.service)
    record = None if state is None else state.instances.get(requested.id)
    spec, _ = catalog.resolve_spec(ctx, command, state, record)
    ctx.tables.drains.on_replacement(spec)
    if record is None or not catalog.is_unchanged(ctx, record, spec, catalog.NO_LEASE):
        catalog.put_instance(ctx, record, spec, catalog.NO_LEASE, catalog.event_detail(command, record, spec))


def deregister(ctx: ApplyContext, command: Deregister) -> Result:
    """Remove an instance, or what outlasts a missing one."""
    record = catalog.deregistration_target(ctx, command)
    if isinstance(record, Failure):
        return record
    if record is not None:
        ctx.remove_instance(record, command.reason, None, command.detail)
        if record.lease:
            ctx.detach(record.lease, record.spec)
        return ctx.written(deleted=1)

    names = (command.namespace, command.service, command.id)
    ctx.tables.drains.discard(names)
    if ctx.level >= feature_levels.LOSSES and command.detail.endswith(removals.STOP_REQUESTED):
        ctx.tables.losses.on_put(names[:2], ctx.wall_ms, is_new=True, is_ready=False)  # it was not lost after all
    elif ctx.level >= feature_levels.CONVERGENCE and command.reason not in INVOLUNTARY:
        ctx.tables.departures.on_missing(*names, ctx.departure_revision)
    return ctx.written(dns=ctx.tables.catalog.index(ctx.tables.log.floor, *names))


def guarded(ctx: ApplyContext, command: Guarded) -> Result:
    """Register or deregister, unless one of the guarded parts of the catalog has changed."""
    return catalog.guard_refusal(ctx, command) or HANDLERS[type(command.command)](ctx, command.command)


def set_status(ctx: ApplyContext, command: SetStatus) -> Result:
    """Change the status of an instance. From level 7, an operator's ``draining`` or ``maintenance`` is a drain."""
    record = catalog.status_target(ctx, command)
    if isinstance(record, Failure):
        return record
    before = record.spec.status
    status = command.status
    is_own_service = (command.namespace, command.service) == OWN_SERVICE  # exempt, because a restore replaces those
    if record.lease and ctx.level >= feature_levels.RETENTION and not is_own_service:
        is_unready = before == "not_ready" and ctx.level >= feature_levels.CONVERGENCE
        status = ctx.tables.drains.on_status(command, ctx.owner, is_unready=is_unready)

    if before != status:
        spec = replace(record.spec, status=status)
        record = ctx.update_instance(record, spec, "updated", f"status {before} -> {status}")
    return ctx.written(dns=record.mod_revision, instance=record, lease=ctx.brief_lease(record.lease))


HANDLERS: Final[dict[type, Callable[[ApplyContext, Any], Result]]] = {
    Register: register,
    Deregister: deregister,
    Guarded: guarded,
    SetStatus: set_status,
}
