"""Lists kept as text: as many as there is room for, and only in the state that they are of."""

from __future__ import annotations

import pytest

from discovery import limits
from discovery.api.request.list_cache import CachedList, ListCache, build_list
from discovery.api.schema import views
from discovery.api.schema.codec import encode
from discovery.model import Instance, InstanceRecord, Lease
from discovery.store import Store


def made(index: int, size: int = 0) -> CachedList:
    return CachedList(("history", index), (7,), b'{"instances":[],"of":"100%%"' + b" " * size + b',"revision":%b}')


def test_leases_and_revision_are_put_in() -> None:
    """Whatever a client writes into his instances, and in whatever order those with and without lease come."""
    specs = [
        Instance("default", "web", id, ("10.0.0.1",), (), meta=(("lease", '"lease":null %b %s {0}'),))
        for id in ("a", "b", "c")
    ]
    records = [InstanceRecord(spec, lease, 1, 1, 1) for spec, lease in zip(specs, (7, 0, 9), strict=True)]
    kept = build_list(("history", 3), records, "cluster.local")
    shown = [
        views.instance(records[0], Lease(7, 10_000), 9_500, "cluster.local"),
        views.instance(records[1], None, None, "cluster.local"),
        views.instance(records[2], Lease(9, 1_500), None, "cluster.local"),
    ]
    text = kept.render([10_000, 1_500], {7: 9_500, 9: None}, 12)
    assert text == encode(views.page("instances", shown, None, 12))


def test_a_service_without_instances_is_listed_too() -> None:
    assert build_list(("history", 3), [], "cluster.local").render([], {}, 12) == b'{"instances":[],"revision":12}'


def test_another_state_is_not_answered_for() -> None:
    lists = ListCache()
    lists.put(("default", "web"), made(3))
    assert lists.get(("default", "web"), ("history", 3)) is not None
    assert lists.get(("default", "web"), ("history", 4)) is None
    assert lists.get(("default", "web"), ("another", 3)) is None
    assert lists.get(("default", "db"), ("history", 3)) is None


def test_the_oldest_go_when_there_is_no_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LISTS_BYTES_MAX", 5000)
    lists = ListCache()
    for number in range(50):
        lists.put(("default", f"s{number % 10}"), made(number, number * 20))
        assert 0 < lists.bytes <= 5000
        assert lists.get(("default", f"s{number % 10}"), ("history", number)) is not None
    assert lists.get(("default", "s0"), ("history", 40)) is None
    lists.put(("default", "huge"), made(99, 9000))
    assert lists.bytes == 0, "what is larger than all the room is not kept"


def test_another_store_has_other_lists_even_at_the_same_revisions() -> None:
    """An edge whose state went wrong reads the same history anew."""
    lists, one, another = ListCache(), Store(), Store()
    lists.for_store(one).put(("default", "web"), made(3))
    assert lists.for_store(one).get(("default", "web"), ("history", 3)) is not None
    assert lists.for_store(another).get(("default", "web"), ("history", 3)) is None
    assert lists.bytes == 0
