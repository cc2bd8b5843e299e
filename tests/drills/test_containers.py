"""Containers of real engines: in DNS of every node when they are up, gone from it the moment they are not."""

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

Say = Callable[[str], None]
State = Mapping[str, Any]
STARTED_S_MAX = 2.0  # ten times the goals, for a busy machine
KILLED_S_MAX = 1.0
SERVICES = ("s0", "s1", "s2")
NONSENSE = [("discovery.port.http", "99999"), ("discovery.wieght", "3"), ("discovery.ttl", "soon")]
pytestmark = pytest.mark.timeout(300)


@pytest.fixture(scope="module", params=[docker, podman])
def watching(
    request: pytest.FixtureRequest, nodes: Cluster, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ContainerEnv]:
    with request.param() as engine, running_agent(nodes, engine, tmp_path_factory.mktemp("agent")) as scene:
        yield scene


def test_a_container_is_resolvable_when_it_is_up_and_gone_when_it_is_killed(scene: ContainerEnv) -> None:
    starts, deaths = [], []
    with scene.engine.api.listening() as listener:
        for name in ("web0", "web1", "web2"):
            web = scene.run(name)
            starts.append(scene.wait_for_addresses(name, [web.address()]) - listener.wait("start", name).emitted_at)
            pid, killed = web.pid, time.time()
            os.kill(pid, signal.SIGKILL)
            deaths.append(scene.wait_gone(name) - killed)
            told = scene.wait_for_event(name, "container_died")["detail"]
            assert "137" in told
            assert name in told
    assert statistics.median(starts) <= STARTED_S_MAX
    assert statistics.median(deaths) <= KILLED_S_MAX


def test_a_container_that_ends_by_itself_tells_its_exit_code(scene: ContainerEnv) -> None:
    web = scene.run("web", "sh", "-c", "while test ! -e /tmp/go; do sleep 0.1; done; exit 7")
    scene.wait_resolvable(web)
    web.execute("touch", "/tmp/go")
    scene.wait_gone("web")
    assert "exit 7" in scene.wait_for_event("web", "container_died")["detail"]


def test_a_container_that_is_removed_by_force_is_gone(scene: ContainerEnv) -> None:
    web, other = scene.run("web"), scene.run("other")
    scene.wait_resolvable(web, other)
    web.remove()
    scene.wait_gone("web")
    scene.wait_resolvable(other)


def test_a_container_that_is_frozen_or_renamed_is_answered_as_it_is(scene: ContainerEnv) -> None:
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
    found = scene.cluster.running[0].request("GET", path).json()["instances"]
    assert isinstance(found, list)
    return found


def test_a_container_that_starts_again_has_the_address_of_now(scene: ContainerEnv) -> None:
    web = scene.run("web")
    scene.wait_resolvable(web)
    web.stop()
    scene.wait_gone("web")
    between = scene.run("between")  # takes the address
    web.start()
    scene.wait_resolvable(web, between)
    web.restart()
    scene.wait_resolvable(web, between)


@pytest.mark.parametrize(("label", "value"), NONSENSE)
def test_a_label_that_makes_no_sense_is_told_and_the_container_runs_on(
    scene: ContainerEnv, label: str, value: str
) -> None:
    bad, good = scene.run("bad", labels={label: value}), scene.run("good")
    scene.wait_resolvable(good)
    eventually(lambda: scene.agent.has_logged("bad", label, value), 60, "a word about the label")
    assert bad.running
    assert instances(scene, "bad") == []


def test_of_two_containers_with_one_id_the_second_is_refused_until_the_first_is_dead(scene: ContainerEnv) -> None:
    first = scene.run("first", service="web", labels={"discovery.id": "one"})
    scene.wait_for_addresses("web", [first.address()])
    second = scene.run("second", service="web", labels={"discovery.id": "one"})
    eventually(lambda: scene.agent.has_logged("second", "first", "one"), 60, "a word about the second")
    scene.wait_for_addresses("web", [first.address()])
    assert second.running
    first.kill()
    scene.wait_for_addresses("web", [second.address()])


def test_networks_that_come_and_go_change_the_answers(scene: ContainerEnv) -> None:
    front = f"front-{scene.engine.kind}"
    scene.engine.make_network(front, "10.99.7.0/24")
    web = scene.run("web", labels={"discovery.network": front})
    scene.wait_gone("web")
    scene.engine.connect(front, web)
    scene.wait_for_addresses("web", [web.address(front)])
    scene.engine.disconnect(front, web)
    scene.wait_gone("web")


def test_a_container_that_is_ill_leaves_and_comes_back_when_it_is_well(scene: ContainerEnv) -> None:
    """One check is enough, also where it takes its time: Podman before 4.7 says all it says of it before its result."""
    slowly = {"Interval": 300_000_000, "Retries": 1, "Timeout": 10**10}
    web = scene.run("web", Healthcheck={"Test": ["CMD-SHELL", "sleep 0.3; test -e /tmp/well"], **slowly})
    scene.wait_gone("web")
    web.execute("touch", "/tmp/well")
    check_health(web)
    scene.wait_resolvable(web)
    web.execute("rm", "/tmp/well")
    check_health(web)
    scene.wait_gone("web")
    assert web.running


def check_health(web: Container) -> None:
    """Docker checks by itself; Podman's timers need systemd."""
    if web.engine.kind == "podman":
        web.engine.check_health(web)  # type: ignore[attr-defined]


def test_a_container_dies_while_its_engine_hangs_and_the_next_is_found_when_it_answers(scene: ContainerEnv) -> None:
    web, other = scene.run("web"), scene.run("other")
    scene.wait_resolvable(web, other)
    pid = web.pid
    with scene.engine.paused():
        os.kill(pid, signal.SIGKILL)
        scene.wait_gone("web")
    scene.wait_resolvable(other, scene.run("later"))


def test_a_container_dies_while_its_engine_is_dead(scene: ContainerEnv) -> None:
    web, other = scene.run("web"), scene.run("other")
    scene.wait_resolvable(web, other)
    pid = web.pid
    scene.engine.kill()
    os.kill(pid, signal.SIGKILL)
    scene.wait_gone("web")
    scene.engine.start()
    scene.wait_resolvable(scene.run("later"))
    assert len(scene.events("web", "registered")) == 1, "not for a moment is it back"


def test_what_an_agent_missed_is_right_when_it_goes_on(scene: ContainerEnv) -> None:
    dies, stays = scene.run("dies"), scene.run("stays")
    scene.wait_resolvable(dies, stays)
    with scene.agent.paused():
        dies.kill()
        later = scene.run("later")
    scene.wait_gone("dies")
    scene.wait_resolvable(stays, later)


def test_an_agent_that_was_killed_finds_again_what_lives_and_removes_what_does_not(scene: ContainerEnv) -> None:
    dies, stays = scene.run("dies"), scene.run("stays")
    scene.wait_resolvable(dies, stays)
    before = instances(scene, "stays")[0]
    scene.agent.kill()
    dies.kill()
    later = scene.run("later")
    scene.agent.start()
    scene.wait_gone("dies")
    scene.wait_resolvable(stays, later)
    assert instances(scene, "stays")[0]["created_revision"] == before["created_revision"], "it was away meanwhile"


def test_without_an_agent_leases_run_out(scene: ContainerEnv) -> None:
    web = scene.run("web", labels={"discovery.ttl": "1s"})
    scene.wait_resolvable(web)
    scene.agent.kill()
    scene.wait_gone("web")
    assert scene.wait_for_event("web", "expired")
    scene.agent.start()
    scene.wait_resolvable(web)


class Chance:
    """Random operations on the engine, replayable by their seed."""

    def __init__(self, scene: ContainerEnv, seed: int) -> None:
        self.scene = scene
        self.random = random.Random(seed)
        self.made = 0
        self.log: list[str] = []

    def step(self) -> None:
        """One operation that can be done now."""
        there = sorted(self.scene.engine.containers(), key=lambda one: one.name)
        states = {one.name: one.inspect()["State"] for one in there}
        doings = ["run"] if len(there) < 6 else []
        doings += ["agent", "hang", "crash"] if self.random.random() < 0.1 else []
        if there:
            doings += ["kill", "stop", "remove", "freeze", "again", "rename", "restart"]
            doings += ["orphan"] if self.random.random() < 0.1 else []
        doing = self.random.choice(doings)
        one = self.random.choice(there) if there else None
        self.log.append(f"{doing} {one.name if one else ''}")
        with contextlib.suppress(EngineError, ProcessLookupError):  # what was true when it was asked is not by now
            getattr(self, doing)(one, states[one.name] if one else {})

    def run(self, one: Container | None, state: State) -> None:
        self.made += 1
        self.scene.run(f"c{self.made}", service=self.random.choice(SERVICES))

    def kill(self, one: Container, state: State) -> None:
        if state["Running"] and not state["Paused"]:
            one.kill()

    def stop(self, one: Container, state: State) -> None:
        if state["Running"] and not state["Paused"]:
            one.stop()

    def remove(self, one: Container, state: State) -> None:
        one.remove()

    def freeze(self, one: Container, state: State) -> None:
        if state["Running"]:
            one.unpause() if state["Paused"] else one.pause()

    def again(self, one: Container, state: State) -> None:
        if not state["Running"]:
            one.start()

    def rename(self, one: Container, state: State) -> None:
        self.made += 1
        one.rename(f"r{self.made}")

    def restart(self, one: Container, state: State) -> None:
        if not state["Paused"]:
            one.restart()

    def agent(self, one: Container | None, state: State) -> None:
        self.scene.agent.kill()
        self.scene.agent.start()

    def hang(self, one: Container | None, state: State) -> None:
        with self.scene.agent.paused():
            self.run(None, {})

    def crash(self, one: Container | None, state: State) -> None:
        self.scene.engine.kill()
        if state.get("Pid"):
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(state["Pid"]), signal.SIGKILL)
        self.scene.engine.start()

    def orphan(self, one: Container, state: State) -> None:
        if state["Running"] and not state["Paused"]:
            os.kill(self.scene.engine.shim_pid(one), signal.SIGKILL)
            one.kill()


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("count", "seed"), [(40, 1), *(pytest.param(200, seed, marks=pytest.mark.long) for seed in (2, 3))]
)
def test_after_random_operations_there_is_no_ghost_and_nobody_is_missing(
    scene: ContainerEnv, count: int, seed: int
) -> None:
    chance = Chance(scene, seed)
    for number in range(1, count + 1):
        chance.step()
        if number % 10 == 0:
            try:
                scene.wait_converged(*SERVICES)
            except TimeoutError as error:
                raise AssertionError(f"seed {seed}: {', '.join(chance.log)}\n{error}") from error


@pytest.mark.long
@pytest.mark.timeout(900)
def test_how_soon_containers_are_in_dns_and_out_of_it(scene: ContainerEnv, say: Say) -> None:
    starts, told, deaths = [], [], []
    with scene.engine.api.listening() as listener:
        for number in range(25):
            name = f"t{number}"
            web = scene.run(name)
            shown, event = scene.wait_for_addresses(name, [web.address()]), listener.wait("start", name)
            starts.append(shown - event.emitted_at)
            told.append(max(0.0, shown - event.received_at))
            pid, killed = web.pid, time.time()
            os.kill(pid, signal.SIGKILL)
            deaths.append(scene.wait_gone(name) - killed)
    kind = scene.engine.kind
    say(f"{kind}: start, as the engine dates it, to the answers of three nodes: {distribution(starts)}")
    say(f"{kind}: start, as the engine delivers it, to the answers of three nodes: {distribution(told)}")
    say(f"{kind}: kill -9 to gone from three nodes: {distribution(deaths)}; load {os.getloadavg()[0]:.1f}")
    assert statistics.median(starts) <= STARTED_S_MAX
    assert statistics.median(deaths) <= KILLED_S_MAX


@pytest.mark.long
@pytest.mark.timeout(900)
def test_how_soon_many_that_die_at_once_are_gone(scene: ContainerEnv, say: Say) -> None:
    crowd = [scene.run(f"m{number}", service="crowd") for number in range(24)]  # as many as an answer holds
    scene.wait_for_addresses("crowd", [one.address() for one in crowd])
    pids = [one.pid for one in crowd]
    killed = time.time()
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    gone = scene.wait_gone("crowd") - killed
    say(f"{scene.engine.kind}: {len(pids)} killed at once: gone from three nodes after {gone:.3f} s")
    assert gone <= 10 * KILLED_S_MAX
