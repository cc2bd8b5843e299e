"""A real node exports the metrics that the manual, the alerts and the dashboard use."""

import re
import ssl
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster import certificates
from harness.cluster.certificates import Authority
from harness.cluster.nodes import HOST, Node, free_port
from harness.waiting import eventually

ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def exported(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """Return the name and type of each metric of a node with certificates, encrypted DNS, forwarding and xDS."""
    folder = tmp_path_factory.mktemp("operations")
    files = Authority(folder / "tls").files("n1")
    options = [*certificates.options(files), "--http-cert", files.cert, "--http-key", files.key]
    options += ["--dns-tls", f"{HOST}:0", "--dns-https", f"{HOST}:0", "--xds", f"{HOST}:0"]
    options += ["--backup-dir", str(folder / "backups")]
    node = Node("n1", folder, options=[*options, "--dns-forward", f"{HOST}:{free_port()}"])
    trust = ssl.create_default_context(cafile=files.ca)
    trust.check_hostname = False  # the certificate is for n1

    def metrics() -> dict[str, str]:
        with urllib.request.urlopen(f"https://{HOST}:{node.http_port}/metrics", context=trust, timeout=30) as response:
            text = response.read().decode()
        types = dict(re.findall(r"^# TYPE (\w+) (\w+)$", text, re.M))
        from_worker = {"discovery_dns_upstream_up", "discovery_dns_responses_total"}  # a worker reports once per second
        return types if from_worker | {"discovery_backup_age_seconds"} <= types.keys() else {}

    try:
        node.start().wait_ready()
        node.query("missing.default")  # creates the counter for one rcode
        yield eventually(metrics, what="the metrics of a DNS worker")
    finally:
        node.close()


OTHER_PROCESSES = ("discovery_containers_", "discovery_edge_", "discovery_sync_")  # agents, edges and syncs
WITH_TOKENS = {"discovery_token_expiry_timestamp_seconds"}  # absent while no token expires
CONDITION = "discovery_host_condition"  # absent while everything works
REFUSED_CLIENT = "discovery_dns_refused_client"  # only while a refused client keeps asking
CALLS = "discovery_calls_total"  # only once a container host has counted one
FAILED_AGENT = "discovery_agent_failed"  # only while an agent has failed


def test_node_exports_exactly_the_documented_metrics(exported: dict[str, str]) -> None:
    documented = set(re.findall(r"^\| `(discovery_\w+)` \|", (ROOT / "docs/reference/metrics.md").read_text(), re.M))
    assert {name for name in documented if not name.startswith(OTHER_PROCESSES)} - WITH_TOKENS == {
        name for name in (*exported, CALLS, CONDITION, FAILED_AGENT, REFUSED_CLIENT) if name.startswith("discovery_")
    }


@pytest.mark.parametrize("file", ["deploy/prometheus/alerts.yml", "deploy/grafana/discovery.json"])
def test_alerts_and_dashboard_use_exported_metrics(exported: dict[str, str], file: str) -> None:
    used = set(re.findall(r"\b(?:discovery|process)_[a-z_]+[a-z]\b", (ROOT / file).read_text()))
    assert len(used) >= 20
    of_syncs = re.findall(r"^\| `(discovery_sync_\w+)` \|", (ROOT / "docs/reference/metrics.md").read_text(), re.M)
    assert {re.sub(r"_(bucket|sum|count)$", "", name) for name in used} <= {
        *exported,
        *of_syncs,
        CONDITION,
        FAILED_AGENT,
    }
