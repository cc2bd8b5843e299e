"""The fixed limits of log entries from before quotas (feature level 7). They never change."""

from collections.abc import Sequence
from typing import Final

from discovery.base import feature_levels, limits
from discovery.base.command import Batch, Failure, Put, Register
from discovery.base.errors import InvalidInput
from discovery.base.model import Instance
from discovery.cluster.store.apply import intents
from discovery.cluster.store.apply.context import ApplyContext, limit_reached
from discovery.cluster.store.tables.state import Tables

RESTORE_BYTES_MAX: Final = 2**30


def instance_refusal(ctx: ApplyContext, spec: Instance) -> Failure | None:
    """Return a failure if there is no room for a new instance or its service."""
    table = ctx.tables.catalog
    if table.instances >= limits.INSTANCES_MAX and table.instance(*intents.names_of(spec)) is None:
        return limit_reached("instances", limits.INSTANCES_MAX)
    if table.services >= limits.SERVICES_MAX and table.find(spec.namespace, spec.service) is None:
        return limit_reached("services", limits.SERVICES_MAX)
    return None


def key_refusal(ctx: ApplyContext, puts: Sequence[Put]) -> Failure | None:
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


def batch_refusal(ctx: ApplyContext, batch: Batch) -> Failure | None:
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
    return key_refusal(ctx, batch.puts)


def check_backup(tables: Tables) -> None:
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
