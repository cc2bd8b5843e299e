"""A cluster that is installed as docs/install.md says, on Debian hosts that boot with systemd."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster.debian_hosts import (
    DOCKER_28,
    NETWORK_TOOLS,
    OUTSIDE_ADDRESS,
    OUTSIDE_NAME,
    PODMAN,
    Host,
    debian_hosts,
    set_up_cluster,
)
from harness.containers import workloads
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

TIMEOUT_S = 120
WEB, WEB_ADDRESS = "web.default.svc.cluster.local", "10.1.2.3"


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Host]]:
    """Run the nodes n1, n2 and n3 and the edge worker, with one instance of the service web."""
    with debian_hosts(tmp_path_factory.mktemp("hosts"), ["n1", "n2", "n3", "worker"]) as hosts:
        for host in hosts:
            host.install()
        set_up_cluster(hosts[:3], hosts[3:])
        hosts[1].output(f"discovery register web --id web-0 --address {WEB_ADDRESS} --port http=8080 --ttl none")
        yield hosts


def wait_until_healthy(hosts: list[Host]) -> None:
    eventually(lambda: hosts[0].output("discovery status"), TIMEOUT_S, "a healthy cluster")
    for host in hosts:
        lookup = f"dig @127.0.0.1 -p 8600 +short {WEB} | grep -Fx {WEB_ADDRESS}"
        eventually(lambda: host.output(lookup), TIMEOUT_S, f"{WEB} on {host.name}")  # noqa: B023


def test_installed_unit_is_valid(hosts: list[Host]) -> None:
    for host in hosts:
        assert host.output("systemd-analyze verify discovery.service 2>&1") == ""


def test_reload_keeps_the_main_process(hosts: list[Host]) -> None:
    for host in hosts[0], hosts[3]:
        pid = host.show("MainPID")
        host.output("systemctl reload discovery")
        wait_until_healthy(hosts)
        assert host.show("MainPID") == pid


def test_daemon_returns_after_a_restart(hosts: list[Host]) -> None:
    for host in hosts[1], hosts[3]:
        host.output("systemctl restart discovery")
        wait_until_healthy(hosts)


def test_live_upgrade_keeps_the_main_process(hosts: list[Host]) -> None:
    for host in hosts[0], hosts[3]:
        pid = host.show("MainPID")
        host.output("discovery upgrade --data-dir /var/lib/discovery")
        wait_until_healthy(hosts)
        assert host.show("MainPID") == pid


def test_hosts_return_from_reboots_after_rotations(hosts: list[Host]) -> None:
    old_ca = hosts[0].output("cat /etc/discovery/ca.pem")
    hosts[0].output("discovery certs rotate")
    hosts[0].output("discovery secret rotate")
    for host in hosts:
        host.reboot()
        wait_until_healthy(hosts)
        assert old_ca not in host.output("cat /etc/discovery/ca.pem")
        assert host.resolve(OUTSIDE_NAME) == [OUTSIDE_ADDRESS]


def test_node_returns_after_a_crash(hosts: list[Host]) -> None:
    hosts[2].crash()
    hosts[2].boot()
    wait_until_healthy(hosts)


def test_containers_of_each_engine_answer_with_their_identity(tmp_path: Path) -> None:
    layers = {"n1": [DOCKER_28, NETWORK_TOOLS], "n2": [PODMAN]}
    with debian_hosts(tmp_path, list(layers), layers) as hosts:
        for host in hosts:
            workloads.import_images(host)
            host.output(f"{host.engine} network create project")
            workloads.start(host, "musl", "--network project")
            workloads.start(host, "glibc", "--network project", image=workloads.GLIBC)

            assert workloads.call(host, "musl", "glibc", count=3) == {"glibc": 3}
            assert workloads.call(host, "glibc", "musl", protocol="udp") == {"musl": 1}
            assert workloads.call(host, None, "missing.example.com") == {workloads.NO_ADDRESS: 1}
