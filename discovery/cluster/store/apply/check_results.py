"""The ReportChecks command: health check results mark instances ready or not ready, or deregister them.

A :class:`Verdict` is the combined result of one instance's checks. Checks switch only between ``ready`` and
``not_ready``; they never override ``draining`` or ``maintenance``. From feature level 8, a ready instance can also
carry a warning.

The eviction *brake* keeps a fraction (``min_healthy``) of a service's instances ready, for at most ``brake_timeout``.
It covers failed checks as well as expired leases, because a node that cannot reach a network sees all its instances
fail. The checking node sets ``Verdict.overdue`` once an instance has been failing for the whole timeout.
"""

import msgspec

from discovery.base import feature_levels, limits
from discovery.base.command import Failure, ReportChecks, Result
from discovery.base.model import InstanceRecord, Status, Verdict
from discovery.cluster.store.apply.context import ApplyContext
from discovery.cluster.store.tables.brakes import policy_of

_APPLIES_TO: dict[str, tuple[Status, ...]] = {
    "ready": ("not_ready",),
    "warning": ("not_ready",),
    "not_ready": ("ready",),
    "gone": ("ready", "not_ready", "draining"),
}
"""The current statuses to which each new status (``Verdict.to``) applies."""


def report_checks(ctx: ApplyContext, command: ReportChecks) -> Result:
    """Apply each verdict whose instance is still at the checked revision, and skip the others."""
    limit = limits.VERDICTS_PER_COMMAND_MAX
    if len(command.verdicts) > limit:
        rule = f"must be at most {limit} entries"
        return Failure("invalid_input", f"verdicts {rule}: send several commands", "verdicts", rule)
    for verdict in command.verdicts:
        record = ctx.tables.catalog.instance(verdict.namespace, verdict.service, verdict.id)
        if record is not None and record.mod_revision == verdict.revision:
            _apply(ctx, verdict, record)
    return ctx.written()


def _apply(ctx: ApplyContext, verdict: Verdict, record: InstanceRecord) -> None:
    # A hold does not stop the checks from deciding the instance's own status, but maintenance prevents its removal.
    status = record.spec.status if verdict.to == "gone" else ctx.own(record.spec).status
    warning = verdict.to == "warning"
    if warning and ctx.level < feature_levels.AGENTS:
        return
    if status == "ready" and verdict.to in ("ready", "warning"):
        if record.spec.warning != warning:
            _set_status(ctx, record, "ready", warning, verdict.detail)
    elif status == verdict.to == "not_ready" and ctx.level >= feature_levels.CHECKED_FIRST:
        _set_status(ctx, record, status, warning, verdict.detail)  # the event says why a new instance is not served
    elif status not in _APPLIES_TO[verdict.to] or (record.spec.status == "ready" and _is_braked(ctx, verdict)):
        return
    elif verdict.to == "gone":
        ctx.remove_instance(record, "check_failed", None, verdict.detail)
        if record.lease:
            ctx.detach(record.lease, record.spec)
    else:
        _set_status(ctx, record, "not_ready" if verdict.to == "not_ready" else "ready", warning, verdict.detail)


def _set_status(ctx: ApplyContext, record: InstanceRecord, status: Status, warning: bool, detail: str) -> None:
    spec = msgspec.structs.replace(ctx.own(record.spec), status=status, warning=warning)
    ctx.update_instance(record, spec, "updated" if status == "ready" else "check_failed", detail)


def _is_braked(ctx: ApplyContext, verdict: Verdict) -> bool:
    """Return whether the brake keeps a failing instance ready. If it does not, count the instance as recently lost.

    ``min_healthy`` is a fraction of the ready instances plus the recently lost ones.
    """
    key = (verdict.namespace, verdict.service)
    brakes, policy = ctx.tables.brakes, policy_of(ctx.tables.catalog, key, ctx.level)
    if policy is None:
        return False
    if not verdict.overdue and brakes.headroom(policy, ctx.time_ms) < 1:
        return True
    brakes.record_loss(key, 1, ctx.time_ms, policy.timeout_ms)
    # The brake has timed out, so accept the smaller service as its new normal size.
    if verdict.overdue:
        brakes.get_or_create(key).losses.clear()
    return False
