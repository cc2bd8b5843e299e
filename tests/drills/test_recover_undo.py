"""A mistaken ``discovery recover``: when it does no harm, and how it is undone."""

import contextlib
import shutil
from pathlib import Path

import pytest

from harness.cluster.cli import run_cli
from harness.cluster.edges import running_edge
from harness.cluster.nodes import Cluster, Node
from harness.cluster.recovery import (
    recover,
    register_with_retries,
    running_client,
    view,
    wait_for_name,
    wait_until_fenced,
)
from harness.cluster.site import probing
from harness.waiting import eventually


def recovered_copy(node: Node, folder: Path) -> Node:
    """Stop a node and recover a copy of its data directory. Neither is started."""
    copy = Node(node.id, folder / "copy")
    node.kill()
    shutil.copytree(node.data, copy.data, ignore=lambda path, names: [n for n in names if Path(path, n).is_socket()])
    recover(copy)
    return copy


@pytest.mark.long
def test_recovered_copy_does_not_fence_a_working_cluster_during_restarts(cluster: Cluster, tmp_path: Path):
    n1, n2, n3 = cluster
    with contextlib.closing(recovered_copy(n1, tmp_path)) as copy:
        n1.restart()
        eventually(lambda: all("peer n1 connected" in node.log().rpartition("n1 disconnected")[2] for node in (n2, n3)))
        copy.restart()
        eventually(lambda: all("ignoring a recovered copy" in node.log() for node in (n2, n3)))
        n1.kill()
        assert "is not fenced off" in recover(n1, "--unfence", code=2)
        n2.terminate()
        n2.start()
        for node in (n2, n3):
            eventually(
                lambda node=node: "peer is not counted as a member: n1" in node.log(), what="contact with the copy"
            )
            assert "fenced off" not in node.log()
        register_with_retries(n2, "db", "10.0.0.1")
        wait_for_name(n1.restart(), "db", "10.0.0.1")


@pytest.mark.long
def test_unfence_brings_back_the_old_cluster_with_all_its_writes(cluster: Cluster, tmp_path: Path):
    n1, n2, n3 = cluster
    with contextlib.closing(recovered_copy(n1, tmp_path)) as copy:
        register_with_retries(n2, "db", "10.0.0.1")
        history = view(n2)["history"]
        copy.start()
        wait_until_fenced(n2)
        wait_until_fenced(n3)
    for node in (n2, n3):
        node.terminate()
        recover(node, "--unfence")
    register_with_retries(cluster.start()["n3"], "new", "10.0.0.3")
    wait_for_name(n1, "db", "10.0.0.1")
    assert view(n1)["history"] == history


@pytest.mark.long
def test_undo_returns_nodes_edge_and_client_to_the_old_cluster(cluster: Cluster, tmp_path: Path):
    survivor, *others = cluster
    register_with_retries(survivor, "db", "10.0.0.1")
    with running_edge(tmp_path, cluster.urls) as edge, running_client(cluster):
        wait_for_name(edge, "db", "10.0.0.1")
        wait_for_name(edge, "web", "10.0.0.7")
        history = view(survivor)["history"]

        def never_denied() -> None:
            assert edge.query("db.default").rcode != "NXDOMAIN"

        with probing(never_denied):
            survivor.kill()
            register_with_retries(others[0], "kept", "10.0.0.2")
            recover(survivor)
            register_with_retries(survivor.restart(), "discarded", "10.0.0.3")
            for node in others:
                wait_until_fenced(node)
            wait_for_name(edge, "discarded", "10.0.0.3")
            survivor.kill()
            status = run_cli("status", "--server", others[0].url, code=None).output
            assert "Undo a recovery" in status
            assert "A majority is lost" not in status

            [copy] = survivor.data.rename(tmp_path / "recovered").glob("before-recovery-*")
            copy.rename(survivor.data)
            for node in others:
                node.terminate()
                recover(node, "--unfence")
            cluster.start()
            eventually(lambda: f"--accept-history {history}" in edge.log(), 60, "the edge's refusal")
            edge.terminate()
            edge.options = ["--accept-history", history]
            wait_for_name(edge.restart(), "kept", "10.0.0.2")
            assert edge.query("discarded.default").addresses == []
            wait_for_name(edge, "web", "10.0.0.7")
