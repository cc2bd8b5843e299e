"""The Kubernetes sync against a small fake registry in virtual time, which can reject requests and lose leases."""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

import msgspec
import pytest

from discovery.kubernetes.cache import ObjectCache
from discovery.kubernetes.objects import SERVICE_NAME_LABEL, EndpointSlice, Service
from discovery.kubernetes.sync import Sync
from harness.fakes.kubernetes import pod

TTL_S = 60.0
PAGE = 2  # smaller than any client's limit, so that lists are paginated


class Response:
    """A response of the fake registry."""

    def __init__(self, status: int, document: Any = None, body: bytes = b"") -> None:
        self.status = status
        self.ok = status < 300
        self.body = body or json.dumps(document).encode()

    def json(self) -> Any:
        return json.loads(self.body)


class Registry:
    """A fake registry with instances and keys on expiring leases.

    Attributes:
        failures: the status to return, by request prefix (``PUT /api/v1/leases``).
        write_s: the time that writing an instance takes.
        read_s: the time that reading service settings takes.
    """

    def __init__(self) -> None:
        self.now = 0.0
        self.level = 8
        self.failures: dict[str, int] = {}
        self.write_s = self.read_s = 0.0
        self.settings: dict[str, dict[str, Any]] = {}
        self.leases: dict[str, tuple[float, float]] = {}  # TTL and expiry time
        self.keys: dict[str, tuple[bytes, str]] = {}
        self.instances: dict[str, tuple[dict[str, Any], str]] = {}
        self._lease_count = 0

    def clock(self) -> float:
        return self.now

    def lose(self, lease: str) -> None:
        """Expire a lease and everything attached to it."""
        del self.leases[lease]
        for table in (self.keys, self.instances):
            for name in [name for name, (_, holder) in table.items() if holder == lease]:
                del table[name]  # type: ignore[attr-defined]

    def pods(self) -> list[str]:
        """Expire overdue leases, and return the names of the registered pods."""
        for lease in [lease for lease, (_, end) in self.leases.items() if end <= self.now]:
            self.lose(lease)
        return sorted(path.rpartition(":")[2] for path in self.instances)

    def send(
        self, method: str, path: str, body: bytes | None = None, headers: Mapping[str, str] | None = None, *,
        timeout_s: float | None = None,
    ) -> Response:  # fmt: skip
        self.pods()
        for prefix, status in self.failures.items():
            if f"{method} {path}".startswith(prefix):
                return Response(status, {"detail": "no"})
        parts = urlsplit(path.removeprefix("/api/v1/"))
        kind, _, name = parts.path.partition("/")
        resource = "instance" if "/instances/" in name else kind
        response: Response = getattr(self, f"{method.lower()}_{resource}")(
            unquote(name), dict(parse_qsl(parts.query)), body
        )
        return response

    def get_cluster(self, name: str, query: Any, body: Any) -> Response:
        return Response(200, {"level": self.level})

    def post_leases(self, name: str, query: Any, body: bytes) -> Response:
        self._lease_count += 1
        ttl_s = json.loads(body)["ttl"]
        self.leases[f"L{self._lease_count}"] = (ttl_s, self.now + ttl_s)
        return Response(201, {"id": f"L{self._lease_count}", "ttl": ttl_s})

    def put_leases(self, name: str, query: Any, body: Any) -> Response:
        if name not in self.leases:
            return Response(404, {})
        ttl_s = self.leases[name][0]
        self.leases[name] = (ttl_s, self.now + ttl_s)
        return Response(200, {"id": name, "ttl": ttl_s})

    def get_kv(self, name: str, query: Any, body: Any) -> Response:
        if "prefix" in query:
            keys = sorted(key for key in self.keys if key.startswith(name) and key > query.get("after", ""))
            items = [{"key": key, "value_base64": base64.b64encode(self.keys[key][0]).decode()} for key in keys[:PAGE]]
            return Response(200, {"items": items} | ({"next": keys[PAGE - 1]} if len(keys) > PAGE else {}))
        return Response(200, body=self.keys[name][0]) if name in self.keys else Response(404, {})

    def put_kv(self, name: str, query: Any, body: bytes) -> Response:
        self.keys[name] = (body, query.get("lease", ""))
        return Response(200, {})

    def get_namespaces(self, name: str, query: Any, body: Any) -> Response:
        self.now += self.read_s
        return Response(200, self.settings[name]) if name in self.settings else Response(404, {})

    def put_namespaces(self, name: str, query: Any, body: bytes) -> Response:
        self.settings[name] = json.loads(body)
        return Response(200, self.settings[name])

    def get_instances(self, name: str, query: Any, body: Any) -> Response:
        return Response(200, {"instances": [instance for instance, _ in self.instances.values()]})

    def put_instance(self, name: str, query: Any, body: bytes) -> Response:
        self.now += self.write_s
        self.pods()
        if query["lease"] not in self.leases:
            return Response(404, {"detail": "no such lease"})
        _, namespace, _, service, _, id = f"/{name}".split("/")
        instance = {"namespace": namespace, "service": service, "id": id, "hostname": None, **json.loads(body)}
        self.instances[name] = (instance, query["lease"])
        return Response(200, instance)

    def delete_instance(self, name: str, query: Any, body: Any) -> Response:
        self.now += self.write_s
        return Response(204) if self.instances.pop(name, None) else Response(409, {})


@pytest.fixture
def registry() -> Registry:
    return Registry()


def cluster(*pods: str) -> ObjectCache:
    """Return a cache that holds one Service with these pods."""
    cache = ObjectCache()
    meta = {"name": "web", "namespace": "default"}
    cache.replace("services", "", [msgspec.convert({"metadata": meta, "spec": {"clusterIP": "None"}}, Service)])
    set_pods(cache, *pods)
    return cache


def set_pods(cache: ObjectCache, *pods: str) -> None:
    """Replace the pods of the Service."""
    meta = {"name": "web-1", "namespace": "default", "labels": {SERVICE_NAME_LABEL: "web"}}
    endpoints = [pod(name, f"10.1.0.{number}") for number, name in enumerate(pods, 1)]
    endpoint_slice = {"metadata": meta, "addressType": "IPv4", "endpoints": endpoints, "ports": []}
    cache.replace("endpointslices", "", [msgspec.convert(endpoint_slice, EndpointSlice)])


def new_sync(registry: Registry, cache: ObjectCache, ttl_s: float = TTL_S) -> Sync:
    return Sync(
        registry, cache, "kubernetes", "endpoints", ttl_s, lambda text: None,
        unreachable=ConnectionError, clock=registry.clock,
    )  # fmt: skip


def run_syncs(registry: Registry, *syncs: Sync, until: float) -> list[list[str]]:
    """Run the syncs, and return the registered pods after each second."""
    history = []
    while registry.now < until:
        for sync in syncs:
            rounds = iter([False] * 5 + [True])
            sync.run(lambda rounds=rounds: next(rounds))  # type: ignore[misc]
        registry.now += 1.0
        history.append(registry.pods())
    return history


@pytest.fixture(autouse=True)
def no_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove the waits for changed Services and after failures."""
    take = ObjectCache.pop_dirty
    monkeypatch.setattr(ObjectCache, "pop_dirty", lambda self, timeout_s: take(self, 0))
    monkeypatch.setattr("discovery.kubernetes.sync.RETRY_S_MAX", 0.0)


@pytest.mark.parametrize("ttl_s", [TTL_S, 10 * TTL_S])
def test_restarted_sync_renews_existing_leases(registry: Registry, ttl_s: float) -> None:
    """A restarted process finds everything written, but must still renew the leases or all pods would leave DNS."""
    run_syncs(registry, new_sync(registry, cluster("a", "b")), until=50)
    assert run_syncs(registry, new_sync(registry, cluster("a", "b"), ttl_s), until=700) == [["a", "b"]] * 650
    assert len(registry.leases) == 1


def test_surviving_sync_keeps_instances_of_both(registry: Registry) -> None:
    first, second = new_sync(registry, cluster("a")), new_sync(registry, cluster("a"))
    run_syncs(registry, first, until=10)
    run_syncs(registry, first, second, until=500)
    assert run_syncs(registry, second, until=900) == [["a"]] * 400


def test_leases_are_renewed_after_restart_while_api_server_is_down(
    registry: Registry,
) -> None:
    run_syncs(registry, new_sync(registry, cluster("a")), until=10)
    assert run_syncs(registry, new_sync(registry, Unlisted()), until=200) == [["a"]] * 190


class Unlisted(ObjectCache):
    """The cache of a process whose API server does not respond."""

    def synced(self, timeout_s: float) -> bool:
        return False


def test_instances_are_registered_again_after_lease_is_lost(registry: Registry) -> None:
    cache = cluster("a")
    sync = new_sync(registry, cache)
    run_syncs(registry, sync, until=30)
    registry.lose("L1")  # as when the registry was restored from a backup
    set_pods(cache, "a", "b")
    assert run_syncs(registry, sync, until=300) == [["a", "b"]] * 270


def test_partly_rejected_service_is_restored_after_lease_is_lost(registry: Registry) -> None:
    registry.failures["PUT /api/v1/namespaces/default/services/web/instances/kubernetes%3Ab"] = 400
    sync = new_sync(registry, cluster("a", "b"))
    assert run_syncs(registry, sync, until=30)[-1] == ["a"]
    registry.lose("L1")
    assert run_syncs(registry, sync, until=100)[-50:] == [["a"]] * 50


def test_leases_are_renewed_while_writing_a_large_service(registry: Registry) -> None:
    names = [f"p{number:02}" for number in range(30)]
    registry.write_s = 4.0
    cache = cluster(*names)
    sync = new_sync(registry, cache)
    assert run_syncs(registry, sync, until=200)[-1] == names
    set_pods(cache, names[0])
    assert run_syncs(registry, sync, until=400)[-1] == names[:1]
    assert list(registry.leases) == ["L1"]


@pytest.mark.parametrize("status", [401, 403, 429, 503])
@pytest.mark.parametrize("prefix", ["PUT", "GET", ""])
def test_sync_recovers_from_temporary_rejections(registry: Registry, prefix: str, status: int) -> None:
    cache = cluster("a")
    sync = new_sync(registry, cache)
    run_syncs(registry, sync, until=30)
    registry.failures[prefix] = status
    set_pods(cache, "a", "b")
    run_syncs(registry, sync, until=60)
    registry.failures.clear()
    assert run_syncs(registry, sync, until=400)[-50:] == [["a", "b"]] * 50


def external(name: str, to: str) -> Service:
    meta = {"name": name, "namespace": "default"}
    return msgspec.convert({"metadata": meta, "spec": {"type": "ExternalName", "externalName": to}}, Service)


def test_settings_ownership_survives_slow_paginated_resync(
    registry: Registry,
) -> None:
    cache, names = cluster("a"), [f"s{number:02}" for number in range(20)]
    for name in names:
        cache.put(external(name, "old.example.com"))
    run_syncs(registry, new_sync(registry, cache), until=50)
    registry.read_s = 4.0
    for name in names:
        cache.put(external(name, "new.example.com"))
    assert run_syncs(registry, new_sync(registry, cache), until=400)[-1] == ["a"]
    assert {settings["external_name"] for settings in registry.settings.values()} == {"new.example.com"}
    assert list(registry.leases) == ["L1"]


@pytest.mark.parametrize(("level", "name"), [(8, None), (9, "http-legacy-discovery")])
def test_long_port_name_is_kept_from_feature_level_9(registry: Registry, level: int, name: str | None) -> None:
    registry.level = level
    cache = cluster()
    endpoint_slice = {
        "metadata": {"name": "web-1", "namespace": "default", "labels": {SERVICE_NAME_LABEL: "web"}},
        "addressType": "IPv4",
        "endpoints": [pod("a", "10.1.0.1")],
        "ports": [{"name": "http-legacy-discovery", "port": 80}],
    }
    cache.replace("endpointslices", "", [msgspec.convert(endpoint_slice, EndpointSlice)])
    run_syncs(registry, new_sync(registry, cache), until=1)
    [(instance, _)] = registry.instances.values()
    assert [port.get("name") for port in instance["ports"]] == [name]
