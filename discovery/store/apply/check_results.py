"""What checks found out of instances: they leave the answers and come back, or leave the registry.

``ready`` and ``not_ready`` are what the checks of an instance say; ``draining`` and ``maintenance`` were said by
somebody and stay. The brake of a service counts as it does for leases: who cannot reach a network takes it for dead.
"""

from __future__ import annotations

import msgspec

from discovery import limits
from discovery.command import Failure, ReportChecks, Result
from discovery.model import InstanceRecord, Status, Verdict
from discovery.store.apply.context import ApplyContext
from discovery.store.tables.brakes import policy_of

_APPLIES_TO: dict[str, tuple[Status, ...]] = {
    "ready": ("not_ready",),
    "not_ready": ("ready",),
    "gone": ("ready", "not_ready", "draining"),
}
"""The statuses that a verdict changes."""


def report_checks(work: ApplyContext, command: ReportChecks) -> Result:
    """Apply each verdict whose instance is as it was when it was judged; others are passed over."""
    most = limits.VERDICTS_PER_COMMAND_MAX
    if len(command.verdicts) > most:
        rule = f"must be at most {most} entries"
        return Failure("invalid_input", f"verdicts {rule}: send several commands", "verdicts", rule)
    for verdict in command.verdicts:
        record = work.tables.catalog.instance(verdict.namespace, verdict.service, verdict.id)
        if record is not None and record.mod_revision == verdict.revision:
            _apply(work, verdict, record)
    return work.written()


def _apply(work: ApplyContext, verdict: Verdict, record: InstanceRecord) -> None:
    status = record.spec.status
    if status not in _APPLIES_TO[verdict.to] or (status == "ready" and _is_braked(work, verdict)):
        return
    if verdict.to == "gone":
        work.remove_instance(record, "check_failed", None, verdict.detail)
        if record.lease:
            work.detach(record.lease, record.spec)
        return
    spec = msgspec.structs.replace(record.spec, status=verdict.to)
    changed = InstanceRecord(spec, record.lease, record.create_revision, work.revision, record.version + 1)
    work.put_instance(changed, "updated" if verdict.to == "ready" else "check_failed", verdict.detail)
    if record.lease:
        work.attach(record.lease, spec)


def _is_braked(work: ApplyContext, verdict: Verdict) -> bool:
    """Whether the service's brake keeps a ready instance; if not, its loss is noted."""
    key = (verdict.namespace, verdict.service)
    brakes, policy = work.tables.brakes, policy_of(work.tables.catalog, key, work.level)
    if policy is None:
        return False
    if not verdict.overdue and brakes.headroom(policy, work.time_ms) < 1:
        return True
    brakes.record_loss(key, 1, work.time_ms, policy.timeout_ms)
    if verdict.overdue:
        brakes.get_or_create(key).losses.clear()
    return False
