"""The assembly of a watch into a listing and updates."""

import json
import random
from collections.abc import Iterable

import pytest

from discovery.integrations.syncs.cluster.changes import Changes, instance_path

Entry = tuple[str, int]


class Copy:
    def __init__(self) -> None:
        self.entries: dict[str, int] = {}
        self.calls = 0

    def replace(self, entries: Iterable[Entry]) -> None:
        self.entries = {}
        self.update(entries)

    def update(self, entries: Iterable[Entry] = (), deleted: Iterable[str] = ()) -> None:
        self.calls += 1
        self.entries |= entries
        for path in deleted:
            self.entries.pop(path, None)


def line(revision: int, id: str, value: int | None, *, more: bool = False) -> bytes:
    names = {"service": "web", "id": id}
    change = {"kind": "delete"} if value is None else {"kind": "put", "instance": {**names, "value": value}}
    return json.dumps({"revision": revision, "resource": "instance", "more": more, **names, **change}).encode() + b"\n"


def marker(kind: str, revision: int) -> bytes:
    return json.dumps({"kind": kind, "revision": revision}).encode() + b"\n"


def new_changes() -> Changes[Entry]:
    return Changes("shop", lambda view: (instance_path(view), view["value"]))


@pytest.mark.parametrize("seed", range(30))
def test_receiver_sees_only_current_states_across_interrupted_streams(seed: int) -> None:
    rng, changes, copy = random.Random(seed), new_changes(), Copy()
    log: list[dict[str, int | None]] = []
    state: dict[str, int] = {}
    for _ in range(40):
        for _ in range(rng.randrange(4)):
            log.append({id: rng.choice([None, len(log) + 1]) for id in rng.sample("abcdef", rng.randint(1, 3))})
            state = {id: value for id, value in (state | log[-1]).items() if value is not None}
        if rng.random() < 0.2:
            changes.restart()
        if (since := changes.cursor.since) is None:
            groups = [(n, {id: n for id in state if state[id] == n}) for n in sorted(set(state.values()))]
        else:
            groups = list(enumerate(log, 1))[since:]
        lines = [line(n, id, group[id], more=id != list(group)[-1]) for n, group in groups for id in group]
        is_complete, before = rng.random() < 0.5, (dict(copy.entries), copy.calls)
        changes.start("history")
        for text in [*lines, marker("synced", len(log))] if is_complete else lines[: rng.randint(0, len(lines))]:
            changes.cursor.feed(text)
            changes.flush(copy)
        current = {f"web/{id}": value for id, value in state.items()}
        assert (copy.entries, copy.calls) == ((current, before[1] + 1) if is_complete else before)


def test_changes_of_one_revision_arrive_together_and_progress_causes_no_call() -> None:
    changes, copy = new_changes(), Copy()
    changes.start("history")
    seen = []
    for text in (marker("synced", 1), line(2, "a", 1, more=True), line(2, "b", 2), marker("progress", 9)):
        changes.cursor.feed(text)
        changes.flush(copy)
        seen.append((copy.calls, len(copy.entries)))
    assert seen == [(1, 0), (1, 0), (2, 2), (2, 2)]
    assert changes.cursor.path == "/api/v1/watch?namespace=shop&since=9&history=history"
