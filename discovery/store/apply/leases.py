"""Commands of leases: grant, revoke, and the leader's own: evict and checkpoint. Also the founding of a history."""

from __future__ import annotations

import re
from typing import Final

import msgspec

from discovery import limits
from discovery.command import Checkpoint, Evict, Failure, Grant, LeaseEffect, Result, Revoke, StartHistory, Unbrake
from discovery.core import validation
from discovery.store.apply.catalog import lease_exists
from discovery.store.apply.context import ApplyContext, invalid, limit_reached
from discovery.store.apply.quotas import Growth
from discovery.store.tables.brakes import braked_services, dependent_instances
from discovery.store.tables.leases import LeaseRecord

_HISTORY: Final = re.compile(rf"[A-Za-z0-9._-]{{1,{limits.HISTORY_CHARS_MAX}}}")


def grant(work: ApplyContext, command: Grant) -> Result:
    """Create a lease; no revision moves, as nothing that is followed changes (as in etcd)."""
    if errors := validation.lease_id(command.id, "id") + validation.ttl(command.ttl_ms):
        return invalid(errors)
    held = work.tables.leases.records
    if command.id in held:
        return lease_exists(command.id)
    if len(held) >= limits.LEASES_MAX:
        return limit_reached("leases", limits.LEASES_MAX)
    growth = Growth(work)
    growth.add_leases(1)
    if refusal := growth.refusal():
        return refusal
    work.start_lease(command.id, command.ttl_ms, implicit=False)
    return work.written(created=True, lease=work.brief_lease(command.id))


def revoke(work: ApplyContext, command: Revoke) -> Result:
    """Remove a lease and all that hangs on it; gone already is no error (``deleted`` is 0 then, else 1)."""
    if command.id not in work.tables.leases.records:
        return work.written()
    work.drop_lease(command.id, "revoked")
    return work.written(deleted=1)


def _check_batch_size(count: int) -> Failure | None:
    most = limits.EVICTIONS_PER_COMMAND_MAX
    if count <= most:
        return None
    rule = f"must be at most {most} entries"
    return Failure("invalid_input", f"leases {rule}: send several commands", "leases", rule)


def evict(work: ApplyContext, command: Evict) -> Result:
    """Remove leases that have expired, unless the leader's term or a lease's version has moved meanwhile.

    ``deleted`` counts leases. A lease that is skipped is told as ``kept``, so that waiting heartbeats go on.
    """
    if refusal := _check_batch_size(len(command.leases)):
        return refusal
    held = work.tables.leases.records
    current = command.term == work.term
    overdue = frozenset(command.overdue)
    braked: list[tuple[int, int]] = []
    expired = 0
    for lease_id, version, heard_ms in command.leases:
        lease = held.get(lease_id)
        if lease is None:
            continue
        if not current or lease.version != version:
            work.effects.append(LeaseEffect("kept", lease_id, lease.version, lease.ttl_ms))
        elif (left_ms := _apply_brake(work, lease_id, lease, heard_ms, lease_id in overdue)) is not None:
            braked.append((lease_id, left_ms))
        else:
            work.drop_lease(lease_id, "expired", heard_ms)
            expired += 1
    return work.written(deleted=expired, braked=tuple(braked))


def _apply_brake(
    work: ApplyContext, lease_id: int, lease: LeaseRecord, heard_ms: int | None, overdue: bool
) -> int | None:
    """Milliseconds for which a lease that has expired is held back; ``None``: it goes, and what it leaves is noted."""
    tables, brakes = work.tables, work.tables.brakes
    services, policies = braked_services(lease, tables.catalog, work.level)
    if not services:
        return None
    short = next((key for key, count in services.items() if brakes.headroom(policies[key], work.time_ms) < count), None)
    if short is not None and not overdue:
        policy = policies[short]
        if lease_id not in brakes.leases:
            stay, ready = brakes.min_ready(policy, work.time_ms), policy.service.ready
            work.brake(lease_id, short, heard_ms, f"held back: {ready} are ready, {stay} must stay")
        left_ms = brakes.since_ms(lease_id) + policy.timeout_ms - work.time_ms
        if left_ms > 0:
            return left_ms
    for key, count in services.items():
        brakes.record_loss(key, count, work.time_ms, policies[key].timeout_ms)
        if short is not None:
            brakes.get_or_create(key).losses.clear()
    _fail_checked_instances(work, lease_id, lease)
    return None


def _fail_checked_instances(work: ApplyContext, lease_id: int, lease: LeaseRecord) -> None:
    """Mark the instances whose Consul TTL check expires with this lease as not ready.

    The leader marks the check itself in a later command. Until then, the brake must not count the instance as ready.
    """
    for record in dependent_instances(lease, work.tables.catalog, work.level):
        if record.lease != lease_id and record.spec.status == "ready":
            spec = msgspec.structs.replace(record.spec, status="not_ready")
            failed = msgspec.structs.replace(record, spec=spec, mod_revision=work.revision, version=record.version + 1)
            work.put_instance(failed, "check_failed", "TTL expired")
            if record.lease:
                work.attach(record.lease, spec)


def unbrake(work: ApplyContext, command: Unbrake) -> Result:
    """Leases that were held back live again; as in :func:`evict`, only in the term it was decided in."""
    if refusal := _check_batch_size(len(command.leases)):
        return refusal
    if command.term == work.term:
        for lease_id in command.leases:
            work.unbrake(lease_id)
    return work.written()


def checkpoint(work: ApplyContext, command: Checkpoint) -> Result:
    """Note the remaining TTL of long leases; pairs that do not fit any more are skipped, as in :func:`evict`."""
    if refusal := _check_batch_size(len(command.leases)):
        return refusal
    leases = work.tables.leases
    if command.term == work.term:
        for lease_id, version, remaining_ms in command.leases:
            lease = leases.records.get(lease_id)
            if lease is None or lease.version != version or lease.ttl_ms < limits.LEASE_CHECKPOINT_TTL_MS_MIN:
                continue
            if 0 <= remaining_ms <= lease.ttl_ms:
                leases.checkpoint(lease_id, remaining_ms)
    return work.written()


def check_history_id(history: str) -> Failure | None:
    """The refusal of what is no id of a history."""
    if _HISTORY.fullmatch(history):
        return None
    rule = f"must be 1..{limits.HISTORY_CHARS_MAX} characters of A-Z a-z 0-9 . _ -"
    return Failure("invalid_input", f"history {rule}", "history", rule)


def start_history(work: ApplyContext, command: StartHistory) -> Result:
    """Begin the history of a new cluster; a second founding changes nothing."""
    if refusal := check_history_id(command.history):
        return refusal
    if work.tables.history:
        return work.written()
    work.tables.history = command.history
    return work.written(created=True)
