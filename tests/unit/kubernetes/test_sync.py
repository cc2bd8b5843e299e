"""A cluster carried over into a registry of a few lines, in virtual time: whatever that refuses or forgets."""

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
PAGE = 2  # smaller than any client asks for, so that every list has pages


class Reply:
    """An answer of the registry."""

    def __init__(self, status: int, told: Any = None, body: bytes = b"") -> None:
        self.status = status
        self.ok = status < 300
        self.body = body or json.dumps(told).encode()

    def json(self) -> Any:
        return json.loads(self.body)


class Registry:
    """Instances and keys under leases that run out, as the API keeps them.

    Attributes:
        refuse: a status by the beginning of what is asked (``PUT /api/v1/leases``).
        write_s: what it takes to write an instance.
        read_s: what it takes to read the settings of a service.
    """

    def __init__(self) -> None:
        self.now = 0.0
        self.refuse: dict[str, int] = {}
        self.write_s = self.read_s = 0.0
        self.settings: dict[str, dict[str, Any]] = {}
        self.leases: dict[str, tuple[float, float]] = {}  # TTL and end
        self.keys: dict[str, tuple[bytes, str]] = {}
        self.instances: dict[str, tuple[dict[str, Any], str]] = {}
        self._made = 0

    def clock(self) -> float:
        return self.now

    def lose(self, lease: str) -> None:
        """It ends, and all that hangs on it."""
        del self.leases[lease]
        for hung in (self.keys, self.instances):
            for name in [name for name, (_, holder) in hung.items() if holder == lease]:
                del hung[name]  # type: ignore[attr-defined]

    def pods(self) -> list[str]:
        """Whom DNS names."""
        for lease in [lease for lease, (_, end) in self.leases.items() if end <= self.now]:
            self.lose(lease)
        return sorted(path.rpartition(":")[2] for path in self.instances)

    def send(
        self, method: str, path: str, body: bytes | None = None, headers: Mapping[str, str] | None = None, *,
        timeout_s: float | None = None,
    ) -> Reply:  # fmt: skip
        self.pods()
        for begin, status in self.refuse.items():
            if f"{method} {path}".startswith(begin):
                return Reply(status, {"detail": "no"})
        parts = urlsplit(path.removeprefix("/api/v1/"))
        kind, _, name = parts.path.partition("/")
        what = "instance" if "/instances/" in name else kind
        answer: Reply = getattr(self, f"{method.lower()}_{what}")(unquote(name), dict(parse_qsl(parts.query)), body)
        return answer

    def post_leases(self, name: str, query: Any, body: bytes) -> Reply:
        self._made += 1
        ttl_s = json.loads(body)["ttl"]
        self.leases[f"L{self._made}"] = (ttl_s, self.now + ttl_s)
        return Reply(201, {"id": f"L{self._made}", "ttl": ttl_s})

    def put_leases(self, name: str, query: Any, body: Any) -> Reply:
        if name not in self.leases:
            return Reply(404, {})
        ttl_s = self.leases[name][0]
        self.leases[name] = (ttl_s, self.now + ttl_s)
        return Reply(200, {"id": name, "ttl": ttl_s})

    def get_kv(self, name: str, query: Any, body: Any) -> Reply:
        if "prefix" in query:
            found = sorted(key for key in self.keys if key.startswith(name) and key > query.get("after", ""))
            items = [{"key": key, "value_base64": base64.b64encode(self.keys[key][0]).decode()} for key in found[:PAGE]]
            return Reply(200, {"items": items} | ({"next": found[PAGE - 1]} if len(found) > PAGE else {}))
        return Reply(200, body=self.keys[name][0]) if name in self.keys else Reply(404, {})

    def put_kv(self, name: str, query: Any, body: bytes) -> Reply:
        self.keys[name] = (body, query.get("lease", ""))
        return Reply(200, {})

    def get_namespaces(self, name: str, query: Any, body: Any) -> Reply:
        self.now += self.read_s
        return Reply(200, self.settings[name]) if name in self.settings else Reply(404, {})

    def put_namespaces(self, name: str, query: Any, body: bytes) -> Reply:
        self.settings[name] = json.loads(body)
        return Reply(200, self.settings[name])

    def get_instances(self, name: str, query: Any, body: Any) -> Reply:
        return Reply(200, {"instances": [one for one, _ in self.instances.values()]})

    def put_instance(self, name: str, query: Any, body: bytes) -> Reply:
        self.now += self.write_s
        self.pods()
        if query["lease"] not in self.leases:
            return Reply(404, {"detail": "no such lease"})
        _, namespace, _, service, _, id = f"/{name}".split("/")
        told = {"namespace": namespace, "service": service, "id": id, "hostname": None, **json.loads(body)}
        self.instances[name] = (told, query["lease"])
        return Reply(200, told)

    def delete_instance(self, name: str, query: Any, body: Any) -> Reply:
        self.now += self.write_s
        return Reply(204) if self.instances.pop(name, None) else Reply(409, {})


@pytest.fixture
def registry() -> Registry:
    return Registry()


def cluster(*pods: str) -> ObjectCache:
    """What one process knows of a cluster with a Service of these pods."""
    store = ObjectCache()
    meta = {"name": "web", "namespace": "default"}
    store.replace("services", "", [msgspec.convert({"metadata": meta, "spec": {"clusterIP": "None"}}, Service)])
    change(store, *pods)
    return store


def change(store: ObjectCache, *pods: str) -> None:
    """Its pods are others now."""
    meta = {"name": "web-1", "namespace": "default", "labels": {SERVICE_NAME_LABEL: "web"}}
    endpoints = [pod(name, f"10.1.0.{number}") for number, name in enumerate(pods, 1)]
    found = {"metadata": meta, "addressType": "IPv4", "endpoints": endpoints, "ports": []}
    store.replace("endpointslices", "", [msgspec.convert(found, EndpointSlice)])


def process(registry: Registry, store: ObjectCache, ttl_s: float = TTL_S) -> Sync:
    return Sync(
        registry, store, "kubernetes", "endpoints", ttl_s, lambda text: None,
        unreachable=ConnectionError, clock=registry.clock,
    )  # fmt: skip


def work(registry: Registry, *running: Sync, until: float) -> list[list[str]]:
    """Let processes run; whom DNS named after each second."""
    seen = []
    while registry.now < until:
        for one in running:
            rounds = iter([False] * 5 + [True])
            one.run(lambda rounds=rounds: next(rounds))  # type: ignore[misc]
        registry.now += 1.0
        seen.append(registry.pods())
    return seen


@pytest.fixture(autouse=True)
def soon(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nobody waits: neither for Services that changed nor after failures."""
    take = ObjectCache.pop_dirty
    monkeypatch.setattr(ObjectCache, "pop_dirty", lambda self, timeout_s: take(self, 0))
    monkeypatch.setattr("discovery.kubernetes.sync.RETRY_S_MAX", 0.0)


@pytest.mark.parametrize("ttl_s", [TTL_S, 10 * TTL_S])
def test_who_is_started_again_goes_on_with_the_leases_that_it_finds(registry: Registry, ttl_s: float) -> None:
    work(registry, process(registry, cluster("a", "b")), until=50)
    assert work(registry, process(registry, cluster("a", "b"), ttl_s), until=700) == [["a", "b"]] * 650
    assert len(registry.leases) == 1


def test_when_one_of_two_dies_the_other_keeps_all_that_both_registered(registry: Registry) -> None:
    first, second = process(registry, cluster("a")), process(registry, cluster("a"))
    work(registry, first, until=10)
    work(registry, first, second, until=500)
    assert work(registry, second, until=900) == [["a"]] * 400


def test_while_the_api_server_cannot_tell_what_lives_leases_are_renewed_also_after_a_restart(
    registry: Registry,
) -> None:
    work(registry, process(registry, cluster("a")), until=10)
    assert work(registry, process(registry, Unlisted()), until=200) == [["a"]] * 190


class Unlisted(ObjectCache):
    """Of an API server that does not answer."""

    def synced(self, timeout_s: float) -> bool:
        return False


def test_what_was_written_when_its_lease_had_gone_is_written_again_at_once(registry: Registry) -> None:
    store = cluster("a")
    running = process(registry, store)
    work(registry, running, until=30)
    registry.lose("L1")  # as when the registry was restored from a backup
    change(store, "a", "b")
    assert work(registry, running, until=300) == [["a", "b"]] * 270


def test_who_was_refused_in_part_comes_back_with_the_rest_when_the_lease_has_gone(registry: Registry) -> None:
    registry.refuse["PUT /api/v1/namespaces/default/services/web/instances/kubernetes%3Ab"] = 400
    running = process(registry, cluster("a", "b"))
    assert work(registry, running, until=30)[-1] == ["a"]
    registry.lose("L1")
    assert work(registry, running, until=100)[-50:] == [["a"]] * 50


def test_a_service_that_takes_longer_than_a_lease_is_written_and_removed_nevertheless(registry: Registry) -> None:
    names = [f"p{number:02}" for number in range(30)]
    registry.write_s = 4.0
    store = cluster(*names)
    running = process(registry, store)
    assert work(registry, running, until=200)[-1] == names
    change(store, names[0])
    assert work(registry, running, until=400)[-1] == names[:1]
    assert list(registry.leases) == ["L1"]


@pytest.mark.parametrize("status", [401, 403, 429, 503])
@pytest.mark.parametrize("asked", ["PUT", "GET", ""])
def test_a_refusal_for_a_while_ends_nothing_and_is_made_up_for(registry: Registry, asked: str, status: int) -> None:
    store = cluster("a")
    running = process(registry, store)
    work(registry, running, until=30)
    registry.refuse[asked] = status
    change(store, "a", "b")
    work(registry, running, until=60)
    registry.refuse.clear()
    assert work(registry, running, until=400)[-50:] == [["a", "b"]] * 50


def external(name: str, to: str) -> Service:
    meta = {"name": name, "namespace": "default"}
    return msgspec.convert({"metadata": meta, "spec": {"type": "ExternalName", "externalName": to}}, Service)


def test_settings_stay_ours_when_they_are_more_than_a_page_and_take_longer_to_read_than_a_lease(
    registry: Registry,
) -> None:
    store, names = cluster("a"), [f"s{number:02}" for number in range(20)]
    for name in names:
        store.put(external(name, "old.example.com"))
    work(registry, process(registry, store), until=50)
    registry.read_s = 4.0
    for name in names:
        store.put(external(name, "new.example.com"))
    assert work(registry, process(registry, store), until=400)[-1] == ["a"]
    assert {told["external_name"] for told in registry.settings.values()} == {"new.example.com"}
    assert list(registry.leases) == ["L1"]
