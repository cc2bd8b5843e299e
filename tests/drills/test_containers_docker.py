"""Docker-specific behavior: draining on stop, OOM kills, restarts, and failures of containerd and shims."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster.nodes import Cluster, Node, eventually
from harness.cluster.processes import alive
from harness.containers.agents import Agent, ContainerEnv, running_agent
from harness.containers.engines import Docker, docker, podman

SLOW_SHUTDOWN = "trap 'while test ! -e /tmp/go; do sleep 0.1; done; exit 0' TERM; sleep 1000000 & wait"
EXHAUST_MEMORY = "while test ! -e /tmp/go; do sleep 0.1; done; exec tail /dev/zero"
MEMORY_LIMIT = {"Memory": 16 * 2**20, "MemorySwap": 16 * 2**20}
RESTART_ALWAYS = {"RestartPolicy": {"Name": "always"}}
pytestmark = pytest.mark.timeout(300)


@pytest.fixture(scope="module")
def watching(nodes: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ContainerEnv]:
    with docker() as engine, running_agent(nodes, engine, tmp_path_factory.mktemp("agent")) as scene:
        yield scene


@pytest.fixture
def engine(scene: ContainerEnv) -> Docker:
    assert isinstance(scene.engine, Docker)
    return scene.engine


def test_stopping_container_leaves_dns_before_it_exits(scene: ContainerEnv) -> None:
    web = scene.run("web", "sh", "-c", SLOW_SHUTDOWN)
    scene.wait_resolvable(web)
    pid = web.pid
    stopping = threading.Thread(target=web.stop, args=(60,))
    stopping.start()
    scene.wait_gone("web")
    assert alive(pid), "the process must still be running"
    web.execute("touch", "/tmp/go")
    stopping.join(60)
    assert "exit 0" in scene.wait_for_event("web", "container_died")["detail"]


def test_oom_kill_is_reported_in_event(scene: ContainerEnv) -> None:
    web = scene.run("web", "sh", "-c", EXHAUST_MEMORY, host=MEMORY_LIMIT)
    scene.wait_resolvable(web)
    pid = web.pid
    with scene.engine.paused():  # Docker may miss the OOM kill or report it late, so it is kept out of the test
        scene.engine.enter(pid, "touch", "/tmp/go")
        scene.wait_gone("web")
    assert "exit 137, OOM killed" in scene.wait_for_event("web", "container_died")["detail"]
    eventually(lambda: scene.agent.has_logged("web", "OOM"), 60, "a log message about the OOM kill")


def test_engine_restart_deregisters_containers_and_registers_restarted_ones(
    scene: ContainerEnv, engine: Docker
) -> None:
    once, again = scene.run("once"), scene.run("again", host=RESTART_ALWAYS)
    scene.wait_resolvable(once, again)
    engine.kill(signal.SIGTERM)
    scene.wait_gone("once", "again")
    engine.start()
    eventually(lambda: again.running, 60, "the container that is always restarted")
    scene.wait_resolvable(again)
    assert not once.running
    scene.wait_gone("once")


def test_container_with_restart_policy_is_registered_again(scene: ContainerEnv) -> None:
    web = scene.run("web", host=RESTART_ALWAYS)
    scene.wait_resolvable(web)
    for _ in range(2):
        before = web.kill()
        eventually(lambda before=before: web.pid not in (0, before), 60, "the container to restart")  # type: ignore[misc]
        scene.wait_resolvable(web)


def test_exit_is_detected_while_containerd_is_down(scene: ContainerEnv, engine: Docker) -> None:
    web, other = scene.run("web"), scene.run("other")
    scene.wait_resolvable(web, other)
    pid = web.pid
    engine.kill_containerd()
    os.kill(pid, signal.SIGKILL)
    scene.wait_gone("web")
    scene.wait_resolvable(other)
    engine.start_containerd()
    scene.wait_resolvable(other)  # whether or not the engine has noticed the exit
    assert len(scene.events("web", "registered")) == 1, "the container must not be registered again"


def test_container_is_deregistered_when_its_shim_is_killed(scene: ContainerEnv, engine: Docker) -> None:
    web, other = scene.run("web"), scene.run("other")
    scene.wait_resolvable(web, other)
    os.kill(engine.shim_pid(web), signal.SIGKILL)
    scene.wait_gone("web")
    scene.wait_resolvable(other)


def test_one_agent_watches_two_engines(scene: ContainerEnv, tmp_path: Path) -> None:
    with podman() as other:
        agent = Agent(tmp_path, other, scene.cluster.urls, ["--engine", scene.engine.url])
        scene.agent.kill()
        try:
            agent.start()
            here, there = scene.run("here"), ContainerEnv(scene.cluster, other, agent).run("there")
            scene.wait_resolvable(here, there)
            os.kill(here.pid, signal.SIGKILL)
            os.kill(there.pid, signal.SIGKILL)
            scene.wait_gone("here", "there")
        finally:
            agent.close()


def test_node_with_engine_option_registers_containers(scene: ContainerEnv, tmp_path: Path) -> None:
    node = Node("n1", tmp_path, options=("--containers-engine", scene.engine.url))
    alone = ContainerEnv(Cluster.of([node]), scene.engine, scene.agent)
    try:
        node.start().wait_ready(60)
        web = alone.run("web")
        alone.wait_resolvable(web)
        web.kill()
        alone.wait_gone("web")
        assert alone.wait_for_event("web", "container_died")
    finally:
        node.close()
