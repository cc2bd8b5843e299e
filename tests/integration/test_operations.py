"""What docs/operations.md, the alert rules and the dashboard speak of is what a real node shows."""

from __future__ import annotations

import re
import ssl
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster import certificates
from harness.cluster.certificates import Authority
from harness.cluster.nodes import HOST, Node, eventually, free_port

ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def shown(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """Name and type of every metric of a node with certificates, encrypted DNS, forwarding and xDS."""
    folder = tmp_path_factory.mktemp("operations")
    files = Authority(folder / "tls").files("n1")
    options = [*certificates.options(files), "--http-cert", files.cert, "--http-key", files.key]
    options += ["--dns-tls", f"{HOST}:0", "--dns-https", f"{HOST}:0", "--xds", f"{HOST}:0"]
    options += ["--backup-dir", str(folder / "backups")]
    node = Node("n1", folder, options=[*options, "--dns-forward", f"{HOST}:{free_port()}"])
    trust = ssl.create_default_context(cafile=files.ca)
    trust.check_hostname = False  # it is for n1

    def metrics() -> dict[str, str]:
        with urllib.request.urlopen(f"https://{HOST}:{node.http_port}/metrics", context=trust, timeout=30) as answer:
            text = answer.read().decode()
        found = dict(re.findall(r"^# TYPE (\w+) (\w+)$", text, re.M))
        told = {"discovery_dns_upstream_up", "discovery_dns_responses_total"}  # a worker tells once a second
        return found if told | {"discovery_backup_age_seconds"} <= found.keys() else {}

    try:
        node.start().wait_ready()
        node.query("nobody.default")  # answers are counted by their rcode
        yield eventually(metrics, what="the metrics of a DNS worker")
    finally:
        node.close()


ELSEWHERE = ("discovery_containers_", "discovery_edge_")  # of agents and edges


def test_a_real_node_shows_every_metric_that_is_explained_and_no_other(shown: dict[str, str]) -> None:
    explained = set(re.findall(r"^\| `(discovery_\w+)` \|", (ROOT / "docs/operations.md").read_text(), re.M))
    assert {name for name in explained if not name.startswith(ELSEWHERE)} == {
        name for name in shown if name.startswith("discovery_")
    }


@pytest.mark.parametrize("file", ["deploy/prometheus/alerts.yml", "deploy/grafana/discovery.json"])
def test_what_is_asked_of_prometheus_is_what_a_real_node_shows(shown: dict[str, str], file: str) -> None:
    asked = set(re.findall(r"\b(?:discovery|process)_[a-z_]+[a-z]\b", (ROOT / file).read_text()))
    assert len(asked) >= 20
    assert {re.sub(r"_(bucket|sum|count)$", "", name) for name in asked} <= set(shown)
