"""Replicas of a sync with an adapter, over one registry, in virtual time."""

import contextlib
import itertools
import json
import random
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from discovery.base import command, limits, model
from discovery.base.reserved_keys import sync_keys
from discovery.base.traffic.removals import COMMAND_FAILED
from discovery.client.protocol import Response
from discovery.integrations.syncs.engine import adapter_source, leases, observer, tasks
from discovery.integrations.syncs.engine.adapter import Malformed, Record, Sink
from discovery.integrations.syncs.engine.adapter_source import AdapterSource
from discovery.integrations.syncs.engine.model import (
    Coverage,
    Key,
    Owner,
    RunSettings,
    SourceIdentity,
    SourceUnavailable,
)
from discovery.integrations.syncs.engine.reconciler import Reconciler
from discovery.integrations.syncs.engine.registry import PermanentError, TemporaryError
from discovery.integrations.syncs.engine.source_status import CONNECTED_TTL_S, SourceConflict
from discovery.integrations.syncs.engine.work_queue import WorkQueue
from harness.api.virtual_time import TimedRegistry
from harness.scale import scaled
from harness.waiting import eventually

OWNER = Owner("old", kind="etcd")
TTL_S = 60.0
KEEP_STALE_S = 100.0
SCOPES = ("web", "db")  # each scope has the service of that name


def record(id: str, number: int = 1, service: str = "web", **body: Any) -> Record:
    return Record(f"{service}/{id}", ("default", service), id, {"address": f"10.0.0.{number}", "port": 80, **body})


class Killed(BaseException):
    """The process has died."""


class Replica:
    """One process, and its adapter.

    Attributes:
        down: the scopes that it cannot reach.
        lagging: its watches deliver nothing.
        sent, received: its requests to the registry, and the bytes of their responses.
    """

    def __init__(self, world: World, owner: Owner) -> None:
        self.has_health = owner.kind == "consul"
        self.down: set[str] = set()
        self.lagging = self.paused = False
        self.identified_as: SourceIdentity | None = None
        self.sent: list[str] = []
        self.received = 0
        self.before_request: Callable[[str], object] = lambda request: None
        self._world = world
        queue, settings, clock = WorkQueue(), RunSettings(TTL_S, KEEP_STALE_S), lambda: world.registry.now
        self.source = AdapterSource(self, owner, queue, clock)
        self.reconciler = Reconciler(self, self.source, queue, owner, settings, clock=clock, wall_clock=clock)

    def coverage(self) -> Coverage:
        return Coverage(("default",))

    def identity(self) -> SourceIdentity | None:
        return self.identified_as

    def scopes(self) -> Sequence[str]:
        return SCOPES

    def read(self, key: Key, timeout_s: float) -> list[Record]:
        self._world.reads += 1
        if key[1] in self.down:
            raise SourceUnavailable("refused")
        return [entry for entry in self._world.entries.values() if isinstance(entry, Record) and entry.key == key]

    def send(self, method: str, path: str, body: Any = None, headers: Any = None, **options: Any) -> Response:
        self.before_request(f"{method} {path}")
        self.sent.append(f"{method} {path.removeprefix('/api/v1/')}")
        response = self._world.registry.send(method, path, body, options.get("read_body"))
        self.received += len(response.body)
        return response

    def receive(self) -> None:
        for scope in self.source.scopes:
            if scope.name in self.down:
                scope.failed("refused")
            elif not self.lagging:
                scope.replace(entry for path, entry in self._world.entries.items() if path.startswith(scope.name))

    def work(self) -> None:
        self.receive()
        with contextlib.suppress(TemporaryError, PermanentError):
            steps = sum(1 for _ in itertools.takewhile(self.reconciler.step, [0.0] * 200))
            assert steps < 200, "the reconciler does not come to rest"

    def metric(self, name: str) -> float | None:
        return self.reconciler.telemetry.metrics.get_sample_value(f"discovery_sync_{name}")


class World:
    """A registry, the entries of a source, and the running replicas."""

    def __init__(self, registry: TimedRegistry) -> None:
        self.registry = registry
        self.entries: dict[str, Record | Malformed] = {}
        self.replicas: list[Replica] = []
        self.reads = 0

    def put(self, *entries: Record | Malformed) -> None:
        self.entries |= {entry.path: entry for entry in entries}

    def start(self, *down: str, owner: Owner = OWNER) -> Replica:
        self.replicas.append(Replica(self, owner))
        self.replicas[-1].down = set(down)
        return self.replicas[-1]

    def run(self, seconds: float, tick_s: float = 0.25) -> None:
        end = self.registry.now + seconds
        while self.registry.now < end:
            for replica in list(self.replicas):
                try:
                    if not replica.paused and replica in self.replicas:
                        replica.reconciler.pauses.tick()
                        replica.work()
                except Killed:
                    self.replicas.remove(replica)
            self.registry.now += tick_s
            self.registry.expire()

    def register(self, id: str, number: int, port: int = 80, service: str = "web", **fields: Any) -> None:
        """Register an instance as a client would."""
        spec = model.Instance("default", service, id, (f"10.0.0.{number}",), (model.Port(None, port),), **fields)
        self.registry.register(spec)

    def deregister(self, id: str, service: str = "web") -> None:
        self.registry.apply(command.Deregister("default", service, id))

    def mirrored(self, service: str = "web") -> dict[str, int]:
        """Return the last byte of the address of each mirrored instance."""
        specs = [record.spec for record in self.registry.store.instances("default", service).values()]
        return {spec.id: int(spec.addresses[0].rpartition(".")[2]) for spec in specs if spec.mirror}

    def stale(self) -> sync_keys.Stale | None:
        found = self.registry.store.key(sync_keys.stale_key(OWNER.sync))
        return sync_keys.decode_stale(found.value) if found else None

    def history(self, observe: Callable[[], Any]) -> list[Any]:
        """Return a list that receives each new value of ``observe()``, checked after every write."""
        values = [observe()]
        self.registry.after_write = lambda: (value := observe()) == values[-1] or values.append(value)
        return values


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    """Return a world with small limits, so that a few instances take several turns and leases."""
    monkeypatch.setattr(adapter_source, "SELECTED_MAX", 3)
    monkeypatch.setattr(adapter_source, "SCANNED_MAX", 5)
    monkeypatch.setattr(leases, "FILL_MAX", 4)
    monkeypatch.setattr(observer, "LISTED_MAX", 4)
    with contextlib.closing(TimedRegistry()) as registry:
        yield World(registry)


# Records


def test_unchanged_record_is_not_rewritten_after_a_restart(world: World) -> None:
    mirror = {"node": "N1", "node_meta": {"b": "1", "a": "2"}, "checks": [{"id": "c", "name": "", "status": "warning"}]}
    body = {"addresses": ["FD00:0::1"], "ports": {"HTTP": 80}, "weight": 1, "dns_ttl": "1m", "warning": True}
    world.put(Record("web/a", ("Default", "Web"), "a", {**body, "mirror": mirror}))
    world.start()
    world.run(2)
    world.replicas.clear()
    second = world.start()
    world.run(2)
    spec = world.registry.store.instance("default", "web", "a").spec
    assert (spec.addresses, spec.warning, spec.mirror.sync, spec.mirror.node) == (("fd00::1",), True, "etcd/old", "N1")
    assert ([request for request in second.sent if "/instances/" in request], world.reads) == ([], 0)


@pytest.mark.parametrize(
    "entry",
    [
        Malformed("web/x", "not JSON\x1b[2J"),
        record("x", port=70_000),
        record("x", meta={"a": object()}),
        record("x", checks=[{"type": "tcp"}]),
        Record("web/x", ("default", "web"), "x", {}),
        Record("web/x", ("default", "web"), "x", None),
        Record("web/x", ("system", "discovery"), "x", {"address": "10.0.0.1"}),
        Record("web/x", ("default@east", "web"), "x", {"address": "10.0.0.1"}),
    ],
)
def test_malformed_record_is_skipped_logged_once_and_counted(
    world: World, caplog: pytest.LogCaptureFixture, entry: Record | Malformed
) -> None:
    world.put(record("a"), record("x", 2))
    replica = world.start()
    world.run(1)
    world.put(entry)
    world.run(2)
    assert (len(list(world.registry.store.all_instances())), replica.source.skipped_count()) == (1, 1)
    assert (caplog.text.count("skipping malformed record web/x"), "\x1b" in caplog.text) == (1, False)
    world.put(record("x", 2))
    world.run(1)
    assert (world.mirrored(), replica.source.skipped_count()) == ({"a": 1, "x": 2}, 0)


def test_first_path_wins_among_records_with_one_id(world: World) -> None:
    world.put(*(Record(f"web/{n}", ("default", "web"), "a", record("a", n).body) for n in (2, 1, 3)))
    states = world.history(world.mirrored)
    world.start()
    for path in ("web/2", "web/1", "web/3"):
        world.run(1)
        del world.entries[path]
    world.run(1)
    assert states == [{}, {"a": 1}, {"a": 3}, {}]


@pytest.mark.parametrize("error", [KeyError("bug"), SystemExit(), None])
def test_follower_is_restarted_after_a_bug(
    world: World, monkeypatch: pytest.MonkeyPatch, error: BaseException | None
) -> None:
    monkeypatch.setattr(tasks, "RESTART_S_MAX", 0.01)
    replica, calls = world.start(), list[str]()

    def follow(scope: str, sink: Sink, stopped: threading.Event) -> None:
        calls.append(scope)
        if calls.count(scope) > 1:
            sink.replace([])
            stopped.wait()
        elif error is not None:
            raise error

    replica.follow = follow
    replica.source.start()
    eventually(lambda: replica.source.health().connected, 30, "the restart")
    replica.source.stop()
    assert [scope.status.errors for scope in replica.source.scopes] == [1, 1]


# Cost


def test_change_needs_one_request_and_an_idle_sync_reads_no_service(world: World) -> None:
    world.put(*(record(f"i{number}", number) for number in range(1, 31)))
    replica = world.start()
    world.run(3)
    assert (len(world.mirrored()), replica.metric("registered")) == (30, 30)
    assert max(len(world.registry.store.lease(lease).instances) for lease in world.registry.deadlines) == 4
    replica.sent.clear()
    world.put(record("i1", 99))
    del world.entries["web/i2"]
    world.run(700, 2)
    requests = [request.partition("?")[0] for request in replica.sent if "namespaces" in request]
    path = "namespaces/default/services/web/instances"
    assert (requests, world.reads) == ([f"PUT {path}/i1", f"DELETE {path}/i2"], 0)


def test_leases_are_reused_under_churn(world: World) -> None:
    world.start()
    for number in range(120):
        world.entries = {f"web/i{number}": record(f"i{number}")}
        world.run(6, 2)
    assert len(world.registry.deadlines) <= 7


def test_service_never_becomes_empty_while_all_instances_are_replaced(world: World) -> None:
    world.put(*(record(f"a{number}") for number in range(10)))
    world.start()
    world.run(1)
    counts = world.history(lambda: len(world.mirrored()))
    world.entries.clear()
    world.put(*(record(f"b{number}") for number in range(10)))
    world.run(1)
    assert (min(counts), sorted(world.mirrored())) == (10, [f"b{number}" for number in range(10)])


def test_rejected_instances_do_not_hold_back_a_change(world: World) -> None:
    world.registry.failures["PUT namespaces/default/services/web/instances/bad"] = 403
    world.put(*(record(f"bad{number}") for number in range(10)))
    replica = world.start()
    world.run(40, 1)
    world.put(record("a"))
    world.run(0.25)
    assert (world.mirrored(), replica.metric("failing_services")) == ({"a": 1}, 1)
    world.registry.failures.clear()
    world.run(32, 1)
    assert (len(world.mirrored()), replica.metric("failing_services")) == (11, 0)


def test_full_quota_does_not_hold_back_removals(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "INSTANCES_MAX", 4)
    world.put(*(record(f"a{number}") for number in range(4)))
    replica = world.start()
    world.run(1)
    world.entries.clear()
    world.put(*(record(f"b{number}") for number in range(5)))
    world.run(5)
    assert ([id[0] for id in world.mirrored()], replica.metric("failing_services")) == (["b"] * 4, 1)


def test_full_quota_of_keys_does_not_stop_a_running_sync(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    world.put(record("a"))
    replica = world.start()
    world.run(1)
    monkeypatch.setattr(limits, "KEYS_MAX", 1)
    replica.down.add("db")
    world.run(3)
    replica.down.clear()
    world.put(record("b"))
    world.run(1)
    assert (sorted(world.mirrored()), replica.reconciler.problems()) == (["a", "b"], [])
    monkeypatch.setattr(limits, "KEYS_MAX", 100)
    replica.down.add("db")
    world.run(leases.ANNOUNCE_RETRY_S + 2, 1)
    assert world.stale() is not None


# Takeover


@pytest.mark.parametrize("source_state", ["up", "down"])
@pytest.mark.parametrize(
    ("native", "replaces"),
    [
        ({"id": "a", "number": 9}, True),
        ({"id": "own", "number": 1}, True),
        ({"id": "own", "number": 1, "status": "draining"}, True),
        ({"id": "web-1", "number": 9, "node": "n1", "status": "not_ready"}, True),
        ({"id": "web-1", "number": 9, "node": "n2"}, False),
        ({"id": "own", "number": 1, "status": "not_ready"}, False),
        ({"id": "own", "number": 1, "port": 81}, False),
        ({"id": "k:pod", "number": 1, "meta": (("kubernetes-cluster", "k"),)}, False),
    ],
)
def test_native_instance_replaces_the_mirrored_one_until_it_goes(
    world: World, native: dict[str, Any], replaces: bool, source_state: str
) -> None:
    world.put(record("a", mirror={"node": "N1", "id": "web-1"}), record("b", 2))
    replica = world.start()
    world.run(1)
    replica.down = set(SCOPES) if source_state == "down" else set()
    world.register(**native)
    theirs = world.registry.store.instance("default", "web", native["id"])
    world.run(1)
    assert world.mirrored() == ({"b": 2} if replaces else {"a": 1, "b": 2})
    assert world.registry.store.instance("default", "web", native["id"]) == theirs
    world.deregister(native["id"])
    world.run(1)
    assert world.mirrored() == {"a": 1, "b": 2}


def test_mirrored_instance_stays_away_while_its_successor_fails(world: World) -> None:
    world.put(record("a"))
    world.start()
    for status, mirrored in (("not_ready", {"a": 1}), ("ready", {}), ("not_ready", {})):
        world.register("own", 1, status=status)
        world.run(1)
        assert world.mirrored() == mirrored
    world.replicas.clear()
    world.start()
    world.run(2)
    assert world.mirrored() == {}


def act(world: World, steps: str, id: str = "own") -> None:
    """Play the life of a registration of the server 10.0.0.1. The replicas run at each comma."""
    for step in steps.replace(",", " ,").split():
        current = world.registry.store.instance("default", "web", id)
        if step == ",":
            world.run(1.5)
        elif step == "deregister":
            world.deregister(id)
        elif step == "crash":
            world.registry.apply(command.Deregister("default", "web", id, detail=f"{COMMAND_FAILED}: exit status 1"))
        elif step == "expire":
            version = world.registry.store.lease(current.lease).version
            world.registry.apply(command.Evict(1, ((current.lease, version, None),)))
        elif step == "stop":
            world.replicas.clear()
        elif step == "start":
            world.start()
        elif step == "start-cut-off":
            world.start(*SCOPES)
            world.run(CONNECTED_TTL_S + 1)  # until then it leaves the work to its predecessor
        else:
            path, body = f"/api/v1/namespaces/default/services/web/instances/{id}", {"status": step}
            if current and not current.spec.mirror:
                path += "/status"
            else:
                body |= {"address": "10.0.0.1", "port": 80, "ttl": 3600}
            assert world.registry.send("PUT", path, json.dumps(body).encode()).ok
    world.run(2)


def takeover_keys(world: World) -> list[str]:
    return [key for key, _ in world.registry.store.keys(f"{OWNER.prefix}takeover/", None, 10)]


@pytest.mark.parametrize(("id", "replicas"), [("own", 1), ("own", 2), ("a", 1)])
@pytest.mark.parametrize(
    "steps",
    [
        "expire",
        "draining crash",
        "not_ready, expire",
        "not_ready, deregister",
        "not_ready, draining, deregister, not_ready",
        "not_ready draining, deregister",
        "not_ready, deregister not_ready, draining, deregister",
        "draining deregister not_ready",
        "not_ready, expire, stop start",
        "stop expire start",
        "stop not_ready draining deregister start",
        "stop deregister not_ready expire start",
        "stop start-cut-off, expire, start",
    ],
)
def test_mirrored_instance_of_a_failed_server_stays_away(world: World, steps: str, id: str, replicas: int) -> None:
    world.put(record("a"), record("b", 2))
    act(world, "start " * replicas + ", ready", id)
    states = world.history(world.mirrored)
    act(world, steps, id)
    assert states == [{"b": 2}]


@pytest.mark.parametrize("id", ["own", "a"])
@pytest.mark.parametrize(
    "steps",
    [
        "draining, deregister",
        "not_ready, ready, deregister",
        "not_ready, expire, not_ready, ready, draining deregister",
        "stop draining deregister start",
        "stop start-cut-off, draining, deregister",
    ],
)
def test_rollback_of_a_healthy_server_restores_its_mirrored_instance(world: World, steps: str, id: str) -> None:
    world.put(record("a"), record("b", 2))
    act(world, f"start, ready, {steps}", id)
    assert world.mirrored() == {"a": 1, "b": 2}
    act(world, "not_ready", id)  # it was a restart, after which the application does not come up
    assert world.mirrored() == {"b": 2}


def test_instance_that_was_restored_with_the_id_of_its_successor_survives_a_restart(world: World) -> None:
    world.put(record("a"))
    act(world, "start, ready", "a")
    world.registry.failures[f"PUT kv/{OWNER.prefix}takeover/"] = 503
    act(world, "deregister, stop start", "a")
    assert world.mirrored() == {"a": 1}


def test_takeover_costs_the_same_with_any_number_of_takeover_keys(world: World) -> None:
    def take_over(numbers: range) -> tuple[int, int]:
        """Return the requests of both replicas, and the bytes that they receive."""
        for replica in world.replicas:
            replica.sent, replica.received = [], 0
        for number in numbers:
            world.register(f"own{number}", number, service="db" if len(numbers) > 1 else "web")
        world.run(4)
        return sum(len(replica.sent) for replica in world.replicas), sum(replica.received for replica in world.replicas)

    world.put(record("a", 201), record("b", 202), *(record(f"i{n}", n, "db") for n in range(1, 101)))
    act(world, "start start")
    take_over(range(1, 11))
    few = take_over(range(201, 202))
    take_over(range(11, 101))
    many = take_over(range(202, 203))
    assert len(list(world.registry.store.keys(f"{OWNER.prefix}takeover/"))) == 102
    assert many == pytest.approx(few, rel=0.2)


@pytest.mark.parametrize("status", [200, 410, 503])
def test_deleted_takeover_key_is_noticed_with_or_without_a_watch(world: World, status: int) -> None:
    world.registry.failures["GET watch"] = status
    world.put(record("a"))
    act(world, "start start, ready, expire")
    assert world.mirrored() == {}
    assert any(request.startswith("GET watch") for request in world.replicas[0].sent)
    world.registry.apply(command.Delete(*takeover_keys(world)))
    world.run(2)
    assert (world.mirrored(), takeover_keys(world)) == ({"a": 1}, [])


def test_first_registration_that_never_passes_changes_nothing(world: World) -> None:
    world.put(record("a"))
    act(world, "start")
    states = world.history(world.mirrored)
    act(world, "not_ready, expire, not_ready, deregister")
    assert (states, takeover_keys(world)) == ([{"a": 1}], [])


def test_failure_outlasts_the_leases_of_the_sync(world: World) -> None:
    world.put(record("a"), record("b", 2))
    act(world, "start, ready, expire, stop")
    world.run(TTL_S + 1, 10)
    act(world, "start")
    assert world.mirrored() == {"b": 2}


def test_failure_is_remembered_while_its_key_is_refused(world: World) -> None:
    world.put(record("a"))
    world.registry.failures[f"PUT kv/{OWNER.prefix}takeover/"] = 403
    act(world, "start, ready, expire")
    assert (world.mirrored(), takeover_keys(world)) == ({}, [])
    world.registry.failures.clear()
    world.run(leases.ANNOUNCE_RETRY_S, 1)
    assert (world.mirrored(), len(takeover_keys(world))) == ({}, 1)


def test_withheld_instance_is_logged_once_for_each_failure(world: World, caplog: pytest.LogCaptureFixture) -> None:
    world.put(record("a"))
    act(world, "start")
    for failures in (1, 2):
        act(world, "ready, expire")
        for weight in (2, 3):
            world.put(msgspec.structs.replace(record("a"), body={**record("a").body, "weight": weight}))
            world.run(2)
        assert (world.mirrored(), caplog.text.count("withholding")) == ({}, failures)


@pytest.mark.parametrize("remedy", ["delete the key", "recreate the record", "move the record"])
def test_withheld_instance_can_be_released(world: World, caplog: pytest.LogCaptureFixture, remedy: str) -> None:
    world.put(record("a"))
    act(world, "start, ready, expire")
    [key] = takeover_keys(world)
    assert caplog.text.count(f"discovery kv delete {key}\n") == 1
    if remedy == "delete the key":
        world.registry.apply(command.Delete(key))
    elif remedy == "recreate the record":
        world.entries.clear()
        world.run(1)
    world.put(record("a", 2 if remedy == "move the record" else 1))
    world.run(2)
    assert (list(world.mirrored()), takeover_keys(world)) == (["a"], [])


@pytest.mark.parametrize("end", ["the record is gone", "--keep-stale"])
def test_instance_that_was_restored_without_the_source_is_removed_again(world: World, end: str) -> None:
    world.put(record("a"))
    act(world, "start, ready, stop start-cut-off, deregister")
    assert world.mirrored() == {"a": 1}
    if end == "the record is gone":
        world.entries.clear()
        world.replicas[0].down.clear()
    world.run(2 if end == "the record is gone" else KEEP_STALE_S + CONNECTED_TTL_S, 1)
    assert world.mirrored() == {}


def test_rollback_of_unknown_age_waits_for_the_source(world: World) -> None:
    world.put(record("a"))
    act(world, "start, ready, stop deregister start-cut-off")
    assert world.mirrored() == {}


def test_consul_decides_the_health_of_a_restored_instance(world: World) -> None:
    world.put(record("a"))
    world.start(owner=Owner("old", kind="consul"))
    act(world, "ready, not_ready, expire")
    assert world.mirrored() == {"a": 1}


@pytest.mark.parametrize(
    ("mirrored", "kept", "remedy"),
    [
        ({"ports": {"service": 80}}, {"ports": (model.Port("service", 80),)}, "port service=80"),
        (
            {"ports": [{"port": 80}, {"port": 81}]},
            {"ports": (model.Port(None, 80), model.Port("b", 81), model.Port("a", 80))},
            "port 81",
        ),
        ({"addresses": ["10.0.0.1", "fd00::1"]}, {"addresses": ("10.0.0.1", "fd00::1")}, "address fd00::1"),
        ({"tags": ["East"]}, {"tags": ("East", "v2")}, "tag East"),
        ({"hostname": "shard-0"}, {"hostname": "shard-0"}, "hostname shard-0"),
        ({"weight": 100}, {"weight": 100}, "weight 100"),
        ({"priority": 10}, {"priority": 10}, "priority 10"),
    ],
)
def test_mirrored_instance_stays_until_its_names_and_share_are_kept(
    world: World, caplog: pytest.LogCaptureFixture, mirrored: dict[str, Any], kept: dict[str, Any], remedy: str
) -> None:
    world.put(
        Record("web/a", ("default", "web"), "a", {"addresses": ["10.0.0.1"], "ports": [{"port": 80}], **mirrored})
    )
    world.start()
    plain = model.Instance("default", "web", "own", ("10.0.0.1",), (model.Port(None, 80),))
    for fields, stays in (({}, True), (kept, False), ({}, True), ({"status": "not_ready"}, False)):
        world.registry.register(replace(plain, **fields))
        world.run(1)
        assert world.mirrored() == ({"a": 1} if stays else {})
    assert caplog.text.count(f"default/web/a; to replace it, register own with {remedy}\n") == 2


def test_name_that_repeats_the_id_ends_with_a_warning(world: World, caplog: pytest.LogCaptureFixture) -> None:
    world.put(record("x1.east", hostname="x1-east"))
    world.register("own", 1)
    world.start()
    world.run(2)
    assert (world.mirrored(), caplog.text.count("own, which lacks its hostname x1-east")) == ({}, 1)


def test_same_id_with_another_share_gets_a_warning(world: World, caplog: pytest.LogCaptureFixture) -> None:
    world.put(record("a", weight=100))
    world.register("a", 1)
    world.start()
    world.run(2)
    assert (world.mirrored(), caplog.text.count("replaced by a, which lacks its weight 100")) == ({}, 1)


def test_mirrored_instance_without_a_port_yields_to_any_port(world: World) -> None:
    world.put(Record("web/a", ("default", "web"), "a", {"address": "10.0.0.1"}))
    world.register("own", 1)
    world.start()
    world.run(2)
    assert world.mirrored() == {}


def test_takeover_works_after_a_start_during_an_outage(world: World) -> None:
    world.put(record("a"), record("b", 2))
    world.start()
    world.run(1)
    world.replicas.clear()
    world.start(*SCOPES)
    world.run(CONNECTED_TTL_S + 1)
    world.register("own", 1)
    world.run(1)
    assert world.mirrored() == {"b": 2}


def test_instance_of_another_sync_is_left_alone(world: World, caplog: pytest.LogCaptureFixture) -> None:
    world.put(record("a"))
    world.start()
    world.run(1)
    revision = world.registry.store.index_of_catalog()
    world.start(owner=Owner("other", kind="etcd"))
    world.run(5)
    assert (world.registry.store.index_of_catalog(), caplog.text.count("etcd/old has that instance")) == (revision, 1)


def test_instance_that_a_client_hands_back_joins_the_leases(world: World) -> None:
    world.put(record("a"))
    world.register("a", 1, mirror=model.Mirror(OWNER.sync))
    world.start()
    world.run(2)
    world.replicas.clear()
    world.run(TTL_S + 1, 10)
    assert world.mirrored() == {}


# Outages


def test_stale_time_survives_a_restart_and_then_removes_the_instances(world: World) -> None:
    world.put(record("a"), record("b", service="db"))
    world.register("own", 9)
    first = world.start()
    world.run(10, 1)
    revision = world.registry.store.index_of_catalog()
    first.down = set(SCOPES)
    world.run(KEEP_STALE_S / 2, 1)
    world.replicas.clear()
    second = world.start(*SCOPES)
    world.run(KEEP_STALE_S / 2 - 2, 1)
    assert (world.stale(), world.registry.store.index_of_catalog()) == (sync_keys.Stale(10, "web: refused"), revision)
    world.run(4, 1)
    assert [record.spec.id for record in world.registry.store.all_instances()] == ["own"]
    assert (second.metric("stale"), second.metric("source_up")) == (1, 0)
    second.down.clear()
    world.run(1)
    assert (world.stale(), world.mirrored(), world.mirrored("db")) == (None, {"a": 1}, {"b": 1})


def test_instances_return_from_the_cache_when_a_watch_resumes_after_the_removal(world: World) -> None:
    world.put(record("a"))
    replica = world.start()
    states = world.history(world.mirrored)
    world.run(1)
    replica.down = set(SCOPES)
    world.run(KEEP_STALE_S + 5, 1)
    replica.down, replica.lagging = set(), True
    for scope in replica.source.scopes:
        scope.update()
    world.run(1)
    assert states == [{}, {"a": 1}, {}, {"a": 1}]


def test_sync_is_stale_only_once_no_replica_is_connected(world: World) -> None:
    world.put(record("a"))
    cut_off, healthy = world.start(), world.start()
    world.run(1)
    marks = world.history(world.stale)
    cut_off.down = set(SCOPES)
    world.entries = {"web/b": record("b")}
    world.run(2 * KEEP_STALE_S, 1)
    assert (marks, world.mirrored()) == ([None], {"b": 1})
    world.replicas.remove(healthy)
    world.run(15, 1)
    assert (world.stale() is not None, world.mirrored()) == (True, {"b": 1})


def test_failed_scope_blocks_no_other_and_expires_alone(world: World) -> None:
    world.put(record("a"), record("b", service="db"))
    world.start()
    world.run(1)
    world.replicas.clear()
    world.start("db")
    world.run(CONNECTED_TTL_S + 1)
    world.entries = {"web/c": record("c")}
    world.run(2)
    assert (world.mirrored(), world.mirrored("db")) == ({"c": 1}, {"b": 1})
    world.run(KEEP_STALE_S, 1)
    assert (world.mirrored(), world.mirrored("db")) == ({"c": 1}, {})


def test_each_scope_is_kept_from_its_own_failure(world: World) -> None:
    world.put(record("a"), record("b", service="db"))
    replica = world.start("db")
    world.run(KEEP_STALE_S + 5, 1)
    replica.down.add("web")
    world.run(KEEP_STALE_S - 2, 1)
    assert world.mirrored() == {"a": 1}
    world.run(4, 1)
    assert world.mirrored() == {}


def test_cut_off_replica_keeps_the_scopes_that_another_follows(world: World) -> None:
    world.put(record("a"))
    partial, _ = world.start("db"), world.start(*SCOPES)
    world.run(2)
    states = world.history(world.mirrored)
    world.run(KEEP_STALE_S + 5, 1)
    world.replicas.remove(partial)
    world.run(KEEP_STALE_S, 1)
    assert (states, world.stale() is not None) == ([{"a": 1}], True)
    world.run(CONNECTED_TTL_S + 2, 1)
    assert world.mirrored() == {}


def test_restart_keeps_a_loading_scope_although_another_has_expired(world: World) -> None:
    world.put(record("a"))
    world.start("db")
    world.run(KEEP_STALE_S + 5, 1)
    world.replicas.clear()
    states = world.history(world.mirrored)
    replica = world.start("db")
    replica.lagging = True
    world.run(5)
    replica.lagging = False
    world.run(2)
    assert states == [{"a": 1}]


def test_stale_state_is_registered_again_after_the_leases_are_lost(world: World) -> None:
    world.put(*(record(f"i{number}") for number in range(10)))
    replica = world.start()
    world.run(1)
    replica.down = set(SCOPES)
    world.run(3)
    mark = world.stale()
    for lease in list(world.registry.deadlines):
        world.registry.revoke(lease)
    world.run(2)
    assert (len(world.mirrored()), world.stale()) == (10, mark)


def test_lagging_replica_undoes_nothing(world: World) -> None:
    world.put(record("a"))
    _, late = world.start(), world.start()
    world.run(1)
    late.lagging = True
    world.entries = {"web/b": record("b")}
    world.run(1)
    states = world.history(world.mirrored)
    world.run(100, 1)
    assert states == [{"b": 1}]


def test_preview_plans_the_writes_and_sends_none(world: World) -> None:
    world.put(record("same"), record("changed"), record("gone"))
    world.start()
    world.run(1)
    world.replicas.clear()
    del world.entries["web/gone"]
    world.put(record("changed", 2), record("new"), record("replaced", 7))
    world.register("own", 7)
    replica = world.start()
    replica.receive()
    writes = [(type(write).__name__, write.id) for _, plan, _ in replica.reconciler.preview() for write in plan.writes]
    assert writes == [("PutInstance", "changed"), ("PutInstance", "new"), ("DeleteInstance", "gone")]
    assert {request.split()[0] for request in replica.sent} == {"GET"}


# Random histories


class Chaos:
    """Random changes of the source, native registrations, and faults of one of two replicas."""

    def __init__(self, world: World, seed: int) -> None:
        self.world, self.random = world, random.Random(seed)
        self.native: dict[tuple[str, str], int] = {}
        self.registrations: Counter[tuple[str, str]] = Counter()

    def change(self) -> None:
        world, service, id = self.world, self.random.choice(SCOPES), self.random.choice("abcdefgh")
        kind, number = self.random.choice(["put", "put", "put", "delete", "native", "leave"]), self.random.randint(1, 6)
        if kind == "put":
            world.put(record(id, number, service))
        elif kind == "delete":
            world.entries.pop(f"{service}/{id}", None)
        elif kind == "native":
            id = self.random.choice([id, "own"])
            world.register(id, number, service=service)
            self.native[service, id] = number
            self.registrations[service, id] += 1
        elif self.native:
            service, id = self.random.choice(sorted(self.native))
            world.deregister(id, service)
            del self.native[service, id]

    def interrupt(self, victim: Replica) -> None:
        """Pause a replica before its next write of an instance while the world goes on, and maybe kill it then."""

        def die(request: str) -> None:
            raise Killed

        def pause(request: str) -> None:
            if request.startswith("GET") or not ("/instances/" in request or "registrations" in request):
                return
            victim.paused, victim.before_request = True, lambda request: None
            for _ in range(self.random.randint(0, 4)):
                self.change()
                self.world.run(self.random.choice([0.25, 1, 3]))
            victim.paused = False
            if self.random.random() < 0.4:
                victim.before_request = die

        victim.before_request = pause

    def round(self) -> None:
        world = self.world
        while len(world.replicas) < 2:
            world.start().receive()
        victim, healthy = self.random.sample(world.replicas, 2)
        healthy.lagging, healthy.down = False, set()
        fault = self.random.choice(["none", "lag", "interrupt", "interrupt", "kill", "cut", "lease"])
        victim.lagging = fault == "lag"
        victim.down = set(self.random.sample(SCOPES, self.random.randint(1, 2))) if fault == "cut" else set()
        if fault == "interrupt":
            self.interrupt(victim)
        elif fault == "kill":
            world.replicas.remove(victim)
        elif fault == "lease" and world.registry.deadlines:
            world.registry.revoke(self.random.choice(list(world.registry.deadlines)))
        for _ in range(self.random.randint(1, 8)):
            self.change()
            self.random.shuffle(world.replicas)
            world.run(self.random.choice([0, 0, 0.25, 1]))
        world.run(0.25)
        victim.before_request = lambda request: None

    def is_withheld(self, service: str, id: str) -> bool:
        """Return whether a server counts as failed. Here that needs a registration that has moved to another one."""
        stored = self.world.registry.store.key(f"{OWNER.prefix}takeover/default/{service}/{id}")
        history = json.loads(stored.value) if stored else {}
        return history.get("state") == "failed" and self.registrations[service, history["successor"]] > 1

    def check(self, label: str) -> None:
        for service in SCOPES:
            native = {id: number for (name, id), number in self.native.items() if name == service}
            records = [entry for entry in self.world.entries.values() if entry.key[1] == service]
            numbers = {entry.id: int(entry.body["address"][-1]) for entry in records}
            expected = {id: n for id, n in numbers.items() if id not in native and n not in native.values()}
            expected = {id: n for id, n in expected.items() if not self.is_withheld(service, id)}
            assert self.world.mirrored(service) == expected, label
            assert self.world.registry.store.instances("default", service).keys() == {*expected, *native}, label


@pytest.mark.parametrize("seed", range(scaled(2, 100)))
def test_two_replicas_match_the_source_within_3_s_of_each_fault(world: World, seed: int) -> None:
    chaos, marks = Chaos(world, seed), world.history(world.stale)
    for number in range(25):
        chaos.round()
        world.run(3)
        chaos.check(f"round {number}")
        revision = world.registry.store.index_of_catalog()
        world.run(1)
        assert world.registry.store.index_of_catalog() == revision, f"round {number} does not come to rest"
    world.replicas.clear()
    world.run(TTL_S, TTL_S)
    keys = [key for key, _ in world.registry.store.keys("") if not key.startswith(f"{OWNER.prefix}takeover/")]
    assert (marks, world.mirrored(), keys) == ([None], {}, [])


def test_replica_adds_its_reason_to_the_leaders_mark_and_removes_it_once_connected(world: World) -> None:
    mark = f'{{"since": 0.5, "reason": "{sync_keys.NO_REPLICA}"}}'
    world.registry.apply(command.Put(sync_keys.stale_key(OWNER.sync), mark.encode()))
    replica = world.start("web", "db")
    world.run(3)
    assert world.stale() == sync_keys.Stale(0.5, "web: refused")
    replica.down.clear()
    world.run(1)
    assert world.stale() is None


# The identity of the source

FIRST = SourceIdentity("dc1", ("h1",), ("a:1", "b:1"))


def start_at(world: World, identity: SourceIdentity | None) -> Replica:
    replica = world.start()
    replica.identified_as = identity
    return replica


@pytest.mark.parametrize(
    "other",
    [
        SourceIdentity("dc1", ("h2",), ("c:1",)),
        SourceIdentity("dc2", ("h2",), ("a:1",)),
        SourceIdentity("dc2", (), ("c:1",)),
        SourceIdentity("", ("h2",), ("c:1",)),
    ],
)
@pytest.mark.parametrize("is_late", [False, True], ids=["at once", "between polls"])
def test_other_source_is_refused_before_it_writes(world: World, other: SourceIdentity, is_late: bool) -> None:
    world.put(record("a"))
    start_at(world, FIRST)
    world.run(2)
    world.replicas.clear()
    world.entries = {"web/b": record("b", 2)}
    second = start_at(world, None)
    if is_late:
        second.reconciler.step(0)
    second.identified_as = other
    with pytest.raises(SourceConflict, match="kv delete sync/etcd/old/source"):
        second.work()
    assert world.mirrored() == {"a": 1}


def test_replicas_at_other_servers_follow_a_restore_without_rewriting_the_identity(world: World) -> None:
    world.put(record("a"))
    replicas = [start_at(world, SourceIdentity("dc1", ("h1",), (address,))) for address in ("a:1", "b:1")]
    world.run(2)
    for replica in reversed(replicas):
        replica.identified_as = SourceIdentity("dc1", ("h2",), replica.identified_as.addresses)
        world.run(2)
    start_at(world, SourceIdentity("renamed", ("h2",), ("c:1",)))
    world.run(2)
    revision = world.registry.store.revision
    world.run(20)
    assert (world.mirrored(), world.registry.store.revision) == ({"a": 1}, revision)


def test_first_of_two_sources_that_start_together_wins(world: World) -> None:
    world.put(record("a"))
    first, second = start_at(world, FIRST), start_at(world, SourceIdentity("dc2", ("h2",), ("c:1",)))
    second.before_request = lambda request: "/source?" in request and first.work()
    with pytest.raises(SourceConflict, match="dc1 at a:1, b:1, not dc2 at c:1"):
        second.work()


def test_scope_may_grow_but_not_shrink(world: World) -> None:
    world.put(record("a"))
    for scope in ((), ("path /a",), ("path /b", "path /a")):  # earlier releases stored none
        start_at(world, msgspec.structs.replace(FIRST, scope=scope))
        world.run(2)
        world.replicas.clear()
    with pytest.raises(SourceConflict, match=r"\(path /a, path /b\), not .*\(path /a\)"):
        start_at(world, msgspec.structs.replace(FIRST, scope=("path /a",))).work()


def test_empty_source_does_not_keep_the_corrected_one_out(world: World) -> None:
    start_at(world, SourceIdentity("dc2", ("h2",), ("c:1",)))
    world.run(2)
    world.replicas.clear()
    world.put(record("a"))
    start_at(world, FIRST)
    world.run(2)
    assert world.mirrored() == {"a": 1}


def test_refused_replica_keeps_the_data_until_another_connects(world: World) -> None:
    world.put(record("a"))
    start_at(world, FIRST)
    world.run(2)
    world.replicas.pop().reconciler.leave()
    refused = start_at(world, SourceIdentity("dc2", ("h2",), ("c:1",))).reconciler
    world.replicas.clear()
    for _ in range(int(2 * TTL_S)):
        assert refused.keep_data_step()
        world.run(1)
    assert world.mirrored() == {"a": 1}
    assert "mirrors another source" in world.stale().reason
    assert refused.problems() == [world.stale().reason]

    start_at(world, FIRST)
    world.run(2)
    assert not refused.keep_data_step()
    assert world.stale() is None


@pytest.mark.parametrize("way", ["key deleted", "data expired"])
def test_source_can_be_replaced(world: World, way: str) -> None:
    world.put(record("a"))
    start_at(world, FIRST)
    world.run(2)
    world.replicas.clear()
    if way == "key deleted":
        world.registry.apply(command.Delete("sync/etcd/old/source"))
    else:
        world.run(TTL_S + 1)
    world.entries = {"web/b": record("b", 2)}
    start_at(world, SourceIdentity("dc2", ("h2",), ("c:1",)))
    world.run(2)
    assert world.mirrored() == {"b": 2}
