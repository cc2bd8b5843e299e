"""Watch encoding: every change of the topic appears once and in order, for any chunk size and format."""

import json
from collections.abc import Iterable
from functools import cache
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.api.watch import encoding
from discovery.api.watch.encoding import ChangeEncoder, Chunk, Format
from discovery.base.model import Change, ChangeSet, Instance, InstanceRecord, KeyRecord, Lease, Service, ServiceRecord
from discovery.cluster.registry.topics import Topic

NAMES = st.sampled_from(["a", "b"])
KEYS = st.sampled_from(["k", "k/1", "k/2", "z"])
ENCODER = ChangeEncoder("cluster.local", lambda id: Lease(id, 10_000) if id == 1 else None)
FORMATS = st.builds(Format, st.booleans(), st.booleans())
TOPICS = st.one_of(
    st.just(("catalog",)),
    st.builds(lambda name: ("namespace", name), NAMES),
    st.builds(lambda namespace, name: ("service", namespace, name), NAMES, NAMES),
    st.builds(lambda text: ("prefix", text), st.sampled_from(["", "k", "k/", "y"])),
)


def instance(namespace: str, service: str, id: str, revision: int, lease: int = 0) -> InstanceRecord:
    return InstanceRecord(Instance(namespace, service, id, ("10.0.0.1",)), lease, 1, revision, 1)


@st.composite
def change_sets(draw: st.DrawFn, max_revisions: int = 6) -> list[ChangeSet]:
    """Generate change sets with consecutive revisions."""
    log = []
    for revision in range(1, draw(st.integers(0, max_revisions)) + 1):
        changes = draw(st.lists(one_change(revision), min_size=1, max_size=5))
        log.append(ChangeSet(revision, 0, 0, tuple(changes)))
    return log


@cache  # building a strategy costs more than drawing from it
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


def unwrapped(chunks: Iterable[Chunk | None], format: Format) -> list[tuple[dict[str, Any], int | None]]:
    """Decode chunks as a client does, and return each object with its SSE ID."""
    data = b"".join(unchunked(chunk.data, format) for chunk in chunks if chunk is not None)
    if not format.sse:
        return [(json.loads(line), None) for line in data.splitlines()]
    objects = []
    for event in data.decode().split("\n\n")[:-1]:
        fields = dict(line.split(": ", 1) for line in event.split("\n"))
        objects.append((json.loads(fields["data"]), int(fields["id"]) if "id" in fields else None))
    return objects


def unchunked(data: bytes, format: Format) -> bytes:
    if not format.chunked:
        return data
    size, _, rest = data.partition(b"\r\n")
    assert rest[int(size, 16) :] == b"\r\n"
    return rest[:-2]


@given(change_sets(), TOPICS, FORMATS, st.integers(1, 3), st.integers(1, 400))
def test_every_change_is_encoded_once_and_in_order(
    log: list[ChangeSet], topic: Topic, format: Format, step: int, size: int
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(encoding, "STEP", step)
        patch.setattr(encoding, "CHUNK_BYTES", size)
        patch.setattr(encoding, "SCAN_STEP", step)
        chunks = list(encoding.encode_chunks(encoding.changes_of_topic(topic, log), format, ENCODER))
    expected = [
        (change_set.revision, change) for change_set in log for change in change_set.changes if belongs(topic, change)
    ]
    read = unwrapped(chunks, format)
    assert [(line["revision"], line["kind"], line["resource"]) for line, _ in read] == [
        (revision, change.kind, change.resource) for revision, change in expected
    ]
    for position, (line, id) in enumerate(read):
        last = position + 1 == len(read) or read[position + 1][0]["revision"] != line["revision"]
        assert line.get("more", False) is not last
        assert id == (line["revision"] if last and format.sse else None)


@given(change_sets(), TOPICS, FORMATS, st.integers(1, 3))
def test_chunk_reports_its_last_complete_revision(
    log: list[ChangeSet], topic: Topic, format: Format, step: int
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(encoding, "STEP", step)
        chunks = [
            item
            for item in encoding.encode_chunks(encoding.changes_of_topic(topic, log), format, ENCODER)
            if item is not None
        ]
    for count in range(1, len(chunks) + 1):
        read = [item for item, _ in unwrapped(chunks[:count], format)]
        complete = max((item["revision"] for item in read if not item.get("more")), default=0)
        assert max(chunk.complete_revision for chunk in chunks[:count]) == complete
        assert chunks[count - 1].last_revision == read[-1]["revision"]


@given(change_sets(), TOPICS)
def test_state_is_encoded_in_revision_order(log: list[ChangeSet], topic: Topic) -> None:
    entries: dict[tuple[str, ...], Any] = {}
    for change_set in log:
        for change in change_set.changes:
            name = (change.resource, change.namespace, change.service, change.name)
            entries.pop(name, None)
            if change.record is not None:
                entries[name] = (change.name, change.record) if change.resource == "key" else change.record
    present = [entry for name, entry in entries.items() if (name[0] == "key") == (topic[0] == "prefix")]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(encoding, "SORT_STEP", 2)
        items = [item for item in encoding.changes_of_state(topic, present) if item is not None]
    expected = [name for name in entries if belongs(topic, Change("put", *name, None))]  # type: ignore[arg-type]
    assert sorted((item.resource, item.namespace, item.service, item.name) for _, item, _ in items) == sorted(expected)
    revisions = [revision for revision, _, _ in items]
    assert revisions == sorted(revisions)
    for position, (revision, _, more) in enumerate(items):
        assert more == (revision in revisions[position + 1 :])


def test_ended_lease_has_no_ttl_and_remaining_is_always_null() -> None:
    for lease, ttl in ((1, 10), (2, None)):
        change = Change("put", "instance", "a", "b", "c", instance("a", "b", "c", 7, lease))
        view = json.loads(ENCODER.line(7, change, False))["instance"]["lease"]
        assert view == {"id": f"{lease:016x}", "ttl": ttl, "remaining": None}


def test_skipping_many_changes_yields_pause_points() -> None:
    other = [ChangeSet(n, 0, 0, (Change("delete", "key", "", "", "z", None, "deleted"),)) for n in range(1, 3_001)]
    chunks = list(encoding.encode_chunks(encoding.changes_of_topic(("catalog",), other), Format(False, True), ENCODER))
    assert chunks == [None] * 3


def test_end_line_has_the_reason_and_revision() -> None:
    format = Format(sse=False, chunked=False)
    assert json.loads(encoding.end_line(7, "slow_reader", "it did not read", format)) == {
        "kind": "end",
        "revision": 7,
        "reason": "slow_reader",
        "detail": "it did not read",
    }
