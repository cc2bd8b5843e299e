"""``discovery recover`` on real processes."""

from __future__ import annotations

import contextlib
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from discovery.cli.root import group
from harness.cluster.edges import running_edge
from harness.cluster.nodes import Cluster, Node, eventually
from harness.cluster.site import probing

COMMAND = [sys.executable, "-P", "-m", "discovery"]
OLD_DATA = Path(__file__).parents[1] / "data/before-members"


def recover(node: Node, *options: str, code: int = 0) -> str:
    argv = [*COMMAND, "recover", "--data-dir", str(node.data), *options]
    result = subprocess.run(argv, input="y\n", capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == code, result.stdout + result.stderr
    return result.stdout + result.stderr


def view(node: Node) -> dict:
    return node.request("GET", "cluster").json()


def register(node: Node, service: str, address: str) -> None:
    eventually(lambda: node.register(service, "0", address, ttl=None).status < 300, what=f"a write at {node.id}")


def wait_for_name(node: Node, service: str, address: str) -> None:
    eventually(lambda: node.query(f"{service}.default").addresses == [address], 60, f"{service} at {node.id}")


def wait_until_fenced(node: Node) -> None:
    eventually(lambda: "is fenced off: `discovery recover`" in node.log(), 60, f"the fencing of {node.id}")
    assert "discovery members add" in node.log()
    eventually(lambda: view(node)["leader"] is None)
    eventually(lambda: b"removed from the cluster" in node.request("GET", "/readyz").body)
    eventually(lambda: "fenced_by" in (node.data / "identity.json").read_text(), what="the fence on disk")


def add(member: Node, node: Node) -> None:
    result = CliRunner().invoke(group, ["members", "add", node.id, "--raft", node.raft, "--server", member.url])
    assert result.exit_code == 0, result.output


@contextlib.contextmanager
def running_client(cluster: Cluster) -> Iterator[None]:
    servers = [f"--server={url}" for url in cluster.urls]
    argv = [*COMMAND, "run", "web", "--address", "10.0.0.7", *servers, "--", "sleep", "600"]
    with subprocess.Popen(argv) as client:
        try:
            yield
        finally:
            client.terminate()


def test_recover_resynchronizes_an_edge_a_watcher_and_a_client_that_were_ahead(cluster: Cluster, tmp_path: Path):
    n1, n2, survivor = cluster
    register(n1, "db", "10.0.0.1")
    wait_for_name(survivor, "db", "10.0.0.1")
    assert "in use by a running node" in recover(survivor, code=1)
    survivor.kill()
    with running_edge(tmp_path, cluster.urls) as edge, running_client(cluster):
        register(n1, "lost", "10.0.0.2")
        wait_for_name(edge, "lost", "10.0.0.2")
        wait_for_name(edge, "web", "10.0.0.7")
        ahead, serial = view(n1), n1.serial()
        n1.kill()
        n2.kill()

        recover(survivor)
        register(survivor.restart(), "new", "10.0.0.3")

        def edge_follows() -> bool:
            assert edge.query("db.default").addresses == ["10.0.0.1"]
            return edge.query("new.default").addresses == ["10.0.0.3"]

        eventually(edge_follows, 60)
        assert edge.query("lost.default").addresses == []
        wait_for_name(edge, "web", "10.0.0.7")
        assert 0 < (survivor.serial() - serial) % 2**32 < 2**31
        for history in ("", f"&history={ahead['history']}"):
            path = f"watch?namespace=default&since={ahead['revision']}{history}"
            assert survivor.request("GET", path).status == 410


def test_recover_fences_off_the_old_quorum_and_the_cluster_grows_again(cluster: Cluster):
    """The lower id dials, so n2 meets one old member in each direction."""
    n1, survivor, n3 = cluster
    register(survivor, "db", "10.0.0.1")
    survivor.kill()
    register(n1, "db", "10.0.0.66")  # the old quorum works, and has the longer log
    recover(survivor)
    term = view(survivor.restart())["term"]
    wait_until_fenced(n1)
    wait_until_fenced(n3)
    register(survivor, "new", "10.0.0.3")
    assert view(survivor)["term"] == term
    assert [member["id"] for member in view(survivor)["members"]] == ["n2"]
    assert f"n1 at {n1.raft} is fenced off" in survivor.log()

    for node in cluster:
        node.kill()
    for node in (n1.start(), n3.start()):
        wait_until_fenced(node)  # without the survivor: the fence is stored
    assert n1.register("db", "0", "10.0.0.67").status == 503

    survivor.restart()
    for node in (n1, n3):
        node.kill()
        shutil.rmtree(node.data)
        add(survivor, node.start())
    survivor.kill()
    register(n1, "last", "10.0.0.4")
    wait_for_name(n3, "last", "10.0.0.4")
    assert n3.query("db.default").addresses == ["10.0.0.1"]


def recovered_copy(node: Node, folder: Path) -> Node:
    """Stop a node and recover a copy of its data directory. Neither is started."""
    copy = Node(node.id, folder / "copy")
    node.kill()
    shutil.copytree(node.data, copy.data, ignore=lambda path, names: [n for n in names if Path(path, n).is_socket()])
    recover(copy)
    return copy


def test_recovered_copy_does_not_fence_a_working_cluster_during_restarts(cluster: Cluster, tmp_path: Path):
    n1, n2, n3 = cluster
    with contextlib.closing(recovered_copy(n1, tmp_path)) as copy:
        n1.restart()
        eventually(lambda: all("peer n1 connected" in node.log().rpartition("n1 disconnected")[2] for node in (n2, n3)))
        copy.restart()
        eventually(lambda: all("ignoring a recovered copy" in node.log() for node in (n2, n3)))
        n1.kill()
        n2.terminate()
        n2.start()
        for node in (n2, n3):
            eventually(
                lambda node=node: "peer is not counted as a member: n1" in node.log(), what="contact with the copy"
            )
            assert "fenced off" not in node.log()
        register(n2, "db", "10.0.0.1")
        wait_for_name(n1.restart(), "db", "10.0.0.1")


def test_unfence_brings_back_the_old_cluster_with_all_its_writes(cluster: Cluster, tmp_path: Path):
    n1, n2, n3 = cluster
    with contextlib.closing(recovered_copy(n1, tmp_path)) as copy:
        register(n2, "db", "10.0.0.1")
        history = view(n2)["history"]
        copy.start()
        wait_until_fenced(n2)
        wait_until_fenced(n3)
    for node in (n2, n3):
        node.terminate()
        recover(node, "--unfence")
    assert "is not fenced off" in recover(n1, "--unfence", code=2)
    register(cluster.start()["n3"], "new", "10.0.0.3")
    wait_for_name(n1, "db", "10.0.0.1")
    assert view(n1)["history"] == history


def test_undo_returns_nodes_edge_and_client_to_the_old_cluster(cluster: Cluster, tmp_path: Path):
    survivor, *others = cluster
    register(survivor, "db", "10.0.0.1")
    with running_edge(tmp_path, cluster.urls) as edge, running_client(cluster):
        wait_for_name(edge, "db", "10.0.0.1")
        wait_for_name(edge, "web", "10.0.0.7")
        history = view(survivor)["history"]

        def never_denied() -> None:
            assert edge.query("db.default").rcode != "NXDOMAIN"

        with probing(never_denied):
            survivor.kill()
            register(others[0], "kept", "10.0.0.2")
            recover(survivor)
            register(survivor.restart(), "discarded", "10.0.0.3")
            for node in others:
                wait_until_fenced(node)
            wait_for_name(edge, "discarded", "10.0.0.3")
            survivor.kill()
            status = CliRunner().invoke(group, ["status", "--server", others[0].url]).output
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


@pytest.mark.long
def test_recover_fences_off_old_members_that_return_after_their_ids_were_reused(cluster: Cluster, tmp_path: Path):
    n1, survivor, n3 = cluster
    for node in cluster:
        node.kill()
    recover(survivor)
    survivor.restart()
    with contextlib.ExitStack() as stack:
        for old in (n1, n3):
            new = Node(old.id, tmp_path / "new", peers={"n2": survivor.raft})
            stack.callback(new.close)
            add(survivor, new.start())
        before = [(member["raft"], member["http"], True) for member in view(survivor)["members"]]
        for old in (n1.start(), n3.start()):
            wait_until_fenced(old)
        register(survivor, "new", "10.0.0.3")
        assert [(member["raft"], member["http"], member["alive"]) for member in view(survivor)["members"]] == before


def test_recover_opens_a_directory_of_the_oldest_format(tmp_path: Path):
    with contextlib.closing(Node("n1", tmp_path)) as node:
        shutil.copytree(OLD_DATA / "node", node.data)
        recover(node)
        node.restart()
        assert node.request("GET", "kv/config/a").body == b"two"
        assert node.request("GET", "kv/config/k9").status == 404  # deleted by the last entry
        assert len(node.query("web.default").addresses) == 6
        register(node, "new", "10.0.0.3")
