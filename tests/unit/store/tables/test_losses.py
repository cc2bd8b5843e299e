"""The store counts the instances that failed, and the survey derives the state of their services."""

from __future__ import annotations

import pytest

from discovery import feature_levels, limits
from discovery.command import Dismiss, Evict, Revoke, SetService, SetStatus
from discovery.model import Service
from discovery.registry.outages import Survey
from discovery.store import Store


def expire(log, id="web-0"):
    lease = log.store.instance("default", "web", id).lease
    log(Evict(term=1, leases=((lease, log.store.lease(lease).version, None),)))


def state(log, after_ms=0):
    survey = Survey(log.time_ms + after_ms)
    for service, loss in log.store.services_with_losses():
        survey.add(service, loss)
    return next((health.state for health in survey.worst()), "absent")


def test_service_stays_down_for_a_day_after_its_last_instance_expires(log):
    log.register()
    expire(log)
    assert state(log, limits.LOSS_DOWN_MS - 1) == "down"
    assert state(log, limits.LOSS_DOWN_MS) == "absent"


def test_loss_survives_a_snapshot(log):
    log.register()
    expire(log)
    log.store = Store.load(log.store.snapshot().chunks())
    assert state(log) == "down"


@pytest.mark.parametrize(
    ("reason", "detail", "expected"),
    [
        ("deregistered", "", "absent"),
        ("drained", "", "absent"),
        ("deregistered", "the command failed: exit status 1", "down"),
        ("check_failed", "", "down"),
        ("container_died", "exit 0; container web", "absent"),
        ("container_died", "exit 143, SIGTERM; container web", "absent"),
        ("container_died", "exit 1; container web; it was told to stop", "absent"),
        ("container_died", "process exited with code 0", "absent"),
        ("container_died", "exit 1; container web", "down"),
        ("container_died", "exit 137, OOM killed; container web", "down"),
        ("container_died", "process exited", "down"),
    ],
)
def test_only_a_failure_leaves_the_service_down(log, reason, detail, expected):
    log.register()
    log.deregister(reason=reason, detail=detail)
    assert state(log) == expected


def test_late_report_of_a_requested_stop_cancels_the_loss(log):
    log.register()
    log.deregister(reason="container_died", detail="exit 1; container web")
    log.deregister(reason="container_died", detail="exit 1; container web")
    assert state(log) == "down"
    log.deregister(reason="container_died", detail="exited; it was told to stop")
    assert state(log) == "absent"


def test_revoked_lease_is_no_loss(log):
    log(Revoke(log.register().instance.lease))
    assert state(log) == "absent"


@pytest.mark.parametrize("status", ["draining", "maintenance"])
def test_drained_instance_is_no_outage_even_if_it_expires(log, status):
    log.register()
    log(SetStatus("default", "web", "web-0", status))
    assert state(log) == "drained"
    expire(log)
    assert state(log) == "absent"


@pytest.mark.parametrize(("is_own_drain", "expected"), [(True, "down"), (False, "absent")])
def test_crashed_command_is_lost_unless_an_operator_had_drained_it(log, is_own_drain, expected):
    lease = log.register().instance.lease
    log(SetStatus("default", "web", "web-0", "draining", holder=lease if is_own_drain else 0))
    log.deregister(detail="the command failed: exit status 3")
    assert state(log) == expected


def test_partial_loss_degrades_until_it_is_replaced_or_old(log):
    log.register("web-0")
    log.register("web-1")
    expire(log)
    assert state(log) == "degraded"
    assert state(log, limits.LOSS_MS) == "ok"
    log.register("web-2")
    assert state(log) == "ok"


def test_smaller_service_is_degraded_only_briefly_after_an_outage(log):
    for id in ("web-0", "web-1"):
        log.register(id)
    for id in ("web-0", "web-1"):
        expire(log, id)
    log.register("web-2")
    assert state(log) == "degraded"
    assert state(log, limits.LOSS_MS) == "ok"


def test_removing_the_last_instance_on_purpose_ends_an_earlier_loss(log):
    log.register("web-0")
    log.register("web-1")
    expire(log)
    log.deregister("web-1")
    assert state(log) == "absent"


def test_unready_instances_are_down_unless_they_are_published(log):
    log.register(status="not_ready")
    assert state(log) == "down"
    log(SetService(Service("default", "web", publish_not_ready=True)))
    assert state(log) == "degraded"


def test_dismissal_keeps_the_settings_and_is_audited(log):
    log(SetService(Service("default", "web", dns_ttl=7)))
    log.register()
    expire(log)
    log(Dismiss("default", "web"))
    assert state(log) == "absent"
    assert log.store.service("default", "web").spec.dns_ttl == 7
    assert "dismissed" in [record.action for record in log.store.audit.records()]


def test_oldest_loss_is_forgotten_at_the_limit(log, monkeypatch):
    monkeypatch.setattr(limits, "LOSSES_MAX", 1)
    for service in ("old", "new"):
        lease = log.register(service=service).instance.lease
        log(Evict(term=1, leases=((lease, 1, None),)))
    assert [service.name for service, _ in log.store.services_with_losses()] == ["new"]


def test_earlier_level_records_no_loss(new_log):
    log = new_log(level=feature_levels.LOSSES - 1)
    log.register()
    expire(log)
    assert state(log) == "absent"
