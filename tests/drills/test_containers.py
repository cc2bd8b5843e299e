"""Containers on real engines appear in every node's DNS when they start and disappear when they exit."""

import contextlib
import os
import random
import signal
import statistics
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import pytest

from harness.checkers.measures import distribution
from harness.cluster.measuring import also_measured
from harness.cluster.nodes import Cluster
from harness.containers.agents import ContainerEnv, running_agent
from harness.containers.engine_api import EngineError
from harness.containers.engine_base import Container
from harness.containers.engines import Docker, docker, podman
from harness.waiting import eventually

PrintResult = Callable[[str], None]
State = Mapping[str, Any]
START_LATENCY_S_MAX = 2.0  # ten times the goals, to allow for a busy machine
KILL_LATENCY_S_MAX = 1.0
SERVICES = ("s0", "s1", "s2")
INVALID_LABELS = [("discovery.port.http", "99999"), ("discovery.wieght", "3"), ("discovery.ttl", "soon")]
pytestmark = pytest.mark.system


# For behavior that does not depend on what the engine reports, and that Podman therefore repeats only in a long run.
podman_is_long = pytest.mark.parametrize(
    "watching", [docker, pytest.param(podman, marks=pytest.mark.long)], indirect=True
)


@pytest.fixture(scope="module", params=[docker, podman])
def watching(
    request: pytest.FixtureRequest, nodes: Cluster, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ContainerEnv]:
    with request.param() as engine, running_agent(nodes, engine, tmp_path_factory.mktemp("agent")) as env:
        yield env


@also_measured
def test_container_resolves_after_start_and_disappears_after_kill(env: ContainerEnv, measured: bool) -> None:
    starts, kills = [], []
    with env.engine.api.listening() as listener:
        for name in ("web0", "web1", "web2"):
            web = env.run(name)
            starts.append(env.wait_for_addresses(name, [web.address()]) - listener.wait("start", name).emitted_at)
            pid, killed = web.pid, time.time()
            os.kill(pid, signal.SIGKILL)
            kills.append(env.wait_gone(name) - killed)
            detail = env.wait_for_event(name, "container_died")["detail"]
            assert "137" in detail
            assert name in detail
    if measured:
        assert statistics.median(starts) <= START_LATENCY_S_MAX
        assert statistics.median(kills) <= KILL_LATENCY_S_MAX


def test_exit_code_is_reported_in_event(env: ContainerEnv) -> None:
    web = env.run("web", "sh", "-c", "while test ! -e /tmp/go; do sleep 0.1; done; exit 7")
    env.wait_resolvable(web)
    web.execute("touch", "/tmp/go")
    env.wait_gone("web")
    assert "exit 7" in env.wait_for_event("web", "container_died")["detail"]


def test_force_removed_container_is_deregistered(env: ContainerEnv) -> None:
    web, other = env.run("web"), env.run("other")
    env.wait_resolvable(web, other)
    web.remove()
    env.wait_gone("web")
    env.wait_resolvable(other)


def test_pause_unpause_and_rename_update_the_registration(env: ContainerEnv) -> None:
    web = env.run("web")
    address = web.address()
    env.wait_for_addresses("web", [address])
    web.pause()
    env.wait_gone("web")
    web.unpause()
    env.wait_for_addresses("web", [address])
    web.rename("weaver")
    eventually(lambda: "weaver" in str(instances(env, "web")), 60, "the new name")
    env.wait_for_addresses("web", [address])


def instances(env: ContainerEnv, service: str) -> list[dict[str, object]]:
    path = f"namespaces/default/services/{service}/instances"
    result = env.cluster.running[0].request("GET", path).json()["instances"]
    assert isinstance(result, list)
    return result


def test_restarted_container_gets_its_new_address(env: ContainerEnv) -> None:
    web = env.run("web")
    env.wait_resolvable(web)
    web.stop()
    env.wait_gone("web")
    between = env.run("between")  # takes the address
    web.start()
    env.wait_resolvable(web, between)
    web.restart()
    env.wait_resolvable(web, between)


@podman_is_long
@pytest.mark.parametrize(("label", "value"), INVALID_LABELS)
def test_invalid_label_is_logged_and_container_keeps_running(env: ContainerEnv, label: str, value: str) -> None:
    bad, good = env.run("bad", labels={label: value}), env.run("good")
    env.wait_resolvable(good)
    eventually(lambda: env.agent.has_logged("bad", label, value), 60, "a log message about the label")
    assert bad.running
    assert instances(env, "bad") == []


@podman_is_long
def test_duplicate_id_is_refused_until_first_container_exits(env: ContainerEnv) -> None:
    first = env.run("first", service="web", labels={"discovery.id": "one"})
    env.wait_for_addresses("web", [first.address()])
    second = env.run("second", service="web", labels={"discovery.id": "one"})
    eventually(lambda: env.agent.has_logged("second", "first", "one"), 60, "a log message about the conflict")
    env.wait_for_addresses("web", [first.address()])
    assert second.running
    first.kill()
    env.wait_for_addresses("web", [second.address()])


def test_network_connect_and_disconnect_update_dns(env: ContainerEnv) -> None:
    front = f"front-{env.engine.kind}"
    env.engine.make_network(front, "10.99.7.0/24")
    web = env.run("web", labels={"discovery.network": front})
    env.wait_gone("web")
    env.engine.connect(front, web)
    env.wait_for_addresses("web", [web.address(front)])
    env.engine.disconnect(front, web)
    env.wait_gone("web")


def test_health_check_result_controls_dns(env: ContainerEnv) -> None:
    """A single slow check must suffice. Podman before 4.7 emits all events for a check before it stores the result."""
    timing = {"Interval": 300_000_000, "Retries": 1, "Timeout": 10**10}
    web = env.run("web", Healthcheck={"Test": ["CMD-SHELL", "sleep 0.3; test -e /tmp/healthy"], **timing})
    env.wait_gone("web")
    web.execute("touch", "/tmp/healthy")
    check_health(web)
    env.wait_resolvable(web)
    web.execute("rm", "/tmp/healthy")
    check_health(web)
    env.wait_gone("web")
    assert web.running


def check_health(web: Container) -> None:
    """Trigger a health check on Podman, whose timers need systemd. Docker runs checks by itself."""
    if web.engine.kind == "podman":
        web.engine.check_health(web)  # type: ignore[attr-defined]


@podman_is_long
def test_exit_is_detected_while_engine_hangs(env: ContainerEnv) -> None:
    web, other = env.run("web"), env.run("other")
    env.wait_resolvable(web, other)
    pid = web.pid
    with env.engine.paused():
        os.kill(pid, signal.SIGKILL)
        env.wait_gone("web")
    env.wait_resolvable(other, env.run("later"))


def test_exit_is_detected_while_engine_is_down(env: ContainerEnv) -> None:
    web, other = env.run("web"), env.run("other")
    env.wait_resolvable(web, other)
    pid = web.pid
    env.engine.kill()
    os.kill(pid, signal.SIGKILL)
    env.wait_gone("web")
    env.engine.start()
    env.wait_resolvable(env.run("later"))
    assert len(env.events("web", "registered")) == 1, "the container must not be registered again"


@podman_is_long
def test_frozen_agent_catches_up_after_resume(env: ContainerEnv) -> None:
    dies, stays = env.run("dies"), env.run("stays")
    env.wait_resolvable(dies, stays)
    with env.agent.paused():
        dies.kill()
        later = env.run("later")
    env.wait_gone("dies")
    env.wait_resolvable(stays, later)


def test_restarted_agent_adopts_running_and_removes_exited_containers(env: ContainerEnv) -> None:
    dies, stays = env.run("dies"), env.run("stays")
    env.wait_resolvable(dies, stays)
    before = instances(env, "stays")[0]
    env.agent.kill()
    dies.kill()
    later = env.run("later")
    env.agent.start()
    env.wait_gone("dies")
    env.wait_resolvable(stays, later)
    assert instances(env, "stays")[0]["created_revision"] == before["created_revision"], "it was re-registered"


@podman_is_long
def test_leases_expire_without_agent(env: ContainerEnv) -> None:
    web = env.run("web", labels={"discovery.ttl": "1s"})
    env.wait_resolvable(web)
    env.agent.kill()
    env.wait_gone("web")
    assert env.wait_for_event("web", "expired")
    env.agent.start()
    env.wait_resolvable(web)


class RandomOperations:
    """A generator of random engine operations, reproducible from a seed."""

    def __init__(self, env: ContainerEnv, seed: int) -> None:
        self.env = env
        self.random = random.Random(seed)
        self.count = 0
        self.log: list[str] = []

    def step(self) -> None:
        """Perform one operation that is possible in the current state."""
        containers = sorted(self.env.engine.containers(), key=lambda container: container.name)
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
        self.env.run(f"c{self.count}", service=self.random.choice(SERVICES))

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
        self.env.agent.kill()
        self.env.agent.start()

    def hang(self, container: Container | None, state: State) -> None:
        with self.env.agent.paused():
            self.run(None, {})

    def crash(self, container: Container | None, state: State) -> None:
        self.env.engine.kill()
        if state.get("Pid"):
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(state["Pid"]), signal.SIGKILL)
        self.env.engine.start()

    def orphan(self, container: Container, state: State) -> None:
        if state["Running"] and not state["Paused"]:
            os.kill(self.env.engine.shim_pid(container), signal.SIGKILL)
            container.kill()


@podman_is_long
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("count", "seed"), [(20, 1), *(pytest.param(200, seed, marks=pytest.mark.long) for seed in (2, 3))]
)
def test_dns_matches_containers_after_random_operations(env: ContainerEnv, count: int, seed: int) -> None:
    operations = RandomOperations(env, seed)
    for number in range(1, count + 1):
        operations.step()
        if number % 10 == 0:
            try:
                env.wait_converged(*SERVICES)
            except TimeoutError as error:
                raise AssertionError(f"seed {seed}: {', '.join(operations.log)}\n{error}") from error


@pytest.mark.long
@pytest.mark.timeout(900)
def test_start_and_kill_latency(env: ContainerEnv, print_result: PrintResult) -> None:
    starts, deliveries, kills = [], [], []
    with env.engine.api.listening() as listener:
        for number in range(25):
            name = f"t{number}"
            web = env.run(name)
            resolved, event = env.wait_for_addresses(name, [web.address()]), listener.wait("start", name)
            starts.append(resolved - event.emitted_at)
            deliveries.append(max(0.0, resolved - event.received_at))
            pid, killed = web.pid, time.time()
            os.kill(pid, signal.SIGKILL)
            kills.append(env.wait_gone(name) - killed)
    kind = env.engine.kind
    print_result(f"{kind}: start event timestamp to DNS at three nodes: {distribution(starts)}")
    print_result(f"{kind}: start event delivery to DNS at three nodes: {distribution(deliveries)}")
    print_result(f"{kind}: kill -9 to gone from three nodes: {distribution(kills)}; load {os.getloadavg()[0]:.1f}")
    assert statistics.median(starts) <= START_LATENCY_S_MAX
    assert statistics.median(kills) <= KILL_LATENCY_S_MAX


@pytest.mark.long
@pytest.mark.timeout(900)
def test_mass_kill_latency(env: ContainerEnv, print_result: PrintResult) -> None:
    # the maximum that fits in one answer
    containers = [env.run(f"m{number}", service="many") for number in range(24)]
    env.wait_for_addresses("many", [container.address() for container in containers])
    pids = [container.pid for container in containers]
    killed = time.time()
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    elapsed_s = env.wait_gone("many") - killed
    print_result(f"{env.engine.kind}: {len(pids)} killed at once: gone from three nodes after {elapsed_s:.3f} s")
    assert elapsed_s <= 10 * KILL_LATENCY_S_MAX


@pytest.mark.long
def test_killed_container_leaves_its_service_down_but_a_stopped_one_does_not(env: ContainerEnv, nodes: Cluster) -> None:
    traps = {"clean": "exit 0"}
    if isinstance(env.engine, Docker):  # Podman does not report that a stop was requested
        traps |= {"hasty": "exit 1", "stubborn": ""}
    killed = env.run("killed")
    loop = "while :; do sleep 1 & wait; done"
    stopped = [env.run(name, "sh", "-c", f"trap '{trap}' TERM; {loop}") for name, trap in traps.items()]
    env.wait_resolvable(killed, *stopped)

    killed.kill()
    for container in stopped:
        container.stop()

    for name in ("killed", *traps):
        env.wait_for_event(name, "container_died")

    def down() -> set[str]:
        return {each["service"] for each in nodes.leader().request("GET", "outages").json()["services"]}

    eventually(lambda: down() & {"killed", *traps} == {"killed"}, 30, "only the outage of killed")
