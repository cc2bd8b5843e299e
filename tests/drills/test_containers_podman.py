"""What only Podman does: helpers whose death it never notices, and pods."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator

import pytest

from harness.cluster.nodes import Cluster
from harness.containers.agents import Scene, watched
from harness.containers.engines import Podman, podman

pytestmark = pytest.mark.timeout(300)


@pytest.fixture(scope="module")
def watching(nodes: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Scene]:
    with podman() as engine, watched(nodes, engine, tmp_path_factory.mktemp("agent")) as scene:
        yield scene


@pytest.fixture
def engine(scene: Scene) -> Podman:
    assert isinstance(scene.engine, Podman)
    return scene.engine


def test_a_container_whose_conmon_was_killed_is_gone_when_it_dies_and_stays_gone(scene: Scene, engine: Podman) -> None:
    web, other = scene.run("web"), scene.run("other")
    scene.up(web, other)
    pid = web.pid
    os.kill(engine.keeper(web), signal.SIGKILL)
    scene.up(web)
    os.kill(pid, signal.SIGKILL)
    scene.gone("web")
    scene.agent.kill()  # Podman goes on saying "running": the next agent hears it
    scene.agent.start()
    scene.up(other, scene.run("later"))
    assert len(scene.events("web", "registered")) == 1, "not for a moment is it back"


def test_a_container_of_a_pod_has_the_address_of_the_pod(scene: Scene, engine: Podman) -> None:
    engine.make_pod("pod")
    inside = engine.run_in_pod("pod", "inside", {"discovery.service": "inside"})
    scene.up(inside)
    inside.kill()
    scene.gone("inside")
    engine.command("pod", "rm", "-f", "-t", "0", "pod")


def test_a_service_that_restarts_changes_nothing(scene: Scene, engine: Podman) -> None:
    web = scene.run("web")
    scene.up(web)
    engine.kill(signal.SIGTERM)
    engine.start()
    scene.up(web, scene.run("later"))
    assert not scene.events("web", "container_died")
