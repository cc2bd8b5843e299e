"""The effect of the Relocate command on the state."""

from __future__ import annotations

import pytest

from discovery import limits
from discovery.command import Relocate, Relocation


def move(id, revision, locality="eu/a", host="h1"):
    return Relocation("default", "web", id, revision, host, locality)


@pytest.fixture
def log(new_log):
    return new_log()


def test_relocation_is_one_revision_and_renews_no_lease(log):
    revisions = {id: log.register(id).revision for id in "ab"}
    outcome = log.outcome(Relocate(tuple(move(id, revision) for id, revision in revisions.items())))
    specs = [change.record.spec for change in outcome.group.changes]
    assert [(spec.host, spec.locality, spec.inherits_host, spec.inherits_locality) for spec in specs] == [
        ("h1", "eu/a", True, True)
    ] * 2
    assert outcome.leases == ()
    assert [event.detail for event in log.store.events(since=2)] == ["host h1, locality eu/a"] * 2


def test_outdated_missing_invalid_and_idle_moves_are_skipped(log):
    revision = log.register("a").revision
    moves = (move("a", revision - 1), move("b", revision), move("a", revision, "a/b/c"), move("a", revision, "", ""))
    assert not log(Relocate(moves)).changed
    assert log(Relocate((move("a", revision),) * (limits.RELOCATIONS_PER_COMMAND_MAX + 1))).code == "invalid_input"
