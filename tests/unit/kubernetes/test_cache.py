"""The store of what a cluster holds: which Services are looked at again after which news."""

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


def dirty(store: ObjectCache) -> set[str]:
    found = set()
    while (key := store.pop_dirty(0)) is not None:
        found.add(key[1])
    return found


def test_it_is_synced_once_both_resources_of_every_scope_were_listed() -> None:
    store = ObjectCache(("a", "b"))
    for resource, scope in (("services", "a"), ("endpointslices", "a"), ("services", "b")):
        store.replace(resource, scope, [])  # type: ignore[arg-type]
        assert not store.synced(0)
    store.replace("endpointslices", "b", [])
    assert store.synced(0)


def test_what_a_new_list_does_not_name_is_gone() -> None:
    store = ObjectCache()
    store.replace("services", "", [service("web"), service("db")])
    store.replace("endpointslices", "", [slice_of("web-1", "web")])
    dirty(store)
    store.replace("endpointslices", "", [])
    assert dirty(store) == {"web"}
    store.replace("services", "", [service("db")])
    assert store.get(("default", "web")) == (None, [])


def test_a_list_of_one_namespace_says_nothing_of_another() -> None:
    store = ObjectCache(("a", "b"))
    store.put(service("web", "a"))
    store.replace("services", "b", [])
    assert store.get(("a", "web"))[0] is not None


def test_a_slice_that_moves_to_another_service_touches_both() -> None:
    store = ObjectCache()
    store.put(slice_of("x", "web"))
    dirty(store)
    store.put(slice_of("x", "db"))
    assert dirty(store) == {"web", "db"}
    assert store.get(("default", "web"))[1] == []


def test_an_excluded_namespace_is_passed_over() -> None:
    store = ObjectCache((""), {"kube-system"})
    store.put(service("dns", "kube-system"))
    assert dirty(store) == set()


steps = st.lists(st.tuples(st.sampled_from("pd"), st.sampled_from("xyz"), st.sampled_from(["web", "db", ""])))


@given(steps)
def test_slices_are_found_by_the_service_they_name_last(steps: list[tuple[str, str, str]]) -> None:
    store = ObjectCache()
    there: dict[str, str] = {}
    for kind, name, of in steps:
        if kind == "p":
            store.put(slice_of(name, of))
            there[name] = of
        else:
            store.delete(slice_of(name, there.pop(name, "")))
    for of in ("web", "db"):
        found: list[Any] = [one.metadata.name for one in store.get(("default", of))[1]]
        assert found == sorted(name for name, service in there.items() if service == of)
