"""What checks found out of instances, in the state."""

from __future__ import annotations

import pytest

from discovery import limits
from discovery.command import ReportChecks, SetService
from discovery.model import Check, Checks, Service, Verdict

CHECKED = Checks("n1", (Check("tcp", 80),))


def verdict(id, revision, to="not_ready", **more):
    return ReportChecks((Verdict("default", "web", id, revision, to, "refused", **more),))


@pytest.fixture
def log(new_log):
    return new_log()


def test_many_change_in_one_revision_each_with_its_event(log):
    revisions = {id: log.register(id, checks=CHECKED).revision for id in "abc"}
    said = tuple(Verdict("default", "web", id, revision, "not_ready", "refused") for id, revision in revisions.items())
    outcome = log.outcome(ReportChecks(said))
    assert outcome.group.revision == 4
    assert [change.record.spec.status for change in outcome.group.changes] == ["not_ready"] * 3
    assert [(one.kind, one.detail, one.actor) for one in log.store.events(since=3)] == [
        ("check_failed", "refused", "tester")
    ] * 3
    assert log.store.counts("default", "web") == (3, 0)


def test_one_that_was_changed_meanwhile_is_passed_over(log):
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
def test_checks_say_ready_and_not_ready_and_leave_what_somebody_said(log, status, to, after):
    revision = log.register("a", checks=CHECKED, status=status).revision
    log(verdict("a", revision, to))
    found = log.store.instance("default", "web", "a")
    assert (found and found.spec.status) == after
    assert len(list(log.store.leases())) == (found is not None)


def test_the_same_registration_by_another_node_changes_nothing(log):
    first = log.register("a", checks=CHECKED)
    again = log.register("a", checks=Checks("n2", CHECKED.items), holder=first.lease.id)
    assert not again.changed
    assert again.instance.spec.checks.node == "n1"


def test_the_brake_of_a_service_holds_for_checks_until_its_time_is_over(log):
    log(SetService(Service("default", "web", min_healthy_ppm=500_000)))
    revisions = {id: log.register(id, checks=CHECKED).revision for id in "abcd"}
    gone = [id for id, revision in revisions.items() if log(verdict(id, revision)).changed]
    assert gone == ["a", "b"]
    assert log(verdict("c", revisions["c"], overdue=True)).changed


def test_too_many_at_once_are_refused(log):
    many = (Verdict("default", "web", "a", 1, "ready"),) * (limits.VERDICTS_PER_COMMAND_MAX + 1)
    assert log(ReportChecks(many)).code == "invalid_input"
