"""The effect of health check results on the state."""

import pytest

from discovery.base import limits
from discovery.base.command import ReportChecks, SetService
from discovery.base.model import Check, Checks, Service, Verdict

CHECKED = Checks("n1", (Check("tcp", 80),))


def verdict(id, revision, to="not_ready", **more):
    return ReportChecks((Verdict("default", "web", id, revision, to, "refused", **more),))


@pytest.fixture
def log(new_log):
    return new_log()


def test_results_apply_in_one_revision_with_one_event_each(log):
    revisions = {id: log.register(id, checks=CHECKED, status="ready").revision for id in "abc"}
    verdicts = tuple(
        Verdict("default", "web", id, revision, "not_ready", "refused") for id, revision in revisions.items()
    )
    outcome = log.outcome(ReportChecks(verdicts))
    assert outcome.group.revision == 4
    assert [change.record.spec.status for change in outcome.group.changes] == ["not_ready"] * 3
    assert [(event.kind, event.detail, event.actor) for event in log.store.events(since=3)] == [
        ("check_failed", "refused", "tester")
    ] * 3
    assert log.store.counts("default", "web") == (3, 0)


def test_result_for_changed_instance_is_skipped(log):
    revision = log.register("a", checks=CHECKED).revision
    now = log.register("a", checks=CHECKED, tags=("v2",)).revision
    assert not log(verdict("a", revision)).changed
    assert log(verdict("a", now)).changed
    assert not log(verdict("b", 1)).changed


@pytest.mark.parametrize(
    ("status", "to", "after"),
    [
        ("ready", "not_ready", "not_ready"),
        ("not_ready", "ready", "ready"),
        ("ready", "ready", "ready"),
        ("draining", "not_ready", "draining"),
        ("maintenance", "ready", "maintenance"),
        ("draining", "gone", None),
        ("maintenance", "gone", "maintenance"),
    ],
)
def test_results_do_not_override_drain_or_maintenance(log, status, to, after):
    revision = log.register("a", checks=CHECKED, status=status).revision
    log(verdict("a", revision, to))
    record = log.store.instance("default", "web", "a")
    assert (record and record.spec.status) == after
    assert len(list(log.store.leases())) == (record is not None)


def test_registration_through_other_node_keeps_checking_node(log):
    first = log.register("a", checks=CHECKED)
    again = log.register("a", checks=Checks("n2", CHECKED.items), holder=first.lease.id)
    assert not again.changed
    assert again.instance.spec.checks.node == "n1"


def test_brake_applies_to_checks_until_overdue(log):
    log(SetService(Service("default", "web", min_healthy_ppm=500_000)))
    revisions = {id: log.register(id, checks=CHECKED, status="ready").revision for id in "abcd"}
    failed = [id for id, revision in revisions.items() if log(verdict(id, revision)).changed]
    assert failed == ["a", "b"]
    assert log(verdict("c", revisions["c"], overdue=True)).changed


def test_too_many_results_are_rejected(log):
    many = (Verdict("default", "web", "a", 1, "ready"),) * (limits.VERDICTS_PER_COMMAND_MAX + 1)
    assert log(ReportChecks(many)).code == "invalid_input"


def test_warning_keeps_instance_ready_until_another_result_clears_it(log):
    revision, states = log.register("a", checks=CHECKED, status="not_ready").revision, []
    for to in ("warning", "warning", "ready", "warning", "not_ready"):
        changed = log(verdict("a", revision, to)).changed
        record = log.store.instance("default", "web", "a")
        revision = record.mod_revision
        states.append((changed, record.spec.status, record.spec.warning))
    assert states == [
        (True, "ready", True),
        (False, "ready", True),
        (True, "ready", False),
        (True, "ready", True),
        (True, "not_ready", False),
    ]
