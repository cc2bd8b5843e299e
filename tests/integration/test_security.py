"""A cluster that requires tokens: getting the first token, permissions, and recovery from a lost token."""

from contextlib import closing
from pathlib import Path

from click.testing import Result

from harness.cluster.cli import run_cli
from harness.cluster.nodes import Cluster, Node, free_port
from harness.waiting import eventually


def discovery(node: Node, *arguments: str, token: str, code: int | None = 0) -> Result:
    """Run a client command, passing the token in a file."""
    (file := node.folder / "token").write_text(token)
    return run_cli(*arguments, "--server", node.url, "--token-file", str(file), code=code)


def bootstrap(node: Node, *arguments: str, code: int = 0) -> Result:
    """Run ``tokens bootstrap``, which must use the node of the data directory and no other server."""
    env = {"DISCOVERY_SERVER": f"http://127.0.0.1:{free_port()}"}
    return run_cli("tokens", "bootstrap", "--data-dir", str(node.data), *arguments, code=code, env=env)


def check_permissions(cluster: Cluster, operator: str) -> None:
    n1, n2, n3 = cluster
    assert "a token with permission to read" in run_cli("members", "--server", n1.url, code=1).stderr
    for node in cluster:
        discovery(node, "members", token=operator)
    web = discovery(n1, "tokens", "create", "web", "--allow", "register:default/web", token=operator).stdout
    register = ["register", "web", "--id", "a", "--address", "10.0.0.1"]
    discovery(n3, *register, token=web)  # a token that another node has just created works
    eventually(lambda: n2.query("web.default").addresses == ["10.0.0.1"], what="the name")
    result = discovery(n2, "register", "db", "--id", "a", "--address", "10.0.0.1", token=web, code=1)
    assert "does not have permission to register service default/db" in result.stderr
    assert "web" in discovery(n2, "tokens", "list", token=operator).stdout
    discovery(n2, "tokens", "revoke", "web", token=operator)
    eventually(lambda: discovery(n3, *register, token=web, code=None).exit_code == 1, what="the revocation")


def test_first_token_works_on_every_node_and_can_be_replaced_after_a_restart(tmp_path: Path) -> None:
    with closing(Cluster(tmp_path, options=["--http-anonymous", "none"])) as cluster:
        node = cluster["n2"].start()
        eventually((node.data / "operator-token").exists, 60, "the local token")
        assert "the cluster has not formed yet; n2 cannot reach n1, n3" in bootstrap(node, code=1).stderr
        cluster.start()
        operator = bootstrap(node).stdout
        assert operator.startswith("operator.")
        check_permissions(cluster, operator)

        local = (node.data / "operator-token").read_text()
        node.kill()
        replacement = bootstrap(node.restart(), "--name", "replacement").stdout
        assert "operator" in discovery(node, "tokens", "list", token=replacement).stdout
        discovery(node, "members", token=operator)
        for each in cluster:
            discovery(each, "members", token=local, code=1)  # a node's local token changes at each start
