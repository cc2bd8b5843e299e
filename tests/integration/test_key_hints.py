"""What the commands say after a slip with a key or its rule, on a cluster from ``init``."""

import pytest

from harness.cluster.cli import run_cli
from harness.cluster.nodes import Node


def cli(node: Node, line: str, token: str = ""):
    env = {"DISCOVERY_PROFILE": "", "DISCOVERY_TOKEN": token or node.token}
    return run_cli(*line.split(), "--server", node.url, "--ca-file", str(node.home / "ca.pem"), env=env, code=None)


def test_refused_put_of_a_consul_key_names_the_rule_that_can_write(node: Node) -> None:
    token = cli(node, "tokens create hint-put --allow register:key:hint/*").stdout.strip()
    assert "register:key:consul/kv/hint/x" in cli(node, "kv put --consul hint/x 1", token).stderr


def test_rule_for_a_folder_needs_its_wildcard(node: Node) -> None:
    assert "'register:key:hint/*'" in cli(node, "tokens create hint-folder --allow register:key:hint/").stderr
    assert "discovery tokens change" in cli(node, "tokens create hint-folder --allow register:key:hint/*").stderr


@pytest.mark.parametrize(
    ("line", "hint"), [("delete hint/* --prefix --yes", "no wildcard"), ("delete hint/", "add --prefix")]
)
def test_deletion_that_matches_nothing_says_why(node: Node, line: str, hint: str) -> None:
    assert node.request("PUT", "kv/hint/a", b"1").status == 200
    assert hint in cli(node, f"kv {line}").stderr
    assert node.request("GET", "kv/hint/a").status == 200
