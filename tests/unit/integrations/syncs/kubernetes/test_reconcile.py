"""Replicas of the sync over one registry, in virtual time.

The registry is the real API over the real store. A replica can lag, pause before any request, or be killed.
"""

import contextlib
import itertools
import math
import random
import threading
from collections.abc import Callable, Iterator
from typing import Any

import msgspec
import pytest

from discovery.base import command, model
from discovery.base.kubernetes.transport import ApiServerError
from discovery.client.protocol import Response
from discovery.integrations.syncs.engine import observer
from discovery.integrations.syncs.engine.model import (
    CLUSTER_META_KEY,
    DesiredState,
    Key,
    Owner,
    RunSettings,
    SourceUnavailable,
)
from discovery.integrations.syncs.engine.reconciler import Reconciler
from discovery.integrations.syncs.engine.registry import PermanentError, TemporaryError
from discovery.integrations.syncs.engine.trust import SUSPECT_S
from discovery.integrations.syncs.engine.work_queue import WorkQueue
from discovery.integrations.syncs.kubernetes.convert import AnswerMode
from discovery.integrations.syncs.kubernetes.objects import SERVICE_NAME_LABEL, EndpointSlice, ReflectorStatus, Service
from discovery.integrations.syncs.kubernetes.source import RESOURCES, KubernetesSource, ObjectCache
from discovery.integrations.syncs.reaper import SyncReaper
from harness.api.virtual_time import TimedRegistry
from harness.scale import scaled

TTL_S = 60.0
TICK_S = 0.25
PUBLISH = {"publishNotReadyAddresses": True}
Objects = dict[Key, tuple[Service, list[EndpointSlice]]]


def external(name: str) -> dict[str, Any]:
    return {"type": "ExternalName", "externalName": name}


class Kubernetes:
    """A cluster.

    Attributes:
        history: every state, so that a replica can lag behind.
        hung: direct reads time out, while watches work.
    """

    def __init__(self, name: str = "blue") -> None:
        self.name = name
        self.history: list[Objects] = [{}]
        self.up = True
        self.hung = False
        self.reads = 0

    def set(self, service: str, *pods: str, namespace: str = "default", port: str = "http", **spec: Any) -> None:
        meta = {"name": service, "namespace": namespace, "labels": {SERVICE_NAME_LABEL: service}}
        endpoints = [
            {"addresses": [f"10.1.0.{number}"], "targetRef": {"kind": "Pod", "name": name}}
            for number, name in enumerate(pods, 1)
        ]
        ports = [{"name": port, "port": 80}]
        objects = (
            msgspec.convert({"metadata": meta, "spec": {"ports": ports, **spec}}, Service),
            [msgspec.convert({"metadata": meta, "endpoints": endpoints, "ports": ports}, EndpointSlice)],
        )
        self.history.append(self.history[-1] | {(namespace, service): objects})

    def delete(self, service: str) -> None:
        self.history.append({key: value for key, value in self.history[-1].items() if key[1] != service})


class Killed(BaseException):
    """The process has died."""


class Replica:
    """One process.

    Attributes:
        lagging: its watches deliver nothing.
        is_cut_off: its watches have failed.
        forbidden: the namespaces that it may not list.
        before_request: called with each request to the registry, before it is sent.
        wait: called with the time that a hung read takes.
    """

    def __init__(
        self,
        registry: TimedRegistry,
        cluster: Kubernetes,
        ttl_s: float,
        scopes: tuple[str, ...],
        answer: AnswerMode,
        keep_stale_s: float,
    ) -> None:
        self.url = f"https://{cluster.name}:6443"
        self.lagging = self.paused = self.is_cut_off = False
        self.forbidden: set[str] = set()
        self.before_request: Callable[[str], object] = lambda request: None
        self.wait: Callable[[float], object] = lambda seconds: None
        self._registry, self._cluster = registry, cluster
        self._position = -1
        queue = WorkQueue()
        self._cache = ObjectCache(scopes, (), queue.add)
        self.source = KubernetesSource(self, self._cache, cluster.name, answer, ttl_s, clock=lambda: registry.now)
        self._fetch, self.source.fetch = self.source.fetch, self.fetch
        owner = Owner(cluster.name, CLUSTER_META_KEY)
        settings, clock = RunSettings(ttl_s, keep_stale_s), lambda: registry.now
        self.reconciler = Reconciler(self, self.source, queue, owner, settings, clock=clock, wall_clock=clock)

    def send(self, method: str, path: str, body: Any = None, headers: Any = None, **options: Any) -> Response:
        self.before_request(f"{method} {path}")
        return self._registry.send(method, path, body, options.get("read_body"))

    def statuses(self) -> list[ReflectorStatus]:
        if self.is_cut_off:
            return [ReflectorStatus(resource, "", error="refused") for resource in RESOURCES]
        return [
            ReflectorStatus(resource, scope, scope not in self.forbidden, forbidden=scope in self.forbidden)
            for scope in self._cache.scopes
            for resource in RESOURCES
        ]

    def fetch(self, key: Key, timeout_s: float) -> DesiredState:
        if self._cluster.hung:
            self.wait(timeout_s)
            raise SourceUnavailable("timeout")
        return self._fetch(key, timeout_s)

    def read(self, key: Key) -> tuple[Service | None, list[EndpointSlice]]:
        self._cluster.reads += 1
        if not self._cluster.up:
            raise ApiServerError("refused")
        if key[0] in self.forbidden:
            raise ApiServerError("forbidden", status=403)
        return self._cluster.history[-1].get(key, (None, []))

    def receive(self, count: int | None = None) -> None:
        """Deliver the next ``count`` changes, or all."""
        last = len(self._cluster.history) - 1
        self._position = last if count is None else min(last, self._position + count)
        for scope in set(self._cache.scopes) - self.forbidden:
            state = [value for key, value in self._cluster.history[self._position].items() if scope in ("", key[0])]
            self._cache.replace("services", scope, [service for service, _ in state])
            self._cache.replace("endpointslices", scope, [item for _, slices in state for item in slices])

    def work(self) -> None:
        if self._cluster.up and not self.lagging:
            self.receive()
        started_at = self._registry.now

        def step(wait_s: float) -> bool:
            return self.reconciler.step(wait_s) and not (self._cluster.hung and self._registry.now > started_at)

        with contextlib.suppress(TemporaryError, PermanentError):
            steps = sum(1 for _ in itertools.takewhile(step, [0.0] * 200))
            assert steps < 200, "the reconciler does not come to rest"

    def metric(self, name: str) -> float | None:
        return self.reconciler.telemetry.metrics.get_sample_value(f"discovery_sync_{name}")


class World:
    """A registry with its leader, a cluster, and the running replicas."""

    def __init__(self, registry: TimedRegistry) -> None:
        self.registry, self.cluster = registry, Kubernetes()
        self.replicas: list[Replica] = []
        self._reaper = SyncReaper(self.registry)

    def start(
        self,
        cluster: Kubernetes | None = None,
        *,
        ttl_s: float = TTL_S,
        scopes: tuple[str, ...] = ("",),
        answer: AnswerMode = "cluster-ip",
        keep_stale_s: float = math.inf,
    ) -> Replica:
        self.replicas.append(Replica(self.registry, cluster or self.cluster, ttl_s, scopes, answer, keep_stale_s))
        self.replicas[-1].wait = self.wait
        return self.replicas[-1]

    def wait(self, seconds: float) -> None:
        """Let time pass in which only the pause detectors run."""
        end = self.registry.now + seconds
        while self.registry.now < end:
            self.registry.now = min(end, self.registry.now + 1)
            for replica in self.replicas:
                if not replica.paused:
                    replica.reconciler.pauses.tick()

    def pause(self, seconds: float) -> None:
        """Pause every process."""
        self.registry.now += seconds

    def lose_leases(self) -> None:
        """Make the registry unavailable for longer than the TTL. The leader then acts before any replica."""
        self.registry.failures[""] = 503
        self.run(TTL_S + 10, 2)
        del self.registry.failures[""]

    def kill(self, replica: Replica) -> None:
        self.replicas.remove(replica)

    def run(self, seconds: float, tick_s: float = TICK_S) -> None:
        end = self.registry.now + seconds
        while self.registry.now < end:
            for replica in list(self.replicas):
                if not replica.paused and replica in self.replicas:
                    try:
                        replica.work()
                    except Killed:
                        self.kill(replica)
            self.wait(tick_s)
            self.registry.expire()
        self.registry.loop.run_until_complete(self._reaper.sweep())

    def record(self, observe: Callable[[], Any]) -> list[Any]:
        """Return a list that receives each new value of ``observe()``, checked after every write."""
        values = [observe()]
        self.registry.after_write = lambda: (value := observe()) == values[-1] or values.append(value)
        return values


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    monkeypatch.setattr(observer, "LISTED_MAX", 4)
    with contextlib.closing(TimedRegistry()) as registry:
        yield World(registry)


# Leases


@pytest.mark.parametrize("ttl_s", [TTL_S, 10 * TTL_S])
@pytest.mark.parametrize("api_up", [True, False])
def test_restarted_sync_renews_existing_leases(world: World, ttl_s: float, api_up: bool) -> None:
    world.cluster.set("web", "a", "b", **PUBLISH)
    first = world.start()
    world.run(50, 1)
    states = world.record(lambda: (world.registry.pods(), world.registry.settings().publish_not_ready))
    world.kill(first)
    world.cluster.up = api_up
    world.start(ttl_s=ttl_s)
    world.run(700, 1)
    assert states == [(["a", "b"], True)]


def test_surviving_replica_keeps_what_the_other_wrote(world: World) -> None:
    world.cluster.set("web", "a")
    first, _ = world.start(), world.start()
    world.run(1)
    pods = world.record(world.registry.pods)
    world.kill(first)
    world.run(400, 1)
    assert pods == [["a"]]


@pytest.mark.parametrize("api_up", [True, False])
def test_everything_is_registered_again_after_the_leases_are_lost(world: World, api_up: bool) -> None:
    world.cluster.set("web", "a")
    world.cluster.set("db", **external("db.example.com"))
    world.start()
    world.run(5)
    world.cluster.up = api_up
    for lease in list(world.registry.deadlines):
        world.registry.revoke(lease)
    world.run(0)
    assert (world.registry.pods(), world.registry.settings("db").type) == ([], "headless")
    world.run(2)
    assert (world.registry.pods(), world.registry.settings("db").type) == (["a"], "external")


@pytest.mark.parametrize("bulk_status", [200, 404])
def test_leases_are_renewed_while_writing_a_large_service(world: World, bulk_status: int) -> None:
    world.registry.failures["POST registrations"] = bulk_status
    names = [f"p{number:02}" for number in range(30)]
    world.registry.write_s = 4.0
    world.cluster.set("web", *names)
    replica = world.start()
    world.run(200, 1)
    assert world.registry.pods() == names
    world.cluster.set("web", names[0])
    world.run(200, 1)
    assert (world.registry.pods(), replica.metric("leases_lost_total")) == (names[:1], 0)


def test_hung_api_server_does_not_block_the_reconciler(world: World) -> None:
    replica, released = world.start(), threading.Event()
    replica.read = lambda key: released.wait() and (None, [])
    for _ in range(2):
        with pytest.raises(SourceUnavailable, match="did not respond"):
            replica.source.fetch(("default", "web"), 0.01)
    released.set()


@pytest.mark.parametrize("paused", [False, True])
@pytest.mark.parametrize("hung", [False, True])
def test_everything_returns_after_a_registry_outage_during_an_api_outage(
    world: World, hung: bool, paused: bool
) -> None:
    world.cluster.set("web", "a", "b", **PUBLISH)
    world.cluster.set("db", **external("db.example.com"))
    world.start()
    world.run(5)
    world.cluster.up, world.cluster.hung = False, hung
    world.lose_leases()
    assert (world.registry.pods(), world.registry.settings("db").type) == ([], "headless")
    world.pause(4 if paused else 0)
    world.run(7 if hung else 1)
    assert (world.registry.pods(), world.registry.settings("db").type) == (["a", "b"], "external")
    assert world.registry.settings().publish_not_ready


def test_interrupted_registration_from_the_cache_is_completed(world: World) -> None:
    world.cluster.set("web", "a", "b")
    world.start()
    world.run(5)
    world.cluster.up = False
    world.pause(TTL_S + 10)
    world.registry.failures["PUT namespaces/default/services/web/instances/blue:b?"] = 503
    world.run(2)
    assert world.registry.pods() == ["a"]
    world.registry.failures.clear()
    world.run(2)
    assert world.registry.pods() == ["a", "b"]


@pytest.mark.parametrize("pause_s", [0, TTL_S + 10])
def test_lagging_replica_does_not_refill_a_service_that_the_other_emptied(world: World, pause_s: float) -> None:
    world.cluster.set("web", "a")
    world.cluster.set("db", **external("db.example.com"))
    _, late = world.start(), world.start()
    world.run(2)
    late.lagging = late.paused = True
    world.cluster.set("web")
    world.cluster.delete("db")
    world.run(1 + pause_s, 0.5)
    world.cluster.up = late.paused = False
    states = world.record(lambda: (world.registry.pods(), world.registry.settings("db").type))
    world.run(100, 1)
    assert states == [([], "headless")]


# Confirmations


def test_hung_reads_do_not_prolong_the_distrust_after_a_pause(world: World) -> None:
    world.cluster.set("web", "dead")
    replica = world.start()
    world.run(5)
    world.cluster.hung = True
    world.pause(4)
    world.cluster.set("web", "new")
    world.run(10)
    assert (world.registry.pods(), replica.reconciler.problems()) == (["dead"], ["cannot confirm changes: timeout"])
    world.run(SUSPECT_S)
    assert (world.registry.pods(), replica.reconciler.problems()) == (["new"], [])


def test_pause_during_a_request_is_noticed(world: World) -> None:
    world.cluster.set("web", "a")
    replica = world.start()
    world.run(5)

    def pause(request: str) -> None:
        if "/web/instances" in request:
            replica.before_request = lambda request: None
            world.cluster.set("web", "a")
            world.pause(4)

    replica.before_request = pause
    pods = world.record(world.registry.pods)
    world.cluster.set("web", "outdated")
    world.run(2)
    assert pods == [["a"]]


def test_running_reconciler_does_not_take_a_slow_request_for_a_pause(world: World) -> None:
    replica, ticked = world.start(), threading.Event()
    pauses = replica.reconciler.pauses
    tick = pauses.tick
    pauses.tick = lambda: (tick(), ticked.set())[0]

    def slow(request: str) -> None:
        replica.before_request = lambda request: None
        for _ in range(4):
            world.registry.now += 1
            ticked.clear()
            assert ticked.wait(30)

    replica.before_request = slow
    replica.reconciler.run(lambda: world.registry.now > 0, lambda: None)
    assert tick() == float("-inf")


def outdate_services(world: World, keys: list[Key]) -> None:
    """Register services, then delete one pod of each from the registry. Each repair needs a confirmation."""
    for namespace, name in keys:
        world.cluster.set(name, "a", "b", namespace=namespace)
    world.run(2)
    for namespace, name in keys:
        world.registry.apply(command.Deregister(namespace, name, "blue:a"))


def test_failed_confirmations_share_one_backoff(world: World) -> None:
    names, replica = [f"s{number}" for number in range(30)], world.start()
    outdate_services(world, [("default", name) for name in names])
    world.cluster.up = False
    world.run(5)
    sent: list[str] = []
    replica.before_request, world.cluster.reads = sent.append, 0
    world.run(30)
    assert world.cluster.reads <= 16
    assert sum("/namespaces/" in request for request in sent) <= 3 * 16
    assert replica.metric("failing_services") == len(names)
    world.cluster.up = True
    world.run(3)
    assert [world.registry.pods(name) for name in names] == [["a", "b"]] * len(names)
    assert (replica.metric("failing_services"), replica.reconciler.problems()) == (0, [])


def test_forbidden_namespace_delays_no_confirmation_in_another(world: World) -> None:
    replica = world.start(scopes=("default", "closed"))
    outdate_services(world, [*(("closed", f"s{number}") for number in range(30)), ("default", "web")])
    replica.forbidden = {"closed"}
    world.run(2)
    assert world.registry.pods() == ["a", "b"]


# Rejections


@pytest.mark.parametrize("status", [401, 403, 429, 503])
@pytest.mark.parametrize("prefix", ["PUT", "GET", ""])
def test_sync_recovers_from_rejections(world: World, prefix: str, status: int) -> None:
    world.cluster.set("web", "a")
    world.start()
    world.run(30, 1)
    world.registry.failures[prefix] = status
    world.cluster.set("web", "a", "b")
    world.run(30, 1)
    world.registry.failures.clear()
    world.run(32, 1)
    assert world.registry.pods() == ["a", "b"]


def test_sync_reconnects_after_a_rejection(world: World) -> None:
    """A server name may have resolved to another host, which rejects everything on the open connection."""
    replica, rounds = world.start(), iter([False, False, True])
    world.registry.failures[""] = 403
    replica.reconciler.run(rounds.__next__, world.registry.failures.clear)
    assert replica.reconciler.problems() == []


def test_rejected_instance_does_not_hold_back_the_others(world: World, caplog: pytest.LogCaptureFixture) -> None:
    world.registry.failures["PUT namespaces/default/services/web/instances/blue:a?"] = 400
    world.cluster.set("web", "old")
    replica = world.start()
    world.run(1)
    world.cluster.set("web", "a", "b")
    world.run(60, 1)
    assert (world.registry.pods(), replica.metric("failing_services"), caplog.text.count("400")) == (["b"], 1, 1)


@pytest.mark.parametrize(("bulk_status", "singles"), [(200, 0), (404, 60)])
def test_queued_services_share_a_bulk_request(world: World, bulk_status: int, singles: int) -> None:
    world.registry.failures["POST registrations"] = bulk_status
    for number in range(30):
        world.cluster.set(f"s{number}", "a", "b")
    replica, sent = world.start(), list[str]()
    replica.before_request = sent.append
    world.run(2)
    assert [world.registry.pods(f"s{number}") for number in range(30)] == [["a", "b"]] * 30
    assert sent.count("POST /api/v1/registrations") == 1
    assert sum(request.startswith("PUT") and "/instances/" in request for request in sent) == singles
    assert (world.cluster.reads, replica.metric("registered")) == (0, 60)


@pytest.mark.parametrize("status", [403, 412, 503])
def test_failure_of_one_service_in_a_batch_spares_the_others(world: World, status: int) -> None:
    for service in ("a", "b", "c"):
        world.cluster.set(service, "x", "y")
    world.registry.failures["PUT namespaces/default/services/b/instances/blue:x?"] = status
    replica = world.start()
    replica.receive()
    with contextlib.suppress(TemporaryError):
        replica.reconciler.step(0)
    assert [world.registry.pods(service) for service in "abc"] == [["x", "y"], ["y"], ["x", "y"]]
    world.registry.failures.clear()
    world.run(3)
    assert world.registry.pods("b") == ["x", "y"]
    assert world.cluster.reads == (status != 403), "only the failed service is confirmed with the API server"


def test_service_over_a_quota_does_not_starve_one_that_needs_confirmation(world: World) -> None:
    world.cluster.set("b", "x", "y")
    world.start()
    world.run(2)
    world.replicas.clear()
    world.cluster.history.append({})
    world.cluster.set("a", "x", "y")
    world.cluster.set("b", "x")
    world.registry.failures["PUT namespaces/default/services/a/instances/"] = 503
    world.start()
    world.run(5)
    assert world.registry.pods("b") == ["x"]


def test_batch_does_not_wait_for_many_deregistrations(world: World) -> None:
    world.cluster.set("b", *(f"p{number}" for number in range(30)))
    replica, sent = world.start(), list[str]()
    world.run(2)
    replica.before_request = sent.append
    world.cluster.set("a", "x")
    replica.receive()
    world.cluster.set("b")
    world.run(2)
    writes = [request.split()[0] for request in sent if "/instances/" in request]
    assert writes == ["PUT", *["DELETE"] * 30]


def test_token_for_its_own_keys_suffices(world: World) -> None:
    world.registry.failures |= {"GET kv/sync/kubernetes/?": 403, "GET cluster": 403}
    world.cluster.set("web", "a", **PUBLISH)
    world.start()
    world.run(1)
    assert (world.registry.pods(), world.registry.settings().publish_not_ready) == (["a"], True)


@pytest.mark.parametrize("may_read", [True, False])
def test_token_without_the_replica_key_keeps_working(
    world: World, caplog: pytest.LogCaptureFixture, may_read: bool
) -> None:
    world.registry.failures["PUT kv/sync/kubernetes/blue/replica/"] = 403
    if not may_read:
        prefixes = ("?", "blue/?", "blue/replica/")
        world.registry.failures |= {f"GET kv/sync/kubernetes/{prefix}": 403 for prefix in prefixes}
    world.cluster.set("web", "dead")
    world.cluster.set("web", "a", namespace="shop")
    pods = world.record(lambda: world.registry.pods(namespace="shop"))
    replica, _ = world.start(scopes=("default",)), world.start(scopes=("shop",))
    world.run(400, 1)
    world.cluster.set("web", "new")
    world.run(1)
    assert (world.registry.pods(), replica.reconciler.problems()) == (["new"], [])
    assert caplog.text.count("allow register:key:sync/kubernetes/blue/*") == len(world.replicas)
    world.registry.failures.clear()
    world.run(400, 1)
    assert (pods, replica.metric("replicas")) == ([[], ["a"]], 2)


def test_settings_of_a_sync_without_the_replica_key_last_until_it_dies(world: World) -> None:
    world.registry.failures["PUT kv/sync/kubernetes/blue/replica/"] = 403
    world.cluster.set("web", **external("db.example.com"))
    types = world.record(lambda: world.registry.settings().type)
    replica = world.start()
    for _ in range(100):
        world.run(1)
    assert types == ["headless", "external"]
    world.kill(replica)
    world.run(TTL_S + 1, 1)
    assert types == ["headless", "external", "headless"]


def test_long_port_name_is_kept(world: World) -> None:
    world.cluster.set("web", "a", port="http-legacy-discovery")
    world.start()
    world.run(1)
    [record] = world.registry.store.all_instances()
    assert [port.name for port in record.spec.ports] == ["http-legacy-discovery"]


# Write order


def test_name_resolves_throughout_a_change(world: World) -> None:
    world.cluster.set("web", "a")
    world.start()
    world.run(1)
    states = world.record(lambda: (world.registry.settings().type, world.registry.pods()))
    for pods, spec in ((["b"], {}), (["b"], {"clusterIP": "10.96.0.1"}), (["c"], {})):
        world.cluster.set("web", *pods, **spec)
        world.run(1)
    assert states == [
        ("headless", ["a"]), ("headless", ["a", "b"]), ("headless", ["b"]),
        ("virtual", ["b"]), ("virtual", []), ("virtual", ["c"]), ("headless", ["c"]),
    ]  # fmt: skip


def test_single_replica_never_reads_the_api_server_directly(world: World) -> None:
    world.start()
    for number in range(20):
        world.cluster.set("web", f"p{number}", **(PUBLISH if number % 3 else {}))
        world.run(TICK_S * (1 + number % 3))
    assert (world.registry.pods(), world.cluster.reads) == (["p19"], 0)


# Replicas


def test_replica_takes_over_settings_that_the_other_made_while_it_was_paused(world: World) -> None:
    first, second = world.start(), world.start()
    world.run(1)
    second.paused = True
    world.cluster.set("web", "old", **PUBLISH)
    world.run(1)
    second.paused = False
    world.run(1)
    world.kill(first)
    world.cluster.set("web", "new", **PUBLISH)
    world.run(1)
    assert (world.registry.pods(), second.metric("failing_services")) == (["new"], 0)


@pytest.mark.parametrize("api_up", [True, False])
def test_lagging_replica_undoes_nothing(world: World, api_up: bool) -> None:
    world.cluster.set("web", "p0")
    _, late = world.start(), world.start()
    world.run(1)
    late.lagging = True
    for number in range(1, 4):
        world.cluster.set("web", f"p{number}")
        world.run(1)
    world.cluster.up = api_up
    pods = world.record(world.registry.pods)
    for _ in range(3):
        late.receive(1)
        world.run(200, 1)
    assert pods == [["p3"]]


def test_write_of_a_replica_that_paused_and_then_died_is_repaired(world: World) -> None:
    slow, _ = world.start(), world.start()
    world.run(1)

    def pause(request: str) -> None:
        if request.startswith("PUT") and "/instances/" in request:
            slow.paused, slow.before_request = True, die
            world.run(2)
            world.cluster.set("web", "new")
            world.run(2)

    def die(request: str) -> None:
        raise Killed

    slow.before_request = pause
    pods = world.record(world.registry.pods)
    world.cluster.set("web", "dead")
    world.run(TICK_S)
    world.run(1.5)
    assert pods[-3:] == [["new"], ["dead", "new"], ["new"]]


def test_operator_change_is_reverted_but_a_drain_stays(world: World) -> None:
    world.cluster.set("web", "a", "b")
    world.start()
    world.run(1)
    world.registry.apply(command.Deregister("default", "web", "blue:a"))
    world.registry.apply(command.SetStatus("default", "web", "blue:b", "draining"))
    world.run(2)
    assert world.registry.pods() == ["a", "b"]
    pods = world.record(lambda: world.registry.store.revision)
    world.run(400, 1)
    assert (len(pods), world.registry.store.instance("default", "web", "blue:b").spec.status) == (1, "draining")


def test_different_clusters_under_one_name_stop_undoing_each_other(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    twin = Kubernetes()
    world.cluster.set("web", "a")
    twin.set("web", "b")
    world.start()
    other = world.start(twin)
    world.run(10)
    pods = world.record(world.registry.pods)
    world.run(15)
    assert pods == [["a", "b"]]
    assert "give each cluster its own name" in caplog.text
    world.kill(other)
    world.run(15)
    assert pods[-1] == ["a"]


class Chaos:
    """Random changes and faults, with the state that the registry must reach."""

    def __init__(self, world: World, seed: int) -> None:
        self.world, self.random = world, random.Random(seed)
        self.expected: list[dict[str, tuple[list[str], model.Service]]] = [{}]

    def change(self) -> None:
        world, name = self.world, self.random.choice(["web", "db"])
        pods = sorted(self.random.sample("abcd", self.random.randint(0, 3)))
        address, alias = f"10.96.0.{self.random.randint(1, 2)}", f"{self.random.choice('xy')}.example.com"
        kind = self.random.choice(["pods", "pods", "publish", "virtual", "external", "delete", "restore"])
        if kind == "restore":
            position = self.random.randrange(len(self.expected))
            world.cluster.history.append(world.cluster.history[position])
            self.expected.append(self.expected[position])
            return
        spec, settings = {
            "publish": (PUBLISH, {"publish_not_ready": True}),
            "virtual": ({"clusterIP": address, "ports": []}, {"type": "virtual", "virtual_ips": (address,)}),
            "external": (external(alias), {"type": "external", "external_name": alias}),
        }.get(kind, ({}, {}))
        if kind == "delete":
            world.cluster.delete(name)
        else:
            world.cluster.set(name, *pods, **spec)
        state = (pods if kind in ("pods", "publish") else [], model.Service("default", name, **settings))
        self.expected.append(self.expected[-1] | {name: state})

    def interrupt(self, victim: Replica) -> None:
        """Pause a replica before one of its next writes while the world goes on, and maybe kill it right after."""
        remaining = iter(range(self.random.randint(0, 3), -1, -1))

        def die(request: str) -> None:
            raise Killed

        def pause(request: str) -> None:
            if request.startswith("GET") or next(remaining):
                return
            victim.paused, victim.before_request = True, lambda request: None
            for _ in range(self.random.randint(0, 4)):
                self.change()
                self.world.run(self.random.choice([0.25, 1, 3]))
            victim.paused = False
            if self.random.random() < 0.4:
                victim.before_request = die

        victim.before_request = pause

    def check(self, label: str) -> None:
        registry = self.world.registry
        for name, expected in self.expected[-1].items():
            assert (registry.pods(name), registry.settings(name)) == expected, label

    def long_fault(self) -> None:
        """Make direct reads fail after a pause, and check what must be registered before they work again."""
        world = self.world
        for replica in world.replicas:
            replica.lagging = False
        world.run(3)
        fault = self.random.choice(["hung lists", "lease loss", "lease loss with hung lists"])
        world.cluster.up, world.cluster.hung = fault != "lease loss", fault != "lease loss"
        if fault == "hung lists":
            world.pause(4)
            self.change()
            world.run(SUSPECT_S + 15, 0.5)
        else:
            world.lose_leases()
            world.pause(self.random.choice([0, 4]))
            world.run(15 if world.cluster.hung else 3)
        self.check(fault)
        world.cluster.up, world.cluster.hung = True, False
        world.run(3)

    def round(self) -> None:
        """Disturb one replica and change the cluster. The other is healthy."""
        world = self.world
        while len(world.replicas) < 2:
            world.start()
        victim, healthy = self.random.sample(world.replicas, 2)
        healthy.lagging, healthy.before_request = False, lambda request: None
        fault = self.random.choice(["none", "lag", "lag", "interrupt", "interrupt", "kill", "outage"])
        victim.lagging |= fault == "lag"
        if fault == "interrupt":
            self.interrupt(victim)
        elif fault == "kill":
            world.kill(victim)
        world.cluster.up = fault != "outage"
        for _ in range(self.random.randint(1, 4)):
            self.change()
            victim.receive(self.random.randint(0, 2) if victim.lagging else 0)
            self.random.shuffle(world.replicas)
            world.run(self.random.choice([0, 0.25, 1]))
        world.cluster.up = True
        world.run(TICK_S)
        victim.before_request = lambda request: None


def check_random_history(world: World, seed: int) -> None:
    chaos = Chaos(world, seed)
    for replica in (world.start(), world.start()):
        replica.receive()
    for number in range(25):
        chaos.round()
        world.run(3)
        chaos.check(f"round {number}")
        revision = world.registry.store.index_of_catalog()
        world.run(1)
        assert world.registry.store.index_of_catalog() == revision, f"round {number} does not come to rest"
    for _ in range(3):
        chaos.round()
        chaos.long_fault()
    world.replicas.clear()
    world.run(TTL_S, TTL_S)
    assert (list(world.registry.store.all_instances()), world.registry.store.keys("")) == ([], [])
    assert all(world.registry.settings(name) == model.Service("default", name) for name in ("web", "db"))


@pytest.mark.parametrize("seed", scaled([0, 17, 165, 243, 288], range(400)))
def test_two_replicas_match_the_cluster_within_3_s_of_each_fault(world: World, seed: int) -> None:
    check_random_history(world, seed)


# Clusters that share a service


@pytest.mark.parametrize("spec", [PUBLISH, external("db.example.com")], ids=["publish", "external"])
@pytest.mark.parametrize("departure", ["deleted", "died"])
def test_equal_settings_stay_until_the_last_cluster_leaves(world: World, spec: Any, departure: str) -> None:
    green = Kubernetes("green")
    world.cluster.set("web", "a", **spec)
    green.set("web", "b", **spec)
    first, second = world.start(), world.start(green)
    world.run(2)
    assert world.registry.pods() == (["a", "b"] if spec is PUBLISH else [])
    assert second.metric("failing_services") == 0
    settings = world.record(world.registry.settings)
    world.cluster.delete("web") if departure == "deleted" else world.kill(first)
    world.run(TTL_S + 1, 1)
    assert len(settings) == 1
    green.delete("web")
    world.run(1)
    assert (world.registry.store.service("default", "web"), world.registry.pods()) == (None, [])


def test_virtual_services_pool_their_addresses(world: World) -> None:
    green = Kubernetes("green")
    world.cluster.set("web", clusterIP="10.96.0.1")
    green.set("web", clusterIP="10.97.0.1")
    addresses = world.record(lambda: world.registry.settings().virtual_ips)
    for replica in (world.start(), world.start(green)):
        world.run(2)
        world.kill(replica)
    for _ in range(70):
        world.run(1)
    assert addresses == [(), ("10.96.0.1",), ("10.96.0.1", "10.97.0.1"), *addresses[3:-1], ()]
    assert addresses[3:-1] in ([], [("10.97.0.1",)])


def test_older_claim_wins_and_instances_are_not_held_back(world: World, caplog: pytest.LogCaptureFixture) -> None:
    green = Kubernetes("green")
    world.cluster.set("web", clusterIP="10.96.0.1")
    green.set("web", "b", **PUBLISH)
    types = world.record(lambda: world.registry.settings().type)
    world.start()
    second = world.start(green)
    world.run(40, 1)
    assert (types, world.registry.pods(), second.metric("failing_services")) == (["headless", "virtual"], ["b"], 1)
    assert caplog.text.count("different settings from another cluster") == 1
    world.cluster.delete("web")
    world.run(1)
    assert (world.registry.settings().publish_not_ready, second.metric("failing_services")) == (True, 0)


@pytest.mark.parametrize(("spec", "failing"), [({"clusterIP": "10.96.0.1"}, 1), (PUBLISH, 0)])
def test_settings_of_an_operator_are_never_changed(world: World, spec: Any, failing: int) -> None:
    theirs = model.Service("default", "web", publish_not_ready=True)
    world.registry.apply(command.SetService(theirs))
    settings = world.record(world.registry.settings)
    world.cluster.set("web", "a", **spec)
    replica = world.start()
    world.run(2)
    assert replica.metric("failing_services") == failing
    world.cluster.delete("web")
    world.run(2)
    assert settings == [theirs]


def test_fields_that_only_operators_set_are_kept(world: World) -> None:
    theirs = model.Service("default", "web", dns_ttl=7, min_healthy_ppm=500_000, brake_timeout_ms=90_000)
    world.registry.apply(command.SetService(theirs))
    world.cluster.set("web", "a", **PUBLISH)
    world.start()
    world.run(1)
    assert world.registry.settings() == msgspec.structs.replace(theirs, publish_not_ready=True)
    world.cluster.delete("web")
    world.run(1)
    assert world.registry.settings() == theirs


def test_stored_claims_without_settings_are_taken_over_or_respected(world: World) -> None:
    for owner, name in (("blue", "web"), ("blue", "gone"), ("green", "db")):
        world.registry.apply(command.Put(f"sync/kubernetes/{owner}/service/default/{name}", b""))
        world.registry.apply(command.SetService(model.Service("default", name, "virtual", ("10.96.0.9",))))
    for name in ("web", "db"):
        world.cluster.set(name, clusterIP="10.96.0.1", ports=[])
    world.start()
    world.run(3)
    addresses = [world.registry.settings(name).virtual_ips for name in ("web", "gone", "db")]
    assert addresses == [("10.96.0.1",), (), ("10.96.0.9",)]


def test_instance_of_another_client_with_the_same_id_is_not_overwritten(world: World) -> None:
    theirs = model.Instance("default", "web", "blue:a", ("10.9.9.9",))
    world.registry.register(theirs)
    world.cluster.set("web", "a", "b")
    replica = world.start()
    world.run(5)
    assert world.registry.store.instance("default", "web", "blue:a").spec == theirs
    assert (world.registry.pods(), replica.metric("failing_services")) == (["a", "b"], 1)
    world.registry.apply(command.Deregister("default", "web", "blue:a"))
    world.run(1)
    assert (world.registry.pods(), replica.metric("failing_services")) == (["a", "b"], 0)


def test_keep_stale_removes_instances_and_settings_until_the_api_server_returns(world: World) -> None:
    world.cluster.set("web", "a", **PUBLISH)
    replica = world.start(keep_stale_s=20)
    world.run(2)
    replica.is_cut_off, world.cluster.up = True, False
    world.run(15)
    assert (world.registry.pods(), replica.metric("stale")) == (["a"], 1)
    world.run(10)
    assert (world.registry.pods(), world.registry.settings().publish_not_ready) == ([], False)
    replica.is_cut_off, world.cluster.up = False, True
    world.run(2)
    assert (world.registry.pods(), world.registry.settings().publish_not_ready) == (["a"], True)
    assert replica.metric("stale") == 0


# Namespaces


def test_forbidden_namespace_blocks_no_other_and_expires_after_the_ttl(world: World) -> None:
    for namespace in ("default", "gone"):
        world.cluster.set("web", "old", namespace=namespace)
    first = world.start(scopes=("default", "gone"))
    world.run(1)
    world.kill(first)
    world.cluster.set("web", "new")
    second = world.start(scopes=("default", "gone"))
    second.forbidden = {"gone"}
    world.run(2)
    assert world.registry.pods() == ["new"]
    world.run(TTL_S - 5, 1)
    assert world.registry.pods(namespace="gone") == ["old"]
    world.run(5)
    assert (world.registry.pods(), world.registry.pods(namespace="gone")) == (["new"], [])
    second.forbidden = set()
    world.run(2)
    assert world.registry.pods(namespace="gone") == ["old"]


def test_cluster_wide_refusal_removes_nothing(world: World) -> None:
    world.cluster.set("web", "a")
    replica = world.start()
    world.run(1)
    replica.forbidden = {""}
    world.run(3 * TTL_S, 1)
    assert (world.registry.pods(), len(replica.reconciler.problems())) == (["a"], 2)


def test_removing_a_namespace_does_not_list_the_claims_for_each_service(world: World) -> None:
    for number in range(30):
        world.cluster.set(f"s{number}", namespace="old", clusterIP=f"10.96.0.{number + 1}")
    world.cluster.set("web", "a")  # namespaces without any Service would look mistyped
    first = world.start(scopes=("old", "default"))
    world.run(2)
    world.kill(first)
    sent: list[str] = []
    world.start(scopes=("default",)).before_request = sent.append
    world.run(TTL_S + 2, 1)
    assert world.registry.store.keys("sync/kubernetes/blue/service/") == []
    assert sum("kv/sync/kubernetes/?prefix=true&consistency" in r and "after=" not in r for r in sent) <= 5


def test_namespace_stays_while_any_replica_mirrors_it(world: World) -> None:
    for namespace in ("default", "shop"):
        world.cluster.set("web", "a", namespace=namespace)
    pods = world.record(lambda: world.registry.pods(namespace="shop"))
    world.start(scopes=("default",))
    world.start(scopes=("default", "shop")).forbidden = {"shop"}
    only = world.start(scopes=("shop",))
    world.run(400, 1)
    assert pods == [[], ["a"]]
    world.kill(only)
    world.run(TTL_S + 2, 1)
    assert (pods, world.registry.pods()) == ([[], ["a"], []], ["a"])


# Selection policies


def test_inherited_locality_is_not_drift_but_an_inherited_host_is(world: World) -> None:
    def relocate(host: str) -> int:
        [record] = world.registry.store.instances("default", "web").values()
        move = command.Relocation("default", "web", record.spec.id, record.mod_revision, host, "eu/a")
        return int(world.registry.apply(command.Relocate((move,))).revision)

    world.cluster.set("web", "a")
    world.start()
    world.run(1)
    revision = relocate("")
    world.run(5)
    assert world.registry.store.revision == revision
    relocate("host-of-the-sync")
    world.run(5)
    assert world.registry.store.instance("default", "web", "blue:a").spec.host == ""


def test_policy_and_aliases_survive_changes_of_the_managed_settings(world: World) -> None:
    policy, aliases = model.Policy(("zone",), 2, True, True, (("v1", 10_000),)), ("web.cluster.local",)
    world.registry.apply(command.SetService(model.Service("default", "web", policy=policy, aliases=aliases)))
    world.start()
    for spec, expected in ((PUBLISH, policy), ({}, policy), (external("example.org"), None)):
        world.cluster.set("web", "a", **spec)
        world.run(2)
        settings = world.registry.settings()
        assert (settings.publish_not_ready, settings.type == "external") == (spec == PUBLISH, expected is None)
        assert (settings.policy, settings.aliases) == (expected, aliases)


def test_callers_survive_changes_of_the_managed_settings_and_the_end_of_the_service(world: World) -> None:
    theirs = model.Service("default", "web", allow_from=("shop/*",))
    world.registry.apply(command.SetService(theirs))
    world.start()
    for spec in (PUBLISH, external("example.org")):
        world.cluster.set("web", "a", **spec)
        world.run(2)
        assert world.registry.settings() != theirs
        assert world.registry.settings().allow_from == theirs.allow_from
    world.cluster.delete("web")
    world.run(2)
    assert world.registry.settings() == theirs


@pytest.mark.parametrize(("choice", "if_external"), [(True, None), (False, False)])
def test_choice_of_a_service_address_survives_unless_the_type_excludes_it(world, choice, if_external):
    theirs = model.Service("default", "web", service_address=choice)
    world.registry.apply(command.SetService(theirs))
    world.start()
    world.cluster.set("web", "a", **PUBLISH)
    world.run(2)
    world.cluster.delete("web")
    world.run(2)
    assert world.registry.settings() == theirs

    world.cluster.set("web", "a", **external("example.org"))
    world.run(2)
    assert world.registry.settings().type == "external"
    assert world.registry.settings().service_address is if_external


def test_policy_written_just_before_the_settings_are_deleted_stays(world: World) -> None:
    theirs = model.Service("default", "web", policy=model.Policy(("zone",)))
    world.cluster.set("web", "a", **PUBLISH)
    world.start()
    world.run(2)
    put = "PUT namespaces/default/services/web?"
    world.registry.after_request = lambda request: request == put and world.registry.apply(command.SetService(theirs))
    world.cluster.delete("web")
    world.run(2)
    assert world.registry.settings() == theirs


# Takeover


def register_pod(world: World, port: str = "http", **fields: Any) -> None:
    """Register the first pod of ``web`` as its application would."""
    world.registry.register(
        model.Instance("default", "web", "app:own", ("10.1.0.1",), (model.Port(port, 80),), **fields)
    )
    world.run(2)


@pytest.mark.parametrize("replicas", [1, 2])
def test_pod_that_registers_itself_has_one_instance(world: World, replicas: int) -> None:
    world.cluster.set("web", "a", "b")
    for _ in range(replicas):
        world.start()
    for status, pods in (("not_ready", ["a", "b", "own"]), ("ready", ["b", "own"]), ("not_ready", ["b", "own"])):
        register_pod(world, status=status)
        assert world.registry.pods() == pods
    world.replicas.clear()
    world.start()
    world.run(2)
    assert world.registry.pods() == ["b", "own"]
    world.registry.apply(command.Deregister("default", "web", "app:own"))
    world.run(2)
    assert world.registry.pods() == ["a", "b"]


def test_pod_stays_until_its_registration_keeps_its_names(world: World, caplog: pytest.LogCaptureFixture) -> None:
    world.cluster.set("web", "a")
    world.start()
    register_pod(world, "web")
    assert world.registry.pods() == ["a", "own"]
    assert caplog.text.count("to replace it, register app:own with port http=80") == 1
