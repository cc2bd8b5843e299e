"""The overlay's guide, unit and conditions on hosts that boot: a node with Docker 28, and an edge with Podman."""

import contextlib
import itertools
import json
import re
import textwrap

import pytest

from discovery.base import limits
from harness.cluster.container_site import TIMEOUT_S, Site, lookup, open_firewall
from harness.cluster.debian_hosts import (
    DOCKER_28,
    GATEWAY,
    NETWORK_TOOLS,
    OUTSIDE_ADDRESS,
    OUTSIDE_NAME,
    PODMAN,
    boot_all,
    code_blocks,
    debian_hosts,
)
from harness.cluster.hosts import NETWORK, run
from harness.cluster.setup_hosts import join_commands
from harness.containers.platform import units_with_the_engine
from harness.containers.projects import cluster_addresses
from harness.containers.workloads import ERROR, GLIBC, MUSL, call, import_images, start, steady_calls
from harness.dev.tree import ROOT
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

GUIDE = "guides/containers.md"
RECIPE = "deploy/private-network.md"
PROJECT = "com.docker.compose.project=shop"
BEHIND_NAT = "192.168.50.2"
LAYERS = {"n1": [DOCKER_28, NETWORK_TOOLS], "worker": [PODMAN, NETWORK_TOOLS]}
REFUSED = f"{ERROR}Connection refused"
CONFIG = "/etc/discovery/discovery.toml"
CRASHING_IP = """#!/bin/bash
case "$*" in *-j* | *-details*) kill -SEGV $$ ;; esac
exec -a ip /usr/bin/ip.real "$@"
"""
TWO_PORTS = "--env PORTS='80 81'"


def set_up(hosts, init):
    """Set up the cluster, with a container `on-HOST` on each host."""
    node, edge = hosts
    printed = node.output(init)
    for host, text in ((node, printed), (edge, edge.output(join_commands(printed)[1]))):
        Site(host.engine, hosts).apply_engine_setting(host, text)
        import_images(host, [MUSL])
        start(host, f"on-{host.name}", TWO_PORTS, service=f"on-{host.name}")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with debian_hosts(tmp_path_factory.mktemp("overlay"), list(LAYERS), LAYERS) as hosts:
        for host in hosts:
            host.install()
        set_up(hosts, code_blocks(GUIDE, "Call a container on another host")[0])
        hosts[0].output("discovery settings --no-service-addresses")  # these tests are about cluster addresses
        yield hosts


@pytest.fixture
def hosts(cluster):
    wait_for_calls(cluster)
    return cluster


def answer(host, name, port=80, caller=""):
    [result] = call(host, caller or f"on-{host.name}", name, port=port)
    return result


def wait_for_answer(host, name, expected):
    eventually(lambda: answer(host, name) == expected, TIMEOUT_S, f"{expected} from {name} on {host.name}")


def wait_for_calls(hosts):
    for host in hosts:
        for other in hosts:
            wait_for_answer(host, f"on-{other.name}", f"on-{other.name}")


def address_of(host, service):
    """Return the address of a service's only container, as a caller on a host gets it."""
    eventually(lambda: lookup(host, service), TIMEOUT_S, service)
    [address] = call(host, f"on-{host.name}", service, protocol="lookup")
    return address


def on_terminal(command):
    return f"script --quiet --return --command '{command}' /dev/null"


def blocks(host):
    return {each["name"]: each["block"] for each in json.loads(host.output("discovery overlay list --json"))["hosts"]}


def wait_for_problem(hosts, pattern):
    Site("docker", hosts).wait_for_problem(pattern)


def test_example_of_the_guide(hosts):
    node, edge = hosts
    _, serve, request = code_blocks(GUIDE, "Call a container on another host")
    for host in hosts:
        host.import_busybox(host.engine)

    container = node.output(serve)

    hostname = eventually(lambda: edge.output(request.replace("docker", "podman")), TIMEOUT_S, "an answer")
    assert hostname.strip() == container[:12]


@pytest.mark.parametrize("number", [0, 1], ids=["docker", "podman"])
def test_who_reaches_what(hosts, number):
    here, there = hosts[number], hosts[1 - number]
    engine = here.engine
    here.output(f"{engine} network create own; {engine} network create --internal closed")
    for name, options in {
        "plain": "--network own",
        "labeled": "--network own --label discovery.port=81 --publish 127.0.0.1:8081:81",
        "loopback": "--publish 127.0.0.1:8080:80",
        "out": "--label discovery.overlay=false",
        "internal": "--network closed",
        "both": "--network closed --network own",
    }.items():
        start(here, name, f"{TWO_PORTS} {options}", service=f"{name}-{engine}")
    wait_for_answer(there, f"both-{engine}", "both")

    assert answer(there, f"plain-{engine}") == "plain"
    assert answer(there, f"plain-{engine}", 81) == REFUSED
    assert answer(there, f"labeled-{engine}", 81) == "labeled"
    assert answer(there, f"labeled-{engine}") == REFUSED
    assert answer(there, f"loopback-{engine}") == REFUSED
    assert not address_of(here, f"out-{engine}").startswith("10.210.")
    assert not address_of(here, f"internal-{engine}").startswith("10.210.")
    plain = address_of(here, f"plain-{engine}")
    assert answer(here, plain, 81, caller="labeled") == "plain"
    assert answer(here, plain, 81, caller="plain") == "plain"
    assert answer(here, plain) == "plain"
    assert answer(here, plain, 81) == {"docker": REFUSED, "podman": "plain"}[engine]
    assert answer(here, plain, caller="internal").startswith(ERROR)


def test_only_the_overlay_has_the_capability_and_the_engine_and_it_sees_no_token_file(hosts):
    for host in hosts:
        assert units_with_the_engine(host) == ["discovery-overlay"]
        assert "net_admin" not in host.output("systemctl show --property=CapabilityBoundingSet discovery")
        root = "/proc/$(systemctl show --value --property=MainPID discovery-overlay)/root"
        assert host.output(f"ls {root}/var/lib/discovery").split() == ["overlay"]
        assert host.shell(f"cat {root}/etc/discovery/edge.token").stdout == ""


@pytest.mark.parametrize("unit", ["discovery", "discovery-overlay"])
def test_cached_answer_reaches_no_heir_while_a_unit_is_stopped(hosts, unit):
    node, edge = hosts
    start(node, "doomed", service=f"doomed-{unit}")
    cached, survivor = address_of(edge, f"doomed-{unit}"), address_of(edge, "on-n1")
    inspect = "docker inspect --format '{{.NetworkSettings.IPAddress}}'"
    bridge_address = node.output(f"{inspect} doomed")

    node.output(f"systemctl stop {unit}; docker rm --force doomed")
    start(node, f"heir-{unit}", service=f"heir-{unit}")

    assert node.output(f"{inspect} heir-{unit}") == bridge_address
    assert answer(edge, cached).startswith(ERROR)
    assert answer(edge, survivor) == "on-n1"
    if unit == "discovery":
        wait_for_answer(edge, cached, REFUSED)
    else:
        wait_for_problem(hosts, "n1 has a container process that does not respond")
        assert answer(edge, "on-n1") == "on-n1"  # its lease would have expired by now
        assert answer(edge, cached).startswith(ERROR)
    node.output(f"systemctl start {unit}")
    wait_for_answer(edge, f"heir-{unit}", f"heir-{unit}")


def test_upgrade_and_restarts_fail_no_call(hosts):
    node, edge = hosts

    def starts():
        return node.log("discovery-overlay").count("container process started")

    with steady_calls(edge, "on-n1") as results:
        before = starts()
        node.output("discovery upgrade")
        eventually(lambda: starts() > before, TIMEOUT_S, "a new overlay process")
        for host in hosts:
            host.output("discovery overlay add")

    assert set(results) == {"on-n1"}


def test_blocked_tunnel_is_a_condition_and_the_printed_rule_opens_it(hosts):
    node, _ = hosts
    for host in hosts:
        host.output("ufw allow 8500; ufw allow 53; ufw --force enable; conntrack --flush")
    wait_for_problem(hosts, ".* gets no response through the overlay's tunnel")

    for host in hosts:
        assert any("4790" in command for command in open_firewall(host, host.output("discovery overlay add")))
        host.output("ufw reload")

    wait_for_calls(hosts)
    eventually(lambda: node.output("discovery status"), TIMEOUT_S, "a healthy cluster")


def test_missing_program_is_a_condition_and_keeps_the_last_rules(hosts):
    node, edge = hosts
    with steady_calls(node, "on-worker") as results:
        edge.output("mv /usr/sbin/nft /root; systemctl restart discovery-overlay")
        wait_for_problem(hosts, "worker.* lacks the program nft")
        assert "lacks the program nft" in edge.shell("discovery overlay add").stderr
        edge.output("mv /root/nft /usr/sbin")
        eventually(lambda: node.output("discovery status"), TIMEOUT_S, "a healthy cluster")

    assert set(results) == {"on-worker"}


def test_overlapping_route_closes_the_tunnel_until_it_is_deleted(hosts):
    _, edge = hosts
    edge.output("ip route add 10.210.9.0/24 dev eth0; systemctl restart discovery-overlay")
    wait_for_problem(hosts, "worker.* overlaps its route")
    assert "discovery0" not in edge.output("ip link")
    assert "overlaps its route" in edge.shell("discovery overlay add").stderr

    edge.output("ip route delete 10.210.9.0/24")
    wait_for_calls(hosts)


def test_wider_route_of_a_vpn_fails_no_call(hosts):
    node, edge = hosts
    edge.output("ip link add vpn up type veth peer name vpn-peer; ip link set vpn-peer up")

    with steady_calls(edge, "on-n1") as results:
        edge.output("ip route add 10.0.0.0/8 dev vpn")
        eventually(lambda: "wider route to 10.0.0.0/8" in node.output("discovery status"), TIMEOUT_S, "advice")
    assert set(results) == {"on-n1"}

    edge.output("ip route add 10.192.0.0/10 dev vpn table 52; ip rule add lookup 52 priority 5270")
    wait_for_calls(hosts)

    edge.output("ip link delete vpn; ip rule delete lookup 52")
    eventually(lambda: "10.210.0.0/16" not in edge.output("ip rule"), TIMEOUT_S, "the removal of the routing rule")


def test_download_crosses_a_narrow_path_that_drops_fragments(hosts):
    node, edge = hosts
    serve = "head -c 200000 /dev/zero >/tmp/file; httpd -f -h /tmp"
    node.output(f"docker run --detach --label discovery.service=narrow {MUSL} sh -c '{serve}'")
    download = "podman exec on-worker timeout 10 wget -qO- http://narrow/file | wc -c"
    eventually(lambda: int(edge.output(download)) == 200_000, TIMEOUT_S, "a download")

    node.network.narrow_udp_path(1380)
    try:
        eventually(lambda: "mtu lock 1330" in node.output("ip route"), TIMEOUT_S, "the MTU of the path")
        assert int(edge.output(download)) == 200_000
    finally:
        node.network.heal()

    eventually(lambda: "mtu lock 1330" not in node.output("ip route"), TIMEOUT_S, "the full MTU")


@pytest.mark.parametrize("number", [0, 1], ids=["docker", "podman"])
def test_writer_learns_that_its_server_is_gone(hosts, number):
    here, there = hosts[number], hosts[1 - number]
    name = f"sink-{here.engine}"
    here.output(f"{here.engine} run --detach --name {name} --label discovery.service={name} {MUSL} nc -ll -p 80 -e cat")
    eventually(lambda: address_of(there, name).startswith("10.210."), TIMEOUT_S, "a cluster address")
    # Without a FIN, as if it were lost, only the overlay can tell the writer.
    pid = here.output(f"{here.engine} inspect --format '{{{{.State.Pid}}}}' {name}").strip()
    script = f"exec 3<>/dev/tcp/{address_of(there, name)}/80; touch {name}; while echo line >&3; do sleep 0.5; done"
    there.output(f"systemd-run --unit {name} --working-directory /root bash -ec '{script}'")
    eventually(lambda: there.output(f"ls {name}"), TIMEOUT_S, "the connection")

    here.output(f"nsenter --target {pid} --net ip link set eth0 down; {here.engine} kill {name}")

    eventually(lambda: there.shell(f"systemctl is-active {name}").returncode, 30, "the writer's error")


@pytest.mark.parametrize("variant", ["nft", "legacy"])
def test_removed_rules_return(hosts, variant):
    _, edge = hosts
    edge.output(f"update-alternatives --set iptables /usr/sbin/iptables-{variant}")
    try:
        for damage in ("iptables -F FORWARD", "nft delete table ip discovery_overlay", "ip link delete discovery0"):
            edge.output(damage)
            eventually(lambda: "0x1000" in edge.output("iptables -S FORWARD"), 30, "the iptables rule")
            eventually(lambda: edge.output("nft list table ip discovery_overlay; ip link show discovery0"), 30, damage)
    finally:
        edge.output("update-alternatives --auto iptables")
    wait_for_calls(hosts)


def test_overlay_needs_no_json_from_ip(hosts):
    _, edge = hosts
    edge.output("mv /usr/bin/ip /usr/bin/ip.real")
    edge.write("/usr/bin/ip", CRASHING_IP, 0o755)
    try:
        edge.output("discovery overlay remove --yes; discovery overlay add")
        wait_for_calls(hosts)
    finally:
        edge.output("mv /usr/bin/ip.real /usr/bin/ip")


@pytest.mark.parametrize(
    ("fault", "repair"),
    [
        pytest.param(f"echo '= =' >>{CONFIG}", f"sed -i '$d' {CONFIG}", id="invalid configuration"),
        pytest.param(f"mount --bind -o ro {CONFIG} {CONFIG}", f"umount {CONFIG}", id="read-only configuration"),
        pytest.param("systemctl kill --signal STOP discovery", "systemctl kill --signal CONT discovery", id="hung"),
    ],
)
def test_removal_gives_the_network_back_when_the_daemon_cannot_be_updated(hosts, fault, repair):
    node, edge = hosts
    edge.output(fault)

    result = edge.shell("discovery overlay remove --yes --wait 5s", timeout_s=300)

    edge.output(repair)
    assert not re.search(r"discovery|10\.210\.", edge.output("ip address; ip route; nft list ruleset; iptables -S"))
    assert "overlay" not in edge.output("systemctl list-unit-files 'discovery*'")
    assert result.returncode == 0 or "run this command again" in result.stderr
    eventually(lambda: edge.output("discovery overlay remove --yes"), TIMEOUT_S, "the rest of the removal")
    assert list(blocks(node)) == ["n1"]
    edge.output("discovery overlay add")


def test_removal_with_a_mistyped_directory_changes_nothing(hosts):
    _, edge = hosts
    assert "does not exist" in edge.shell("discovery overlay remove --config-dir /etc/discovry").stderr
    assert answer(edge, "on-n1") == "on-n1"


def test_full_block_is_a_condition_and_leaves_the_container_registered(hosts):
    node, edge = hosts
    file = "/var/lib/discovery/overlay/ledger.json"

    def restart_with(positions):
        node.output("systemctl stop discovery-overlay")
        node.write(file, json.dumps({"slots": positions}))
        node.output("systemctl start discovery-overlay")

    positions = json.loads(node.output(f"cat {file}"))["slots"]
    restart_with(positions | {f"stopped-{each}": each for each in range(253) if each not in positions.values()})
    start(node, "late", service="late")
    wait_for_problem(hosts, "n1 has no cluster address for 1 of its containers")
    wait_for_answer(node, "late", "late")

    restart_with(positions)
    wait_for_answer(edge, "late", "late")


def test_setting_that_was_deleted_by_hand_is_a_condition(hosts):
    _, edge = hosts
    edge.output("sed -i /^overlay/d /etc/discovery/discovery.toml; systemctl restart discovery")
    wait_for_problem(hosts, "worker still has the overlay's tunnel")

    edge.output("discovery overlay add")
    wait_for_calls(hosts)


def test_host_that_reboots_without_the_cluster_has_its_tunnel_and_assigns_addresses(hosts):
    node, edge = hosts
    address = address_of(node, "on-worker")
    node.output("systemctl stop discovery")

    edge.crash()
    edge.boot()
    eventually(lambda: edge.output("podman start on-worker"), TIMEOUT_S, "Podman")

    wait_for_answer(node, address, "on-worker")
    node.output("systemctl start discovery")


def test_host_leaves_and_returns_and_keeps_its_block_through_a_restore(hosts):
    node, edge = hosts
    add, remove = code_blocks(GUIDE, "Add or remove a host")

    edge.output(remove.replace("overlay remove", "overlay remove --yes"))
    assert list(blocks(node)) == ["n1"]
    assert not re.search(r"discovery|10\.210\.", edge.output("ip address; ip route; nft list ruleset; iptables -S"))
    assert "overlay" not in edge.output("systemctl list-unit-files 'discovery*'")
    assert answer(edge, "on-worker") == "on-worker"
    node.output("discovery snapshot save without-worker.snapshot")

    assert "has the range 10.210.0.0/16" in edge.shell("discovery overlay add 10.211.0.0/16").stderr
    edge.output(add)
    wait_for_calls(hosts)
    before = blocks(node)

    node.output("discovery snapshot restore --force without-worker.snapshot")
    eventually(lambda: blocks(node) == before, TIMEOUT_S, "the same blocks")
    wait_for_calls(hosts)


@contextlib.contextmanager
def cut_off(edge, node):
    edge.output(f"ip route add blackhole {node.address}")
    try:
        yield
    finally:
        edge.output(f"ip route delete blackhole {node.address}")


def test_calls_return_after_repeated_cuts_which_are_no_crash_loop(hosts):
    node, edge = hosts
    start(edge, "survivor", service="survivor")
    wait_for_answer(node, "survivor", "survivor")

    for _ in range(limits.CRASH_LOOP_MIN):
        with cut_off(edge, node):
            eventually(lambda: not lookup(node, "survivor"), TIMEOUT_S, "the expiry")
        wait_for_answer(node, "survivor", "survivor")

    assert "survivor" not in node.shell("discovery status").stdout


def test_addition_on_a_cut_off_edge_names_the_cause(hosts):
    node, edge = hosts
    with cut_off(edge, node):
        eventually(lambda: edge.shell("curl --fail 127.0.0.1:8500/readyz").returncode, TIMEOUT_S, "the outage")
        result = edge.shell("discovery overlay add --wait 2s")
    wait_for_calls(hosts)

    assert result.returncode == 1
    assert "no contact with a node" in result.stderr


def test_cut_off_edge_leaves_and_its_daemon_takes_over_the_engine(hosts):
    node, edge = hosts
    with cut_off(edge, node):
        eventually(lambda: edge.shell("curl --fail 127.0.0.1:8500/readyz").returncode, TIMEOUT_S, "the outage")
        assert "could not tell the cluster" in edge.shell("discovery overlay remove --yes").stderr
        wait_for_answer(edge, "on-worker", "on-worker")

    edge.output("discovery overlay add")

    wait_for_calls(hosts)
    assert units_with_the_engine(edge) == ["discovery-overlay"]


def test_interrupted_removal_is_completed(hosts):
    _, edge = hosts
    until_configured = """until grep -q 'overlay = ""' /etc/discovery/discovery.toml; do sleep 0.1; done"""
    edge.output(f"discovery overlay remove --yes & {until_configured}; kill -KILL $!")

    edge.output("discovery overlay remove --yes")

    assert list(blocks(edge)) == ["n1"]
    start(edge, "tracked", service="tracked")
    eventually(lambda: answer(edge, "tracked", caller="tracked") == "tracked", TIMEOUT_S, "the registration")
    edge.output("discovery overlay add")


def test_removed_member_loses_access_until_it_joins_again(hosts):
    node, edge = hosts
    address = address_of(edge, "on-n1")

    node.output("discovery members remove worker --yes")
    eventually(lambda: answer(edge, address).startswith(ERROR), TIMEOUT_S, "a failed call")

    edge.output(node.output("discovery tokens join --edge --containers"))
    wait_for_calls(hosts)


def test_docker_gets_its_setting_only_with_consent_and_if_it_starts(hosts):
    node, _ = hosts
    file = "/etc/docker/daemon.json"
    own = '{"debug": false, "dns": ["192.0.2.1"]}'
    fault = "/etc/systemd/system/docker.service.d/fault.conf"
    show_pid = "systemctl show --value --property=MainPID docker"
    pid = node.output(show_pid)
    assert "already has the setting" in node.output("discovery setup-engine")
    node.write(file, own, 0o600)

    assert "already has other values" in node.shell("discovery setup-engine --yes").stderr
    assert "refusing to restart Docker" in node.shell("discovery setup-engine --replace").stderr
    assert "nothing has changed" in node.shell(on_terminal("discovery setup-engine --replace"), "n\n").stdout
    assert node.output(show_pid) == pid

    node.write(fault, f"[Service]\nExecStartPre=sh -c '! grep -q dns.discovery {file}'\n")
    failed = node.shell("systemctl daemon-reload; discovery setup-engine --replace --yes")
    node.output(f"rm {fault}; systemctl daemon-reload; docker start on-n1")
    assert "Docker runs again" in failed.stderr
    assert node.output(f"cat {file}") == own

    node.output(on_terminal("discovery setup-engine --replace"), "y\n")
    node.output("docker start on-n1")
    assert json.loads(node.output(f"cat {file}"))["debug"] is False
    assert node.output(f"stat --format %a {file}") == "600\n"
    assert node.output(f"cat {file}.old.1") == own
    wait_for_calls(hosts)


def test_podman_and_its_api_get_the_setting_while_containers_run(hosts):
    _, edge = hosts
    show_resolver = f"podman --remote run --rm {MUSL} cat /etc/resolv.conf"
    edge.output("rm /etc/containers/containers.conf.d/discovery.conf; systemctl restart podman")
    assert "dns.discovery" not in edge.output(show_resolver)
    assert "discovery setup-engine" in edge.shell("discovery status").stdout

    edge.output("discovery setup-engine")

    assert "dns.discovery" in edge.output(show_resolver)
    wait_for_calls(hosts)


def test_host_enters_an_environment_only_with_consent_and_goes_back(hosts):
    node, _ = hosts
    labels = ("project=shop", "service=db", "container-number=1")
    start(node, "shop-db", " ".join(f"--label com.docker.compose.{label}" for label in labels))
    before = node.output(f"cat {CONFIG}; discovery settings")
    enter = "discovery overlay add --environment staging"

    for command in (enter, enter.replace("overlay add", "init --systemd")):
        assert "on-n1.staging--default" in node.shell(on_terminal(command), "n\n").stdout
        assert node.output(f"cat {CONFIG}; discovery settings") == before

    assert "Service addresses are off" in node.output(f"{enter} --yes")
    eventually(lambda: "db" in node.output("discovery services --namespace staging--shop"), TIMEOUT_S, "the new name")

    node.output("discovery overlay add --no-environment --yes; docker rm --force shop-db")
    wait_for_calls(hosts)


def test_host_with_a_public_address_connects_only_its_own_containers(tmp_path):
    with debian_hosts(tmp_path, list(LAYERS), LAYERS) as hosts:
        node, edge = hosts
        for host in hosts:
            host.install()
        node.address = "198.51.100.1"
        node.output(f"ip address add {node.address}/24 dev eth0")
        edge.output(f"ip route add {node.address} dev eth0")

        set_up(hosts, f"discovery init --systemd --container-network --address {node.address}")

        wait_for_problem(hosts, "n1 keeps its tunnel to other hosts closed")
        wait_for_answer(node, "on-n1", "on-n1")
        [address] = cluster_addresses(node, "on-n1", "default")
        assert answer(node, address) == "on-n1"
        assert answer(edge, address).startswith(ERROR)


@contextlib.contextmanager
def hosts_with_nat(folder, layers):
    """Boot hosts of which the second is behind NAT. Each of the others also has a public address."""
    with debian_hosts(folder, list(layers), layers, boot=False) as hosts:
        link = f"Address={BEHIND_NAT}/24\nGateway=192.168.50.1\nDNS={GATEWAY}\nLinkLocalAddressing=no\n"
        hosts[1].write("/etc/systemd/network/eth0.network", f"[Match]\nName=eth0\n[Network]\n{link}")
        hosts[1].address = BEHIND_NAT
        gateway = """
            ip address add 192.168.50.1/24 dev br0
            ip address add 198.51.100.254/24 dev br0
            echo 1 >/proc/sys/net/ipv4/ip_forward
            nft 'table ip gateway {
                chain out { type nat hook postrouting priority 100; ip saddr 192.168.50.2 masquerade; }
                chain in { type filter hook forward priority 0; ip daddr 192.168.50.2 ct state new drop; }
            }'
        """
        run("ip", "netns", "exec", hosts[0].network.bridge, "sh", "-ec", gateway)
        boot_all(hosts)
        for host in hosts:
            host.install()
            if host is not hosts[1]:
                host.output(f"ip address add 198.51.100.{host.number + 1}/24 dev eth0")
        yield hosts


def create_keys(hosts):
    [command] = code_blocks(RECIPE, "Create the keys")
    return {f"PUBLIC_KEY_OF_{host.name.upper()}": host.output(command).strip() for host in hosts}


def with_keys(text, keys):
    return re.sub(r"PUBLIC_KEY_OF_\w+", lambda match: keys[match[0]], text)


def start_wireguard(hosts, files, keys):
    for host, text in zip(hosts, files, strict=True):
        host.write("/etc/wireguard/wg0.conf", with_keys(text, keys))
        host.output(code_blocks(RECIPE, "Start WireGuard")[0])


def blocks_in_steps(title):
    """Return the code blocks in the numbered list of a section of the recipe."""
    section = (ROOT / "docs" / RECIPE).read_text().split(f"# {title}\n")[1].split("\n#")[0]
    return [textwrap.dedent(block) for block in re.findall(r"(?ms)^ +```\w+\n(.*?)^ +```$", section)]


def test_host_behind_nat_is_named_and_works_once_the_cluster_has_moved_to_wireguard(tmp_path):
    with hosts_with_nat(tmp_path, LAYERS) as hosts:
        node, edge = hosts
        cause = f"is behind NAT: it has the address {BEHIND_NAT}, but n1 sees its connections come from {GATEWAY}"
        init = f"discovery init --systemd --container-network --address {node.address}"
        join_node, join_edge = join_commands(node.output(init))

        refused = edge.shell(join_node)
        assert refused.returncode == 1
        assert cause in refused.stderr
        assert edge.shell(f"test -e {CONFIG}").returncode == 1

        joined = edge.shell(join_edge)
        assert joined.returncode == 0, joined.stderr
        assert "is ready" not in joined.stdout
        assert cause in joined.stderr
        assert RECIPE in joined.stderr
        wait_for_problem(hosts, f"worker {cause}")
        eventually(lambda: node.shell("discovery status --json").stdout.count('"silent_peers"') == 2, TIMEOUT_S)
        for host in hosts:
            status = host.shell("discovery status").stdout
            assert cause in status
            assert "firewall" not in status

        for host in hosts:
            host.output("discovery setup-engine")
        start_wireguard(hosts, code_blocks(RECIPE, "Describe the peers", "ini"), create_keys(hosts))
        set_address, setup_engine = blocks_in_steps("Move an existing cluster")
        node.output(set_address)
        edge.output(node.output("discovery tokens join --edge --containers"))
        edge.output(set_address)
        for host in hosts:
            host.output(setup_engine)
            import_images(host, [MUSL])
            start(host, f"on-{host.name}", service=f"on-{host.name}")
        wait_for_calls(hosts)
        assert "NAT" not in eventually(lambda: node.output("discovery status"), TIMEOUT_S, "a healthy cluster")


def test_wireguard_connects_hosts_with_public_addresses_and_behind_nat(tmp_path):
    with hosts_with_nat(tmp_path, LAYERS | {"n2": LAYERS["worker"]}) as (*hosts, later):
        node, edge = hosts
        keys = create_keys([*hosts, later])
        files = code_blocks(RECIPE, "Describe the peers", "ini")
        start_wireguard(hosts, files, keys)
        set_up(hosts, code_blocks(RECIPE, "Create the cluster")[0])
        wait_for_calls(hosts)
        assert "dst 10.99.0.2" in node.output("bridge fdb show dev discovery0")

        serve = "head -c 5000000 /dev/zero >/tmp/file; httpd -f -h /tmp"
        node.output(f"docker run --detach --label discovery.service=large {MUSL} sh -c '{serve}'")
        download = "podman exec on-worker wget -qO- http://large/file | wc -c"
        eventually(lambda: int(edge.output(download)) == 5_000_000, TIMEOUT_S, "a whole download")

        peer, load, invite = blocks_in_steps("Add a host")
        _, peer_behind_nat = files[0].split("\n\n")
        start_wireguard([later], [files[1].replace("10.99.0.2/24", "10.99.0.3/24") + peer_behind_nat], keys)
        for host in hosts:
            host.output(f"cat >>/etc/wireguard/wg0.conf; {load}", with_keys(peer, keys))
        Site(later.engine, hosts).apply_engine_setting(later, later.output(node.output(invite)))
        import_images(later, [MUSL])
        start(later, "on-n2", service="on-n2")
        wait_for_calls([*hosts, later])


@pytest.mark.parametrize("layer", [DOCKER_28, PODMAN])
def test_setting_keeps_the_search_domains_and_names_the_network_that_loses_dns(tmp_path, layer):
    with debian_hosts(tmp_path, ["n1"], [layer]) as [host]:
        engine = host.engine
        short_name, _, domain = OUTSIDE_NAME.partition(".")
        host.install()
        host.output(f"resolvectl domain eth0 {domain}")
        import_images(host, [MUSL, GLIBC])
        host.output(f"{engine} network create own; {engine} network create --label {PROJECT} shop_default")
        lan = f"--subnet {NETWORK}.0/24 --ip-range {NETWORK}.128/28 --gateway {GATEWAY} --opt parent=eth0"
        host.output(f"{engine} network create --driver macvlan {lan} lan")
        web = f"--label {PROJECT} --label com.docker.compose.service=web --label com.docker.compose.container-number=1"
        callers = {"plain": "", "own": "--network own", "shop": f"--network shop_default {web}", "lan": "--network lan"}

        def resolving():
            """Return the callers that find the short name. Even without the setting, not all do."""
            found = set()
            for image, (name, options) in itertools.product((MUSL, GLIBC), callers.items()):
                start(host, f"{image}-{name}", options, image=image)
                if call(host, f"{image}-{name}", short_name, protocol="lookup") == {OUTSIDE_ADDRESS: 1}:
                    found.add(f"{image}-{name}")
            return found

        before = resolving()
        assert {f"{MUSL}-plain", f"{GLIBC}-plain", f"{GLIBC}-lan"} <= before
        host.output(f"{engine} kill $({engine} ps --quiet); {engine} rm $({engine} ps --all --quiet)")
        host.output("discovery init --systemd --container-network; discovery setup-resolver")

        refused = host.shell("discovery setup-engine")
        assert refused.returncode == 1
        assert "lan (macvlan)" in refused.stderr
        host.output("discovery setup-engine --yes")

        callers["lan"] += f" --dns {GATEWAY}"  # the remedy
        if engine == "podman":
            callers["lan"] += " --volume /root/resolv.conf:/etc/resolv.conf:ro"
            host.write("/root/resolv.conf", f"nameserver {GATEWAY}\nsearch {domain}\n")
        assert before <= resolving()
        assert f"{host.address}\n" not in host.output(f"{engine} exec {GLIBC}-lan cat /etc/resolv.conf")
        start(host, "cut-off", "--network lan")
        advice = "may not reach its name server: cut-off\n"
        eventually(lambda: advice in host.shell("discovery status").stdout, TIMEOUT_S, "the advice")
