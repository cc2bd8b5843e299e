"""The Kubernetes object cache: which changes queue which Services."""

from __future__ import annotations

from typing import Any

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from discovery.sync.kubernetes.objects import SERVICE_NAME_LABEL, EndpointSlice, Service
from discovery.sync.kubernetes.source import ObjectCache


def service(name: str, namespace: str = "default") -> Service:
    return msgspec.convert({"metadata": {"name": name, "namespace": namespace}}, Service)


def slice_of(name: str, service: str, namespace: str = "default") -> EndpointSlice:
    labels = {SERVICE_NAME_LABEL: service} if service else {}
    return msgspec.convert({"metadata": {"name": name, "namespace": namespace, "labels": labels}}, EndpointSlice)


class Cache(ObjectCache):
    """A cache that records the Services that it reports."""

    def __init__(self, *arguments: Any) -> None:
        self.reported: list[tuple[str, str]] = []
        super().__init__(*arguments, on_change=self.reported.extend)


def dirty(cache: Cache) -> set[str]:
    names = {name for _, name in cache.reported}
    cache.reported.clear()
    return names


def test_each_namespace_is_listed_once_both_of_its_resources_are() -> None:
    cache = Cache(("a", "b"))
    cache.replace("services", "a", [service("web", "a")])
    cache.replace("endpointslices", "b", [])
    assert (cache.is_listed("a"), cache.is_listed("b"), dirty(cache)) == (False, False, {"web"})
    cache.replace("endpointslices", "a", [])
    assert (cache.is_listed("a"), cache.is_listed("b"), dirty(cache)) == (True, False, {"web"})


def test_relist_removes_unlisted_objects() -> None:
    cache = Cache()
    cache.replace("services", "", [service("web"), service("db")])
    cache.replace("endpointslices", "", [slice_of("web-1", "web")])
    dirty(cache)
    cache.replace("endpointslices", "", [])
    assert dirty(cache) == {"web"}
    cache.replace("services", "", [service("db")])
    assert (cache.get(("default", "web")), dirty(cache)) == ((None, []), {"web"})


def test_relist_reports_changed_contents_under_the_same_version() -> None:
    cache = Cache()
    cache.replace("endpointslices", "", [slice_of("web-1", "web"), slice_of("db-1", "db")])
    dirty(cache)
    changed = msgspec.structs.replace(slice_of("web-1", "web"), address_type="IPv6")
    cache.replace("endpointslices", "", [changed, slice_of("db-1", "db")])
    assert dirty(cache) == {"web"}


def test_relist_affects_only_its_namespace() -> None:
    cache = Cache(("a", "b"))
    cache.put(service("web", "a"))
    cache.replace("services", "b", [])
    assert cache.get(("a", "web"))[0] is not None


def test_moved_slice_queues_both_services() -> None:
    cache = Cache()
    cache.put(slice_of("x", "web"))
    dirty(cache)
    cache.put(slice_of("x", "db"))
    assert dirty(cache) == {"web", "db"}
    assert cache.get(("default", "web"))[1] == []


def test_excluded_namespace_is_ignored() -> None:
    cache = Cache(("",), {"kube-system"})
    cache.put(service("dns", "kube-system"))
    assert dirty(cache) == set()


steps = st.lists(st.tuples(st.sampled_from("pd"), st.sampled_from("xyz"), st.sampled_from(["web", "db", ""])))


@given(steps)
def test_slices_are_indexed_by_their_latest_service(steps: list[tuple[str, str, str]]) -> None:
    cache = ObjectCache()
    owners: dict[str, str] = {}
    for kind, name, owner in steps:
        if kind == "p":
            cache.put(slice_of(name, owner))
            owners[name] = owner
        else:
            cache.delete(slice_of(name, owners.pop(name, "")))
    for owner in ("web", "db"):
        names: list[Any] = [endpoint_slice.metadata.name for endpoint_slice in cache.get(("default", owner))[1]]
        assert names == sorted(name for name, service in owners.items() if service == owner)
