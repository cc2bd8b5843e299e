"""The Batch command: leases, keys and instances change in one revision, or nothing changes.

There is no rollback. Every rule and limit is checked in :func:`refusal`, before the first change. Failure texts are
replicated state and must not change; :mod:`discovery.cluster.store.failure_text` rewords them for users.
"""

from itertools import islice

from discovery.base import feature_levels, limits
from discovery.base.command import Batch, Deregister, Failure, Guards, Register, Result, SetStatus
from discovery.base.errors import FieldError
from discovery.base.validation import key_rules, name_rules, number_rules
from discovery.cluster.store.apply import catalog, drains, fixed_limits
from discovery.cluster.store.apply.context import ApplyContext, invalid, unknown_lease
from discovery.cluster.store.apply.quotas import Growth, fits_any_keys, fits_any_registration
from discovery.cluster.store.tables.state import Tables


def apply(ctx: ApplyContext, batch: Batch) -> Result:
    """Apply all changes of a batch, or none."""
    if failure := refusal(ctx, batch):
        return failure
    for grant in batch.grants:
        ctx.start_lease(grant.id, grant.ttl_ms, implicit=True)
    for key in batch.deletes:
        if key in ctx.tables.keys.records:
            ctx.remove_key(key, "deleted")
    for put in batch.puts:
        ctx.put_key(put.key, put.value, put.lease)
    handlers = catalog if ctx.level >= feature_levels.HOLDS else drains
    for change in batch.instances:
        if isinstance(change, Register):
            handlers.put_permanent(ctx, change)
        elif isinstance(change, SetStatus):
            handlers.set_status(ctx, change)
        else:
            handlers.deregister(ctx, change)
    return ctx.written()


def refusal(ctx: ApplyContext, batch: Batch) -> Failure | None:
    """Return the reason why a batch cannot be applied, or ``None``. Changes nothing."""
    if errors := _validate(batch, ctx.level):
        return invalid(errors)
    if not _guards_hold(ctx.tables, batch.guards):
        return Failure("precondition_failed", "the state changed after it was read: read it again and retry")
    return _instance_refusal(ctx, batch) or _lease_refusal(ctx, batch) or _capacity_refusal(ctx, batch)


def target(change: Register | SetStatus | Deregister) -> tuple[str, str, str]:
    """Return the namespace, service and id of the instance that a command changes."""
    subject = change.instance if isinstance(change, Register) else change
    return subject.namespace, subject.service, subject.id


def _validate(batch: Batch, level: int) -> list[FieldError]:
    errors: list[FieldError] = []
    for grant in batch.grants:
        errors += number_rules.lease_id(grant.id, "id") + number_rules.stored_ttl(grant.ttl_ms, level)
    for put in batch.puts:
        errors += key_rules.key(put.key, level=level) + key_rules.value(put.value, put.key, level)
    for change in batch.instances:
        errors += name_rules.names(*target(change), level)
    if any(put.if_revision is not None for put in batch.puts) or not all(map(_is_plain, batch.instances)):
        errors.append(FieldError("batch", "must not use if_revision, a holder or an instance lease"))
    targets = [*(grant.id for grant in batch.grants), *(put.key for put in batch.puts), *batch.deletes]
    if len({*targets, *map(target, batch.instances)}) < len(targets) + len(batch.instances):
        errors.append(FieldError("batch", "must change each lease, key and instance at most once"))
    if not {grant.id for grant in batch.grants} <= {put.lease for put in batch.puts}:
        errors.append(FieldError("grants", "must each have a key attached"))
    return errors


def _is_plain(change: Register | SetStatus | Deregister) -> bool:
    """Return whether an instance change is allowed in a batch: it has no lease and no precondition."""
    if isinstance(change, Register) and (change.ttl_ms is not None or not change.ttl_given or change.join):
        return False
    return not change.holder and change.if_revision is None


def _guards_hold(tables: Tables, guards: Guards) -> bool:
    records = tables.keys.records
    for key, revision in guards.keys:
        if (records[key].mod_revision if key in records else 0) != revision:
            return False
    for prefix, count, newest in guards.prefixes:
        revisions = [records[key].mod_revision for key in islice(tables.keys.with_prefix(prefix), count + 1)]
        if (len(revisions), max(revisions, default=0)) != (count, newest):
            return False
    for namespace, service, instance_id, revision in guards.instances:
        record = tables.catalog.instance(namespace, service, instance_id)
        if (record.mod_revision if record else 0) != revision:
            return False
    return True


def _instance_refusal(ctx: ApplyContext, batch: Batch) -> Failure | None:
    for change in batch.instances:
        if isinstance(change, Register) and (failure := catalog.permanent_refusal(ctx, change)):
            return failure
        is_limited = ctx.level < feature_levels.QUOTAS
        if (
            is_limited
            and isinstance(change, Register)
            and (failure := fixed_limits.instance_refusal(ctx, change.instance))
        ):
            return failure
        if not isinstance(change, SetStatus):
            continue
        if (record := ctx.tables.catalog.instance(*target(change))) is None:
            return Failure("not_found", f"instance {change.id} does not exist: register it first", "id", "must exist")
        if failure := catalog.status_refusal(record, change):
            return failure
    return None


def _lease_refusal(ctx: ApplyContext, batch: Batch) -> Failure | None:
    leases = ctx.tables.leases.records
    attached: dict[int, list[str]] = {}
    for put in batch.puts:
        if put.lease:
            attached.setdefault(put.lease, []).append(put.key)
    for grant in batch.grants:
        if grant.id in leases:
            return catalog.lease_exists(grant.id)
        if len(attached.pop(grant.id)) > limits.LEASE_ATTACHMENTS_MAX:
            return invalid([FieldError("lease", f"must carry at most {limits.LEASE_ATTACHMENTS_MAX} keys")])
    for lease_id, keys in attached.items():
        if lease_id not in leases:
            return unknown_lease(lease_id)
        if failure := catalog.check_attachment_limit(ctx, lease_id, keys):
            return failure
    return None


def _capacity_refusal(ctx: ApplyContext, batch: Batch) -> Failure | None:
    """Check the net growth against the quotas."""
    if ctx.level < feature_levels.QUOTAS:
        return fixed_limits.batch_refusal(ctx, batch)
    count = max(len(batch.instances), len(batch.grants))
    if fits_any_registration(ctx.tables, count) and fits_any_keys(ctx.tables, len(batch.puts)):
        return None
    growth = Growth(ctx)
    growth.add_leases(len(batch.grants))
    for key in batch.deletes:
        growth.delete_key(key)
    for put in batch.puts:
        growth.put_key(put.key, put.value)
    for change in batch.instances:
        if isinstance(change, Register):
            growth.put_instance(change.instance)
        elif isinstance(change, Deregister) and (record := ctx.tables.catalog.instance(*target(change))):
            growth.delete_instance(record)
    return growth.refusal(use_reserve=batch.use_reserve)
