"""Docker-specific behavior: draining on stop, OOM kills, restarts, and failures of containerd and shims."""

import os
import signal
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster.nodes import Cluster
from harness.cluster.processes import alive
from harness.containers.agents import Agent, ContainerEnv, running_agent
from harness.containers.engines import Docker, docker, podman
from harness.waiting import eventually

SLOW_SHUTDOWN = "trap 'while test ! -e /tmp/go; do sleep 0.1; done; exit 0' TERM; sleep 1000000 & wait"
EXHAUST_MEMORY = "while test ! -e /tmp/go; do sleep 0.1; done; exec tail /dev/zero"
MEMORY_LIMIT = {"Memory": 16 * 2**20, "MemorySwap": 16 * 2**20}
RESTART_ALWAYS = {"RestartPolicy": {"Name": "always"}}
pytestmark = [pytest.mark.system, pytest.mark.serve(size=1)]


@pytest.fixture(scope="module")
def watching(nodes: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ContainerEnv]:
    with docker() as engine, running_agent(nodes, engine, tmp_path_factory.mktemp("agent")) as env:
        yield env


@pytest.fixture
def engine(env: ContainerEnv) -> Docker:
    assert isinstance(env.engine, Docker)
    return env.engine


def test_stopping_container_leaves_dns_before_it_exits(env: ContainerEnv) -> None:
    web = env.run("web", "sh", "-c", SLOW_SHUTDOWN)
    env.wait_resolvable(web)
    pid = web.pid
    stopping = threading.Thread(target=web.stop, args=(60,))
    stopping.start()
    env.wait_gone("web")
    assert alive(pid), "the process must still be running"
    web.execute("touch", "/tmp/go")
    stopping.join(60)
    assert "exit 0" in env.wait_for_event("web", "container_died")["detail"]


def test_oom_kill_is_reported_in_event(env: ContainerEnv) -> None:
    web = env.run("web", "sh", "-c", EXHAUST_MEMORY, host=MEMORY_LIMIT)
    env.wait_resolvable(web)
    pid = web.pid
    with env.engine.paused():  # Docker may miss the OOM kill or report it late, so it is kept out of the test
        env.engine.enter(pid, "touch", "/tmp/go")
        env.wait_gone("web")
    assert "exit 137, OOM killed" in env.wait_for_event("web", "container_died")["detail"]
    eventually(lambda: env.agent.has_logged("web", "OOM"), 60, "a log message about the OOM kill")


def test_engine_restart_deregisters_containers_and_registers_restarted_ones(env: ContainerEnv, engine: Docker) -> None:
    once, again = env.run("once"), env.run("again", host=RESTART_ALWAYS)
    env.wait_resolvable(once, again)
    engine.kill(signal.SIGTERM)
    env.wait_gone("once", "again")
    engine.start()
    eventually(lambda: again.running, 60, "the container that is always restarted")
    env.wait_resolvable(again)
    assert not once.running
    env.wait_gone("once")


def test_container_with_restart_policy_is_registered_again(env: ContainerEnv) -> None:
    web = env.run("web", host=RESTART_ALWAYS)
    env.wait_resolvable(web)
    for _ in range(2):
        before = web.kill()
        eventually(lambda before=before: web.pid not in (0, before), 60, "the container to restart")  # type: ignore[misc]
        env.wait_resolvable(web)


@pytest.mark.long
def test_exit_is_detected_while_containerd_is_down(env: ContainerEnv, engine: Docker) -> None:
    web, other = env.run("web"), env.run("other")
    env.wait_resolvable(web, other)
    pid = web.pid
    engine.kill_containerd()
    os.kill(pid, signal.SIGKILL)
    env.wait_gone("web")
    env.wait_resolvable(other)
    engine.start_containerd()
    env.wait_resolvable(other)  # whether or not the engine has noticed the exit
    assert len(env.events("web", "registered")) == 1, "the container must not be registered again"


def test_container_is_deregistered_when_its_shim_is_killed(env: ContainerEnv, engine: Docker) -> None:
    web, other = env.run("web"), env.run("other")
    env.wait_resolvable(web, other)
    os.kill(engine.shim_pid(web), signal.SIGKILL)
    env.wait_gone("web")
    env.wait_resolvable(other)


@pytest.mark.long
def test_one_agent_watches_two_engines(env: ContainerEnv, tmp_path: Path) -> None:
    with podman() as other:
        agent = Agent(tmp_path, other, env.cluster.urls, ["--engine", env.engine.url])
        env.agent.kill()
        try:
            agent.start()
            here, there = env.run("here"), ContainerEnv(env.cluster, other, agent).run("there")
            env.wait_resolvable(here, there)
            os.kill(here.pid, signal.SIGKILL)
            os.kill(there.pid, signal.SIGKILL)
            env.wait_gone("here", "there")
        finally:
            agent.close()
