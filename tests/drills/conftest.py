"""Fixtures of the drills: a cluster of real processes, and a voice for what was measured."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from harness.cluster.nodes import Cluster, running_cluster
from harness.containers.agents import ContainerEnv


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with running_cluster(tmp_path) as cluster:
        yield cluster


@pytest.fixture
def say(capsys: pytest.CaptureFixture[str]) -> Callable[[str], None]:
    """Print past pytest's capture: a drill's figures are its result."""

    def speak(text: str) -> None:
        with capsys.disabled():
            print(f"\n    {text}", flush=True)

    return speak


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes for all tests of a module, whose containers come and go."""
    with running_cluster(tmp_path_factory.mktemp("nodes")) as cluster:
        yield cluster


@pytest.fixture
def scene(watching: ContainerEnv) -> Iterator[ContainerEnv]:
    """What the module watches, and afterwards no container and no name is left of the test."""
    watching.start_test()
    yield watching
    watching.clear()
