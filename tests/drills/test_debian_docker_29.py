"""The README's Compose example on Docker 29, with each of its firewall backends."""

import json

import pytest

from harness.cluster.container_site import TIMEOUT_S
from harness.cluster.debian_hosts import DOCKER_29, code_blocks
from harness.cluster.setup_hosts import join_commands
from harness.containers.platform import packaged_hosts, run_setup
from harness.containers.projects import cluster_addresses
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

README = ("../README.md", "A Compose project on two hosts")


def choose_backend(host, backend):
    if backend == "nftables":
        host.write("/etc/docker/daemon.json", json.dumps({"firewall-backend": backend}))
        # With this backend, Docker requires forwarding instead of enabling it.
        host.write("/etc/systemd/networkd.conf.d/forward.conf", "[Network]\nIPv4Forwarding=yes\n")
        host.reboot()  # to drop the rules of the other backend
    version, driver = host.output("docker info --format '{{.ServerVersion}} {{.FirewallBackend.Driver}}'").split()
    assert version.startswith("29.")
    assert driver == backend


@pytest.mark.parametrize("backend", ["iptables", "nftables"])
def test_example_of_the_readme_works_in_both_directions(tmp_path, backend):
    init, commands = code_blocks(*README)
    share, start_web, run_client = commands.splitlines()
    [file] = code_blocks(*README, "yaml")
    with packaged_hosts(tmp_path, {"n1": DOCKER_29, "worker": DOCKER_29}) as (n1, worker):
        for host in (n1, worker):
            choose_backend(host, backend)
            host.import_busybox()
            host.write("/root/compose.yaml", file)
        _, join_edge = join_commands(run_setup(n1, init))
        run_setup(worker, join_edge)

        n1.output(share)
        n1.output(start_web)
        cluster_addresses(n1, "web", "shop")
        assert worker.output(run_client) == n1.output("docker ps --quiet --latest")

        worker.output(start_web)
        eventually(lambda: n1.output("discovery service promote web.shop --host worker"), TIMEOUT_S, "the move")
        n1.output("docker compose down --timeout 1")
        moved = worker.output("docker ps --quiet --latest")
        eventually(lambda: n1.output(run_client) == moved, TIMEOUT_S, "a call in the other direction")

        for host in (n1, worker):
            eventually(lambda: host.output("discovery status"), TIMEOUT_S, f"a healthy {host.name}")  # noqa: B023
