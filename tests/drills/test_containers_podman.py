"""Podman-specific behavior: killed conmon processes, which Podman never notices, and pods."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator

import pytest

from harness.cluster.nodes import Cluster
from harness.containers.agents import ContainerEnv, running_agent
from harness.containers.engines import Podman, podman

pytestmark = pytest.mark.timeout(300)


@pytest.fixture(scope="module")
def watching(nodes: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ContainerEnv]:
    with podman() as engine, running_agent(nodes, engine, tmp_path_factory.mktemp("agent")) as scene:
        yield scene


@pytest.fixture
def engine(scene: ContainerEnv) -> Podman:
    assert isinstance(scene.engine, Podman)
    return scene.engine


def test_exited_container_stays_deregistered_after_conmon_is_killed(scene: ContainerEnv, engine: Podman) -> None:
    web, other = scene.run("web"), scene.run("other")
    scene.wait_resolvable(web, other)
    pid = web.pid
    os.kill(engine.shim_pid(web), signal.SIGKILL)
    scene.wait_resolvable(web)
    os.kill(pid, signal.SIGKILL)
    scene.wait_gone("web")
    scene.agent.kill()  # Podman still reports "running", and the next agent sees that
    scene.agent.start()
    scene.wait_resolvable(other, scene.run("later"))
    assert len(scene.events("web", "registered")) == 1, "the container must not be registered again"


def test_pod_member_is_registered_with_pod_address(scene: ContainerEnv, engine: Podman) -> None:
    engine.make_pod("pod")
    inside = engine.run_in_pod("pod", "inside", {"discovery.service": "inside"})
    scene.wait_resolvable(inside)
    inside.kill()
    scene.wait_gone("inside")
    engine.command("pod", "rm", "-f", "-t", "0", "pod")


def test_api_service_restart_keeps_registrations(scene: ContainerEnv, engine: Podman) -> None:
    web = scene.run("web")
    scene.wait_resolvable(web)
    engine.kill(signal.SIGTERM)
    engine.start()
    scene.wait_resolvable(web, scene.run("later"))
    assert not scene.events("web", "container_died")
