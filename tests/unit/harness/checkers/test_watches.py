"""The judge of watches: it lets pass what happened, and finds what did not."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from harness.checkers.watches import WatchChecker, WatchViolation

Told = dict[str, Any]


def key(revision: int, name: str, created: int, version: int, more: bool = False) -> Told:
    told = {"kind": "put", "revision": revision, "resource": "key", "key": name}
    return {**told, "create_revision": created, "version": version, **({"more": True} if more else {})}


def gone(revision: int, name: str) -> Told:
    return {"kind": "delete", "revision": revision, "resource": "key", "key": name, "reason": "deleted"}


def instance(revision: int, id: str, created: int) -> Told:
    told = {"kind": "put", "revision": revision, "resource": "instance", "namespace": "n", "service": "s", "id": id}
    return {**told, "instance": {"revision": revision, "created_revision": created}}


def note(kind: str, revision: int, **more: str) -> Told:
    return {"kind": kind, "revision": revision, **more}


STATE = [key(2, "a", 1, 2), key(4, "b", 4, 1, more=True), key(4, "c", 4, 1), instance(6, "i", 5), note("synced", 7)]
CHANGES = [
    key(8, "a", 1, 3),
    gone(9, "a"),
    key(10, "a", 10, 1, more=True),
    key(10, "b", 4, 2),
    instance(11, "i", 5),
    note("progress", 12),
    key(13, "b", 4, 3),
]
NOW = {("key", "a"): 10, ("key", "b"): 13, ("key", "c"): 4, ("instance", "n", "s", "i"): 11}


def judged(*told: Told, since: int | None = None) -> WatchChecker:
    judge = WatchChecker("client")
    judge.connected(since)
    for one in told:
        judge.receive(one)
    return judge


def test_what_happened_passes() -> None:
    judge = judged(*STATE, *CHANGES)
    judge.assert_matches(NOW)
    assert (judge.changes, judge.since, judge.restarts) == (10, 13, 0)


@given(st.sets(st.integers(1, len(STATE) + len(CHANGES) - 1)))
def test_it_passes_over_any_number_of_connections(cuts: set[int]) -> None:
    """Wherever a connection breaks off, the next one goes on after the last whole group."""
    judge, story = judged(), [*STATE, *CHANGES]
    for place, one in enumerate(story):
        if place in cuts and judge.since is not None:
            judge.connected(judge.since)
            for again in [one for one in story[:place] if one["revision"] > judge.since]:
                judge.receive(again)
        judge.receive(one)
    judge.assert_matches(NOW)


BAD = {
    "a put is missing": [*STATE, *CHANGES[1:2], key(11, "b", 4, 3)],
    "a put before a removal and another one is missing": [*STATE, key(9, "a", 1, 4)],
    "a removal is missing": [*STATE, key(10, "a", 10, 1)],
    "a first put is missing": [*STATE, key(9, "new", 8, 2)],
    "what was not there is removed": [*STATE, gone(9, "new")],
    "a change comes twice": [*STATE, CHANGES[0], CHANGES[0]],
    "changes are out of order": [*STATE, CHANGES[1], CHANGES[0]],
    "a group is torn by another": [*STATE, *CHANGES[:3], instance(11, "i", 5)],
    "a group is torn by a note": [*STATE, *CHANGES[:3], note("progress", 10)],
    "progress falls": [*STATE, CHANGES[0], note("progress", 7)],
    "an instance is another": [*STATE, instance(11, "i", 10)],
    "an instance is of another revision": [*STATE, {**instance(11, "i", 5), "revision": 12}],
    "the end is not where it ends": [*STATE, note("end", 6, reason="shutdown")],
    "nobody knows the kind": [*STATE, note("news", 8)],
}


@pytest.mark.parametrize("told", BAD.values(), ids=BAD)
def test_what_did_not_happen_is_found(told: list[Told]) -> None:
    with pytest.raises(WatchViolation):
        judged(*told)


def test_a_client_that_resumes_elsewhere_than_it_stood_is_found() -> None:
    judge = judged(*STATE)
    with pytest.raises(WatchViolation, match="resumed after 6"):
        judge.connected(6)


@pytest.mark.parametrize("place", range(len(STATE)))
def test_another_state_is_found(place: int) -> None:
    judge = judged(*STATE)
    with pytest.raises(WatchViolation, match="differing"):
        judge.assert_matches({("key", "a"): 2, ("key", "b"): place})


def test_a_client_that_begins_anew_forgets_what_it_had() -> None:
    judge = judged(*STATE)
    judge.connected(None)
    judge.receive(key(20, "z", 9, 7))
    judge.receive(note("synced", 21))
    judge.assert_matches({("key", "z"): 20})
    assert judge.restarts == 1
