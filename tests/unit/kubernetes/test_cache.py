"""The Kubernetes object cache: which changes queue which Services."""

from __future__ import annotations

from typing import Any

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from discovery.kubernetes.cache import ObjectCache
from discovery.kubernetes.objects import SERVICE_NAME_LABEL, EndpointSlice, Service


def service(name: str, namespace: str = "default") -> Service:
    return msgspec.convert({"metadata": {"name": name, "namespace": namespace}}, Service)


def slice_of(name: str, service: str, namespace: str = "default") -> EndpointSlice:
    labels = {SERVICE_NAME_LABEL: service} if service else {}
    return msgspec.convert({"metadata": {"name": name, "namespace": namespace, "labels": labels}}, EndpointSlice)


def dirty(cache: ObjectCache) -> set[str]:
    names = set()
    while (key := cache.pop_dirty(0)) is not None:
        names.add(key[1])
    return names


def test_synced_after_both_resources_are_listed_in_every_scope() -> None:
    cache = ObjectCache(("a", "b"))
    for resource, scope in (("services", "a"), ("endpointslices", "a"), ("services", "b")):
        cache.replace(resource, scope, [])  # type: ignore[arg-type]
        assert not cache.synced(0)
    cache.replace("endpointslices", "b", [])
    assert cache.synced(0)


def test_relist_removes_unlisted_objects() -> None:
    cache = ObjectCache()
    cache.replace("services", "", [service("web"), service("db")])
    cache.replace("endpointslices", "", [slice_of("web-1", "web")])
    dirty(cache)
    cache.replace("endpointslices", "", [])
    assert dirty(cache) == {"web"}
    cache.replace("services", "", [service("db")])
    assert cache.get(("default", "web")) == (None, [])


def test_relist_affects_only_its_namespace() -> None:
    cache = ObjectCache(("a", "b"))
    cache.put(service("web", "a"))
    cache.replace("services", "b", [])
    assert cache.get(("a", "web"))[0] is not None


def test_moved_slice_queues_both_services() -> None:
    cache = ObjectCache()
    cache.put(slice_of("x", "web"))
    dirty(cache)
    cache.put(slice_of("x", "db"))
    assert dirty(cache) == {"web", "db"}
    assert cache.get(("default", "web"))[1] == []


def test_excluded_namespace_is_ignored() -> None:
    cache = ObjectCache((""), {"kube-system"})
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
