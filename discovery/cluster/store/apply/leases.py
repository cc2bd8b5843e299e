"""Lease commands: grant and revoke from clients; evict, unbrake and checkpoint from the leader. Also StartHistory.

The eviction *brake* keeps an expired lease while its service would fall below ``min_healthy``, for at most
``brake_timeout``. The leader marks a lease ``overdue`` when that time has passed. A *history* is the ID of one sequence
of revisions.

Failure texts are replicated state and must not change; :mod:`discovery.cluster.store.failure_text` rewords them for
users.
"""

import hashlib
import re
from functools import cache
from typing import Final

import msgspec

from discovery.base import feature_levels, limits
from discovery.base.command import Checkpoint, Evict, Failure, Grant, LeaseEffect, Result, Revoke, StartHistory, Unbrake
from discovery.base.model import Instance, InstanceRecord
from discovery.base.reserved_keys import catalog_names
from discovery.base.validation import number_rules
from discovery.cluster.store.apply.catalog import lease_exists
from discovery.cluster.store.apply.context import ApplyContext, invalid, limit_reached
from discovery.cluster.store.apply.quotas import Growth
from discovery.cluster.store.tables.agent_records import lease_agent
from discovery.cluster.store.tables.brakes import Policy, ServiceKey, braked_services, dependent_instances, policy_of
from discovery.cluster.store.tables.leases import LeaseRecord

_HISTORY: Final = re.compile(rf"[A-Za-z0-9._-]{{1,{limits.HISTORY_CHARS_MAX}}}")


def grant(ctx: ApplyContext, command: Grant) -> Result:
    """Create a lease. As in etcd, the revision does not advance, because no watched data changes."""
    if errors := number_rules.lease_id(command.id, "id") + number_rules.ttl(command.ttl_ms):
        return invalid(errors)
    leases = ctx.tables.leases.records
    if command.id in leases:
        return lease_exists(command.id)
    if len(leases) >= limits.LEASES_MAX:
        return limit_reached("leases", limits.LEASES_MAX)
    growth = Growth(ctx)
    growth.add_leases(1)
    if refusal := growth.refusal():
        return refusal

    ctx.start_lease(command.id, command.ttl_ms, implicit=False)
    return ctx.written(created=True, lease=ctx.brief_lease(command.id))


def revoke(ctx: ApplyContext, command: Revoke) -> Result:
    """Remove a lease and everything attached to it. A missing lease is not an error and gives ``deleted`` 0."""
    if command.id not in ctx.tables.leases.records:
        return ctx.written()
    ctx.drop_lease(command.id, "revoked")
    return ctx.written(deleted=1)


def _check_batch_size(count: int) -> Failure | None:
    limit = limits.EVICTIONS_PER_COMMAND_MAX
    if count <= limit:
        return None
    rule = f"must be at most {limit} entries"
    return Failure("invalid_input", f"leases {rule}: send several commands", "leases", rule)


def evict(ctx: ApplyContext, command: Evict) -> Result:
    """Remove expired leases, unless the leader's term or the lease's version has changed.

    ``deleted`` counts leases. A skipped lease gets a ``kept`` effect, so that its waiting heartbeats can proceed.
    """
    if refusal := _check_batch_size(len(command.leases)):
        return refusal
    leases = ctx.tables.leases.records
    same_term = command.term == ctx.term
    overdue = frozenset(command.overdue)
    braked: list[tuple[int, int]] = []
    expired = 0
    has_brake = cache(lambda *key: policy_of(ctx.tables.catalog, key, ctx.level) is not None)

    for lease_id, version, last_heartbeat_ms in command.leases:
        lease = leases.get(lease_id)
        if lease is None:
            continue
        if not same_term or lease.version != version:
            ctx.effects.append(LeaseEffect("kept", lease_id, lease.version, lease.ttl_ms))
            continue

        attached = lease.attached  # usually one instance of a service without a brake
        if isinstance(attached, Instance) and not has_brake(attached.namespace, attached.service):
            left_ms = None
        else:
            left_ms = _apply_brake(ctx, lease_id, lease, last_heartbeat_ms, overdue=lease_id in overdue)
        if left_ms is not None:
            braked.append((lease_id, left_ms))
        else:
            ctx.drop_lease(lease_id, "expired", last_heartbeat_ms)
            expired += 1
    return ctx.written(deleted=expired, braked=tuple(braked))


def _apply_brake(
    ctx: ApplyContext, lease_id: int, lease: LeaseRecord, last_heartbeat_ms: int | None, overdue: bool
) -> int | None:
    """Return the ms for which the brake holds back an expired lease, or record the loss and return ``None``."""
    tables = ctx.tables
    brakes = ctx.tables.brakes
    services, policies = braked_services(lease, tables.catalog, ctx.level)
    if not services:
        if tables.catalog.local and lease_agent(lease):
            _fail_checked_instances(ctx, lease_id, lease)
        return None

    blocking_service = None  # the first service that cannot afford to lose the lease's instances
    for key, count in services.items():
        if brakes.headroom(policies[key], ctx.time_ms) < count:
            blocking_service = key
            break

    if blocking_service is not None and _can_brake_singly(ctx, lease_id, lease, services):
        _brake_singly(ctx, lease_id, lease, policies, last_heartbeat_ms)
        return None
    if blocking_service is not None and not overdue:
        policy = policies[blocking_service]
        if lease_id not in brakes.leases:
            _hold(ctx, lease_id, policy, last_heartbeat_ms)
        left_ms = brakes.since_ms(lease_id) + policy.timeout_ms - ctx.time_ms
        if left_ms > 0:
            return left_ms

    for key, count in services.items():
        brakes.record_loss(key, count, ctx.time_ms, policies[key].timeout_ms)
        # If the brake has timed out, accept the smaller service as its new normal size.
        if blocking_service is not None:
            brakes.get_or_create(key).losses.clear()
    _fail_checked_instances(ctx, lease_id, lease)
    return None


def _hold(ctx: ApplyContext, lease_id: int, policy: Policy, last_heartbeat_ms: int | None) -> None:
    service = policy.service
    min_ready = ctx.tables.brakes.min_ready(policy, ctx.time_ms)
    detail = f"held back: {service.ready} are ready, {min_ready} must stay"
    ctx.brake(lease_id, (service.namespace, service.name), last_heartbeat_ms, detail)


def _can_brake_singly(ctx: ApplyContext, lease_id: int, lease: LeaseRecord, services: dict[ServiceKey, int]) -> bool:
    """Return whether the lease is an agent's, and the store has room for a lease and a key for each of its instances.

    A lease that is already braked as a whole stays so, because its timeout is running.
    """
    if ctx.level < feature_levels.CONVERGENCE or not lease_agent(lease) or lease_id in ctx.tables.brakes.leases:
        return False
    if any(namespace != catalog_names.NAMESPACE for namespace, _ in services):
        return False
    growth = Growth(ctx)
    for record in dependent_instances(lease, ctx.tables.catalog, ctx.level):
        if (record.spec.namespace, record.spec.service) in services:
            growth.add_leases(1)
            growth.put_key(catalog_names.brake_key(record.spec.service, record.spec.id), b"")
    return growth.refusal(use_reserve=True) is None


def _brake_singly(
    ctx: ApplyContext,
    lease_id: int,
    lease: LeaseRecord,
    policies: dict[ServiceKey, Policy],
    last_heartbeat_ms: int | None,
) -> None:
    """Fail the instances of an agent, except those that their services need. Each of those gets a braked lease.

    Nobody renews that lease, so the leader soon finds it expired and treats it like any other.
    """
    brakes = ctx.tables.brakes
    for record in dependent_instances(lease, ctx.tables.catalog, ctx.level):
        spec = record.spec
        service = (spec.namespace, spec.service)
        if ctx.own(spec).status != "ready":
            continue
        counts_for_brake = spec.mirror is None and spec.status == "ready"
        policy = policies.get(service) if counts_for_brake else None
        if policy is not None and not brakes.headroom(policy, ctx.time_ms):
            key = catalog_names.brake_key(spec.service, spec.id)
            own_lease = _unused_lease_id(ctx, f"{lease_id} {key}")
            ctx.start_lease(own_lease, limits.LEASE_TTL_MS_MIN, implicit=True)
            ctx.put_key(key, b"", own_lease)
            _hold(ctx, own_lease, policy, last_heartbeat_ms)
            continue
        if policy is not None:
            brakes.record_loss(service, 1, ctx.time_ms, policy.timeout_ms)
        _fail(ctx, record, _agent_failure(lease_agent(lease)))


def _unused_lease_id(ctx: ApplyContext, seed: str) -> int:
    """Derive a lease ID that is the same on every node."""
    digest = seed.encode()
    while True:
        digest = hashlib.blake2b(digest, digest_size=8).digest()
        lease_id = int.from_bytes(digest, "big") >> 1  # lease IDs have 63 bits, and 0 means none
        if lease_id and lease_id not in ctx.tables.leases.records:
            return lease_id


def _agent_failure(agent: str) -> str:
    return f"agent {agent} stopped renewing its lease"


def _fail_checked_instances(ctx: ApplyContext, lease_id: int, lease: LeaseRecord) -> None:
    """Mark the instances whose Consul TTL check or agent expires with this lease as not ready.

    The leader marks the check itself in a later command. Until then, the brake must not count the instance as ready.
    """
    agent = lease_agent(lease) if ctx.level >= feature_levels.AGENTS else ""
    for record in dependent_instances(lease, ctx.tables.catalog, ctx.level):
        spec = record.spec
        if record.lease == lease_id or ctx.own(spec).status != "ready":
            continue
        was_braked_singly = ctx.level >= feature_levels.CONVERGENCE and ctx.tables.leases.is_attached(
            lease_id, catalog_names.brake_key(spec.service, spec.id)
        )
        if agent or was_braked_singly:
            _fail(ctx, record, _agent_failure(agent or spec.node))
        else:
            _fail(ctx, record, "TTL expired")


def _fail(ctx: ApplyContext, record: InstanceRecord, detail: str) -> None:
    spec = msgspec.structs.replace(ctx.own(record.spec), status="not_ready")
    ctx.update_instance(record, spec, "check_failed", detail)


def unbrake(ctx: ApplyContext, command: Unbrake) -> Result:
    """Release the brake on renewed leases. Like :func:`evict`, it applies only in the term that proposed it."""
    if refusal := _check_batch_size(len(command.leases)):
        return refusal
    if command.term == ctx.term:
        for lease_id in command.leases:
            ctx.unbrake(lease_id)
    return ctx.written()


def checkpoint(ctx: ApplyContext, command: Checkpoint) -> Result:
    """Record the remaining TTL of long leases. Like :func:`evict`, it skips leases whose version has changed."""
    if refusal := _check_batch_size(len(command.leases)):
        return refusal
    leases = ctx.tables.leases
    if command.term == ctx.term:
        for lease_id, version, remaining_ms in command.leases:
            lease = leases.records.get(lease_id)
            if lease is None or lease.version != version or lease.ttl_ms < limits.LEASE_CHECKPOINT_TTL_MS_MIN:
                continue
            if 0 <= remaining_ms <= lease.ttl_ms:
                leases.checkpoint(lease_id, remaining_ms)
    return ctx.written()


def check_history_id(history: str) -> Failure | None:
    """Return a failure if ``history`` is not a valid history ID."""
    if _HISTORY.fullmatch(history):
        return None
    rule = f"must be 1..{limits.HISTORY_CHARS_MAX} characters of A-Z a-z 0-9 . _ -"
    return Failure("invalid_input", f"history {rule}", "history", rule)


def start_history(ctx: ApplyContext, command: StartHistory) -> Result:
    """Start the history of a new cluster. Does nothing if there already is one."""
    if refusal := check_history_id(command.history):
        return refusal
    if ctx.tables.history:
        return ctx.written()
    ctx.tables.history = command.history
    return ctx.written(created=True)
