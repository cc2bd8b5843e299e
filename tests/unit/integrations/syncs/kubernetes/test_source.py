"""The Kubernetes object cache: which changes queue which Services."""

from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.integrations.syncs.engine.source_status import is_same_source
from discovery.integrations.syncs.kubernetes.objects import SERVICE_NAME_LABEL, EndpointSlice, ReflectorStatus, Service
from discovery.integrations.syncs.kubernetes.source import KubernetesSource, ObjectCache


def service(name: str, namespace: str = "default", uid: str = "") -> Service:
    return msgspec.convert({"metadata": {"name": name, "namespace": namespace, "uid": uid}}, Service)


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


def source_at(url: str, cache: ObjectCache) -> KubernetesSource:
    statuses = [ReflectorStatus("services", scope) for scope in cache.scopes]
    return KubernetesSource(SimpleNamespace(url=url, statuses=lambda: statuses), cache, "k8s", "endpoints", 60)


@pytest.mark.parametrize(
    ("host", "uids", "is_same"),
    [
        pytest.param("b", {"web": "2"}, True, id="another address"),
        pytest.param("a", {"kubernetes": "3", "web": "2"}, True, id="API Service recreated"),
        pytest.param("a", {"web": "4"}, True, id="narrow role, Services recreated"),
        pytest.param("a", {"kubernetes": "3", "web": "4"}, False, id="another cluster behind the same proxy"),
        pytest.param("b", {"web": "4"}, False, id="another context"),
        pytest.param("b", {}, False, id="another context without Services"),
    ],
)
def test_cluster_is_recognized_by_its_services(host: str, uids: dict[str, str], is_same: bool) -> None:
    stored, own = ObjectCache(), ObjectCache()
    stored.replace("services", "", [service("kubernetes", uid="1"), service("web", uid="2")])
    own.replace("services", "", [service(name, uid=uid) for name, uid in uids.items()])
    identities = source_at("https://a", stored).identity(), source_at(f"https://{host}", own).identity()
    assert is_same_source(*identities) == is_same


def test_empty_namespace_waits_until_the_cluster_is_identified() -> None:
    cache = ObjectCache(("a", "b"))
    source = source_at("https://a", cache)
    cache.replace("services", "a", [])
    cache.replace("endpointslices", "a", [])
    assert source.identity() is None
    assert source.cached(("a", "web")) is None
    cache.put(service("web", "a", uid="1"))
    assert "1" in source.identity().ids
    assert source.cached(("a", "web")) is not None
