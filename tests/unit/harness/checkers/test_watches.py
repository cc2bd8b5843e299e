"""The watch checker accepts correct event streams and rejects incorrect ones."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from harness.checkers.watches import WatchChecker, WatchViolation

Event = dict[str, Any]


def key(revision: int, name: str, created: int, version: int, more: bool = False) -> Event:
    event = {"kind": "put", "revision": revision, "resource": "key", "key": name}
    return {**event, "create_revision": created, "version": version, **({"more": True} if more else {})}


def deletion(revision: int, name: str) -> Event:
    return {"kind": "delete", "revision": revision, "resource": "key", "key": name, "reason": "deleted"}


def instance(revision: int, id: str, created: int) -> Event:
    event = {"kind": "put", "revision": revision, "resource": "instance", "namespace": "n", "service": "s", "id": id}
    return {**event, "instance": {"revision": revision, "created_revision": created}}


def marker(kind: str, revision: int, **more: str) -> Event:
    return {"kind": kind, "revision": revision, **more}


STATE = [key(2, "a", 1, 2), key(4, "b", 4, 1, more=True), key(4, "c", 4, 1), instance(6, "i", 5), marker("synced", 7)]
CHANGES = [
    key(8, "a", 1, 3),
    deletion(9, "a"),
    key(10, "a", 10, 1, more=True),
    key(10, "b", 4, 2),
    instance(11, "i", 5),
    marker("progress", 12),
    key(13, "b", 4, 3),
]
FINAL_STATE = {("key", "a"): 10, ("key", "b"): 13, ("key", "c"): 4, ("instance", "n", "s", "i"): 11}


def checker_after(*events: Event, since: int | None = None) -> WatchChecker:
    checker = WatchChecker("client")
    checker.connected(since)
    for event in events:
        checker.receive(event)
    return checker


def test_correct_stream_is_accepted() -> None:
    checker = checker_after(*STATE, *CHANGES)
    checker.assert_matches(FINAL_STATE)
    assert (checker.changes, checker.since, checker.restarts) == (10, 13, 0)


@given(st.sets(st.integers(1, len(STATE) + len(CHANGES) - 1)))
def test_correct_stream_is_accepted_across_reconnects(cuts: set[int]) -> None:
    """Wherever a connection breaks, the next one resumes after the last complete group."""
    checker, events = checker_after(), [*STATE, *CHANGES]
    for position, event in enumerate(events):
        if position in cuts and checker.since is not None:
            checker.connected(checker.since)
            for repeated in [event for event in events[:position] if event["revision"] > checker.since]:
                checker.receive(repeated)
        checker.receive(event)
    checker.assert_matches(FINAL_STATE)


BAD = {
    "a put is missing": [*STATE, *CHANGES[1:2], key(11, "b", 4, 3)],
    "a put between two others is missing": [*STATE, key(9, "a", 1, 4)],
    "a removal is missing": [*STATE, key(10, "a", 10, 1)],
    "a first put is missing": [*STATE, key(9, "new", 8, 2)],
    "an absent key is removed": [*STATE, deletion(9, "new")],
    "a change is repeated": [*STATE, CHANGES[0], CHANGES[0]],
    "changes are out of order": [*STATE, CHANGES[1], CHANGES[0]],
    "a group is split by another group": [*STATE, *CHANGES[:3], instance(11, "i", 5)],
    "a group is split by a progress event": [*STATE, *CHANGES[:3], marker("progress", 10)],
    "progress goes back": [*STATE, CHANGES[0], marker("progress", 7)],
    "an instance has the wrong created_revision": [*STATE, instance(11, "i", 10)],
    "an instance has the wrong revision": [*STATE, {**instance(11, "i", 5), "revision": 12}],
    "the end event has the wrong revision": [*STATE, marker("end", 6, reason="shutdown")],
    "the event kind is unknown": [*STATE, marker("news", 8)],
}


@pytest.mark.parametrize("events", BAD.values(), ids=BAD)
def test_incorrect_stream_is_rejected(events: list[Event]) -> None:
    with pytest.raises(WatchViolation):
        checker_after(*events)


def test_resuming_from_the_wrong_revision_is_rejected() -> None:
    checker = checker_after(*STATE)
    with pytest.raises(WatchViolation, match="resumed after 6"):
        checker.connected(6)


@pytest.mark.parametrize("revision", range(len(STATE)))
def test_different_final_state_is_rejected(revision: int) -> None:
    checker = checker_after(*STATE)
    with pytest.raises(WatchViolation, match="differing"):
        checker.assert_matches({("key", "a"): 2, ("key", "b"): revision})


def test_restart_from_the_current_state_discards_earlier_events() -> None:
    checker = checker_after(*STATE)
    checker.connected(None)
    checker.receive(key(20, "z", 9, 7))
    checker.receive(marker("synced", 21))
    checker.assert_matches({("key", "z"): 20})
    assert checker.restarts == 1
