"""The command line against three real nodes."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from harness.cluster.nodes import Cluster, free_port, running_cluster
from harness.waiting import eventually


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running_cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster


def discovery(cluster: Cluster, *arguments: str, code: int = 0) -> str:
    """Run ``discovery …`` against all nodes and assert its exit code. Return stdout on success, otherwise stderr."""
    env = {"DISCOVERY_SERVER": ",".join(cluster.urls), "PATH": "/usr/bin:/bin"}
    line = [sys.executable, "-P", "-m", "discovery", *arguments]
    result = subprocess.run(line, env=env, capture_output=True, text=True, timeout=30, check=False)
    assert result.returncode == code, result.stderr
    return result.stdout if code == 0 else result.stderr


def as_json(cluster: Cluster, *arguments: str) -> Any:
    return json.loads(discovery(cluster, *arguments, "--json"))


def test_instance_lifecycle_from_register_to_deregister(cluster: Cluster) -> None:
    instance = as_json(cluster, "register", "web", "-a", "10.0.0.7", "-p", "http=8080", "--id", "web-0", "--ttl", "60")
    assert instance["lease"]["ttl"] == 60
    lease = instance["lease"]["id"]
    assert "default/web/web-0" in discovery(cluster, "instances", "web")
    assert "web" in discovery(cluster, "services")
    assert discovery(cluster, "resolve", "web.default.svc.cluster.local").endswith(" IN A 10.0.0.7\n")
    assert "8080 web-0.web" in discovery(cluster, "resolve", "_http._tcp.web.default.svc.cluster.local", "SRV")
    assert discovery(cluster, "heartbeat", "web", "web-0", "--lease", lease) == "renewed for 60 s\n"
    assert "held" in discovery(cluster, "deregister", "web", "web-0", "--lease", "1" * 16, code=1).lower()
    assert discovery(cluster, "deregister", "web", "web-0", "--lease", lease, "--visible", "cluster") == ""
    assert "NXDOMAIN" in discovery(cluster, "resolve", "web.default.svc.cluster.local", code=1)
    kinds = [event["kind"] for event in as_json(cluster, "events", "--service", "web")["events"]]
    assert kinds == ["registered", "deregistered"]
    assert "deregistered" in discovery(cluster, "events", "--service", "web")


def test_errors_name_the_invalid_field_and_the_remedy(cluster: Cluster) -> None:
    stderr = discovery(cluster, "register", "web", "-a", "10.0.0.7", "--weight", "70000", code=1)
    assert "weight: must be 0..65535 (got 70000)" in stderr
    assert stderr.count("must be 0..65535") == 1
    assert "register again" in discovery(cluster, "heartbeat", "web", "nobody", code=1)


def test_kv_lifecycle_from_put_to_delete(cluster: Cluster) -> None:
    discovery(cluster, "kv", "put", "config/a", "1", "--if-revision", "0")
    discovery(cluster, "kv", "put", "config//ü +%", "2")
    assert discovery(cluster, "kv", "get", "config/a", "--strong") == "1"
    assert as_json(cluster, "kv", "get", "config/a")["value_base64"] == "MQ=="
    assert [item["key"] for item in as_json(cluster, "kv", "list", "config/")["items"]] == ["config//ü +%", "config/a"]
    assert "config/a" in discovery(cluster, "kv", "list", "config/a", "--strong")
    assert "412" in discovery(cluster, "kv", "put", "config/a", "3", "--if-revision", "0", code=1)
    assert as_json(cluster, "kv", "delete", "config/", "--prefix")["deleted"] == 2
    assert "404" in discovery(cluster, "kv", "get", "config/a", code=1)


def test_members_leader_and_status_describe_the_cluster(cluster: Cluster) -> None:
    assert [member["id"] for member in as_json(cluster, "members")["members"]] == ["n1", "n2", "n3"]
    leader = discovery(cluster, "leader").strip()
    assert leader in ("n1", "n2", "n3")
    assert "leader" in discovery(cluster, "members")
    status = as_json(cluster, "status")
    assert (status["ready"], status["missing"], status["leader"]) == (True, [], leader)
    assert (status["verdict"], status["findings"]) == ("healthy", [])
    assert discovery(cluster, "status").endswith("healthy\n")


def test_client_fails_over_when_a_server_is_down(cluster: Cluster) -> None:
    dead_server = f"http://127.0.0.1:{free_port()}"
    assert discovery(cluster, "leader", "--server", dead_server, "--server", cluster.nodes[1].url)
    assert "Connection refused" in discovery(cluster, "leader", "--server", dead_server, code=1)


@pytest.mark.parametrize("option", ["--http", "--dns", "--raft"])
def test_serve_exits_2_and_names_the_option_when_a_port_is_in_use(
    cluster: Cluster, tmp_path: Path, option: str
) -> None:
    node = cluster.nodes[0]
    ports = {"--http": free_port(), "--dns": free_port(), "--raft": free_port()}
    ports[option] = {"--http": node.http_port, "--dns": node.dns_port, "--raft": node.raft_port}[option]
    flags = [word for name, port in ports.items() for word in (name, f"127.0.0.1:{port}")]
    stderr = discovery(cluster, "serve", "--data-dir", str(tmp_path / "data"), *flags, code=2)
    assert option in stderr
    assert str(ports[option]) in stderr


def test_tokens_bootstrap_uses_its_own_node_before_and_after_the_cluster_forms(tmp_path: Path) -> None:
    with closing(Cluster(tmp_path, 3, options=["--http-anonymous", "none"])) as cluster:
        n1, n2, n3 = cluster.nodes
        n2.start()
        eventually((n2.data / "operator-token").exists, 60, "the local token")
        command = ("tokens", "bootstrap", "--data-dir", str(n2.data))
        assert "the cluster has not formed yet; n2 cannot reach n1, n3" in discovery(cluster, *command, code=1)
        n1.start()
        n3.start()
        for node in cluster:
            node.wait_ready()
        assert discovery(cluster, *command).startswith("operator.")
