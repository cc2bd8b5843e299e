"""Calls by name between the containers of three hosts, with Docker 28 and Podman, with and without the overlay.

The whole setup is the package, `init`, two `join` commands and the printed settings. Each container answers with its
own name, which is also that of its service. Any other answer is a call that has reached the wrong container.
"""

import contextlib
import json
from collections import Counter

import pytest

from harness.cluster.container_site import LEASE_TTL_S, TIMEOUT_S, Site
from harness.cluster.debian_hosts import DOCKER_28, PODMAN, code_blocks, set_up_tracking
from harness.containers import workloads
from harness.containers.platform import packaged_hosts, set_up
from harness.containers.workloads import ERROR, GLIBC, MUSL, NGINX, NO_ADDRESS, REDIS, call, steady_calls
from harness.waiting import eventually, throughout

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

PAGE = "guides/containers.md"
LAYERS = {"n1": [DOCKER_28], "n2": [DOCKER_28], "n3": [PODMAN]}
DOMAIN = "default.svc.cluster.local"
RESTARTS = 10
EDGE_STATE = "/var/lib/discovery/edge.state2"
QUADLET = f"""\
[Container]
Image={MUSL}
Environment=IDENTITY=orders
Label=discovery.service=orders
StopSignal=SIGKILL

[Install]
WantedBy=multi-user.target
"""
COUNT_VISITS = """#!/bin/sh
printf 'Content-Type: text/plain\\r\\n\\r\\n'
echo "visit $(redis-cli -h "$REDIS_HOST" incr visits), served by $(hostname)"
"""


@pytest.fixture
def hosts(cluster):
    """Give a test a healthy cluster with a container `caller` on each host, and remove all containers afterwards."""
    eventually(lambda: cluster[0].output("discovery status"), TIMEOUT_S, "a healthy cluster")
    for host in cluster:
        workloads.start(host, "caller")
    yield cluster
    cluster[0].network.heal()
    for host in cluster:
        host.shell(f"{host.engine} kill $({host.engine} ps --quiet)")
        host.output(f"{host.engine} rm --force $({host.engine} ps --all --quiet)")


def start(host, name, options="", **more):
    workloads.start(host, name, options, service=name, **more)


def answers(host, name, caller="caller"):
    """Return whether a call arrives. Fail if another container answers."""
    [result] = call(host, caller, name)
    if result != name and not result.startswith(ERROR):
        pytest.fail(f"{result} answered a call to {name} on {host.name}")
    return result == name


def wait_for_calls(hosts, *names, caller="caller"):
    for host in hosts:
        for name in names:
            eventually(lambda: answers(host, name, caller), TIMEOUT_S, f"a call to {name} on {host.name}")  # noqa: B023


def wrong_answers(results, name):
    return {result: count for result, count in results.items() if result != name and not result.startswith(ERROR)}


@contextlib.contextmanager
def only_dns_reaches(node, edge):
    """Cut an edge off from the API of the only node, whose DNS then falls behind."""
    rule = f"OUTPUT --destination {node.address} --protocol tcp --dport 8500 --jump DROP"
    edge.output(f"iptables --insert {rule}")
    try:
        yield
    finally:
        edge.output(f"iptables --delete {rule}")


class Faults:
    """The faults through which no call may reach a wrong container."""

    has_overlay = False

    def callers_of(self, provider, hosts):
        return hosts if self.has_overlay else [provider]

    @contextlib.contextmanager
    def no_wrong_calls(self, hosts, name):
        """Call a name from each host throughout the block. With the overlay, also keep calling its first address."""
        with contextlib.ExitStack() as stack:
            counters = [stack.enter_context(steady_calls(host, name)) for host in hosts]
            for host in hosts if self.has_overlay else ():
                [cached] = call(host, "caller", name, protocol="lookup")
                counters.append(stack.enter_context(steady_calls(host, cached)))
            yield
        results = sum(counters, Counter())
        print(f"\ncalls to {name}: {dict(results)}")
        assert results.total() > 0
        assert wrong_answers(results, name) == {}

    def start_pair(self, provider, hosts):
        """Start `orders` and `billing`, and containers at the same bridge addresses on the other hosts."""
        for host in hosts:
            for name in ("orders", "billing"):
                start(host, name if host is provider else f"{name}-decoy")
        wait_for_calls(self.callers_of(provider, hosts), "orders", "billing")

    @pytest.mark.parametrize("number", [1, 2], ids=["docker", "podman"])
    def test_kills_and_recreations_misdirect_no_call(self, hosts, number):
        provider = hosts[number]
        engine = provider.engine
        self.start_pair(provider, hosts)
        with self.no_wrong_calls(hosts, "orders"):
            for _ in range(2):
                provider.output(f"{engine} kill orders billing; {engine} start billing; {engine} start orders")
                wait_for_calls(self.callers_of(provider, hosts), "orders", "billing")
                provider.output(f"{engine} kill orders billing; {engine} rm --force orders billing")
                start(provider, "orders")
                start(provider, "billing")
                wait_for_calls(self.callers_of(provider, hosts), "orders", "billing")

    @pytest.mark.parametrize("is_cut_off", [False, True], ids=["connected", "cut off"])
    def test_reboot_that_swaps_addresses_misdirects_no_call(self, hosts, is_cut_off):
        n1, provider, n3 = hosts
        self.start_pair(provider, hosts)
        with self.no_wrong_calls([n1, n3], "orders"):
            if is_cut_off:
                provider.network.isolate(provider.number)
            provider.crash()
            provider.boot()
            eventually(lambda: provider.output("docker start caller"), TIMEOUT_S, "Docker")
            provider.output("docker start billing; docker start orders")
            with steady_calls(provider, "orders") as local:
                throughout(lambda: answers(provider, "billing") or provider.running, LEASE_TTL_S, "the calls")
                provider.network.heal()
                wait_for_calls(self.callers_of(provider, hosts), "orders", "billing")
        assert wrong_answers(local, "orders") == {}

    def test_swap_of_addresses_during_a_cut_misdirects_no_call(self, hosts):
        provider = hosts[1]
        self.start_pair(provider, hosts)
        with self.no_wrong_calls(hosts, "orders"):
            provider.network.isolate(provider.number)
            provider.output("docker kill orders billing; docker start billing; docker start orders")
            throughout(lambda: answers(provider, "billing") or provider.running, 2 * LEASE_TTL_S, "the calls")
            selected = provider.output("discovery resolve orders --json || :")
            for record in json.loads(selected)["answers"]:
                assert call(provider, "caller", record["data"]) == {"orders": 1}
            provider.network.heal()
            wait_for_calls(self.callers_of(provider, hosts), "orders", "billing")


class TestWithoutOverlay(Faults):
    """The second and third hosts are edges."""

    @pytest.fixture(scope="class")
    @classmethod
    def cluster(cls, tmp_path_factory):
        with packaged_hosts(tmp_path_factory.mktemp("plain"), LAYERS) as hosts:
            printed = set_up_tracking(hosts[:1], hosts[1:])
            for host in hosts:
                Site(host.engine, hosts).apply_engine_setting(host, printed[host.name])
            yield hosts

    def test_address_of_another_hosts_bridge_is_withheld(self, hosts):
        n1, n2, _ = hosts
        start(n1, "web")
        start(n2, "billing")
        wait_for_calls([n1], "web")
        wait_for_calls([n2], "billing")
        assert call(n1, "caller", "web", protocol="lookup") == call(n2, "caller", "billing", protocol="lookup")
        assert call(n2, "caller", "web", count=20) == {NO_ADDRESS: 20}
        assert n2.output(f"dig +short @{n1.address} web.{DOMAIN}") == ""
        assert "discovery overlay add" in n2.shell("discovery explain web").stdout
        eventually(lambda: "discovery overlay add" in n1.output("discovery status"), TIMEOUT_S, "the advice")

    @pytest.mark.parametrize("ending", ["kill", "stop --timeout 1"])
    def test_exit_at_the_start_of_a_cut_misdirects_no_call(self, hosts, ending):
        provider = hosts[1]
        start(provider, "orders", "--stop-signal SIGWINCH")  # which it ignores, so that it drains before it exits
        start(provider, "billing")
        wait_for_calls([provider], "orders", "billing")
        provider.output("docker kill billing")
        with self.no_wrong_calls([provider], "orders"):
            provider.network.isolate(provider.number)
            provider.output(f"docker {ending} orders; docker start billing")
            wait_for_calls([provider], "billing")

    def test_node_that_is_behind_misdirects_no_call(self, hosts):
        node, provider, _ = hosts
        self.start_pair(provider, hosts)
        provider.output("docker network create behind")
        workloads.start(provider, "glibc-caller", image=GLIBC)
        workloads.start(provider, "project-caller", "--network behind")
        [old_address] = call(provider, "caller", "orders", protocol="lookup")
        with only_dns_reaches(node, provider):
            provider.output("docker kill orders billing; docker start billing; docker start orders")
            assert provider.output(f"dig +short @{node.address} orders.{DOMAIN}").split() == [old_address]
            assert wrong_answers(call(provider, "caller", "orders", count=500), "orders") == {}
            provider.output("docker kill orders")
            for caller in ("caller", "glibc-caller", "project-caller"):
                assert old_address not in call(provider, caller, "orders", protocol="lookup", count=5), caller

    def test_node_hides_no_container_of_a_host_that_is_cut_off(self, hosts):
        node, provider, _ = hosts
        start(provider, "orders")
        wait_for_calls([provider], "orders")
        with only_dns_reaches(node, provider):
            ask_node = f"dig @{node.address} orders.{DOMAIN}"
            eventually(lambda: "status: NXDOMAIN" in provider.output(ask_node), TIMEOUT_S, "the expiry")
            for name in ("orders", "orders.default", f"orders.{DOMAIN}"):
                assert call(provider, "caller", name, count=200) == {"orders": 200}, name

    def test_container_that_started_just_before_a_crash_resolves_during_a_cut(self, hosts):
        provider = hosts[1]
        provider.output(f"cp --preserve {EDGE_STATE} /root/before")
        start(provider, "orders", "--restart always")
        wait_for_calls([provider], "orders")
        provider.network.isolate(provider.number)
        provider.output(f"systemctl stop discovery; mv /root/before {EDGE_STATE}")  # as if it had not been saved yet

        provider.crash()
        provider.boot()

        eventually(lambda: provider.output("docker start caller"), TIMEOUT_S, "Docker")
        wait_for_calls([provider], "orders")

    def test_quadlet_starts_after_the_daemon(self, hosts):
        provider = hosts[2]
        quadlet = "/etc/containers/systemd/orders.container"
        provider.write(quadlet, QUADLET)
        try:
            provider.reboot()
            eventually(lambda: provider.output("systemctl is-active orders"), TIMEOUT_S, "the container")
            show = "systemctl show --value --property"
            daemon_ready = int(provider.output(f"{show} ActiveEnterTimestampMonotonic discovery"))
            container_starting = int(provider.output(f"{show} InactiveExitTimestampMonotonic orders"))
            assert 0 < daemon_ready <= container_starting
            provider.output("podman start caller")
            wait_for_calls([provider], "orders")
        finally:
            provider.output(f"systemctl stop orders; rm {quadlet}; systemctl daemon-reload")

    def test_port_that_is_published_under_its_number_is_called_at_the_host(self, hosts):
        n1, n2, _ = hosts
        start(n2, "billing")
        start(n1, "web", "--publish 80:80 --label discovery.port=80")
        wait_for_calls([n1, n2], "web")
        assert call(n2, "caller", "web", protocol="lookup") == {n1.address: 1}

    def test_port_on_another_hosts_loopback_is_withheld(self, hosts):
        n1, _, n3 = hosts
        start(n1, "admin", "--publish 127.0.0.1:80:80 --label discovery.address=published")
        eventually(lambda: call(n1, None, f"admin.{DOMAIN}") == {"admin": 1}, TIMEOUT_S, "a call on its host")
        eventually(lambda: "127.0.0.1" in n3.output("discovery instances admin"), TIMEOUT_S, "the instance")
        assert call(n3, "caller", "admin") == {NO_ADDRESS: 1}


class TestWithOverlay(Faults):
    """All hosts are nodes, as in the guide."""

    has_overlay = True

    @pytest.fixture(scope="class")
    @classmethod
    def cluster(cls, tmp_path_factory):
        with packaged_hosts(tmp_path_factory.mktemp("overlay"), LAYERS) as hosts:
            set_up(code_blocks(PAGE, "Containers with labels")[0], hosts)
            yield hosts

    def test_all_containers_and_hosts_reach_all_containers(self, hosts):
        for host in hosts:
            host.output(f"{host.engine} network create project")
            start(host, f"plain-{host.name}", image=GLIBC)
            start(host, f"project-{host.name}", "--network project")
        names = [f"{kind}-{host.name}" for host in hosts for kind in ("plain", "project")]
        wait_for_calls(hosts, *names)
        for host in hosts:
            for caller in (f"plain-{host.name}", f"project-{host.name}", None):
                for name in names:
                    target = name if caller else f"{name}.{DOMAIN}"
                    assert call(host, caller, target, count=5) == {name: 5}, (host.name, caller)
                    assert call(host, caller, target, protocol="udp", count=5) == {name: 5}, (host.name, caller)

    def test_caller_with_a_route_keeps_every_port(self, hosts):
        n1, n2, _ = hosts
        unprotected = "--opt com.docker.network.bridge.gateway_mode_ipv4=nat-unprotected"
        n1.output(f"docker network create --subnet 10.77.1.0/24 {unprotected} routed")
        n1.output("discovery service set web --no-service-address")
        start(n1, "web", "--network routed --env PORTS='80 81'")
        wait_for_calls([n2], "web")
        assert "web" not in call(n2, "caller", "web", port=81)
        n2.output(f"ip route add 10.77.1.0/24 via {n1.address}")
        eventually(lambda: call(n2, "caller", "web", port=81) == {"web": 1}, TIMEOUT_S, "the unexposed port")

    def test_application_of_the_guide(self, hosts):
        n1, n2, n3 = hosts
        _, redis, web, front = code_blocks(PAGE, "Containers with labels")
        workloads.import_images(n1, [NGINX])
        for host in (n2, n3):
            build_web(host)
        n2.output(redis)
        n2.output(web)
        n3.output(web.replace("docker", "podman"))
        n1.write("/root/front.conf", code_blocks(PAGE, "Containers with labels", "nginx")[0])
        start_nginx, visit = front.splitlines()
        n1.output(start_nginx)

        def ten_visits():
            return [n1.output(visit).removeprefix("visit ").partition(", served by ") for _ in range(10)]

        eventually(lambda: len({replica for _, _, replica in ten_visits()} - {""}) == 2, TIMEOUT_S, "both replicas")
        numbers = [int(number) for number, _, _ in ten_visits()]
        assert numbers == list(range(numbers[0], numbers[0] + 10))

    @pytest.mark.parametrize("number", [0, 2], ids=["first host", "last host"])
    def test_restarts_of_a_daemon_fail_no_call(self, hosts, number):
        restarting, other = hosts[number], hosts[1]
        start(restarting, "here")
        start(other, "there")
        wait_for_calls(hosts, "here", "there")
        with steady_calls(restarting, "there") as outgoing, steady_calls(other, "here") as incoming:
            for _ in range(RESTARTS):
                restarting.output("systemctl restart discovery")
        print(f"\noutgoing: {dict(outgoing)}; incoming: {dict(incoming)}")
        assert set(outgoing) == {"there"}
        assert set(incoming) == {"here"}


def build_web(host):
    """Build the guide's image my/web, which counts its visits in Redis."""
    engine = host.engine
    workloads.import_images(host, [REDIS])
    script = "install -D /dev/stdin /www/cgi-bin/index.cgi && echo ok > /www/healthz"
    host.output(f"{engine} run --interactive --name build {REDIS} sh -c 'cat | {script}'", COUNT_VISITS)
    changes = "--change 'CMD httpd -f -p 8080 -h /www' --change 'EXPOSE 8080' --change 'ENV PATH=/usr/bin:/bin'"
    host.output(f"{engine} export build | {engine} import {changes} - my/web:latest")
