"""Each sync names the remedy if its source expects TLS."""

from pathlib import Path

import pytest

from harness.cluster.nodes import Node
from harness.consul.sync import run_sync
from harness.fakes import http_server


def dry_run(node: Node, home: Path, kind: str, url: str) -> str:
    env = {"DISCOVERY_SERVER": node.url, "DISCOVERY_CA_FILE": str(node.home / "ca.pem"), "DISCOVERY_TOKEN": node.token}
    return run_sync(home, kind, "--dry-run", "--source", url.partition("://")[2], env=env).stderr


@pytest.mark.parametrize("kind", ["consul", "etcd", "cluster", "zookeeper"])
def test_source_that_drops_a_plain_connection(node: Node, tmp_path: Path, kind: str) -> None:
    errors = dry_run(node, tmp_path, kind, node.url)
    assert "--source-ca" in errors
    assert ("--source-tls" if kind == "zookeeper" else "https://") in errors


@pytest.mark.parametrize("kind", ["consul", "etcd"])
def test_source_that_answers_like_a_server_in_go(node: Node, tmp_path: Path, kind: str) -> None:
    with http_server.server() as source:
        source.is_foreign = True
        source.respond_with((400, "Client sent an HTTP request to an HTTPS server."))
        assert "--source-ca" in dry_run(node, tmp_path, kind, source.url)
