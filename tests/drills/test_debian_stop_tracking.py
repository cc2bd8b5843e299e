"""The manual's steps to stop tracking, on a node with Docker and an edge with Podman."""

import json

import pytest

from harness.cluster.debian_hosts import DOCKER_28, PODMAN, TIMEOUT_S, code_blocks
from harness.containers.platform import packaged_hosts, run_setup, set_up_container_network
from harness.containers.workloads import call, start
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

CONFIG = "/etc/discovery/discovery.toml"
DOCKER_CONFIG = "/etc/docker/daemon.json"


@pytest.fixture
def hosts(tmp_path):
    with packaged_hosts(tmp_path, {"n1": [DOCKER_28], "worker": [PODMAN]}) as hosts:
        node, edge = hosts
        _, join_edge = set_up_container_network(node)
        run_setup(edge, join_edge)
        for host in hosts:
            host.output("discovery setup-resolver")
            start(host, host.engine, service=host.engine)
        eventually(lambda: "podman" in call(node, "docker", "podman"), TIMEOUT_S, "a call between the hosts")
        yield hosts


def delete_dns_keys(host):
    settings = json.loads(host.output(f"cat {DOCKER_CONFIG}"))
    kept = {key: value for key, value in settings.items() if not key.startswith("dns")}
    host.output(f"cat > {DOCKER_CONFIG}", json.dumps(kept))


def stop_tracking(host):
    undo_network, undo_docker, undo_podman, restart = code_blocks("guides/containers.md", "Stop tracking")
    host.output(undo_network.replace("overlay remove", "overlay remove --yes"))

    if host.engine == "docker":
        delete_dns_keys(host)
        host.output(undo_docker)
    else:
        host.output(undo_podman)

    host.output(f"{host.engine} rm --force {host.engine}")
    start(host, "plain")

    host.output(f"""sed -i -e '/^\\[containers]/,/^$/d' -e 's/, "{host.address}:53"//' {CONFIG}""")
    host.output(restart)


def name_servers(host, container):
    lines = host.output(f"{host.engine} exec {container} cat /etc/resolv.conf").splitlines()
    return {line.split()[1] for line in lines if line.startswith("nameserver ")}


def is_healthy_after_dismissal(node):
    node.output("discovery service dismiss docker")
    node.output("discovery service dismiss podman")
    status = json.loads(node.output("discovery status --json"))
    findings_of_hosts = [finding for finding in status["findings"] if finding["node"]]
    return status["healthy"] and not status["outages"]["services"] and not findings_of_hosts


def test_containers_no_longer_depend_on_the_daemon(hosts):
    node, edge = hosts
    daemons = {node.address, edge.address}
    assert edge.address in name_servers(edge, "podman")

    for host in (edge, node):
        stop_tracking(host)

    for host in hosts:
        start(host, "later")
        assert name_servers(host, "plain").isdisjoint(daemons)
        assert name_servers(host, "later").isdisjoint(daemons)
        assert not host.output(f"ss -Hlnu src {host.address}:53")
    eventually(lambda: is_healthy_after_dismissal(node), TIMEOUT_S, "a healthy cluster")
