"""The rules of old feature levels, for a cluster that is being upgraded and for the replay of its log.

Their results are replicated state, so they never change. ``tests/data/levels`` has a frozen log of each level.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from msgspec.structs import replace

from discovery import feature_levels, limits
from discovery.command import Batch, Delete, Deregister, Failure, Get, Guarded, Put, Register, Result, SetStatus
from discovery.errors import InvalidInput
from discovery.model import OWN_SERVICE, Instance
from discovery.reserved_keys import core_keys
from discovery.store.apply import catalog, intents
from discovery.store.apply.context import ApplyContext, invalid, limit_reached
from discovery.store.tables.departures import INVOLUNTARY
from discovery.store.tables.state import Tables
from discovery.traffic import removals

# Below level 14 (release 0.10.0) there are no holds or marks. An operator's status is in the table of drains.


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
    if has_limits and (refusal := limit_refusal(ctx, spec)):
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

# Below level 7 (release 0.7.0), fixed limits take the place of quotas.

RESTORE_BYTES_MAX: Final = 2**30


def limit_refusal(ctx: ApplyContext, spec: Instance) -> Failure | None:
    """Return a failure if there is no room for a new instance or its service."""
    table = ctx.tables.catalog
    if table.instances >= limits.INSTANCES_MAX and table.instance(*intents.names_of(spec)) is None:
        return limit_reached("instances", limits.INSTANCES_MAX)
    if table.services >= limits.SERVICES_MAX and table.find(spec.namespace, spec.service) is None:
        return limit_reached("services", limits.SERVICES_MAX)
    return None


def key_limit_refusal(ctx: ApplyContext, puts: Sequence[Put]) -> Failure | None:
    """Return a failure if the writes exceed the limits that all keys share."""
    keys = ctx.tables.keys
    new = [op for op in puts if op.key not in keys.records]
    if new and len(keys.records) + len(new) > limits.KEYS_MAX:
        return limit_reached("keys", limits.KEYS_MAX)
    growth = sum(len(op.key) + len(op.value) for op in puts)
    if ctx.level >= feature_levels.EXACT:  # from feature level 6, replaced values free their space
        growth -= sum(len(op.key) + len(keys.records[op.key].value) for op in puts if op.key in keys.records)
    if growth > 0 and keys.bytes + growth > limits.KEYS_BYTES_MAX:
        return limit_reached("bytes of keys and values", limits.KEYS_BYTES_MAX)
    return None


def batch_limit_refusal(ctx: ApplyContext, batch: Batch) -> Failure | None:
    """Check a dry run against the limits. Deletions do not offset additions."""
    table = ctx.tables.catalog
    registered = [intents.names_of(change.instance) for change in batch.instances if isinstance(change, Register)]
    instances = [names for names in registered if table.instance(*names) is None]
    services = {names[:2] for names in instances if table.find(*names[:2]) is None}
    for resource, added, present, limit in (
        ("leases", len(batch.grants), len(ctx.tables.leases.records), limits.LEASES_MAX),
        ("instances", len(instances), table.instances, limits.INSTANCES_MAX),
        ("services", len(services), table.services, limits.SERVICES_MAX),
    ):
        if added and present + added > limit:
            return limit_reached(resource, limit)
    return key_limit_refusal(ctx, batch.puts)


def check_backup_limits(tables: Tables) -> None:
    """Raise InvalidInput if a backup exceeds a limit. From level 7, data above a quota can be restored."""
    for resource, count, limit in (
        ("services", tables.catalog.services, limits.SERVICES_MAX),
        ("leases", len(tables.leases.records), limits.LEASES_MAX),
        ("instances", tables.catalog.instances, limits.INSTANCES_MAX),
        ("keys", len(tables.keys.records), limits.KEYS_MAX),
        ("bytes of keys", tables.keys.bytes, limits.KEYS_BYTES_MAX),
        ("tokens", len(tables.tokens), limits.TOKENS_MAX),
    ):
        if count > limit:
            raise InvalidInput(f"the backup holds more than {limit} {resource}, the limit of a registry")


# Below level 12, a restore has fewer fields to accept, and a simpler rule for tokens.


def check_instance_level(spec: Instance, level: int) -> None:
    """Raise InvalidInput if an instance in a backup has the fields of a later level."""
    if level < feature_levels.AGENTS and spec.is_extended:
        raise InvalidInput(f"instance {spec.id} needs feature level {feature_levels.AGENTS}")
    if level < feature_levels.POLICIES and spec.has_position:
        raise InvalidInput(f"instance {spec.id} needs feature level {feature_levels.POLICIES}")
    if level < feature_levels.SITES and spec.mirror is not None:
        raise InvalidInput(f"instance {spec.id} needs feature level {feature_levels.SITES}")


def keep_tokens(old: Tables, fresh: Tables, level: int) -> None:
    """Add the restoring cluster's tokens. On a name clash, the backup's token wins only from level 6."""
    if level >= feature_levels.EXACT:
        fresh.tokens = {**old.tokens, **fresh.tokens}
    else:
        fresh.tokens.update(old.tokens)


# Below level 15 (release 0.11.0), a prefix also covers most of the product's own keys.


def keys_with_prefix(ctx: ApplyContext, op: Delete | Get) -> Iterable[str]:
    """Return the keys that a prefix covers. From level 8, it skips agents and settings."""
    keys = ctx.tables.keys
    names_folder = isinstance(op, Get) and op.key.startswith(core_keys.ALL)
    if ctx.level < feature_levels.AGENTS or names_folder:
        return keys.with_prefix(op.key)
    return keys.without_agent_records(keys.with_prefix(op.key))
