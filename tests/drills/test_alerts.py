"""A real Prometheus, configured as the manual says, alerts on the services and hosts of a secured cluster."""

import contextlib
import json
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from harness.cluster.cli import run_cli
from harness.cluster.nodes import free_port
from harness.cluster.prometheus import QUIET_S, Prometheus, scraping
from harness.cluster.secured import SecuredCluster, secured_cluster
from harness.waiting import eventually, throughout

pytestmark = pytest.mark.long

DEPLOY: Final = Path(__file__).parents[2] / "deploy"
DRAIN: Final = {"status": "draining"}
MINUTE_S: Final = 60
RELOAD_S: Final = 3  # for which a reload keeps the port closed


@pytest.fixture
def site(tmp_path: Path) -> Iterator[SecuredCluster]:
    upstream = f"127.0.0.1:{free_port()}"  # for the dashboard's panel; no query is forwarded
    with secured_cluster(tmp_path, size=3, options=("--dns-forward", upstream)) as cluster:
        yield cluster


@pytest.fixture
def prometheus(site: SecuredCluster, tmp_path: Path) -> Iterator[Prometheus]:
    targets = [f"{node.host}:{node.http_port}" for node in site.nodes]
    token = run_cli("tokens", "create", "prometheus", "--allow", "read:*").stdout
    with scraping(tmp_path, targets, token, (site.node.home / "ca.pem").read_text()) as server:
        yield server


@contextlib.contextmanager
def running(command: list[str], **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(command, **options) as process:
        try:
            yield process
        finally:
            process.kill()


@contextlib.contextmanager
def instance(site: SecuredCluster, service: str, id: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run an instance with the default TTL. Its command ends when the block closes its input."""
    command = [sys.executable, "-m", "discovery", "run", service, "--id", id, "--address", "10.0.0.7", "--", "cat"]
    with running(command, stdin=subprocess.PIPE) as process:
        path = f"namespaces/default/services/{service}/instances/{id}"
        eventually(lambda: site.node.request("GET", path).json().get("status") == "ready", MINUTE_S, id)
        yield process


def stop(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    process.wait(MINUTE_S)


def down(host: Any) -> list[str]:
    return [each["service"] for each in host.request("GET", "outages").json()["services"] if each["state"] == "down"]


def test_planned_changes_raise_no_alert(site: SecuredCluster, prometheus: Prometheus) -> None:
    with contextlib.ExitStack() as stack:
        old = [stack.enter_context(instance(site, "web", f"old-{number}")) for number in range(2)]
        for number, process in enumerate(old):
            stop(process)
            stack.enter_context(instance(site, "web", f"new-{number}"))
        stop(stack.enter_context(instance(site, "retired", "only")))
        stack.enter_context(instance(site, "drained", "only"))
        assert (
            site.node.request("PUT", "namespaces/default/services/drained/instances/only/status", DRAIN).status == 200
        )

        run_cli("leader", "--to", site.cluster.followers()[0].id)
        leader = site.cluster.leader()
        leader.kill()
        site.cluster.leader()
        leader.start().wait_ready()
        time.sleep(QUIET_S)

        assert prometheus.query('discovery_service_instances{service="web",status="ready"} == 2')
        assert prometheus.firing("max_over_time({}[1h])") == []


def test_outages_fire_within_a_minute_and_fill_the_dashboard(site: SecuredCluster, prometheus: Prometheus) -> None:
    edge = site.edge
    assert edge.request("PUT", "/v1/agent/service/register", {"Name": "db", "Port": 5432}).status == 200
    expected = ["DiscoveryHostFailed e1", "DiscoveryServiceDown db", "DiscoveryServiceDown web"]
    with instance(site, "web", "only") as web:
        web.kill()
        edge.kill()
        killed_at = time.monotonic()
    eventually(lambda: prometheus.firing() == expected, MINUTE_S, "the alerts")
    print(f"all alerts fired after {time.monotonic() - killed_at:.0f} s")

    report = json.loads(run_cli("status", "--json", code=1).stdout)
    assert [each["service"] for each in report["outages"]["services"]] == ["db", "web"]
    assert report["failed_hosts"] == ["e1"]
    print(run_cli("status", code=1).stdout)

    # The alerts continue through elections and a restart of every node.
    started = [sample["value"][1] for sample in prometheus.query("ALERTS_FOR_STATE{service='web'}")]
    for node in site.nodes:
        node.terminate()
        node.start().wait_ready()
    time.sleep(QUIET_S)
    assert [sample["value"][1] for sample in prometheus.query("ALERTS_FOR_STATE{service='web'}")] == started
    for node in site.nodes:
        assert down(node) == ["db", "web"]

    site.node.query("web.default")
    panels = json.loads((DEPLOY / "grafana/discovery.json").read_text())["panels"]
    for query in (target["expr"] for panel in panels for target in panel.get("targets", ())):
        filled = query.replace("$__rate_interval", "1m").replace("$job", ".*").replace("$instance", ".*")
        eventually(lambda: prometheus.query(filled), MINUTE_S, query)  # noqa: B023

    edge.start().wait_ready()
    eventually(lambda: down(edge) == ["web"], MINUTE_S, "the return of the edge's service")
    assert b"discovery_service_" not in edge.request("GET", "/metrics").body
    assert "dismissed" in run_cli("service", "dismiss", "web", env=site.environment(edge)).stdout
    eventually(lambda: not set(prometheus.firing()) & set(expected), MINUTE_S, "the end of the alerts")


def mark_events(site: SecuredCluster, host: Any) -> list[str]:
    output = run_cli("events", "mail", "--json", env=site.environment(host)).stdout
    return [f"{each['kind']} {each['suspect']}" for each in json.loads(output)["marks"]]


def test_closed_port_of_a_permanent_instance_fires_but_a_reload_does_not(
    site: SecuredCluster, prometheus: Prometheus
) -> None:
    edge = site.edge
    address = ("127.0.0.1", free_port())
    with socket.create_server(address):
        options = ("--address", address[0], "--port", str(address[1]), "--ttl", "none")
        run_cli("register", "mail", *options, env=site.environment(edge))
        throughout(lambda: not mark_events(site, edge), 2, "no mark while the host sees the listening port")

    eventually(lambda: mark_events(site, edge) == ["suspect port"], MINUTE_S, "the mark during the reload")
    throughout(lambda: not down(edge), RELOAD_S, "no outage during the reload")
    with socket.create_server(address):
        time.sleep(QUIET_S)
        assert mark_events(site, edge) == ["suspect port", "cleared port"]
        assert prometheus.query('discovery_service_instances{service="mail",status="ready"} == 1')
        assert prometheus.query("max_over_time(ALERTS{service='mail'}[1h])") == []  # not even pending

    closed_at = time.monotonic()
    eventually(lambda: prometheus.firing() == ["DiscoveryServiceDown mail"], 2 * MINUTE_S, "the alert")
    print(f"the alert fired after {time.monotonic() - closed_at:.0f} s")
    print(run_cli("status", code=None).stdout, run_cli("events", "mail").stdout)

    # The alert continues through a restart of every host, and all of them keep the same history.
    started = [sample["value"][1] for sample in prometheus.query("ALERTS_FOR_STATE{service='mail'}")]
    for host in (*site.nodes, edge):
        host.terminate()
        host.start().wait_ready()
        assert down(host) == ["mail"]
    time.sleep(QUIET_S)
    assert [sample["value"][1] for sample in prometheus.query("ALERTS_FOR_STATE{service='mail'}")] == started
    assert mark_events(site, edge)[:3] == ["suspect port", "cleared port", "suspect port"]
    assert mark_events(site, site.node) == mark_events(site, edge)

    with socket.create_server(address):
        eventually(lambda: not prometheus.firing(), MINUTE_S, "the end of the alert")


def test_service_that_is_away_with_its_host_is_named_and_raises_no_alert(
    site: SecuredCluster, prometheus: Prometheus
) -> None:
    assert site.edge.request("PUT", "/v1/agent/service/register", {"Name": "cache", "Port": 6379}).status == 200
    body = {"address": "10.0.0.7", "ttl": "10s"}
    assert site.edge.request("PUT", "namespaces/default/services/db/instances/only", body).status == 201
    run_cli("maintenance", "on", "--host", "e1")
    site.edge.kill()
    time.sleep(QUIET_S)
    assert site.node.request("GET", "namespaces/default/services/db/instances/only").status == 404

    for node in site.nodes:
        node.terminate()
        node.start().wait_ready()
        outages = node.request("GET", "outages").json()["services"]
        assert [each["service"] for each in outages] == ["cache", "db"]
        assert [each["maintenance_hosts"] for each in outages] == [["e1"], ["e1"]]
    print(run_cli("status", code=None).stdout)
    assert prometheus.firing("max_over_time({}[1h])") == []


def test_status_on_an_edge_names_its_revoked_token(tmp_path: Path) -> None:
    with secured_cluster(tmp_path) as site:
        profile = {"DISCOVERY_PROFILE": str(site.edge.profile)}
        [name] = [each["name"] for each in site.node.request("GET", "tokens").json()["tokens"] if "e1" in each["name"]]
        run_cli("tokens", "revoke", name)

        def output() -> str:
            return run_cli("status", code=None, env=profile).output

        eventually(lambda: "revoked" in output() and "discovery tokens join --edge" in output(), MINUTE_S, "the cause")
        run_cli("status", code=1, env=profile)
        print(output())

        def for_operator() -> str:
            return run_cli("status", "--server", site.edge.url, code=None, env=site.environment(site.edge)).stdout

        eventually(lambda: "e1 has a token that the nodes refuse" in for_operator(), MINUTE_S, "the condition")
        print(for_operator())
        print(run_cli("explain", "web", "--skip-resolver", code=None, env=profile).output)
