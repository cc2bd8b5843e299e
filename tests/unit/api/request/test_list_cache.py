"""The list cache is bounded, and returns a list only for the state that it was built from."""

from __future__ import annotations

import pytest

from discovery import limits
from discovery.api.request.list_cache import CachedList, ListCache, build_list
from discovery.api.schema import views
from discovery.api.schema.codec import encode
from discovery.model import Instance, InstanceRecord, Lease
from discovery.store import Store


def cached_list(index: int, size: int = 0) -> CachedList:
    return CachedList(("history", index), (7,), b'{"instances":[],"of":"100%%"' + b" " * size + b',"revision":%b}')


def test_template_is_filled_with_leases_and_revision() -> None:
    """This holds for hostile metadata, and for any mix of instances with and without a lease."""
    specs = [
        Instance("default", "web", id, ("10.0.0.1",), (), meta=(("lease", '"lease":null %b %s {0}'),))
        for id in ("a", "b", "c")
    ]
    records = [InstanceRecord(spec, lease, 1, 1, 1) for spec, lease in zip(specs, (7, 0, 9), strict=True)]
    cached = build_list(("history", 3), records, "cluster.local")
    expected = [
        views.instance(records[0], Lease(7, 10_000), 9_500, "cluster.local"),
        views.instance(records[1], None, None, "cluster.local"),
        views.instance(records[2], Lease(9, 1_500), None, "cluster.local"),
    ]
    text = cached.render([10_000, 1_500], {7: 9_500, 9: None}, 12)
    assert text == encode(views.page("instances", expected, None, 12))


def test_empty_service_is_rendered() -> None:
    assert build_list(("history", 3), [], "cluster.local").render([], {}, 12) == b'{"instances":[],"revision":12}'


def test_entry_of_another_state_is_not_returned() -> None:
    lists = ListCache()
    lists.put(("default", "web"), cached_list(3))
    assert lists.get(("default", "web"), ("history", 3)) is not None
    assert lists.get(("default", "web"), ("history", 4)) is None
    assert lists.get(("default", "web"), ("another", 3)) is None
    assert lists.get(("default", "db"), ("history", 3)) is None


def test_oldest_entries_are_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LISTS_BYTES_MAX", 5000)
    lists = ListCache()
    for number in range(50):
        lists.put(("default", f"s{number % 10}"), cached_list(number, number * 20))
        assert 0 < lists.bytes <= 5000
        assert lists.get(("default", f"s{number % 10}"), ("history", number)) is not None
    assert lists.get(("default", "s0"), ("history", 40)) is None
    lists.put(("default", "huge"), cached_list(99, 9000))
    assert lists.bytes == 0, "a list larger than the cache is not stored"


def test_replaced_store_clears_the_cache() -> None:
    """An edge with a corrupt state reloads the same history and revisions."""
    lists, first, second = ListCache(), Store(), Store()
    lists.for_store(first).put(("default", "web"), cached_list(3))
    assert lists.for_store(first).get(("default", "web"), ("history", 3)) is not None
    assert lists.for_store(second).get(("default", "web"), ("history", 3)) is None
    assert lists.bytes == 0
