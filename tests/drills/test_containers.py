"""Containers on real engines appear in every node's DNS when they start and disappear when they exit."""

from __future__ import annotations

import contextlib
import os
import random
import signal
import statistics
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import pytest

from discovery.drill.report.observations import distribution
from harness.cluster.nodes import Cluster, eventually
from harness.containers.agents import ContainerEnv, running_agent
from harness.containers.engine_api import EngineError
from harness.containers.engine_base import Container
from harness.containers.engines import docker, podman

PrintResult = Callable[[str], None]
State = Mapping[str, Any]
START_LATENCY_S_MAX = 2.0  # ten times the goals, to allow for a busy machine
KILL_LATENCY_S_MAX = 1.0
SERVICES = ("s0", "s1", "s2")
INVALID_LABELS = [("discovery.port.http", "99999"), ("discovery.wieght", "3"), ("discovery.ttl", "soon")]
pytestmark = pytest.mark.timeout(300)


@pytest.fixture(scope="module", params=[docker, podman])
def watching(
    request: pytest.FixtureRequest, nodes: Cluster, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ContainerEnv]:
    with request.param() as engine, running_agent(nodes, engine, tmp_path_factory.mktemp("agent")) as scene:
        yield scene


def test_container_resolves_after_start_and_disappears_after_kill(scene: ContainerEnv) -> None:
    starts, kills = [], []
    with scene.engine.api.listening() as listener:
        for name in ("web0", "web1", "web2"):
            web = scene.run(name)
            starts.append(scene.wait_for_addresses(name, [web.address()]) - listener.wait("start", name).emitted_at)
            pid, killed = web.pid, time.time()
            os.kill(pid, signal.SIGKILL)
            kills.append(scene.wait_gone(name) - killed)
            detail = scene.wait_for_event(name, "container_died")["detail"]
            assert "137" in detail
            assert name in detail
    assert statistics.median(starts) <= START_LATENCY_S_MAX
    assert statistics.median(kills) <= KILL_LATENCY_S_MAX


def test_exit_code_is_reported_in_event(scene: ContainerEnv) -> None:
    web = scene.run("web", "sh", "-c", "while test ! -e /tmp/go; do sleep 0.1; done; exit 7")
    scene.wait_resolvable(web)
    web.execute("touch", "/tmp/go")
    scene.wait_gone("web")
    assert "exit 7" in scene.wait_for_event("web", "container_died")["detail"]


def test_force_removed_container_is_deregistered(scene: ContainerEnv) -> None:
    web, other = scene.run("web"), scene.run("other")
    scene.wait_resolvable(web, other)
    web.remove()
    scene.wait_gone("web")
    scene.wait_resolvable(other)


def test_pause_unpause_and_rename_update_the_registration(scene: ContainerEnv) -> None:
    web = scene.run("web")
    address = web.address()
    scene.wait_for_addresses("web", [address])
    web.pause()
    scene.wait_gone("web")
    web.unpause()
    scene.wait_for_addresses("web", [address])
    web.rename("weaver")
    eventually(lambda: "weaver" in str(instances(scene, "web")), 60, "the new name")
    scene.wait_for_addresses("web", [address])


def instances(scene: ContainerEnv, service: str) -> list[dict[str, object]]:
    path = f"namespaces/default/services/{service}/instances"
    result = scene.cluster.running[0].request("GET", path).json()["instances"]
    assert isinstance(result, list)
    return result


def test_restarted_container_gets_its_new_address(scene: ContainerEnv) -> None:
    web = scene.run("web")
    scene.wait_resolvable(web)
    web.stop()
    scene.wait_gone("web")
    between = scene.run("between")  # takes the address
    web.start()
    scene.wait_resolvable(web, between)
    web.restart()
    scene.wait_resolvable(web, between)


@pytest.mark.parametrize(("label", "value"), INVALID_LABELS)
def test_invalid_label_is_logged_and_container_keeps_running(scene: ContainerEnv, label: str, value: str) -> None:
    bad, good = scene.run("bad", labels={label: value}), scene.run("good")
    scene.wait_resolvable(good)
    eventually(lambda: scene.agent.has_logged("bad", label, value), 60, "a log message about the label")
    assert bad.running
    assert instances(scene, "bad") == []


def test_duplicate_id_is_refused_until_first_container_exits(scene: ContainerEnv) -> None:
    first = scene.run("first", service="web", labels={"discovery.id": "one"})
    scene.wait_for_addresses("web", [first.address()])
    second = scene.run("second", service="web", labels={"discovery.id": "one"})
    eventually(lambda: scene.agent.has_logged("second", "first", "one"), 60, "a log message about the conflict")
    scene.wait_for_addresses("web", [first.address()])
    assert second.running
    first.kill()
    scene.wait_for_addresses("web", [second.address()])


def test_network_connect_and_disconnect_update_dns(scene: ContainerEnv) -> None:
    front = f"front-{scene.engine.kind}"
    scene.engine.make_network(front, "10.99.7.0/24")
    web = scene.run("web", labels={"discovery.network": front})
    scene.wait_gone("web")
    scene.engine.connect(front, web)
    scene.wait_for_addresses("web", [web.address(front)])
    scene.engine.disconnect(front, web)
    scene.wait_gone("web")


def test_health_check_result_controls_dns(scene: ContainerEnv) -> None:
    """A single slow check must suffice. Podman before 4.7 emits all events for a check before it stores the result."""
    timing = {"Interval": 300_000_000, "Retries": 1, "Timeout": 10**10}
    web = scene.run("web", Healthcheck={"Test": ["CMD-SHELL", "sleep 0.3; test -e /tmp/healthy"], **timing})
    scene.wait_gone("web")
    web.execute("touch", "/tmp/healthy")
    check_health(web)
    scene.wait_resolvable(web)
    web.execute("rm", "/tmp/healthy")
    check_health(web)
    scene.wait_gone("web")
    assert web.running


def check_health(web: Container) -> None:
    """Trigger a health check on Podman, whose timers need systemd. Docker runs checks by itself."""
    if web.engine.kind == "podman":
        web.engine.check_health(web)  # type: ignore[attr-defined]


def test_exit_is_detected_while_engine_hangs(scene: ContainerEnv) -> None:
    web, other = scene.run("web"), scene.run("other")
    scene.wait_resolvable(web, other)
    pid = web.pid
    with scene.engine.paused():
        os.kill(pid, signal.SIGKILL)
        scene.wait_gone("web")
    scene.wait_resolvable(other, scene.run("later"))


def test_exit_is_detected_while_engine_is_down(scene: ContainerEnv) -> None:
    web, other = scene.run("web"), scene.run("other")
    scene.wait_resolvable(web, other)
    pid = web.pid
    scene.engine.kill()
    os.kill(pid, signal.SIGKILL)
    scene.wait_gone("web")
    scene.engine.start()
    scene.wait_resolvable(scene.run("later"))
    assert len(scene.events("web", "registered")) == 1, "the container must not be registered again"


def test_frozen_agent_catches_up_after_resume(scene: ContainerEnv) -> None:
    dies, stays = scene.run("dies"), scene.run("stays")
    scene.wait_resolvable(dies, stays)
    with scene.agent.paused():
        dies.kill()
        later = scene.run("later")
    scene.wait_gone("dies")
    scene.wait_resolvable(stays, later)


def test_restarted_agent_adopts_running_and_removes_exited_containers(scene: ContainerEnv) -> None:
    dies, stays = scene.run("dies"), scene.run("stays")
    scene.wait_resolvable(dies, stays)
    before = instances(scene, "stays")[0]
    scene.agent.kill()
    dies.kill()
    later = scene.run("later")
    scene.agent.start()
    scene.wait_gone("dies")
    scene.wait_resolvable(stays, later)
    assert instances(scene, "stays")[0]["created_revision"] == before["created_revision"], "it was re-registered"


def test_leases_expire_without_agent(scene: ContainerEnv) -> None:
    web = scene.run("web", labels={"discovery.ttl": "1s"})
    scene.wait_resolvable(web)
    scene.agent.kill()
    scene.wait_gone("web")
    assert scene.wait_for_event("web", "expired")
    scene.agent.start()
    scene.wait_resolvable(web)


class RandomOperations:
    """A generator of random engine operations, reproducible from a seed."""

    def __init__(self, scene: ContainerEnv, seed: int) -> None:
        self.scene = scene
        self.random = random.Random(seed)
        self.count = 0
        self.log: list[str] = []

    def step(self) -> None:
        """Perform one operation that is possible in the current state."""
        containers = sorted(self.scene.engine.containers(), key=lambda container: container.name)
        states = {container.name: container.inspect()["State"] for container in containers}
        operations = ["run"] if len(containers) < 6 else []
        operations += ["agent", "hang", "crash"] if self.random.random() < 0.1 else []
        if containers:
            operations += ["kill", "stop", "remove", "freeze", "start", "rename", "restart"]
            operations += ["orphan"] if self.random.random() < 0.1 else []
        operation = self.random.choice(operations)
        container = self.random.choice(containers) if containers else None
        self.log.append(f"{operation} {container.name if container else ''}")
        with contextlib.suppress(EngineError, ProcessLookupError):  # the state may have changed since the inspection
            getattr(self, operation)(container, states[container.name] if container else {})

    def run(self, container: Container | None, state: State) -> None:
        self.count += 1
        self.scene.run(f"c{self.count}", service=self.random.choice(SERVICES))

    def kill(self, container: Container, state: State) -> None:
        if state["Running"] and not state["Paused"]:
            container.kill()

    def stop(self, container: Container, state: State) -> None:
        if state["Running"] and not state["Paused"]:
            container.stop()

    def remove(self, container: Container, state: State) -> None:
        container.remove()

    def freeze(self, container: Container, state: State) -> None:
        if state["Running"]:
            container.unpause() if state["Paused"] else container.pause()

    def start(self, container: Container, state: State) -> None:
        if not state["Running"]:
            container.start()

    def rename(self, container: Container, state: State) -> None:
        self.count += 1
        container.rename(f"r{self.count}")

    def restart(self, container: Container, state: State) -> None:
        if not state["Paused"]:
            container.restart()

    def agent(self, container: Container | None, state: State) -> None:
        self.scene.agent.kill()
        self.scene.agent.start()

    def hang(self, container: Container | None, state: State) -> None:
        with self.scene.agent.paused():
            self.run(None, {})

    def crash(self, container: Container | None, state: State) -> None:
        self.scene.engine.kill()
        if state.get("Pid"):
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(state["Pid"]), signal.SIGKILL)
        self.scene.engine.start()

    def orphan(self, container: Container, state: State) -> None:
        if state["Running"] and not state["Paused"]:
            os.kill(self.scene.engine.shim_pid(container), signal.SIGKILL)
            container.kill()


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("count", "seed"), [(40, 1), *(pytest.param(200, seed, marks=pytest.mark.long) for seed in (2, 3))]
)
def test_dns_matches_containers_after_random_operations(scene: ContainerEnv, count: int, seed: int) -> None:
    operations = RandomOperations(scene, seed)
    for number in range(1, count + 1):
        operations.step()
        if number % 10 == 0:
            try:
                scene.wait_converged(*SERVICES)
            except TimeoutError as error:
                raise AssertionError(f"seed {seed}: {', '.join(operations.log)}\n{error}") from error


@pytest.mark.long
@pytest.mark.timeout(900)
def test_start_and_kill_latency(scene: ContainerEnv, print_result: PrintResult) -> None:
    starts, deliveries, kills = [], [], []
    with scene.engine.api.listening() as listener:
        for number in range(25):
            name = f"t{number}"
            web = scene.run(name)
            resolved, event = scene.wait_for_addresses(name, [web.address()]), listener.wait("start", name)
            starts.append(resolved - event.emitted_at)
            deliveries.append(max(0.0, resolved - event.received_at))
            pid, killed = web.pid, time.time()
            os.kill(pid, signal.SIGKILL)
            kills.append(scene.wait_gone(name) - killed)
    kind = scene.engine.kind
    print_result(f"{kind}: start event timestamp to DNS at three nodes: {distribution(starts)}")
    print_result(f"{kind}: start event delivery to DNS at three nodes: {distribution(deliveries)}")
    print_result(f"{kind}: kill -9 to gone from three nodes: {distribution(kills)}; load {os.getloadavg()[0]:.1f}")
    assert statistics.median(starts) <= START_LATENCY_S_MAX
    assert statistics.median(kills) <= KILL_LATENCY_S_MAX


@pytest.mark.long
@pytest.mark.timeout(900)
def test_mass_kill_latency(scene: ContainerEnv, print_result: PrintResult) -> None:
    # the maximum that fits in one answer
    containers = [scene.run(f"m{number}", service="many") for number in range(24)]
    scene.wait_for_addresses("many", [container.address() for container in containers])
    pids = [container.pid for container in containers]
    killed = time.time()
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    elapsed_s = scene.wait_gone("many") - killed
    print_result(f"{scene.engine.kind}: {len(pids)} killed at once: gone from three nodes after {elapsed_s:.3f} s")
    assert elapsed_s <= 10 * KILL_LATENCY_S_MAX
