"""A real Prometheus tells a crash loop from routine work with Docker 26 and Podman 5, on hosts that boot."""

import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from harness.cluster.container_site import TIMEOUT_S, lookup
from harness.cluster.debian_hosts import BUSYBOX, ENGINES, PODMAN, Host, debian_hosts
from harness.cluster.prometheus import QUIET_S, Prometheus, scraping
from harness.containers.platform import set_up
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

EVER: Final = "max_over_time({}[1h])"
LOOP_ALERT: Final = "DiscoveryServiceCrashLoop job"


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[list[Host]]:
    with debian_hosts(tmp_path, ["n1", "e1"], {"n1": [PODMAN], "e1": [ENGINES]}) as booted:
        for host in booted:
            host.install()
            host.import_busybox(host.engine)
        set_up("discovery init --systemd --container-network", booted[:1], booted[1:])
        booted[0].output("discovery settings --no-service-addresses")  # so a name resolves only while a container runs
        yield booted


@pytest.fixture
def prometheus(hosts: list[Host], tmp_path: Path) -> Iterator[Prometheus]:
    node = hosts[0]
    token = node.output("discovery tokens create prometheus --allow 'read:*'")
    ca = node.output("cat /etc/discovery/ca.pem")
    with node.network.inside(), scraping(tmp_path, [f"{node.address}:8500"], token, ca) as server:
        yield server


def start(host: Host, service: str, options: str = "", script: str = "exec sleep 100000") -> None:
    """Run a container, and wait for its name. As a container's first process, `sleep` ignores SIGTERM."""
    run = f"{host.engine} run --detach --name {service} --label discovery.service={service} {options}"
    host.output(f"{run} {BUSYBOX} sh -c '{script}'")
    eventually(lambda: lookup(host, service), TIMEOUT_S, service)


def outages(node: Host) -> dict[str, Any]:
    report = json.loads(node.shell("discovery status --json").stdout)
    return {each["service"]: each for each in report["outages"]["services"]}


def stop_and_redeploy(host: Host) -> None:
    engine = host.engine
    start(host, f"{engine}-removed", "--stop-timeout 1")
    host.output(f"{engine} rm -f {engine}-removed")

    start(host, f"{engine}-stopped", "--stop-timeout 1")
    host.output(f"{engine} stop {engine}-stopped")

    web = f"{engine}-web"
    options = "--stop-timeout 1 --restart always"
    start(host, web, options)
    for _ in range(3):  # as many as make a crash loop
        host.output(f"{engine} rm -f {web}")
        start(host, web, options)
    for _ in range(3):
        host.output(f"{engine} restart {web}")
        eventually(lambda: lookup(host, web), TIMEOUT_S, web)


def reboot_in_maintenance(node: Host, edge: Host) -> None:
    def has_failed() -> bool:
        agents = json.loads(node.output("discovery members --json"))["agents"]
        return any(agent["status"] == "failed" for agent in agents)

    node.output(f"discovery maintenance on --host {edge.name}")
    edge.power_off()
    eventually(has_failed, TIMEOUT_S, "the expiry of the edge's lease", poll_s=2)
    time.sleep(QUIET_S)
    edge.boot()
    eventually(lambda: not has_failed(), TIMEOUT_S, "the return of the edge", poll_s=2)
    node.output(f"discovery maintenance off --host {edge.name}")
    eventually(lambda: lookup(edge, "docker-web"), TIMEOUT_S, "the edge's container")


def test_only_a_crash_loop_raises_an_alert(hosts: list[Host], prometheus: Prometheus) -> None:
    node, edge = hosts
    for host in hosts:
        stop_and_redeploy(host)
    print(node.output("discovery events"))
    assert outages(node) == {}

    reboot_in_maintenance(node, edge)
    assert prometheus.firing(EVER) == []

    start(edge, "job", "--restart always", "sleep 11; exit 1")
    eventually(lambda: prometheus.firing() == [LOOP_ALERT], 2 * TIMEOUT_S, "the alert", poll_s=1)
    eventually(lambda: prometheus.query("discovery_service_crashes >= 7"), TIMEOUT_S, "more crashes", poll_s=1)
    assert prometheus.firing(EVER) == [LOOP_ALERT]
    [restarts] = prometheus.query('changes(ALERTS_FOR_STATE{alertname="DiscoveryServiceCrashLoop"}[1h])')
    assert restarts["value"][1] == "0"
    assert restarts["metric"]["severity"] == "critical"
    assert "default/job is in a crash loop" in node.shell("discovery status").stdout
    explanation = json.loads(edge.shell("discovery explain job --json").stdout)
    assert "crash_loop" in [finding["code"] for finding in explanation["findings"]]


def test_restart_policy_of_podman_does_not_hide_a_crash_loop(tmp_path: Path) -> None:
    with debian_hosts(tmp_path, ["n1"], [PODMAN]) as [node]:
        node.install()
        node.import_busybox("podman")
        set_up("discovery init --systemd --containers", [node])

        start(node, "job", "--restart always", "sleep 5; exit 1")

        eventually(lambda: outages(node).get("job", {}).get("crashes"), TIMEOUT_S, "the crash loop", poll_s=2)
