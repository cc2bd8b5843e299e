"""Lines of a watch: every change of the topic once, in order, whole groups, whatever the pieces and the style."""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.api.watch import encoding
from discovery.api.watch.encoding import ChangeEncoder, Chunk, Format
from discovery.model import Change, Group, Instance, InstanceRecord, KeyRecord, Lease, Service, ServiceRecord
from discovery.registry.topics import Topic

NAMES = st.sampled_from(["a", "b"])
KEYS = st.sampled_from(["k", "k/1", "k/2", "z"])
SHOWN = ChangeEncoder("cluster.local", lambda id: Lease(id, 10_000) if id == 1 else None)
STYLES = st.builds(Format, st.booleans(), st.booleans())
TOPICS = st.one_of(
    st.just(("catalog",)),
    st.builds(lambda name: ("namespace", name), NAMES),
    st.builds(lambda namespace, name: ("service", namespace, name), NAMES, NAMES),
    st.builds(lambda text: ("prefix", text), st.sampled_from(["", "k", "k/", "y"])),
)


def instance(namespace: str, service: str, id: str, revision: int, lease: int = 0) -> InstanceRecord:
    return InstanceRecord(Instance(namespace, service, id, ("10.0.0.1",)), lease, 1, revision, 1)


@st.composite
def groups(draw: st.DrawFn, most: int = 6) -> list[Group]:
    """Groups of consecutive revisions."""
    found = []
    for revision in range(1, draw(st.integers(0, most)) + 1):
        changes = draw(st.lists(one_change(revision), min_size=1, max_size=5))
        found.append(Group(revision, 0, 0, tuple(changes)))
    return found


def one_change(revision: int) -> st.SearchStrategy[Change]:
    return st.one_of(
        st.builds(lambda *n: Change("put", "instance", *n, instance(*n, revision)), NAMES, NAMES, NAMES),
        st.builds(lambda *n: Change("delete", "instance", *n, None, "expired"), NAMES, NAMES, NAMES),
        st.builds(
            lambda *n: Change("put", "service", *n, "", ServiceRecord(Service(*n), revision, revision, 1)), NAMES, NAMES
        ),
        st.builds(lambda key: Change("put", "key", "", "", key, KeyRecord(b"v", 0, 1, revision, 1)), KEYS),
        st.builds(lambda key: Change("delete", "key", "", "", key, None, "deleted"), KEYS),
    )


def belongs(topic: Topic, change: Change) -> bool:
    if topic[0] == "prefix":
        return change.resource == "key" and change.name.startswith(topic[1])
    return change.resource != "key" and [change.namespace, change.service][: len(topic) - 1] == list(topic[1:])


def unwrapped(pieces: Iterable[Chunk | None], style: Format) -> list[tuple[dict[str, Any], int | None]]:
    """What a client reads: objects, each with the SSE id that came with it."""
    data = b"".join(unchunked(piece.data, style) for piece in pieces if piece is not None)
    if not style.sse:
        return [(json.loads(line), None) for line in data.splitlines()]
    found = []
    for event in data.decode().split("\n\n")[:-1]:
        fields = dict(line.split(": ", 1) for line in event.split("\n"))
        found.append((json.loads(fields["data"]), int(fields["id"]) if "id" in fields else None))
    return found


def unchunked(data: bytes, style: Format) -> bytes:
    if not style.chunked:
        return data
    size, _, rest = data.partition(b"\r\n")
    assert rest[int(size, 16) :] == b"\r\n"
    return rest[:-2]


@given(groups(), TOPICS, STYLES, st.integers(1, 3), st.integers(1, 400))
def test_every_change_of_the_topic_comes_once_in_order_and_in_whole_groups(
    log: list[Group], topic: Topic, style: Format, step: int, size: int
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(encoding, "STEP", step)
        patch.setattr(encoding, "CHUNK_BYTES", size)
        patch.setattr(encoding, "SCAN_STEP", step)
        pieces = list(encoding.encode_chunks(encoding.changes_of_groups(topic, log), style, SHOWN))
    wanted = [(group.revision, change) for group in log for change in group.changes if belongs(topic, change)]
    read = unwrapped(pieces, style)
    assert [(one["revision"], one["kind"], one["resource"]) for one, _ in read] == [
        (revision, change.kind, change.resource) for revision, change in wanted
    ]
    for place, (one, id) in enumerate(read):
        last = place + 1 == len(read) or read[place + 1][0]["revision"] != one["revision"]
        assert one.get("more", False) is not last
        assert id == (one["revision"] if last and style.sse else None)


@given(groups(), TOPICS, STYLES, st.integers(1, 3))
def test_a_piece_says_up_to_where_everything_has_come(log: list[Group], topic: Topic, style: Format, step: int) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(encoding, "STEP", step)
        pieces = [
            one
            for one in encoding.encode_chunks(encoding.changes_of_groups(topic, log), style, SHOWN)
            if one is not None
        ]
    for count in range(1, len(pieces) + 1):
        read = [one for one, _ in unwrapped(pieces[:count], style)]
        whole = max((one["revision"] for one in read if not one.get("more")), default=0)
        assert max(piece.complete_revision for piece in pieces[:count]) == whole
        assert pieces[count - 1].last_revision == read[-1]["revision"]


@given(groups(), TOPICS)
def test_the_state_comes_in_the_order_of_revisions_so_that_each_is_one_to_resume_after(
    log: list[Group], topic: Topic
) -> None:
    things: dict[tuple[str, ...], Any] = {}
    for group in log:
        for change in group.changes:
            name = (change.resource, change.namespace, change.service, change.name)
            things.pop(name, None)
            if change.record is not None:
                things[name] = (change.name, change.record) if change.resource == "key" else change.record
    present = [thing for name, thing in things.items() if (name[0] == "key") == (topic[0] == "prefix")]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(encoding, "SORT_STEP", 2)
        marked = [one for one in encoding.changes_of_state(topic, present) if one is not None]
    wanted = [name for name in things if belongs(topic, Change("put", *name, None))]  # type: ignore[arg-type]
    assert sorted((one.resource, one.namespace, one.service, one.name) for _, one, _ in marked) == sorted(wanted)
    revisions = [revision for revision, _, _ in marked]
    assert revisions == sorted(revisions)
    for place, (revision, _, more) in enumerate(marked):
        assert more == (revision in revisions[place + 1 :])


def test_a_lease_that_is_gone_has_no_ttl_and_nobody_is_asked_what_remains() -> None:
    for lease, ttl in ((1, 10), (2, None)):
        change = Change("put", "instance", "a", "b", "c", instance("a", "b", "c", 7, lease))
        shown = json.loads(SHOWN.line(7, change, False))["instance"]["lease"]
        assert shown == {"id": f"{lease:016x}", "ttl": ttl, "remaining": None}


def test_much_that_is_not_asked_for_is_looked_at_in_portions() -> None:
    other = [Group(n, 0, 0, (Change("delete", "key", "", "", "z", None, "deleted"),)) for n in range(1, 3_001)]
    pieces = list(encoding.encode_chunks(encoding.changes_of_groups(("catalog",), other), Format(False, True), SHOWN))
    assert pieces == [None] * 3


def test_the_last_line_says_why_and_where_to_resume() -> None:
    style = Format(sse=False, chunked=False)
    assert json.loads(encoding.end_line(7, "slow_reader", "it did not read", style)) == {
        "kind": "end",
        "revision": 7,
        "reason": "slow_reader",
        "detail": "it did not read",
    }
