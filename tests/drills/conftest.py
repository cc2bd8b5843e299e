"""Fixtures of the drills: clusters of real processes, and a way to print measurements."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

import pytest

from harness.cluster.procfile_cluster import ProcfileCluster
from harness.containers.agents import ContainerEnv
from harness.waiting import eventually


@pytest.fixture(scope="module")
def procfile_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcfileCluster]:
    with contextlib.closing(ProcfileCluster(tmp_path_factory.mktemp("run"))) as procfile_cluster:
        eventually(procfile_cluster.healthy, 60, "a healthy cluster")
        yield procfile_cluster


@pytest.fixture
def measured(request: pytest.FixtureRequest) -> bool:
    """Return whether this is a ``long`` variant of the test. Only those apply bounds on speed and memory."""
    return request.node.get_closest_marker("long") is not None


@pytest.fixture
def print_result(capsys: pytest.CaptureFixture[str]) -> Callable[[str], None]:
    """Return a function that prints a drill's measurements, bypassing pytest's output capture."""

    def print_uncaptured(text: str) -> None:
        with capsys.disabled():
            print(f"\n    {text}", flush=True)

    return print_uncaptured


@pytest.fixture
def env(watching: ContainerEnv) -> Iterator[ContainerEnv]:
    """Yield the module's container env, and remove the test's containers and names afterwards."""
    watching.start_test()
    yield watching
    watching.clear()
