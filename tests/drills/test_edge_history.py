"""An edge whose cluster is replaced by a new one at the same address."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster.cli import run_cli
from harness.cluster.edges import Edge, running_edge
from harness.cluster.nodes import Node, running_node
from harness.cluster.secured import SecuredCluster, secured_cluster
from harness.cluster.setup_hosts import join_commands
from harness.waiting import eventually


@pytest.fixture
def site(tmp_path: Path) -> Iterator[tuple[Node, Edge]]:
    """Run a node with one instance, and its edge."""
    with running_node(tmp_path) as node:
        assert node.register("db", "0", "10.0.0.1", ttl=None).status == 201
        with running_edge(tmp_path, [node.url]) as edge:
            yield node, edge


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


@pytest.mark.long
def test_edge_follows_a_new_cluster_once_it_is_restored_and_does_not_return(
    site: tuple[Node, Edge], tmp_path: Path
) -> None:
    node, edge = site
    backup = node.request("GET", "snapshot").body

    def restore() -> None:
        replace_cluster(node)
        assert_refused(edge, history(node))
        assert node.request("PUT", "snapshot", backup).status == 200
        eventually(lambda: history(edge) == history(node), what="the restored history")
        assert edge.query("db.default").answers == ("10.0.0.1",)
        node.kill()

    restore()
    shutil.copytree(node.data, tmp_path / "replaced")
    restore()
    assert edge.terminate() == 0
    shutil.rmtree(node.data)
    shutil.move(tmp_path / "replaced", node.data)
    node.restart()
    assert_refused(edge.restart(), history(node))


@pytest.mark.long
def test_edge_follows_an_unrelated_cluster_only_if_the_operator_names_it(site: tuple[Node, Edge]) -> None:
    node, edge = site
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


def init_again(site: SecuredCluster, keeps_ca: bool) -> None:
    site.node.close()
    saved = shutil.move(site.node.data / "tls", site.node.data.with_name("saved-tls"))
    shutil.rmtree(site.node.data)
    (site.node.home / "discovery.toml").unlink()
    if keeps_ca:
        shutil.copytree(saved, site.node.data / "tls")
    site.start()


@pytest.mark.long
def test_edge_names_the_restore_after_a_second_init_and_needs_no_join(tmp_path: Path) -> None:
    with secured_cluster(tmp_path) as site:
        on_edge = {"DISCOVERY_PROFILE": str(site.edge.profile)}
        backup = str(tmp_path / "last.snapshot")
        run_cli("snapshot", "save", backup)
        init_again(site, keeps_ca=True)

        eventually(lambda: "new cluster" in run_cli("status", code=None, env=on_edge).stdout, 60, "the refusal")
        status = run_cli("status", code=1, env=on_edge).stdout
        assert "`discovery snapshot restore last.snapshot --force`" in status
        assert "tokens join" not in status
        # The edge does not know the operator's new token, and so shows only its readiness, which takes seconds to end.
        as_operator = site.environment(site.edge)
        eventually(lambda: run_cli("status", code=None, env=as_operator).exit_code == 1, 60, "the loss of contact")
        assert "restore a backup" in run_cli("status", code=1, env=as_operator).stdout

        [join] = join_commands(run_cli("tokens", "join", "--edge").stdout)
        refused = run_cli(*join.split()[1:], *site.edge.set_up_flags(), code=1, env=on_edge)
        assert "snapshot restore" in refused.output

        run_cli("snapshot", "restore", backup, "--force")
        eventually(lambda: run_cli("status", code=None, env=on_edge).exit_code == 0, 60, "a healthy edge")


@pytest.mark.long
def test_edge_names_the_restore_after_a_second_init_with_a_new_ca(tmp_path: Path) -> None:
    with secured_cluster(tmp_path) as site:
        on_edge = {"DISCOVERY_PROFILE": str(site.edge.profile)}
        init_again(site, keeps_ca=False)

        eventually(lambda: "another cluster" in run_cli("status", code=None, env=on_edge).stdout, 60, "the refusal")
        assert "discovery init --restore" in run_cli("status", code=1, env=on_edge).stdout
