"""A cluster that requires tokens: getting the first token, permissions, and recovery from a lost token."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster.nodes import Cluster, Node, running_cluster
from harness.waiting import eventually

PROGRAM = str(Path(sys.executable).with_name("discovery"))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running_cluster(tmp_path_factory.mktemp("closed"), options=["--http-anonymous", "none"]) as cluster:
        yield cluster


def discovery(node: Node, *arguments: str, token: str = "") -> subprocess.CompletedProcess[str]:
    """Run a client command, passing the token in a file."""
    file = node.folder / "token"
    file.write_text(token)
    token_options = ["--token-file", str(file)] if token else []
    return subprocess.run(
        [PROGRAM, *arguments, "--server", node.url, *token_options], capture_output=True, text=True, check=False
    )


def bootstrap(node: Node, name: str) -> str:
    def create() -> subprocess.CompletedProcess[str] | None:
        result = discovery(node, "tokens", "bootstrap", "--data-dir", str(node.data), "--name", name)
        return None if result.returncode else result

    return eventually(create, what="a token").stdout.strip()


def test_bootstrap_token_works_and_permissions_apply_on_every_node(cluster: Cluster) -> None:
    n1, n2, n3 = cluster.nodes
    result = discovery(n1, "members")
    assert (result.returncode, "a token with permission to read" in result.stderr) == (1, True)
    operator = bootstrap(n1, "operator")
    for node in cluster.nodes:
        assert discovery(node, "members", token=operator).returncode == 0
    web_token = discovery(
        n1, "tokens", "create", "web", "--allow", "register:default/web", token=operator
    ).stdout.strip()
    register = ["register", "web", "--id", "a", "--address", "10.0.0.1"]
    assert discovery(n3, *register, token=web_token).returncode == 0, "a token just created on another node must work"
    eventually(lambda: n2.query("web.default").addresses == ["10.0.0.1"], what="the name")
    result = discovery(n2, "register", "db", "--id", "a", "--address", "10.0.0.1", token=web_token)
    assert "does not have permission to register service default/db" in result.stderr
    assert "web" in discovery(n2, "tokens", "list", token=operator).stdout
    assert discovery(n2, "tokens", "revoke", "web", token=operator).returncode == 0
    eventually(lambda: discovery(n3, *register, token=web_token).returncode == 1, what="the revocation")


def test_tokens_survive_a_restart_and_a_lost_one_can_be_replaced(cluster: Cluster) -> None:
    bootstrap(cluster.nodes[1], "lost")
    node_token = (cluster.nodes[1].data / "operator-token").read_text().strip()
    for node in cluster.nodes:
        node.kill()
    cluster.start()
    replacement = bootstrap(cluster.nodes[0], "replacement")
    names = discovery(cluster.nodes[2], "tokens", "list", token=replacement).stdout
    assert "lost" in names
    for node in cluster.nodes:
        assert discovery(node, "members", token=node_token).returncode == 1, (
            "a node's operator token must change at each start"
        )
