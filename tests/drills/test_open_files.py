"""Busy clients and a low limit of open files do not make an agent fail healthy services."""

import contextlib
import json
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.base.system.process import raise_file_limit
from harness.cluster.cli import run_cli
from harness.cluster.installations import Host
from harness.cluster.nodes import HOST, bearer, free_port, request
from harness.cluster.pressure import descriptor_limit
from harness.cluster.requirements import require_client
from harness.fakes.tcp_server import TcpServer
from harness.waiting import eventually, throughout

SERVICES = 2_000


@pytest.fixture
def checked(agent: Host) -> Iterator[str]:
    """Register a healthy service that a single failed probe takes out of DNS, and return its name."""
    with TcpServer(HOST, free_port()) as listener:
        name, check = f"web-{agent.id}", {"TCP": f"{HOST}:{listener.port}", "Interval": "1s"}
        assert agent.request("PUT", "/v1/agent/service/register", {"Name": name, "Check": check}).status == 200
        eventually(lambda: agent.query(f"{name}.default").answers, what="the first probe")
        yield f"{name}.default"
        agent.request("PUT", f"/v1/agent/service/deregister/{name}")


def metric(host: Host, name: str) -> float:
    lines = host.request("GET", "/metrics").body.decode().splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith(name))


@pytest.mark.long
def test_blocking_queries_leave_files_for_probes_and_other_requests(agent: Host, checked: str) -> None:
    raise_file_limit()
    index = agent.request("GET", "/v1/kv/quiet").headers["x-consul-index"]
    with descriptor_limit([agent.node_process()], 1_024), contextlib.ExitStack() as stack:
        for _ in range(1_100):
            connection = stack.enter_context(agent.connect())
            connection.request("GET", f"/v1/kv/quiet?index={index}&wait=5m", headers=bearer(agent.token))
        assert agent.request("GET", "/healthz").status == 200
        probes = metric(agent, 'discovery_checks_tried_total{result="passed"')
        eventually(lambda: metric(agent, 'discovery_checks_tried_total{result="passed"') > probes, what="a probe")
        assert agent.query(checked).answers
        eventually(lambda: "LimitNOFILE" in run_cli("status", code=None).stdout, what="the condition")


def test_unfinished_tls_handshakes_leave_files_for_the_raft_log(node: Host) -> None:
    raise_file_limit()
    pid = node.node_process()
    with descriptor_limit([node.node_process()], 1_024), contextlib.ExitStack() as stack:
        for _ in range(1_100):
            stack.enter_context(socket.create_connection((HOST, node.http_port)))
        for _ in range(60):  # enough for a new file of the log
            assert node.request("PUT", "kv/large", bytes(400_000)).status < 300
    assert node.node_process() == pid


def test_agent_without_files_keeps_its_services_and_says_so(agent: Host, checked: str) -> None:
    with descriptor_limit([agent.node_process()], 3):
        throughout(lambda: agent.query(checked).answers, 2.5, "the service to stay in DNS")
    assert metric(agent, 'discovery_checks_tried_total{result="failed"') == 0
    eventually(lambda: "Too many open files" in run_cli("status", code=None).stdout, what="the condition")


def test_time_without_files_counts_against_no_lease(agent: Host) -> None:
    service = f"script-{agent.id}"
    assert agent.register(service, "a", "10.2.0.1", ttl=3).status == 201
    with descriptor_limit([agent.node_process()], 3):
        throughout(lambda: agent.query(f"{service}.default").answers, 4, "the instance to stay in DNS")
    assert agent.request("PUT", f"namespaces/default/services/{service}/instances/a/heartbeat").status == 200
    eventually(lambda: "cannot accept connections" in run_cli("status", code=None).stdout, what="the condition")
    eventually(lambda: not agent.query(f"{service}.default").answers, what="the expiry of the silent instance")


@pytest.mark.long
def test_prometheus_leaves_watches_for_other_local_clients(agent: Host, node: Host, tmp_path: Path) -> None:
    program = require_client("prometheus")  # Debian builds it without consul_sd_configs
    with node.connect() as connection:
        for number in range(SERVICES):
            body = {"Node": "far", "Address": HOST, "Service": {"Service": f"app-{number}", "Port": node.http_port}}
            assert node.request("PUT", "/v1/catalog/register", body, connection=connection).status == 200
    source = {"server": f"localhost:{agent.http_port}", "token": node.create_token(f"prometheus-{agent.id}", "read")}
    if agent.tls:
        source |= {"scheme": "https", "tls_config": {"ca_file": str(agent.home / "ca.pem")}}
    job = {"job_name": "consul", "consul_sd_configs": [source], "relabel_configs": [{"action": "drop"}]}
    (tmp_path / "config.yml").write_text(json.dumps({"scrape_configs": [job]}))  # JSON is YAML
    address, log = f"{HOST}:{free_port()}", tmp_path / "log"
    command = [program, "--config.file=config.yml", f"--web.listen-address={address}"]

    def targets() -> int:
        response = request(f"http://{address}", "GET", "/api/v1/targets")
        return len(response.json()["data"]["droppedTargets"]) if response.status == 200 else 0

    with log.open("wb") as output, subprocess.Popen(command, cwd=tmp_path, stdout=output, stderr=output) as prometheus:
        try:
            eventually(lambda: targets() >= SERVICES, 120, "all targets")
            eventually(lambda: metric(agent, "discovery_http_followers") > SERVICES, 90, "a query for each service")
            index = agent.request("GET", "/v1/kv/quiet").headers["x-consul-index"]
            assert agent.request("GET", f"/v1/kv/quiet?index={index}&wait=1s").status == 404
            assert "level=error" not in log.read_text()
        finally:
            prometheus.kill()
