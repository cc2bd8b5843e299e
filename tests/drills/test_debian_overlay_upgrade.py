"""Upgrade the packages of a secured cluster with the container network under traffic, one host at a time.

The tests run in order, on one cluster.
"""

import contextlib
import functools
import shutil

import pytest

from discovery.base.feature_levels import LEVEL
from harness.cluster.container_site import TIMEOUT_S
from harness.cluster.debian_hosts import DOCKER_28, ENGINES, PODMAN, code_blocks
from harness.cluster.dns_query import query_dns
from harness.cluster.releases import PREVIOUS
from harness.containers.platform import packaged_hosts, set_up
from harness.containers.projects import CALLS, PORT, REFUSED, Container, Project, cluster_addresses, stand_in
from harness.containers.workloads import GLIBC, MUSL, start, steady_calls
from harness.dev.tree import ROOT
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

LAYERS = {"n1": [DOCKER_28], "n2": [ENGINES], "n3": [PODMAN], "worker": [DOCKER_28]}
PRIVATE_PORT = 8001
API_LABELS = {"discovery.service": "api", "discovery.port": str(PORT), "traefik.enable": "true"}
SHOP = {"api": stand_in(PORT, PRIVATE_PORT, labels=API_LABELS), "db": stand_in(), "client": stand_in()}
CALLS_MIN = 100
ECHO_PORT = 7
# It exits at the first error, and the server accepts only one connection.
TALK = f"i=0; while echo $((i += 1)); do sleep 0.2; done | nc $0 {ECHO_PORT}"


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    """Three nodes and an edge of the previous release. Each has a labeled container, and the first a published one."""
    with packaged_hosts(tmp_path_factory.mktemp("upgrade"), LAYERS, PREVIOUS) as hosts:
        set_up("discovery init --systemd --container-network", hosts[:-1], hosts[-1:])
        for host in hosts:
            start(host, f"on-{host.name}", "--label discovery.port=80", service=f"on-{host.name}")
        start(hosts[0], "published", "--publish 8080:80 --label discovery.address=published", service="published")
        for host in hosts:
            for other in hosts:
                Container(host, f"on-{host.name}").wait_for(f"on-{other.name}", f"on-{other.name}", port=80)
        yield hosts


@pytest.fixture(scope="module")
def shop(hosts):
    """A Compose project on two hosts, in which only `api` has labels."""
    n1, _, _, worker = hosts
    shop = Project("shop", SHOP)
    shop.up(n1, "api", "db")
    shop.up(worker, "client")
    for service in ("api", "db"):
        shop.container(worker, "client").wait_for(service, f"{service}.shop@n1")
    return shop


@contextlib.contextmanager
def no_failed_call(hosts, shop):
    """Call between the hosts during the block, and check that the right container has answered each call."""
    n1, n2, n3, worker = hosts
    in_project = {"port": PORT, "options": f"--network container:{shop.container(worker, 'client').id}"}
    [service_address] = shop.container(worker, "client").call("db.shop", protocol="lookup")
    calls = [
        (n1, "on-n2", "on-n2", {"image": GLIBC}),
        (n1, "on-n1", "on-n1", {}),
        (n2, "on-n3", "on-n3", {}),
        (n2, "on-worker", "on-worker", {"options": "--network host"}),
        (n3, "on-worker", "on-worker", {}),
        (n3, "published", "published", {"port": 8080}),
        (worker, "on-n1", "on-n1", {"image": GLIBC}),
        (worker, "api", "api.shop@n1", {"port": PORT}),
        (worker, "db", "db.shop@n1", in_project),
        (worker, service_address, "db.shop@n1", in_project),
    ]
    results = {}
    with contextlib.ExitStack() as callers:
        for host, name, identity, settings in calls:
            results[host.name, name, identity] = callers.enter_context(steady_calls(host, name, **settings))
        yield
    print(f"\ncalls: {results}")
    for (_, _, identity), counts in results.items():
        assert set(counts) == {identity}, results
        assert counts[identity] >= CALLS_MIN


@contextlib.contextmanager
def open_connection(caller, server):
    """Check that a connection between containers of two hosts still carries data after the block."""
    name = f"echo-{server.name}"
    labels = f"--label discovery.service={name} --label discovery.port={ECHO_PORT}"
    server.output(f"{server.engine} run --detach {labels} {MUSL} nc -l -p {ECHO_PORT} -e cat")
    cluster_addresses(caller, name, "default")
    talker = caller.output(f"{caller.engine} run --detach --restart on-failure {MUSL} sh -c '{TALK}' {name}").strip()

    def echoes():
        return caller.output(f"{caller.engine} logs {talker}").split()

    eventually(echoes, TIMEOUT_S, f"the connection to {name}")
    yield
    count = len(echoes())
    eventually(lambda: len(echoes()) > count, TIMEOUT_S, f"a further echo of {name}")


def container_addresses(hosts):
    services = [("api", "default"), ("db", "shop"), *((f"on-{name}", "default") for name in LAYERS)]
    return {service: cluster_addresses(hosts[0], *service) for service in services}


def dns_answers(hosts):
    """Return the records of each service, with their TTLs, as each host answers them."""
    found = {}
    for host in hosts:
        for service in ["api", "published", *(f"on-{name}" for name in LAYERS)]:
            for kind in ("A", "SRV"):
                with host.network.inside():
                    response = query_dns((host.address, 53), f"{service}.default.svc.cluster.local.", kind)
                assert response.answers, f"no {kind} record of {service} at {host.name}"
                found[host.name, service, kind] = sorted(map(str, [*response.message.rr, *response.message.ar]))
    return found


def wait_until_healthy(host):
    return eventually(functools.partial(host.output, "discovery status"), TIMEOUT_S, f"a healthy {host.name}")


def test_upgrade_fails_no_call_and_keeps_the_answers(hosts, shop):
    n1, n2, n3, worker = hosts
    install, _ = code_blocks("upgrade.md", "Upgrade the package")[0].splitlines()
    for package in (ROOT / "dist").glob("*.deb"):
        shutil.copy(package, n1.mounts["/share"])
    answers_before, addresses_before = dns_answers(hosts), container_addresses(hosts)

    # This caller asks often enough to see a wrong answer that lasts for a moment.
    lookups = steady_calls(worker, "on-n2", protocol="lookup", pause_ms=10)

    with open_connection(worker, n1), open_connection(n3, n2), no_failed_call(hosts, shop), lookups as addresses:
        n1.output("discovery snapshot save last.snapshot")
        for host in hosts:
            host.output(f"cd /share; {install}")
            wait_until_healthy(host)
        eventually(lambda: f"level     {LEVEL}" in wait_until_healthy(n1), TIMEOUT_S, "the new feature level")

        token = n1.output("discovery tokens create traefik --allow read --allow read:system/traefik").strip()
        catalog = "https://localhost:8500/v1/traefik/proxy/v1/catalog/services"
        read_catalog = f"curl -sf --cacert /etc/discovery/ca.pem -H 'X-Consul-Token: {token}' {catalog}"
        eventually(lambda: "api.shop" in n3.output(read_catalog), TIMEOUT_S, "the labels of an older container")

    assert len(addresses) == 1, addresses
    assert dns_answers(hosts) == answers_before
    assert container_addresses(hosts) == addresses_before
    for host in hosts:
        assert PREVIOUS not in wait_until_healthy(host)


def test_project_stays_private_after_the_upgrade(hosts, shop):
    _, n2, _, worker = hosts
    client = shop.container(worker, "client")
    stranger = Container(n2, "on-n2")

    assert client.call("api", PRIVATE_PORT, count=CALLS) == {"api.shop@n1": CALLS}
    assert client.call("on-n3.default", 80, count=CALLS) == {"on-n3": CALLS}
    assert stranger.call("api", count=CALLS) == {"api.shop@n1": CALLS}
    assert stranger.call("api", PRIVATE_PORT) == {REFUSED: 1}
    assert stranger.call("db.shop") == {REFUSED: 1}


def test_successor_inherits_the_address_of_a_container_from_before_the_upgrade(hosts, shop):
    n1, _, _, worker = hosts
    [address] = cluster_addresses(n1, "db", "shop")

    shop.up(n1, "db", version="/2")

    shop.container(worker, "client").wait_for("db", "db.shop@n1/2")
    assert cluster_addresses(n1, "db", "shop") == [address]
