"""The container network during faults and deployments, on a node and an edge with Docker, and an edge with Podman."""

import contextlib
import functools
from collections import Counter

import pytest

from harness.cluster.container_site import LEASE_TTL_S, TIMEOUT_S, Site
from harness.cluster.debian_hosts import DOCKER_28, ENGINES, PODMAN, debian_hosts
from harness.containers.platform import set_up
from harness.containers.projects import PORT, Container, answers, cluster_addresses, project, stand_in
from harness.containers.workloads import GLIBC, MUSL, import_images, start, steady_calls
from harness.waiting import eventually, throughout

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

LAYERS = {"n1": [DOCKER_28], "docker": [ENGINES], "podman": [PODMAN]}
DATA = "/var/lib/discovery"
FIRST_CALLS = 20
FAILING_NFT = """#!/bin/sh
[ "$(id -u)" != 0 ] || exec /root/nft.real "$@"  # Podman needs it to start a container
echo 'Error: out of order' >&2
exit 1
"""


def member(project_name, service):
    """Return the options that put a container into a project as Compose does, also with Podman."""
    labels = (f"project={project_name}", f"service={service}", "container-number=1")
    network = f"--network {project_name}_default --network-alias {service}"
    return " ".join([network, *(f"--label com.docker.compose.{label}" for label in labels)])


def deploy(host, version=""):
    """Start or replace a host's provider, which is `api-HOST` of the project `shop`. Return its identity."""
    service = f"api-{host.name}"
    host.output(f"{host.engine} ps --quiet --filter name={service} | xargs -r {host.engine} rm --force")
    start(host, service + version, member("shop", service))
    return service + version


def client(host):
    return Container(host, "client")


def name_at(host, service):
    """Return the shortest name of a service of `shop` on a host. Podman's resolver hides the caller's project."""
    return service if host.engine == "docker" else f"{service}.shop"


def service_address(host, name):
    """Return the address that a caller on a host would keep if it resolved a name of `shop` only once."""
    own = cluster_addresses(host, name, "shop")

    def look_up():
        [address] = client(host).call(f"{name}.shop", protocol="lookup")
        return address if address.startswith("10.210.") and address not in own else ""

    return eventually(look_up, TIMEOUT_S, f"the service address of {name}")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with debian_hosts(tmp_path_factory.mktemp("faults"), list(LAYERS), LAYERS) as hosts:
        for host in hosts:
            host.install()
            import_images(host)
        hosts[1].output(f"mount --mkdir -t tmpfs -o size=256m,mode=700 tmpfs {DATA}")
        set_up("discovery init --systemd --container-network", hosts[:1], hosts[1:])
        hosts[0].output("discovery project share shop --replicated client")
        for host in hosts:
            host.output(f"{host.engine} network create shop_default")
            start(host, "client", member("shop", "client"))
        yield hosts


@pytest.fixture
def hosts(cluster):
    """A healthy cluster in which each host's client reaches the provider of each host."""
    providers = [deploy(host) for host in cluster]
    Site("docker", cluster).wait_until_healthy()
    for host in cluster:
        for name in providers:
            client(host).wait_for(name_at(host, name), name, port=80)
            client(host).wait_for(service_address(host, name), name, port=80)
    return cluster


@contextlib.contextmanager
def no_failed_call(*pairs):
    """Call providers by name and by both kinds of address. Each pair has the hosts of a caller and of a provider."""
    results = []
    with contextlib.ExitStack() as stack:
        for here, there in pairs:
            name = f"api-{there.name}"
            for target in (name_at(here, name), service_address(here, name), *cluster_addresses(here, name, "shop")):
                calls = steady_calls(here, target, "--network container:client")
                results.append((f"{here.name} calls {target}", name, stack.enter_context(calls)))
        yield
    for what, name, counter in results:
        assert set(counter) == {name}, f"{what}: {counter}"


@contextlib.contextmanager
def fault(host, cause, repair):
    host.output(cause)
    try:
        yield
    finally:
        host.output(repair)


@pytest.mark.parametrize("number", [1, 2], ids=["docker", "podman"])
def test_failing_nft_fails_no_call(hosts, number):
    node, broken = hosts[0], hosts[number]
    broken.write("/root/nft", FAILING_NFT, 0o755)
    replace_nft = "mv /usr/sbin/nft /root/nft.real; mv /root/nft /usr/sbin/nft"

    with (
        no_failed_call((node, broken), (broken, node), (broken, broken)),
        fault(broken, replace_nft, "mv /root/nft.real /usr/sbin/nft"),
    ):
        start(broken, "late", member("shop", f"late-{broken.name}"))
        Site("docker", hosts).wait_for_problem(f"{broken.name} .*out of order")
        broken.output("systemctl restart discovery-overlay")
        throughout(lambda: broken.running, LEASE_TTL_S + 5, "the calls")

    client(node).wait_for(f"late-{broken.name}", "late", port=80)


def test_full_disk_of_the_caller_fails_no_call(hosts):
    node, caller, podman = hosts
    cached = service_address(caller, "api-n1")

    with (
        no_failed_call((caller, podman), (caller, caller), (podman, caller)),
        fault(caller, f"! cat /dev/zero >{DATA}/filler", f"rm {DATA}/filler"),
    ):
        # Another replica has another cluster address, so the caller's host must learn it.
        start(node, "api-n1-second", member("shop", "api-n1").replace("number=1", "number=2"))
        node.output("docker rm --force api-n1")
        client(caller).wait_for(cached, "api-n1-second", port=80)

        successor = deploy(node, "-new")
        client(caller).wait_for(cached, successor, port=80)
        with steady_calls(caller, cached, "--network container:client") as results:
            Site("docker", hosts).wait_for_problem("docker .*cannot save")
            throughout(lambda: caller.running, LEASE_TTL_S, "the calls")

    assert set(results) == {successor}


def repeated_syns(netstat):
    """Return how many SYNs a network namespace has sent again, from the lines of its /proc/net/netstat."""
    names, values = (line.split() for line in netstat if line.startswith("TcpExt:"))
    return int(values[names.index("TCPSynRetrans")])


@pytest.mark.parametrize("number", [1, 2], ids=["docker", "podman"])
def test_first_call_of_a_new_container_needs_one_syn(hosts, number):
    host = hosts[number]
    job = f"sh -c 'identity http {name_at(host, 'api-n1')} 80 1 0; cat /proc/net/netstat'"
    results = Counter()
    repeated = []

    for image in (MUSL, GLIBC) * (FIRST_CALLS // 2):
        result, *netstat = host.output(f"{host.engine} run --rm {member('shop', 'job')} {image} {job}").splitlines()
        results[result] += 1
        repeated.append(repeated_syns(netstat))

    print(f"\n{host.engine}: repeated SYNs of each first call: {repeated}; results: {dict(results)}")
    assert answers(results) == {"api-n1"}
    if host.engine == "docker":
        assert results == {"api-n1": FIRST_CALLS}
        assert sum(repeated) == 0


@pytest.mark.parametrize("number", [1, 2], ids=["docker", "podman"])
def test_redeployed_container_keeps_its_address(hosts, number):
    node, host = hosts[0], hosts[number]
    name = f"api-{host.name}"
    [address] = cluster_addresses(node, name, "shop")

    successor = deploy(host, "-new")

    for caller in (node, host):
        client(caller).wait_for(name_at(caller, name), successor, port=80)
        assert cluster_addresses(caller, name, "shop") == [address]
        client(caller).wait_for(address, successor, port=80)


@contextlib.contextmanager
def disturbed(hosts, unit, signal):
    """Keep a unit frozen on some hosts, or kill all its processes again and again."""
    kill = f"systemctl kill --signal {signal} {unit}"
    cause, repair = {
        "STOP": (kill, f"systemctl kill --signal CONT {unit}"),
        "KILL": (f"systemd-run --unit killer bash -c 'while :; do {kill}; sleep 2.7; done'", "systemctl stop killer"),
    }[signal]
    with contextlib.ExitStack() as stack:
        for host in hosts:
            stack.enter_context(fault(host, cause, repair))
        yield


@pytest.mark.parametrize("signal", ["KILL", "STOP"])
@pytest.mark.parametrize("unit", ["discovery", "discovery-overlay"])
def test_fault_during_churn_reaches_no_stranger_and_opens_no_port(hosts, unit, signal):
    """Two projects take turns with one subnet, so their containers get the same bridge addresses."""
    server, caller, podman = hosts
    network = {"default": {"ipam": {"config": [{"subnet": "172.29.0.0/24"}]}}}
    services = {"db": stand_in(), "app": stand_in()}

    with contextlib.ExitStack() as stack:
        bank, blog = (stack.enter_context(project(name, services, networks=network)) for name in ("bank", "blog"))
        for each in (blog, bank):  # without its roles, a project would get no rules during the fault
            blog.down()
            each.up(server, "db")
            each.up(caller, "app")
            each.container(caller, "app").wait_for("db", f"db.{each.name}@n1")
        [cluster_address] = cluster_addresses(server, "db", "bank")
        [cached] = bank.container(caller, "app").call("db.bank", protocol="lookup")
        targets = (cluster_address, cached)

        def call_targets(container):
            attempts = (f"identity {kind} {target} {PORT} 1 0 &" for target in targets for kind in ("http", "udp"))
            return answers(container.output(f"{' '.join(attempts)} wait").splitlines())

        def replace(host, old, new, service):
            old.compose(host, "down --timeout 0")
            new.up(host, service)

        assert call_targets(bank.container(caller, "app")) == {"db.bank@n1"}
        forbidden = functools.partial(steady_calls, options="--network container:client", port=PORT)
        with contextlib.ExitStack() as outsiders, disturbed([server, caller], unit, signal):
            counters = [outsiders.enter_context(forbidden(host, target)) for host in hosts for target in targets]
            replace(caller, bank, blog, "app")
            assert call_targets(blog.container(caller, "app")) == set()
            replace(server, bank, blog, "db")
            assert call_targets(blog.container(caller, "app")) == set()
            replace(caller, blog, bank, "app")
            assert call_targets(bank.container(caller, "app")) == set()
            replace(server, blog, bank, "db")
            assert call_targets(bank.container(caller, "app")) <= {"db.bank@n1"}

        assert answers(sum(counters, Counter())) == set()
        for target in targets:
            bank.container(caller, "app").wait_for(target, "db.bank@n1")
        assert call_targets(client(podman)) == set()
