"""What only Docker does: drains before a stop, kills for want of memory, restarts, and has helpers that may die."""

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

WAITS = "trap 'while test ! -e /tmp/go; do sleep 0.1; done; exit 0' TERM; sleep 1000000 & wait"
GREEDY = "while test ! -e /tmp/go; do sleep 0.1; done; exec tail /dev/zero"
MEMORY = {"Memory": 16 * 2**20, "MemorySwap": 16 * 2**20}
ALWAYS = {"RestartPolicy": {"Name": "always"}}
pytestmark = pytest.mark.timeout(300)


@pytest.fixture(scope="module")
def watching(nodes: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ContainerEnv]:
    with docker() as engine, running_agent(nodes, engine, tmp_path_factory.mktemp("agent")) as scene:
        yield scene


@pytest.fixture
def engine(scene: ContainerEnv) -> Docker:
    assert isinstance(scene.engine, Docker)
    return scene.engine


def test_a_container_that_is_told_to_stop_leaves_dns_before_it_dies(scene: ContainerEnv) -> None:
    web = scene.run("web", "sh", "-c", WAITS)
    scene.wait_resolvable(web)
    pid = web.pid
    stopping = threading.Thread(target=web.stop, args=(60,))
    stopping.start()
    scene.wait_gone("web")
    assert alive(pid), "it serves to its end"
    web.execute("touch", "/tmp/go")
    stopping.join(60)
    assert "exit 0" in scene.wait_for_event("web", "container_died")["detail"]


def test_a_container_killed_for_want_of_memory_is_gone_and_the_event_says_why(scene: ContainerEnv) -> None:
    web = scene.run("web", "sh", "-c", GREEDY, host=MEMORY)
    scene.wait_resolvable(web)
    pid = web.pid
    with scene.engine.paused():  # Docker is no witness: it may remove the control group first, and miss the kill
        scene.engine.enter(pid, "touch", "/tmp/go")
        scene.wait_gone("web")
    assert "exit 137, OOM killed" in scene.wait_for_event("web", "container_died")["detail"]
    eventually(lambda: scene.agent.has_logged("web", "OOM"), 60, "a word about memory")


def test_an_engine_that_restarts_takes_its_containers_along_and_brings_some_back(
    scene: ContainerEnv, engine: Docker
) -> None:
    once, again = scene.run("once"), scene.run("again", host=ALWAYS)
    scene.wait_resolvable(once, again)
    engine.kill(signal.SIGTERM)
    scene.wait_gone("once", "again")
    engine.start()
    eventually(lambda: again.running, 60, "the container that is always restarted")
    scene.wait_resolvable(again)
    assert not once.running
    scene.wait_gone("once")


def test_a_container_that_is_restarted_by_its_engine_is_back(scene: ContainerEnv) -> None:
    web = scene.run("web", host=ALWAYS)
    scene.wait_resolvable(web)
    for _ in range(2):
        before = web.kill()
        eventually(lambda before=before: web.pid not in (0, before), 60, "its next life")  # type: ignore[misc]
        scene.wait_resolvable(web)


def test_a_death_that_the_engine_cannot_see_is_seen(scene: ContainerEnv, engine: Docker) -> None:
    web, other = scene.run("web"), scene.run("other")
    scene.wait_resolvable(web, other)
    pid = web.pid
    engine.kill_containerd()
    os.kill(pid, signal.SIGKILL)
    scene.wait_gone("web")
    scene.wait_resolvable(other)
    engine.start_containerd()
    scene.wait_resolvable(other)  # whether the engine knows it now, or goes on saying "Up"
    assert len(scene.events("web", "registered")) == 1, "not for a moment is it back"


def test_a_container_whose_shim_is_killed_is_gone(scene: ContainerEnv, engine: Docker) -> None:
    web, other = scene.run("web"), scene.run("other")
    scene.wait_resolvable(web, other)
    os.kill(engine.shim_pid(web), signal.SIGKILL)
    scene.wait_gone("web")
    scene.wait_resolvable(other)


def test_one_agent_follows_two_engines(scene: ContainerEnv, tmp_path: Path) -> None:
    with podman() as other:
        both = Agent(tmp_path, other, scene.cluster.urls, ["--engine", scene.engine.url])
        scene.agent.kill()
        try:
            both.start()
            here, there = scene.run("here"), ContainerEnv(scene.cluster, other, both).run("there")
            scene.wait_resolvable(here, there)
            os.kill(here.pid, signal.SIGKILL)
            os.kill(there.pid, signal.SIGKILL)
            scene.wait_gone("here", "there")
        finally:
            both.close()


def test_a_node_with_an_engine_registers_its_containers_itself(scene: ContainerEnv, tmp_path: Path) -> None:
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
