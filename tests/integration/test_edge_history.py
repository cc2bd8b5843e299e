"""An edge whose cluster is replaced by a new one at the same address."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster.edges import Edge, running_edge
from harness.cluster.nodes import Node, running_cluster
from harness.waiting import eventually


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    with running_cluster(tmp_path / "nodes", 1) as cluster:
        assert cluster.nodes[0].register("db", "0", "10.0.0.1", ttl=None).status == 201
        yield cluster.nodes[0]


@pytest.fixture
def edge(node: Node, tmp_path: Path) -> Iterator[Edge]:
    with running_edge(tmp_path / "edges", [node.url]) as edge:
        yield edge


def history(server: Node) -> str:
    return server.request("GET", "/healthz").headers["x-registry-history"]


def replace_cluster(node: Node) -> None:
    node.close()
    shutil.rmtree(node.data)
    node.restart()


def assert_refused(edge: Edge, new_history: str) -> None:
    remedy = f"--accept-history {new_history}"
    eventually(lambda: remedy in edge.log() or history(edge) == new_history, what="contact with the new cluster")
    assert history(edge) != new_history
    eventually(lambda: edge.request("GET", "/readyz").status == 503, what="the stale mark")
    assert edge.query("db.default").answers == ("10.0.0.1",)


def test_edge_keeps_its_state_until_the_new_cluster_is_restored(node: Node, edge: Edge) -> None:
    backup = node.request("GET", "snapshot").body
    replace_cluster(node)
    assert_refused(edge, history(node))
    assert node.request("PUT", "snapshot", backup).status == 200
    eventually(lambda: history(edge) == history(node), what="the restored history")
    assert edge.query("db.default").answers == ("10.0.0.1",)


def test_edge_does_not_return_to_a_replaced_cluster(node: Node, edge: Edge, tmp_path: Path) -> None:
    backup = node.request("GET", "snapshot").body

    def restore() -> None:
        replace_cluster(node)
        assert node.request("PUT", "snapshot", backup).status == 200
        eventually(lambda: history(edge) == history(node), what="the restored history")
        node.kill()

    restore()
    shutil.copytree(node.data, tmp_path / "replaced")
    restore()
    assert edge.terminate() == 0
    shutil.rmtree(node.data)
    shutil.move(tmp_path / "replaced", node.data)
    node.restart()
    assert_refused(edge.restart(), history(node))


def test_edge_follows_an_unrelated_cluster_only_if_the_operator_names_it(node: Node, edge: Edge) -> None:
    assert edge.terminate() == 0
    replace_cluster(node)
    for number in range(5):  # live clients take the new cluster past the edge's revision
        assert node.register("web", str(number), f"10.0.1.{number}", ttl=600).status == 201
    assert_refused(edge.restart(), history(node))

    assert edge.terminate() == 0
    edge.options = ["--accept-history", history(node)]
    edge.restart()
    eventually(lambda: len(edge.query("web.default").answers) == 5, what="the accepted cluster")
    assert edge.query("db.default").rcode == "NXDOMAIN"
