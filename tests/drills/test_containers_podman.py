"""Podman-specific behavior: killed conmon processes, which Podman never notices, and pods."""

import os
import signal
from collections.abc import Iterator

import pytest

from harness.cluster.nodes import Cluster
from harness.containers.agents import ContainerEnv, running_agent
from harness.containers.engines import Podman, podman
from harness.waiting import eventually

pytestmark = [pytest.mark.system, pytest.mark.serve(size=1)]


@pytest.fixture(scope="module")
def watching(nodes: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ContainerEnv]:
    with podman() as engine, running_agent(nodes, engine, tmp_path_factory.mktemp("agent")) as env:
        yield env


@pytest.fixture
def engine(env: ContainerEnv) -> Podman:
    assert isinstance(env.engine, Podman)
    return env.engine


@pytest.mark.long
def test_exited_container_stays_deregistered_after_conmon_is_killed(env: ContainerEnv, engine: Podman) -> None:
    web, other = env.run("web"), env.run("other")
    env.wait_resolvable(web, other)
    pid = web.pid
    os.kill(engine.shim_pid(web), signal.SIGKILL)
    env.wait_resolvable(web)
    os.kill(pid, signal.SIGKILL)
    env.wait_gone("web")
    env.agent.kill()  # Podman still reports "running", and the next agent sees that
    env.agent.start()
    env.wait_resolvable(other, env.run("later"))
    assert len(env.events("web", "registered")) == 1, "the container must not be registered again"


def test_pod_member_is_registered_with_pod_address(env: ContainerEnv, engine: Podman) -> None:
    engine.make_pod("pod")
    inside = engine.run_in_pod("pod", "inside", {"discovery.service": "inside"})
    env.wait_resolvable(inside)
    inside.kill()
    env.wait_gone("inside")
    engine.command("pod", "rm", "-f", "-t", "0", "pod")


def test_infra_container_of_labeled_pod_is_skipped(env: ContainerEnv, engine: Podman) -> None:
    cgroup = ("--share-parent=false", "--cgroup-parent", f"/{engine.sandbox.name}")
    engine.command(
        "pod", "create", "--name", "shop", "--infra-name", "shop-infra", *cgroup, "-l", "discovery.service=a"
    )
    engine.command("pod", "start", "shop")
    eventually(lambda: env.agent.has_logged("skipping container shop-infra", "infra container"), 30, "the reason")
    engine.command("pod", "rm", "-f", "-t", "0", "shop")


def test_api_service_restart_keeps_registrations(env: ContainerEnv, engine: Podman) -> None:
    web = env.run("web")
    env.wait_resolvable(web)
    engine.kill(signal.SIGTERM)
    engine.start()
    env.wait_resolvable(web, env.run("later"))
    assert not env.events("web", "container_died")
