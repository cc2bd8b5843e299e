"""A cluster that lets in nobody without a token: how one gets in, who stays out, and that nobody is locked out."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster.nodes import Cluster, Node, eventually, running_cluster

PROGRAM = str(Path(sys.executable).with_name("discovery"))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes."""
    with running_cluster(tmp_path_factory.mktemp("closed"), options=["--http-anonymous", "none"]) as cluster:
        yield cluster


def discovery(node: Node, *line: str, token: str = "") -> subprocess.CompletedProcess[str]:
    """A client command, with a token by its file."""
    file = node.folder / "token"
    file.write_text(token)
    given = ["--token-file", str(file)] if token else []
    return subprocess.run([PROGRAM, *line, "--server", node.url, *given], capture_output=True, text=True, check=False)


def bootstrap(node: Node, name: str) -> str:
    done = eventually(
        lambda: (
            one
            if not (
                one := discovery(node, "tokens", "bootstrap", "--data-dir", str(node.data), "--name", name)
            ).returncode
            else None
        ),
        what="a token",
    )
    return done.stdout.strip()


def test_who_may_read_the_data_directory_gets_in_and_a_token_counts_on_every_node(cluster: Cluster) -> None:
    n1, n2, n3 = cluster.nodes
    refused = discovery(n1, "members")
    assert (refused.returncode, "takes a token" in refused.stderr) == (1, True)
    operator = bootstrap(n1, "operator")
    for node in cluster.nodes:
        assert discovery(node, "members", token=operator).returncode == 0
    made = discovery(n1, "tokens", "create", "web", "--allow", "register:default/web", token=operator).stdout.strip()
    line = ["register", "web", "--id", "a", "--address", "10.0.0.1"]
    assert discovery(n3, *line, token=made).returncode == 0, "another node has just made it"
    eventually(lambda: n2.query("web.default").addresses == ["10.0.0.1"], what="the name")
    refused = discovery(n2, "register", "db", "--id", "a", "--address", "10.0.0.1", token=made)
    assert "lacks the right to register service default/db" in refused.stderr
    assert "web" in discovery(n2, "tokens", "list", token=operator).stdout
    assert discovery(n2, "tokens", "revoke", "web", token=operator).returncode == 0
    eventually(lambda: discovery(n3, *line, token=made).returncode == 1, what="the end of the token")


def test_tokens_outlive_the_cluster_and_a_lost_one_is_replaced(cluster: Cluster) -> None:
    bootstrap(cluster.nodes[1], "lost")
    own = (cluster.nodes[1].data / "operator-token").read_text().strip()
    for node in cluster.nodes:
        node.kill()
    cluster.start()
    found = bootstrap(cluster.nodes[0], "found")
    names = discovery(cluster.nodes[2], "tokens", "list", token=found).stdout
    assert "lost" in names
    for node in cluster.nodes:
        assert discovery(node, "members", token=own).returncode == 1, "a node's own token is new at each start"
