"""Fixtures of the drills: clusters of real processes, and a way to print measurements."""

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from harness.cluster.hosts import Hosts, cluster_on, hosts
from harness.cluster.nodes import Cluster, Node, running_node
from harness.cluster.procfile_cluster import ProcfileCluster
from harness.cluster.requirements import require_root, require_tool
from harness.cluster.site import live_site
from harness.cluster.walkthrough import EDGE, Operator, operating
from harness.containers.agents import ContainerEnv
from harness.waiting import POLL_S, eventually


@pytest.fixture(scope="module")
def procfile_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcfileCluster]:
    with contextlib.closing(ProcfileCluster(tmp_path_factory.mktemp("run"))) as procfile_cluster:
        eventually(procfile_cluster.healthy, 60, "a healthy cluster")
        yield procfile_cluster


@pytest.fixture
def reused_cluster(nodes: Cluster) -> Cluster:
    """Return the module's cluster, for a test that kills nodes but keeps their data and membership.

    Nodes that an earlier test left down are started again.
    """
    return nodes.start()


@pytest.fixture
def live_cluster(cluster: Cluster, tmp_path: Path) -> Iterator[Cluster]:
    """Run three nodes with an edge and a client, which must keep working throughout the test."""
    with live_site(tmp_path, cluster.nodes):
        yield cluster


@pytest.fixture
def live_node(tmp_path: Path) -> Iterator[Node]:
    """Run a single node with an edge and a client, which must keep working throughout the test."""
    with running_node(tmp_path / "single") as node, live_site(tmp_path, [node]):
        yield node


@pytest.fixture(scope="module")
def network() -> Iterator[Hosts]:
    """Create three hosts, and run the rest of the module on their bridge."""
    require_root()
    require_tool("ip", "iproute2")
    require_tool("nft", "nftables")
    with hosts(3) as network, network.inside():
        yield network


@pytest.fixture(scope="module")
def networked_cluster(network: Hosts, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Run one node on each host of the network. The tests of a module share them."""
    with contextlib.closing(cluster_on(network, tmp_path_factory.mktemp("networked"))) as cluster:
        yield cluster.start()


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
def env(watching: ContainerEnv, measured: bool) -> Iterator[ContainerEnv]:
    """Yield the module's container env, and remove the test's containers and names afterwards."""
    watching.start_test()
    watching.poll_s = 0.001 if measured else POLL_S
    yield watching
    watching.clear()


@pytest.fixture(params=["n1", EDGE], ids=["node", "edge"])
def host(request: pytest.FixtureRequest) -> str:
    """Run the test twice, with the name of a node's machine and with that of an edge's."""
    return str(request.param)


@pytest.fixture
def operator(host: str, tmp_path: Path) -> Iterator[Operator]:
    """Run ``discovery init`` and ``join`` on empty machines, and yield someone who follows the manual at ``host``."""
    with operating(tmp_path, host) as operator:
        yield operator
