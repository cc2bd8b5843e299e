"""Names resolve in every container: with musl and glibc, on each engine and kind of network, and during restarts.

The clusters only track their containers, and apply what `init` and `join` print. Every host runs ufw.
"""

import contextlib
import json
import re
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import pytest

from harness.cluster.container_site import TIMEOUT_S, Site
from harness.cluster.debian_hosts import (
    DOCKER_28,
    ENGINES,
    NETWORK_TOOLS,
    OUTSIDE_ADDRESS,
    OUTSIDE_NAME,
    PODMAN,
    Host,
    code_blocks,
    debian_hosts,
    set_up_tracking,
)
from harness.cluster.hosts import NETWORK, run
from harness.containers.workloads import ERROR, GLIBC, MUSL, NO_ADDRESS, call, import_images, start, steady_calls
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

ENGINE_OF = {"n1": DOCKER_28, "n2": PODMAN, "n3": ENGINES}
NETWORKS = {"default": "", "project": "--network project", "host": "--network host"}
CALLERS = {f"{image}-{name}": (image, option) for image in (MUSL, GLIBC) for name, option in NETWORKS.items()}
PORT = 8080
CALLS = 5
RESTARTS = 10
DOCKER_SETTINGS = "/etc/docker/daemon.json"


class Cluster(NamedTuple):
    """The hosts by name, and what `discovery status` said on each before its printed settings were applied."""

    hosts: dict[str, Host]
    first_status: dict[str, str]


def follow_instructions(host: Host, printed: str) -> None:
    Site(host.engine, [host]).apply_engine_setting(host, printed)


def start_callers(host: Host) -> None:
    host.output(f"{host.engine} network create project")
    for name, (image, network) in CALLERS.items():
        host.output(f"{host.engine} run --detach --name {name} {network} {image} sleep inf")


def start_service(host: Host, service: str, hosts: Sequence[Host], port: int = PORT) -> None:
    """Start a container that all hosts reach without an overlay, and wait until they resolve it."""
    start(host, f"{service}-0", f"--network host --env PORTS={port} --label discovery.port={port}", service=service)
    for each in hosts:  # from the host itself, because a stranger at a public address is refused
        dig = f"dig +short @{each.address} {service}.default.svc.cluster.local"
        eventually(lambda: each.output(dig).split() == [host.address], TIMEOUT_S, dig)  # noqa: B023


def wait_until_healthy(host: Host) -> None:
    eventually(lambda: host.output("discovery status"), TIMEOUT_S, "a healthy cluster")


def check_restarts(host: Host, other: Host, service: str) -> None:
    """Restart a host's daemon without a pause, while its containers and one of another host call its service."""
    with contextlib.ExitStack() as stack:
        results = {other.name: stack.enter_context(steady_calls(other, service, port=PORT))}
        for name, (image, network) in CALLERS.items():
            results[name] = stack.enter_context(steady_calls(host, service, network, port=PORT, image=image))
        for _ in range(RESTARTS):
            host.output("systemctl restart discovery")
        wait_until_healthy(host)
    print(f"\ncalls during {RESTARTS} restarts of {host.name}: {results}")
    for caller, answers in results.items():
        assert set(answers) == {f"{service}-0"}, caller


@pytest.fixture(scope="class")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    layers = {name: [engine, NETWORK_TOOLS] for name, engine in ENGINE_OF.items()}
    with debian_hosts(tmp_path_factory.mktemp("names"), list(layers), layers) as hosts:
        for host in hosts:
            host.install()
            import_images(host)
            host.output(f"ufw allow from {NETWORK}.0/24; ufw allow {PORT}:{PORT + 1}/tcp; ufw --force enable")
            host.output(f"ufw route allow proto tcp to any port 80,{PORT}:{PORT + 1}")  # for the calls, not for DNS
        hosts[2].output("systemctl disable --now podman.socket; rm -f /run/podman/podman.sock")  # it has both engines
        printed = set_up_tracking(hosts)
        first_status = {host.name: host.shell("discovery status").stdout for host in hosts}
        for host in hosts:
            follow_instructions(host, printed[host.name])
            start_callers(host)
            start_service(host, f"web-{host.name}", hosts)
        start_service(hosts[0], "door", hosts, PORT + 1)
        hosts[0].output(f"discovery register cart -n shop --id cart-0 --address {hosts[0].address} --ttl none")
        hosts[0].output("discovery register example -n com --id a --address 10.9.9.9 --ttl none")
        yield Cluster({host.name: host for host in hosts}, first_status)


class TestThreeEngines:
    @pytest.fixture(params=ENGINE_OF)
    def host(self, request: pytest.FixtureRequest, cluster: Cluster) -> Host:
        wait_until_healthy(cluster.hosts["n1"])
        return cluster.hosts[request.param]

    def test_status_advises_until_the_printed_settings_are_applied(self, cluster: Cluster, host: Host) -> None:
        assert "ufw allow in on" in cluster.first_status[host.name]
        assert "lacks the name server setting" in cluster.first_status[host.name]
        status = host.output("discovery status")
        assert "ufw" not in status
        assert "lacks the name server setting" not in status

    def test_every_form_of_a_name_reaches_its_container(self, host: Host) -> None:
        for caller in (None, *CALLERS):
            for name in ("web-n1", "web-n1.default", "web-n1.default.svc.cluster.local", "cart.shop"):
                assert call(host, caller, name, port=PORT, count=CALLS) == {"web-n1-0": CALLS}, (caller, name)
            for name in ("missing.shop", "missing.example.com"):
                assert call(host, caller, name) == {NO_ADDRESS: 1}, (caller, name)
        assert call(host, None, OUTSIDE_NAME, protocol="lookup") == {OUTSIDE_ADDRESS: 1}

    def test_container_of_podman_that_joins_a_network_and_leaves_its_first_one_resolves(self, cluster: Cluster) -> None:
        host = cluster.hosts["n2"]
        host.output("podman network create first; podman network create later")
        start(host, "connected", "--network first")
        try:
            host.output("podman network connect later connected; podman network disconnect first connected")
            assert call(host, "connected", "web-n2", port=PORT) == {"web-n2-0": 1}
        finally:
            host.output("podman rm --force --time 0 connected; podman network rm first later")

    def test_unknown_single_label_fails_and_leaves_outside_names_working(self, host: Host) -> None:
        for image in MUSL, GLIBC:
            [result] = call(host, f"{image}-project", f"missing-{image}")
            assert result.startswith(ERROR)
            assert call(host, f"{image}-project", OUTSIDE_NAME, protocol="lookup") == {OUTSIDE_ADDRESS: 1}

    def test_service_has_its_name_but_hides_no_outside_name_below_it(self, host: Host) -> None:
        for caller in CALLERS:  # for the host's own programs, systemd-resolved asks the upstream itself
            assert call(host, caller, "example.com", protocol="lookup") == {"10.9.9.9": 1}, caller
            assert "example.com" not in host.upstream_queries()
            assert call(host, caller, OUTSIDE_NAME, protocol="lookup", count=CALLS) == {OUTSIDE_ADDRESS: CALLS}, caller

    def test_own_name_of_a_project_wins_over_a_service(self, host: Host) -> None:
        start(host, "door", f"--network project --env PORTS={PORT + 1}")
        for image in MUSL, GLIBC:
            assert call(host, f"{image}-project", "door", port=PORT + 1, count=CALLS) == {"door": CALLS}
            assert call(host, f"{image}-project", "door.default", port=PORT + 1) == {"door-0": 1}
            assert call(host, f"{image}-default", "door", port=PORT + 1) == {"door-0": 1}

    def test_service_never_stands_in_for_a_container_of_a_project(self, host: Host) -> None:
        engine, name = host.engine, "web-n1"
        own = f"--network back --network-alias {name} --env PORTS={PORT}"

        def check_no_answer() -> None:
            for image in MUSL, GLIBC:
                [result] = call(host, f"{image}-both", name, protocol="lookup")
                assert result.startswith(ERROR), image
                for longer in f"{name}.default", f"{name}.default.svc.cluster.local":
                    assert call(host, f"{image}-both", longer, port=PORT) == {"web-n1-0": 1}, (image, longer)

        # A network of its own ends the name with this test.
        host.output(f"{engine} network create back")
        for image in MUSL, GLIBC:
            start(host, f"{image}-both", "--network project --network back", image=image)
        try:
            start(host, "own", own)
            note = f"On {host.name}, a container"
            eventually(lambda: note in host.shell(f"discovery explain {name}").stdout, TIMEOUT_S, "the explanation")
            with steady_calls(host, name, "--network back", port=PORT, image=GLIBC) as results:
                host.output(f"{engine} kill own")
                check_no_answer()
                for caller in None, f"{MUSL}-default", f"{GLIBC}-default":
                    assert call(host, caller, name, port=PORT, count=CALLS) == {"web-n1-0": CALLS}, caller
                host.output("systemctl restart discovery")
                wait_until_healthy(host)
                host.output(f"{engine} start own; {engine} kill own; {engine} rm --force own")
                check_no_answer()
                start(host, "own", own)
            assert {result for result in results if not result.startswith(ERROR)} == {"own"}
        finally:
            host.output("systemctl start discovery")
            host.shell(f"{engine} kill {MUSL}-both {GLIBC}-both own")
            host.output(f"{engine} rm --force {MUSL}-both {GLIBC}-both own; {engine} network rm back")
        eventually(lambda: call(host, f"{MUSL}-project", name, port=PORT) == {"web-n1-0": 1}, TIMEOUT_S, "the service")

    def test_caller_that_is_also_on_the_default_network_never_gets_the_service(self, cluster: Cluster) -> None:
        [host] = [each for each in cluster.hosts.values() if each.engine == "podman"]
        host.output("podman network create side")
        start(host, "dual", "--network podman --network side")
        start(host, "side-own", f"--network side --network-alias web-n2 --env PORTS={PORT}")
        try:
            eventually(lambda: "name or alias" in host.shell("discovery explain web-n2").stdout, TIMEOUT_S, "the name")
            assert "web-n2-0" not in call(host, "dual", "web-n2", port=PORT, count=100)
            host.output("podman kill side-own")
            assert "web-n2-0" not in call(host, "dual", "web-n2", port=PORT, count=3)
        finally:
            host.output("podman rm --force --time 0 dual side-own; podman network rm side")
        eventually(lambda: call(host, f"{MUSL}-default", "web-n2", port=PORT) == {"web-n2-0": 1}, TIMEOUT_S, "web-n2")

    def test_stopped_replica_fails_over_to_the_rest_of_its_service(self, host: Host) -> None:
        start(host, "replica", f"--network project --network-alias web-n2 --env PORTS={PORT}", service="web-n2")
        caller = f"{GLIBC}-project"
        assert call(host, caller, "web-n2", port=PORT) == {"replica": 1}
        host.output(f"{host.engine} stop --time 0 replica")
        eventually(lambda: call(host, caller, "web-n2", port=PORT) == {"web-n2-0": 1}, TIMEOUT_S, "the other replica")

    def test_compose_project_reaches_its_own_service_and_those_of_the_cluster(self, cluster: Cluster) -> None:
        host = cluster.hosts["n1"]
        services = {"door": {"image": GLIBC, "environment": ["IDENTITY=own"]}, "app": {"image": MUSL}}
        host.write("/root/site/compose.yaml", json.dumps({"services": services}))
        host.output("cd site; docker compose up --detach")
        assert call(host, "site-app-1", "door") == {"own": 1}
        assert call(host, "site-app-1", "web-n2", port=PORT) == {"web-n2-0": 1}
        host.output("cd site; docker compose stop --timeout 0 door")
        assert call(host, "site-app-1", "door", port=PORT + 1) == {NO_ADDRESS: 1}

    def test_addresses_swapped_during_a_short_stop_are_never_served(self, cluster: Cluster) -> None:
        host = cluster.hosts["n1"]
        for name in "left", "right":
            start(host, name, service=name)
        eventually(lambda: call(host, "left", "right") == {"right": 1}, TIMEOUT_S, "the registrations")
        old_address = call(host, "left", "left", protocol="lookup")
        with steady_calls(host, "left", image=GLIBC) as results:
            host.output("systemctl stop discovery; docker kill left right; docker start right; docker start left")
            # A slow engine keeps the tracker from being first by chance.
            host.output("systemctl kill --kill-whom=main --signal=STOP docker; systemctl start --no-block discovery")
            eventually(lambda: host.output("discovery members"), TIMEOUT_S, "the API")
            host.output("systemctl kill --kill-whom=main --signal=CONT docker")
            eventually(lambda: call(host, "left", "right", protocol="lookup") == old_address, TIMEOUT_S, "the swap")
        host.output("docker stop --time 0 left right")
        assert "right" not in results

    def test_restarts_of_the_daemon_fail_no_call(self, cluster: Cluster, host: Host) -> None:
        other = next(each for each in cluster.hosts.values() if each is not host)
        check_restarts(host, other, f"web-{host.name}")

    def test_engine_with_a_second_name_server_is_not_restarted(self, cluster: Cluster) -> None:
        first = cluster.hosts["n1"]
        wait_until_healthy(first)
        applied = first.output(f"cat {DOCKER_SETTINGS}")
        previous = {
            "dns": [first.address, cluster.hosts["n2"].address],
            "dns-search": json.loads(applied)["dns-search"],
        }
        pid = first.show("MainPID", "docker")
        first.write(DOCKER_SETTINGS, json.dumps(previous))
        try:
            for command in "setup-engine --yes", "status":
                assert "`discovery setup-engine --replace`" in first.output(f"discovery {command}")
        finally:
            first.write(DOCKER_SETTINGS, applied)
        assert first.show("MainPID", "docker") == pid

    def test_repeated_init_keeps_the_dns_port_open_while_it_restarts_the_daemon(self, cluster: Cluster) -> None:
        host = cluster.hosts["n1"]
        wait_until_healthy(host)
        as_of_0_9_0 = "sed -i /FileDescriptorStoreMax/d /etc/systemd/system/discovery.service.d/containers.conf"
        host.output(f"{as_of_0_9_0}; systemctl daemon-reload")
        show_pid = "systemctl show --value --property=MainPID discovery"
        show_socket = f"ss -Hlnte src {host.address}:53 | grep -o 'ino:[0-9]*'"
        pid = host.output(show_pid)
        socket = host.output(show_socket)

        host.output("discovery init --systemd --containers")

        assert host.output(show_pid) != pid
        assert host.output(show_socket) == socket

    def test_restart_with_an_invalid_configuration_closes_the_port(self, cluster: Cluster) -> None:
        host = cluster.hosts["n3"]
        host.output("echo 'bogus = = 1' >>/etc/discovery/discovery.toml")
        try:
            assert host.shell("systemctl restart discovery").returncode != 0
            assert host.output(f"ss -Hlntu src {host.address}:53") == ""
        finally:
            host.output("sed -i /^bogus/d /etc/discovery/discovery.toml; systemctl restart discovery")

    @pytest.mark.parametrize("name", ["n1", "n2"])
    def test_first_lookup_after_a_boot_succeeds(self, cluster: Cluster, name: str) -> None:
        host = cluster.hosts[name]
        wait_until_healthy(host)
        engine = host.engine
        unit = "docker.service" if engine == "docker" else "podman-restart.service"
        host.output(f"systemctl enable {unit}; {engine} kill {' '.join(CALLERS)}")
        script = "identity lookup cart.shop 0 1 0; exec start"
        host.output(f"{engine} run --detach --name early --restart always {MUSL} sh -c '{script}'")
        eventually(lambda: host.output(f"{engine} logs early"), TIMEOUT_S, "the lookup before the boot")

        host.reboot()

        eventually(lambda: host.output(f"{engine} logs early").count("\n") == 2, TIMEOUT_S, "the lookup after the boot")
        assert set(host.output(f"{engine} logs early").splitlines()) == {cluster.hosts["n1"].address}
        assert unit in host.show("Before").split()


def test_lone_node_and_edge_on_public_addresses(tmp_path: Path) -> None:
    layers = {"n1": [PODMAN], "worker": [DOCKER_28]}
    with debian_hosts(tmp_path, list(layers), layers) as hosts:
        node, edge = hosts
        for host in hosts:
            host.address = f"198.51.100.{host.number + 1}"
            host.write("/etc/systemd/network/eth0.network.d/public.conf", f"[Network]\nAddress={host.address}/24\n")
            host.output("networkctl reload")
            host.install()
            import_images(host)
        with node.network.inside():
            run("ip", "address", "add", "198.51.100.254/24", "dev", "br0")
        two_workers = "[Service]\nEnvironment=DISCOVERY_DNS_WORKERS=2\n"  # only one of them gets the waiting queries
        node.write("/etc/systemd/system/discovery.service.d/workers.conf", two_workers)
        printed = set_up_tracking([node], [edge], f"--address {node.address}")
        for host in hosts:
            follow_instructions(host, printed[host.name])
        for host in hosts:
            start_callers(host)
            start_service(host, f"web-{host.name}", hosts)

        def check_names(host: Host) -> None:
            for caller in CALLERS:
                assert call(host, caller, "web-n1.default", port=PORT) == {"web-n1-0": 1}, caller
                assert call(host, caller, OUTSIDE_NAME, protocol="lookup") == {OUTSIDE_ADDRESS: 1}, caller

        check_names(node)
        check_names(edge)
        start(edge, "db", "--network project")
        node.output("discovery register db --id db-0 --address 10.9.9.9 --ttl none")
        note = "On worker, a container"
        eventually(lambda: note in node.shell("discovery explain db").stdout, TIMEOUT_S, "the edge's project name")
        with node.network.inside():
            stranger = subprocess.check_output(["dig", f"@{node.address}", OUTSIDE_NAME], text=True)
        assert "status: REFUSED" in stranger

        check_restarts(node, edge, "web-n1")
        check_restarts(edge, node, "web-worker")


def test_routed_subnets_of_docker_28_as_the_manual_says(tmp_path: Path) -> None:
    [create] = code_blocks("deploy/hosts.md", "Routed container subnets")
    with debian_hosts(tmp_path, ["n1", "n2"], [DOCKER_28]) as (server, client):
        import_images(server)
        import_images(client)
        client.output(f"ip route add 10.77.0.0/16 via {server.address}")
        server.output(f"{create}\ndocker network create --subnet 10.77.9.0/24 plain")
        start(server, "open", "--network routed --ip 10.77.1.2")
        start(server, "plain", "--network plain --ip 10.77.9.2 --publish 8080:80 --env PORTS='80 81' --restart always")
        assert call(client, None, "10.77.1.2") == {"open": 1}
        assert call(client, None, "10.77.9.2") == {"error: timed out": 1}

        server.output("iptables -I DOCKER-USER -d 10.77.9.0/24 -j ACCEPT")
        assert call(client, None, "10.77.9.2") == {"error: timed out": 1}
        server.output("iptables -D DOCKER-USER 1")

        server.write(DOCKER_SETTINGS, '{"allow-direct-routing": true}')
        server.restart("docker")
        eventually(lambda: call(client, None, "10.77.9.2") == {"plain": 1}, TIMEOUT_S, "the published port")
        assert call(client, None, "10.77.9.2", port=81) == {"error: timed out": 1}

        server.output("iptables -I DOCKER-USER -d 10.77.9.0/24 -j ACCEPT")
        assert call(client, None, "10.77.9.2", port=81) == {"plain": 1}


def wait_for_advice(host: Host, expected: dict[str, str]) -> None:
    """Wait until `status` names exactly these containers, by the first word of what it says about them."""

    def check() -> bool:
        found = dict(re.findall(r"(?m)^advice .* has containers that (\w+) .*: (.+)$", host.output("discovery status")))
        if found != expected:
            raise OSError(found)
        return True

    eventually(check, TIMEOUT_S / 2, f"the advice {expected}")


@pytest.mark.parametrize("engine", [DOCKER_28, PODMAN], ids=["docker", "podman"])
def test_status_names_the_containers_that_do_not_use_the_name_server(tmp_path: Path, engine) -> None:
    with debian_hosts(tmp_path, ["n1"], [engine]) as (host,):
        host.install()
        import_images(host)
        host.output(f"{host.engine} network create project")
        for name, network in NETWORKS.items():
            start(host, name, network, service="early")
        host.output("discovery init --systemd")
        eventually(lambda: "does not register them" in host.output("discovery status"), TIMEOUT_S, "the advice")

        printed = host.output("discovery init --systemd --containers")
        wait_for_advice(host, {"do": "default, host, project"})
        assert all(result.startswith(ERROR) for result in call(host, "project", "early", protocol="lookup"))

        host.output(f"{host.engine} kill {' '.join(NETWORKS)}")
        follow_instructions(host, printed)
        for name, network in NETWORKS.items():
            start(host, f"new-{name}", network)
        start(host, "own", f"--network project --dns {NETWORK}.253")
        if host.engine == "podman":  # its option only adds to the setting
            setting = "/etc/containers/containers.conf.d/discovery.conf"
            host.output(f"sed -i.new s/dns.discovery/default.svc.cluster.local/ {setting}")
            start(host, "old", "--network project")
            host.output(f"mv {setting}.new {setting}")
        else:
            start(host, "old", "--network project --dns-search default.svc.cluster.local")
        assert "dns.discovery" not in host.output(f"{host.engine} exec old cat /etc/resolv.conf")
        expected = {"do": "own", "lack": "old"}
        wait_for_advice(host, expected)

        if host.engine == "podman":
            host.output("podman network create later; podman network connect later new-project")
            wait_for_advice(host, expected | {"joined": "new-project"})
            host.output("systemctl restart discovery")
            wait_for_advice(host, expected | {"joined": "new-project"})
            host.output("podman restart --time 0 new-project; systemctl restart discovery")
            wait_for_advice(host, expected)
