"""Tracking alone with Docker 26 and Podman 5, and the setup of container hosts, on Debian hosts that boot."""

import json
import re
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster.container_site import LEASE_TTL_S, TIMEOUT_S, Site, lookup, no_container_lost
from harness.cluster.debian_hosts import (
    BUSYBOX,
    ENGINES,
    OUTSIDE_ADDRESS,
    OUTSIDE_NAME,
    PODMAN,
    code_blocks,
    debian_hosts,
    set_up_cluster,
    set_up_tracking,
)
from harness.cluster.releases import PREVIOUS
from harness.cluster.setup_hosts import join_commands
from harness.waiting import eventually, throughout

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

REMOVAL_S_MAX = 1.0
RESTARTS = 10
STATUS_CHARS_MAX = 4000
OTHER_WORKER = re.compile(r"dns\.worker --index [1-9]")  # their number depends on the machine's cores
LAYERS = {"docker": ENGINES, "podman": PODMAN}
ENGINE_UNITS = {"docker": "docker.socket docker.service", "podman": "podman.socket podman.service"}


@pytest.fixture(scope="module", params=LAYERS)
def shared_site(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    names, engine = ["n1", "n2", "n3", "worker"], request.param
    with debian_hosts(tmp_path_factory.mktemp(engine), names, [LAYERS[engine]]) as hosts:
        site = Site(engine, hosts)
        for host in hosts:
            host.install()
            host.import_busybox(engine)
        printed = set_up_tracking(hosts[:3], hosts[3:])
        for host in hosts:
            assert "equals root access" in printed[host.name]
            site.apply_engine_setting(host, printed[host.name])
        yield site


@pytest.fixture
def site(shared_site: Site) -> Iterator[Site]:
    """Give a test three nodes and an edge that are healthy and have no containers."""
    shared_site.wait_until_healthy()
    yield shared_site
    shared_site.remove_containers()


def test_container_on_the_edge_resolves_a_container_on_a_node(site: Site) -> None:
    site.start(site.node, "web", "--publish 8080:8080")

    def resolve(name: str) -> str:
        """Return the address that the container's C library finds, which `ping` prints first."""
        output = site.edge.shell(f"{site.engine} run --rm {BUSYBOX} busybox ping -c 1 -W 1 {name}").stdout
        return output.partition("(")[2].partition(")")[0]

    assert resolve("web.default.svc.cluster.local") == site.node.address, "the edge's own bridge has its address too"
    assert resolve("web") == site.node.address
    assert resolve(OUTSIDE_NAME) == OUTSIDE_ADDRESS


def test_killed_container_leaves_every_host_within_a_second(site: Site) -> None:
    for host in site.hosts:
        site.start(host, service := f"killed-{host.name}")
        started = time.monotonic()
        host.output(f"{site.engine} kill {service}")
        site.wait_for(service, [])
        elapsed_s = time.monotonic() - started
        print(f"\n{site.engine} kill on {host.name}: gone from all hosts after {elapsed_s:.3f} s")
        assert elapsed_s < REMOVAL_S_MAX


@pytest.mark.parametrize("role", ["node", "edge"])
def test_restarts_of_the_daemon_lose_no_container(site: Site, role: str) -> None:
    host = getattr(site, role)
    with no_container_lost(site, restarting=host):
        for _ in range(RESTARTS):
            host.output("systemctl restart discovery")
            site.wait_for_heartbeat(f"on-{host.name}")


def test_restart_of_the_tracker_loses_no_container(site: Site) -> None:
    with no_container_lost(site):
        for host in site.node, site.edge:
            host.output(f"kill -KILL $(pgrep --parent {host.show('MainPID')} --full discovery.containers)")
            site.wait_for_heartbeat(f"on-{host.name}")


def test_live_upgrade_loses_no_container(site: Site) -> None:
    with no_container_lost(site):
        for host in site.node, site.edge:
            pid = host.show("MainPID")
            host.output("discovery upgrade --data-dir /var/lib/discovery")
            site.wait_for_heartbeat(f"on-{host.name}")
            assert host.show("MainPID") == pid


def test_rotations_lose_no_container(site: Site) -> None:
    with no_container_lost(site):
        site.node.output("discovery certs rotate")
        site.node.output("discovery secret rotate")
        site.edge.write("/root/operator.token", site.node.output("cat /etc/discovery/operator.token"), 0o600)
        site.edge.output(f"discovery tokens rotate joined-edge-{site.edge.name} --token-file operator.token")
        for host in site.node, site.edge:
            site.start(host, f"later-{host.name}")


def test_stopped_engine_is_a_problem_and_loses_no_container(site: Site) -> None:
    units, hosts = ENGINE_UNITS[site.engine], (site.node, site.edge)
    if site.engine == "docker":  # by default, Docker stops its containers when it exits
        for host in hosts:
            settings = json.loads(host.output("cat /etc/docker/daemon.json")) | {"live-restore": True}
            host.write("/etc/docker/daemon.json", json.dumps(settings))
            host.restart("docker")

    with no_container_lost(site):
        for host in hosts:
            host.output(f"systemctl stop {units}")
            site.wait_for_problem(rf".*{host.name} cannot reach .*{site.engine}\.sock")
        throughout(lambda: site.hosts[0].shell("discovery status").returncode == 1, LEASE_TTL_S, "the problem")
        for host in hosts:
            host.restart(units)
        site.wait_until_healthy()
        for host in hosts:
            host.restart(units)
            site.start(host, f"later-{host.name}")


@pytest.mark.parametrize("role", ["node", "edge"])
@pytest.mark.parametrize("how", ["power_off", "crash"])
def test_only_restarted_containers_return_after_a_boot(site: Site, role: str, how: str) -> None:
    host = getattr(site, role)
    if site.engine == "podman":
        host.output("systemctl enable --now podman-restart")
    site.start(host, "restarted", "--restart always")
    site.start(host, "once")

    getattr(host, how)()
    host.boot()
    site.wait_until_healthy()
    addresses = site.wait_for_container("restarted")
    site.wait_for_heartbeat("restarted")
    for each in site.hosts:
        assert lookup(each, "restarted") == addresses
        assert lookup(each, "once") == []


def test_printed_join_commands_have_the_options_of_the_cluster(site: Site) -> None:
    [node] = join_commands(site.node.output("discovery tokens join"))
    [edge] = join_commands(site.node.output("discovery tokens join --edge --containers"))
    assert "--systemd" in node.split()
    assert {"--edge", "--systemd", "--containers"} <= set(edge.split())


def test_systemctl_status_leaves_out_default_settings(site: Site) -> None:
    """The settings stay on the command lines, where the children and the commands of older releases read them."""
    for host in site.node, site.edge:
        status = host.output("systemctl status --full --lines 0 discovery")
        assert "discovery.containers" in status
        assert "192.168.0.0/16" not in status
        assert len("".join(line for line in status.splitlines() if not OTHER_WORKER.search(line))) < STATUS_CHARS_MAX


@pytest.mark.parametrize("engine", LAYERS)
def test_repeated_command_adds_containers_to_upgraded_hosts(tmp_path: Path, engine: str) -> None:
    with debian_hosts(tmp_path, ["n1", "worker"], [LAYERS[engine]]) as hosts:
        site = Site(engine, hosts)
        for host in hosts:
            host.install(PREVIOUS)
            host.import_busybox(engine)
        set_up_cluster([site.node], [site.edge])
        for host in hosts:
            host.output(f"cd {host.checkout()}\n{code_blocks('upgrade.md', 'Upgrade with pip')[0]}")

        site.apply_engine_setting(site.node, site.node.output("discovery init --systemd --containers"))
        [join] = join_commands(site.node.output("discovery tokens join --edge --containers"))
        site.apply_engine_setting(site.edge, site.edge.output(join))
        site.start(site.node, "web")
        site.start(site.edge, "api", "--publish 8080:8080 --hostname api-on-worker")
        site.edge.output(f"{engine} exec --detach api httpd -f -p 8080 -h /etc")
        call = f"{engine} run --rm {BUSYBOX} busybox wget -qO- http://api:8080/hostname"
        assert eventually(lambda: site.node.output(call), TIMEOUT_S, "a call to api").strip() == "api-on-worker"
        site.wait_until_healthy()


@pytest.mark.parametrize("engine", LAYERS)
def test_tracker_unit_runs_on_a_host_without_a_daemon(tmp_path: Path, engine: str) -> None:
    variables, for_podman = code_blocks("deploy/systemd.md", "The tracker alone")
    with debian_hosts(tmp_path, ["n1", "tracker"], [LAYERS[engine]]) as (node, host):
        site = Site(engine, [node])
        node.install()
        node.output("discovery init --systemd --dns-port 53")
        token = node.output("discovery tokens create tracker --allow register:default")
        host.install()
        host.import_busybox(engine)
        host.output(f"cd {host.checkout()}\n{code_blocks('deploy/systemd.md', 'Set up a node by hand')[0]}")
        host.write("/etc/discovery/agent.env", variables)
        host.write("/etc/discovery/ca.pem", node.output("cat /etc/discovery/ca.pem"))
        host.output("install -m 0640 -g discovery /dev/stdin /etc/discovery/agent.token", token)
        if engine == "podman":
            host.output(for_podman)
        host.output("systemctl enable --now discovery-agent")
        site.start(host, "before")

        host.reboot()
        site.start(host, "after")
        site.wait_for("before", [])


def test_init_names_a_program_that_the_unit_cannot_read(tmp_path: Path) -> None:
    with debian_hosts(tmp_path, ["n1"]) as (host,):
        host.output(f"umask 027; cd {host.checkout()}\n{code_blocks('install.md', 'Install with pip')[0]}")
        refused = host.shell("discovery init --systemd")
        assert refused.returncode != 0
        assert "/opt/discovery, which has the mode 0750" in refused.stderr

        host.output(re.findall(r"`(chmod .*?)`", refused.stderr)[0])
        assert "n1 is ready" in host.output("discovery init --systemd")


def test_uninstalling_takes_the_socket_of_podman_from_the_group(tmp_path: Path) -> None:
    with debian_hosts(tmp_path, ["n1"], [PODMAN]) as (host,):
        host.install()
        host.output("discovery init --systemd --container-network")
        assert host.output("stat --format %G /run/podman/podman.sock").strip() == "discovery-podman"

        for script in code_blocks("install.md", "Uninstall")[1:]:
            host.shell(script)

        assert host.output("stat --format %G /run/podman /run/podman/podman.sock").split() == ["root", "root"]
        assert host.output("find /etc/systemd -name '*discovery*'") == ""


def test_stopped_docker_stays_stopped(tmp_path):
    with debian_hosts(tmp_path, ["n1"], [ENGINES]) as (host,):
        host.install()
        host.import_busybox()
        host.output("discovery init --systemd --container-network")
        host.output(f"docker run --detach --restart always --label discovery.service=web {BUSYBOX} httpd -f")
        eventually(lambda: lookup(host, "web"), TIMEOUT_S, "the registration")

        host.output("systemctl stop docker")
        throughout(lambda: host.shell("systemctl is-active docker").stdout == "inactive\n", 10, "the stop")
        host.output("systemctl restart discovery discovery-overlay")
        assert "docker.service is stopped" in host.shell("discovery overlay add").stderr

        eventually(lambda: "docker.service is stopped" in host.shell("discovery status").stdout, TIMEOUT_S, "a problem")
        assert host.shell("systemctl is-active docker.socket docker").stdout.split() == ["active", "inactive"]

        host.output("systemctl start docker")
        eventually(lambda: lookup(host, "web"), TIMEOUT_S, "the registration")
