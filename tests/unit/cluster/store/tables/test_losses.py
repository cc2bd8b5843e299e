"""The store counts the instances that failed, and the survey derives the state of their services."""

import random

import pytest

from discovery.base import feature_levels, limits
from discovery.base.command import Dismiss, Evict, Revoke, SetService, SetStatus
from discovery.base.model import Service
from discovery.cluster.registry.outages import Survey
from discovery.cluster.store import Store


def expire(log, id="web-0", last_heartbeat_ms=None):
    lease = log.store.instance("default", "web", id).lease
    log(Evict(term=1, leases=((lease, log.store.lease(lease).version, last_heartbeat_ms),)))


def state(log, after_ms=0):
    survey = Survey(log.store, log.time_ms + after_ms)
    for service, loss in log.store.services_with_losses():
        survey.add(service, loss, log.store.crashes(service.namespace, service.name))
    for service in log.store.service_states("default"):
        survey.add(service, None)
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


@pytest.mark.parametrize("level", [feature_levels.LOSSES, feature_levels.LEVEL])
def test_late_report_of_a_released_tracker_cancels_the_loss(new_log, level):
    log = new_log(level=level)
    lease = log.register().instance.lease
    log.deregister(reason="container_died", detail="exit 1; container web")
    log.deregister(reason="container_died", detail="exit 1; container web")
    assert state(log) == "down"
    log.deregister(holder=lease, reason="container_died", detail="exited; it was told to stop")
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


def crash(log, times=1):
    for _ in range(times):
        log.register()
        log.deregister(reason="container_died")


@pytest.mark.parametrize(
    ("level", "detail", "planned", "expected"),
    [(14, "exit 1", True, "absent"), (14, "exit 0", False, "down"), (13, "exit 1", True, "down")],
)
def test_field_decides_instead_of_the_text_from_level_14(new_log, level, detail, planned, expected):
    log = new_log(level=level)
    log.register()
    log.deregister(reason="container_died", detail=detail, planned=planned)
    assert state(log) == expected


def test_late_report_takes_back_only_the_loss_of_its_instance(log):
    for id in ("web-0", "web-1"):
        log.register(id)
    for id in ("web-0", "web-1"):
        expire(log, id)
    log.deregister("web-0", planned=True)
    log.deregister("web-0", planned=True)
    log.deregister("web-1", planned=True, holder=999)
    assert state(log) == "down"
    log.deregister("web-1", planned=True)
    assert state(log) == "absent"


def test_late_report_does_not_end_a_later_outage(log):
    crash(log)
    log.register("web-1")
    expire(log, "web-1")
    log.deregister("web-0", planned=True)
    assert state(log) == "down"


def test_cleanup_script_does_not_hide_a_crash(log):
    crash(log)
    log.deregister()
    assert state(log) == "down"


def test_instance_that_came_after_the_last_heartbeat_replaces_one_loss(log):
    log.register("web-0")
    log.register("web-1")
    last_heartbeat_ms = log.time_ms
    log.time_ms += 1
    log.register("new")
    expire(log, "web-0", last_heartbeat_ms)
    assert state(log) == "ok"
    expire(log, "web-1", last_heartbeat_ms)
    assert state(log) == "degraded"


def test_instance_that_has_left_again_replaces_nothing(log):
    log.register()
    log.time_ms += 1
    log.register("new")
    log.deregister("new")
    expire(log, "web-0", log.time_ms - 1)
    assert state(log) == "down"


def test_crash_loop_lasts_through_restarts_until_the_crashes_stop(log):
    crash(log, 2)
    log.register()
    assert state(log) == "ok"
    for _ in range(3):
        log.time_ms += limits.CRASH_GAP_MS - 1
        crash(log)
        log.register()
        assert state(log, limits.CRASH_GAP_MS - 1) == "degraded"
    assert state(log, limits.CRASH_GAP_MS) == "ok"


def test_instances_that_fail_together_are_no_crash_loop(log):
    for id in "abcd":
        log.register(id)
    for id in "abcd":
        expire(log, id)
        log.register(id)
    assert state(log) == "ok"


def test_forced_redeployments_are_no_crash_loop(log):
    log.register("other")
    for _ in range(5):
        crash(log)
        log.deregister(planned=True)
    assert state(log) == "ok"


@pytest.mark.parametrize("seed", range(10))
def test_node_that_restarts_from_snapshots_counts_the_same(new_log, monkeypatch, seed):
    monkeypatch.setattr(limits, "LOSS_INSTANCES_MAX", 3)
    steady, restarting = new_log(), new_log()
    for log in (steady, restarting):
        rng = random.Random(seed)
        for _ in range(60):
            id = rng.choice("abcde")
            log.time_ms += rng.choice((0, 1_000, 400_000))
            if rng.random() < 0.3:
                log.deregister(id, planned=rng.choice((None, True, False)))
            elif log.store.instance("default", "web", id):
                expire(log, id, log.time_ms - 2_000)
            else:
                log.register(id)
            if log is restarting:
                log.store = Store.load(log.store.snapshot().chunks())
    assert restarting.store.digest() == steady.store.digest()


@pytest.mark.parametrize("returning_first", ["web-0", "web-1"])
def test_instances_that_outlive_their_leases_have_not_crashed(log, returning_first):
    leases = {id: log.register(id).instance.lease for id in ("web-0", "web-1")}
    for _ in range(limits.CRASH_LOOP_MIN):
        expire(log, "web-0")
        expire(log, "web-1")
        for id in sorted(leases, key=lambda id: id != returning_first):
            leases[id] = log.register(id, holder=leases[id]).instance.lease
    assert log.store.crashes("default", "web") is None


def test_instance_that_returns_with_its_lease_leaves_earlier_crashes(log):
    log.register()
    expire(log)
    lease = log.register().instance.lease
    expire(log)
    log.register(holder=lease)
    assert log.store.crashes("default", "web").count == 1


def test_failed_check_counts_as_a_crash_although_its_client_returns(log):
    lease = log.register().instance.lease
    log.deregister(reason="check_failed")
    log.register(holder=lease)
    assert log.store.crashes("default", "web").count == 1
