"""``discovery recover`` on real processes."""

import contextlib
import shutil
from concurrent.futures import ThreadPoolExecutor, wait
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
from harness.waiting import eventually

OLD_DATA = Path(__file__).parents[1] / "data/before-members"


def add(member: Node, node: Node) -> None:
    run_cli("members", "add", node.id, "--raft", node.raft, "--server", member.url)


@pytest.mark.long
def test_recover_resynchronizes_an_edge_a_watcher_and_a_client_that_were_ahead(cluster: Cluster, tmp_path: Path):
    n1, n2, survivor = cluster
    register_with_retries(n1, "db", "10.0.0.1")
    wait_for_name(survivor, "db", "10.0.0.1")
    assert "in use by a running node" in recover(survivor, code=1)
    survivor.kill()
    with running_edge(tmp_path, cluster.urls) as edge, running_client(cluster):
        register_with_retries(n1, "lost", "10.0.0.2")
        wait_for_name(edge, "lost", "10.0.0.2")
        wait_for_name(edge, "web", "10.0.0.7")
        ahead, serial = view(n1), n1.serial()
        n1.kill()
        n2.kill()

        recover(survivor)
        register_with_retries(survivor.restart(), "new", "10.0.0.3")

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
    register_with_retries(survivor, "db", "10.0.0.1")
    survivor.kill()
    register_with_retries(n1, "db", "10.0.0.66")  # the old quorum works, and has the longer log
    recover(survivor)
    term = view(survivor.restart())["term"]
    wait_until_fenced(n1)
    wait_until_fenced(n3)
    register_with_retries(survivor, "new", "10.0.0.3")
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
    register_with_retries(n1, "last", "10.0.0.4")
    wait_for_name(n3, "last", "10.0.0.4")
    assert n3.query("db.default").addresses == ["10.0.0.1"]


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
        register_with_retries(survivor, "new", "10.0.0.3")
        assert [(member["raft"], member["http"], member["alive"]) for member in view(survivor)["members"]] == before


def test_recover_opens_a_directory_of_the_oldest_format(tmp_path: Path):
    with contextlib.closing(Node("n1", tmp_path)) as node:
        shutil.copytree(OLD_DATA / "node", node.data)
        recover(node)
        node.restart()
        assert node.request("GET", "kv/config/a").body == b"two"
        assert node.request("GET", "kv/config/k9").status == 404  # deleted by the last entry
        assert len(node.query("web.default").addresses) == 6
        register_with_retries(node, "new", "10.0.0.3")


@pytest.mark.long
def test_live_recovery_keeps_dns_and_refuses_a_healthy_an_empty_and_a_fenced_node(cluster: Cluster):
    emptied, stale, survivor = cluster
    register_with_retries(survivor, "db", "10.0.0.1")
    wait_for_name(survivor, "db", "10.0.0.1")
    assert "docs/deploy/kubernetes-recovery.md" in recover(survivor, code=1)
    assert "needs no recovery" in recover(survivor, "--live", code=1)
    stale.kill()
    emptied.kill()
    shutil.rmtree(emptied.data)
    emptied.start()
    eventually(lambda: emptied.request("GET", "/healthz").status == 200, 60)
    assert "holds no cluster state" in recover(emptied, "--live", code=1)
    eventually(lambda: not view(survivor)["leader"], 60)
    assert "revision" in recover(survivor, "--live", "--dry-run")
    assert not list(survivor.data.glob("before-recovery-*"))

    with ThreadPoolExecutor() as pool:
        recovery = pool.submit(recover, survivor, "--live")
        while wait([recovery], timeout=0.05).not_done:
            assert survivor.query("db.default").addresses == ["10.0.0.1"]
    assert "is now a cluster of one" in recovery.result()
    register_with_retries(survivor, "new", "10.0.0.3")
    wait_for_name(survivor, "new", "10.0.0.3")
    assert "needs no recovery" in recover(survivor, "--live", code=1)

    stale.start()
    wait_until_fenced(stale)
    assert "is fenced off" in recover(stale, "--live", code=1)
