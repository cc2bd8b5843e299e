"""Upgrade a secured cluster with an edge and Docker containers from each release, as docs/upgrade.md says.

Each release is first set up as its own manual says. The hosts boot with systemd, and serve DNS on port 53.
"""

from __future__ import annotations

import contextlib
import functools
import json
from pathlib import Path

import pytest

from discovery import feature_levels
from harness.cluster.container_site import TIMEOUT_S, Site, no_container_lost
from harness.cluster.debian_hosts import ENGINES, PODMAN, Host, code_blocks, debian_hosts
from harness.cluster.releases import EARLIER_RELEASES
from harness.cluster.setup_hosts import join_commands
from harness.containers.workloads import GLIBC, MUSL, call, import_images, start, steady_calls
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

LOOKUPS_MIN = 1000
# Docker runs with its defaults: it lacks the setting for name servers, and has the same subnet on every host.
EXPECTED_ADVICE = ("do not use its name server", "lacks the name server setting", "the address is withheld there")
DROP_IN = "/etc/systemd/system/discovery.service.d/override.conf"
# The tracker of these releases does not trust its own node without the variable.
TRACKER_DROP_IN = """
[Service]
SupplementaryGroups=docker
ProtectProc=default
Environment=DISCOVERY_CA_FILE=/etc/discovery/ca.pem
"""
ENGINE_SETTING = '\n[containers]\nengines = ["unix:///var/run/docker.sock"]\n'

# These are from docs/deploy/systemd.md, docs/security.md and docs/edge.md of 0.1.0.
INSTALL_UNITS = """
install -m 0644 deploy/systemd/discovery.sysusers /usr/lib/sysusers.d/discovery.conf
install -m 0644 deploy/systemd/discovery.tmpfiles /usr/lib/tmpfiles.d/discovery.conf
install -m 0644 deploy/systemd/*.service /etc/systemd/system/
systemd-sysusers && systemd-tmpfiles --create discovery.conf
"""
NODE_CONFIG = """
id = "{name}"
data_dir = "/var/lib/discovery"
peers = {{ {peers} }}
raft.listen = "{address}:8300"
dns.listen = ["{address}:53"]
[tls]
cert = "/etc/discovery/{name}.pem"
key = "/etc/discovery/{name}-key.pem"
ca = "/etc/discovery/ca.pem"
[http]
listen = ["{address}:8500", "127.0.0.1:8500"]
cert = "/etc/discovery/{name}.pem"
key = "/etc/discovery/{name}-key.pem"
anonymous = "none"
"""
EDGE_CONFIG = """
id = "{name}"
data_dir = "/var/lib/discovery"
dns.listen = ["{address}:53"]
[edge]
follow = {servers}
token_file = "/etc/discovery/edge.token"
"""
EDGE_COMMAND = """
[Service]
ExecStart=
ExecStart=/opt/discovery/bin/discovery edge --config /etc/discovery/discovery.toml --ca-file /etc/discovery/ca.pem
"""
TRACKER_VARIABLES = """
DISCOVERY_SERVER={servers}
DISCOVERY_CA_FILE=/etc/discovery/ca.pem
DISCOVERY_TOKEN_FILE=/etc/discovery/agent.token
"""


def give_token(site: Site, file: str, arguments: str) -> None:
    """Create a token, and put it in a file that the units of the edge's host can read."""
    token = site.node.output(f"discovery tokens create {arguments}")
    site.edge.output(f"install -m 0640 -g discovery /dev/stdin /etc/discovery/{file}", token)


def track_containers(host: Host) -> None:
    """Make the daemon run the container tracker."""
    host.write(DROP_IN, TRACKER_DROP_IN)
    host.output("cat >>/etc/discovery/discovery.toml", ENGINE_SETTING)
    host.output("systemctl daemon-reload; systemctl restart discovery")


def set_up_by_hand(site: Site) -> None:
    """Set up 0.1.0, which has neither `init` nor `join`. Its edge cannot run the tracker, so a unit does."""
    *nodes, edge = site.hosts
    peers = ", ".join(f'{node.name} = "{node.address}:8300"' for node in nodes)
    servers = [f"https://{node.address}:8500" for node in nodes]
    nodes[0].output("cd /share; discovery certs init")
    for host in site.hosts:
        host.output(f"cd {host.checkout('0.1.0')}\n{INSTALL_UNITS}")
        host.output("install -m 0644 /share/discovery-certs/ca.pem /etc/discovery")
        host.environment = {"DISCOVERY_SERVER": ",".join(servers), "DISCOVERY_CA_FILE": "/etc/discovery/ca.pem"}
    for node in nodes:
        node.output(f"cd /share; discovery certs issue {node.name} --address {node.address} --address 127.0.0.1")
        node.output(f"install -m 0640 -g discovery /share/discovery-certs/{node.name}{{,-key}}.pem /etc/discovery")
        config = NODE_CONFIG.format(name=node.name, address=node.address, peers=peers)
        node.write("/etc/discovery/discovery.toml", config)
        node.output("systemctl daemon-reload; systemctl enable --now --no-block discovery")

    nodes[0].output("systemctl start discovery")  # returns once there is a leader
    bootstrap = f"discovery tokens bootstrap --server {servers[0]} --data-dir /var/lib/discovery"
    token = eventually(lambda: nodes[0].output(bootstrap), TIMEOUT_S, "the first token")
    for host in site.hosts:
        host.write("/root/operator.token", token, 0o600)
        host.environment["DISCOVERY_TOKEN_FILE"] = "/root/operator.token"
    track_containers(site.node)

    give_token(site, "edge.token", "edges --allow read")
    give_token(site, "agent.token", "tracker --allow read --allow register:default")
    config = EDGE_CONFIG.format(name=edge.name, address=edge.address, servers=json.dumps(servers))
    edge.write("/etc/discovery/discovery.toml", config)
    edge.write(DROP_IN, EDGE_COMMAND)
    edge.write("/etc/discovery/agent.env", TRACKER_VARIABLES.format(servers=",".join(servers)))
    edge.output("systemctl daemon-reload; systemctl enable --now discovery discovery-agent")


def allow_netlink(site: Site) -> None:
    """Change the unit as in "Before the upgrade from 0.1.0", and restart the hosts that run containers."""
    for host in site.hosts:
        host.output("sed -i '/^RestrictAddressFamilies=/s/$/ AF_NETLINK/' /etc/systemd/system/discovery.service")
        host.output("systemctl daemon-reload")
    for host in site.node, site.edge:
        host.output("systemctl restart discovery")


def set_up_with_init(site: Site) -> None:
    """Set up 0.7.0 or 0.8.0. They lack `--containers`, and the token of a joined edge cannot register any."""
    first, *others, edge = site.hosts
    options = "--systemd --dns-port 53"
    join_node, join_edge = join_commands(first.output(f"discovery init {options}"))
    for node in others:
        node.output(f"{join_node} {options}")
    edge.output(f"{join_edge} {options}")
    track_containers(site.node)

    give_token(site, "edge.token", "edges --allow read --allow register:system/agents --allow register:default")
    edge.output(f"sed -i s/127.0.0.1:53/{edge.address}:53/ /etc/discovery/discovery.toml")
    track_containers(edge)


def upgrade(host: Host) -> None:
    """Run the manual's commands on a host. Repeat the last one until it says that the cluster is healthy."""
    *commands, status = code_blocks("upgrade.md", "Upgrade with pip")[0].splitlines()
    host.output("\n".join([f"cd {host.checkout()}", *commands]))
    eventually(lambda: host.output(status), TIMEOUT_S, f"a healthy cluster after the upgrade of {host.name}")


@pytest.mark.parametrize("release", EARLIER_RELEASES)
def test_cluster_with_containers_upgrades_without_a_failed_lookup(tmp_path: Path, release: str) -> None:
    with debian_hosts(tmp_path, ["n1", "n2", "n3", "worker"], [ENGINES]) as hosts:
        site = Site("docker", hosts)
        for host in hosts:
            host.install(release)
            host.import_busybox()
        if release == "0.1.0":
            set_up_by_hand(site)
            allow_netlink(site)
        else:
            set_up_with_init(site)
        site.wait_until_healthy()

        with no_container_lost(site) as lookups:
            if release == "0.1.0":  # "Before the upgrade from 0.1.0"
                give_token(site, "edge.token", "agents --allow read --allow register:system/agents")
            hosts[0].output("discovery snapshot save last.snapshot")
            for host in hosts:
                upgrade(host)
            if release == "0.1.0":
                site.edge.output("systemctl restart discovery-agent")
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
    """Set up 0.9.0 with `--containers`. The last host is an edge."""
    first, *others, edge = hosts
    for host in hosts:
        host.install("0.9.0")
    printed = {first.name: first.output("discovery init --systemd --containers")}
    join_node, join_edge = join_commands(printed[first.name])
    for node in others:
        printed[node.name] = node.output(join_node)
    printed[edge.name] = edge.output(join_edge)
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
    add_overlay, status = code_blocks("upgrade.md", "Turn on the overlay")[0].splitlines()
    with debian_hosts(tmp_path, list(layers), layers) as hosts:
        n1, n2, n3, worker = hosts
        site = Site("docker", hosts)
        set_up_with_containers(hosts)
        for host in hosts:
            start_providers(host)
        start_routed_provider(n2, caller=worker)
        wait_for_call(worker, "routed")
        site.wait_until_healthy()

        # These work with 0.9.0. No container declares port 81.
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
            n1.output("discovery snapshot save last.snapshot")
            for host in hosts:
                upgrade(host)
            for host in hosts:
                host.output(add_overlay)
                eventually(functools.partial(host.output, status), TIMEOUT_S, "a healthy cluster")
            for host in hosts:
                for other in hosts:
                    wait_for_call(host, f"plain-{other.name}")

        print(f"\ncalls: {results}")
        for service, answers in results.items():
            assert set(answers) == {service}, results
