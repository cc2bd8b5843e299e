"""Upgrade a secured cluster with an edge and Docker containers from the previous release, as docs/upgrade.md says.

The hosts boot with systemd, and serve DNS on port 53.
"""

import contextlib
import functools
import json
from pathlib import Path

import pytest

from discovery.base import feature_levels
from harness.cluster.container_site import TIMEOUT_S, Site, no_container_lost
from harness.cluster.debian_hosts import ENGINES, PODMAN, Host, code_blocks, debian_hosts, set_up_tracking
from harness.cluster.releases import PREVIOUS
from harness.containers.workloads import GLIBC, MUSL, call, import_images, start, steady_calls
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

LOOKUPS_MIN = 1000
# Docker has the same subnet on every host.
EXPECTED_ADVICE = (
    "the address is withheld there",
    "probably cannot reach",
    "without the container network",
)


def upgrade(host: Host) -> None:
    """Run the manual's commands on a host. Repeat the last one until it says that the cluster is healthy."""
    *commands, status = code_blocks("upgrade.md", "Upgrade with pip")[0].splitlines()
    host.output("\n".join([f"cd {host.checkout()}", *commands]))
    eventually(lambda: host.output(status), TIMEOUT_S, f"a healthy cluster after the upgrade of {host.name}")


def upgrade_and_lose_no_container(site: Site, hosts: list[Host]) -> None:
    """Upgrade all hosts, and check that those of the site keep their containers and go on tracking them."""
    for host in site.hosts:
        host.import_busybox()
    with no_container_lost(site) as lookups:
        hosts[0].output("discovery snapshot save last.snapshot")
        for host in hosts:
            upgrade(host)
    assert lookups["right"] > LOOKUPS_MIN

    status = json.loads(hosts[0].output("discovery status --json"))
    assert status["healthy"]
    for finding in status["findings"]:
        assert any(advice in finding["what"] for advice in EXPECTED_ADVICE), finding
    assert status["level"] == feature_levels.LEVEL
    for host in site.node, site.edge:
        site.start(host, f"later-{host.name}")
        host.output(f"docker kill on-{host.name}")
        site.wait_for(f"on-{host.name}", [])


def set_up_with_containers(hosts: list[Host]) -> None:
    """Set up the previous release so that it tracks containers without their network. The last host is an edge."""
    *nodes, edge = hosts
    for host in hosts:
        host.install(PREVIOUS)
    printed = set_up_tracking(nodes, [edge])
    for host in hosts:
        Site(host.engine, hosts).apply_engine_setting(host, printed[host.name])
        import_images(host)


def start_providers(host: Host) -> None:
    """Start a container on the default network, one on a network of its own, and one with a published port."""
    host.output(f"{host.engine} network create own")
    for kind, options in {
        "plain": "--env PORTS='80 81'",
        "own": "--env PORTS='80 81' --network own",
        "published": "--publish 8080:80 --label discovery.address=published",
    }.items():
        start(host, f"{kind}-{host.name}", options, service=f"{kind}-{host.name}")


def start_routed_provider(host: Host, caller: Host) -> None:
    """Start a container of Docker in a subnet to which the caller's host has a route."""
    host.output("docker network create --subnet 10.77.1.0/24 routed")
    host.output("iptables -I DOCKER-USER -d 10.77.1.0/24 -j ACCEPT")
    start(host, "routed", "--env PORTS='80 81' --network routed", service="routed")
    caller.output(f"ip route add 10.77.1.0/24 via {host.address}")


def wait_for_call(host: Host, service: str) -> None:
    what = f"a call of {service} from {host.name}"
    eventually(lambda: call(host, f"plain-{host.name}", service) == {service: 1}, TIMEOUT_S, what)


def test_no_call_fails_while_a_cluster_upgrades_and_turns_the_overlay_on(tmp_path: Path) -> None:
    layers = {"n1": [ENGINES], "n2": [ENGINES], "n3": [PODMAN], "worker": [ENGINES]}
    with debian_hosts(tmp_path, list(layers), layers) as hosts:
        n1, n2, n3, worker = hosts
        site = Site("docker", [n1, n2, worker])
        set_up_with_containers(hosts)
        for host in hosts:
            start_providers(host)
        start_routed_provider(n2, caller=worker)
        wait_for_call(worker, "routed")
        site.wait_until_healthy()

        # These work without the overlay. No container exposes port 81.
        calls = [
            (n1, "plain-n1", {"port": 81, "image": GLIBC}),
            (n1, "published-worker", {"port": 8080, "image": MUSL}),
            (n2, "own-n2", {"port": 81, "options": "--network own"}),
            (n2, "plain-n2", {"port": 81, "options": "--network host"}),
            (n2, "published-n3", {"port": 8080}),
            (n3, "plain-n3", {"port": 81}),
            (n3, "own-n3", {"port": 81}),
            (worker, "plain-worker", {"protocol": "udp"}),
            (worker, "published-n1", {"port": 8080, "image": GLIBC}),
            (worker, "routed", {"port": 81}),
        ]
        results = {}
        with contextlib.ExitStack() as callers:
            for host, service, settings in calls:
                results[service] = callers.enter_context(steady_calls(host, service, **settings))
            upgrade_and_lose_no_container(site, hosts)
            for host in hosts:
                host.output("discovery overlay add")
                eventually(functools.partial(host.output, "discovery status"), TIMEOUT_S, "a healthy cluster")
            for host in hosts:
                for other in hosts:
                    wait_for_call(host, f"plain-{other.name}")

        print(f"\ncalls: {results}")
        for service, answers in results.items():
            assert set(answers) == {service}, results
