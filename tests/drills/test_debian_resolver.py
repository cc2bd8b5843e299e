"""``discovery setup-resolver`` on Debian hosts that boot, with systemd-networkd and with NetworkManager."""

import re
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.cli.setup.resolver import DROP_IN
from harness.cluster.debian_hosts import (
    GATEWAY,
    OUTSIDE_ADDRESS,
    OUTSIDE_NAME,
    PLAIN_BOOKWORM,
    PODMAN,
    Host,
    boot_all,
    code_blocks,
    debian_hosts,
    set_up_cluster,
)
from harness.cluster.setup_hosts import join_commands
from harness.containers.platform import packaged_hosts, run_setup
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

TIMEOUT_S = 120
SETTLE_S = 30
LOOKUP_S_MAX = 1.0  # systemd-resolved waits over two seconds for a dead server
WEB, WEB_ADDRESS = "web.default.svc.cluster.local", "10.1.2.3"
REGISTER = f"discovery register web --address {WEB_ADDRESS} --ttl none --visible cluster"
SET_UP, SET_UP_WITHOUT_DAEMON, UNDO = code_blocks("deploy/hosts.md", "systemd-resolved")
NETWORKD, NETWORK_MANAGER = "networkd", "network-manager"
CONNECTION = "'Wired connection 1'"
GENERATED_FILE = "10-netplan-eth0.network"
REAPPLY = """
device=$(nmcli --get-values GENERAL.DBUS-PATH device show eth0)
busctl call org.freedesktop.NetworkManager "$device" org.freedesktop.NetworkManager.Device Reapply 'a{sa{sv}}tu' 0 0 1
"""
ZONE_OF_0_10_0 = f"""
mkdir -p /etc/systemd/resolved.conf.d
printf '[Resolve]\\nDNS=127.0.0.1:8600\\nDomains=~cluster.local\\n' >{DROP_IN}
systemctl restart systemd-resolved
"""
LINK_OF_0_10_0 = {
    NETWORKD: f"""
mkdir -p /etc/systemd/network/{GENERATED_FILE}.d
printf '[Network]\\nDomains=~.\\n' >/etc/systemd/network/{GENERATED_FILE}.d/discovery.conf
resolvectl domain eth0 $(resolvectl domain eth0 | cut -d: -f2) '~.'
""",
    NETWORK_MANAGER: f"nmcli connection modify {CONNECTION} +ipv4.dns-search '~.'{REAPPLY}",
}


def use_network_manager(host: Host) -> None:
    """Let NetworkManager configure the link of a host that is off, in place of systemd-networkd."""
    host.layers.append("network-manager")
    host.write("/etc/systemd/network/eth0.network", "[Match]\nName=eth0\n[Link]\nUnmanaged=yes\n")
    host.write("/etc/systemd/system/systemd-networkd-wait-online.service", "")  # masked: it has no link to wait for
    host.write("/etc/NetworkManager/conf.d/veth.conf", "[device]\nmatch-device=interface-name:eth0\nmanaged=1\n")
    connection = "[connection]\nid=Wired connection 1\ntype=ethernet\ninterface-name=eth0\n[ipv6]\nmethod=ignore\n"
    connection += (
        f"[ipv4]\nmethod=manual\naddress1={host.address}/24,{GATEWAY}\ndns={GATEWAY}\ndns-search=corp.example\n"
    )
    connection += f"route1=10.7.0.0/24,{GATEWAY}\nroute1_options=table=7\n"
    host.write("/etc/NetworkManager/system-connections/eth0.nmconnection", connection, 0o600)


def lookup_time_s(host: Host, name: str, expected: list[str]) -> float:
    host.output("resolvectl flush-caches")
    started = time.monotonic()
    assert host.resolve(name) == expected
    return time.monotonic() - started


def assert_fast_lookups(host: Host) -> None:
    """Assert that only the first lookup waits for the dead node."""
    eventually(lambda: host.resolve(WEB) == [WEB_ADDRESS], TIMEOUT_S, f"{WEB} on {host.name}")
    for _ in range(6):
        assert lookup_time_s(host, OUTSIDE_NAME, [OUTSIDE_ADDRESS]) < LOOKUP_S_MAX
        assert lookup_time_s(host, WEB, [WEB_ADDRESS]) < LOOKUP_S_MAX
        assert lookup_time_s(host, "missing.example.com", []) < LOOKUP_S_MAX


def generate_network_file(host: Host) -> None:
    """Let a host that is off write the file of its link under /run at each boot, as Netplan and cloud-init do."""
    link = (
        f"Address={host.address}/24\nGateway={GATEWAY}\nDNS={GATEWAY}\nDomains=corp.example\nLinkLocalAddressing=no\n"
    )
    host.write("/etc/eth0.template", f"[Match]\nName=eth0\n[Network]\n{link}")
    script = f"#!/bin/sh\ninstall -D -m 644 /etc/eth0.template /run/systemd/network/{GENERATED_FILE}\n"
    host.write("/etc/systemd/system-generators/network", script, 0o755)


def add_routes_of_another_program(host: Host) -> None:
    host.output("ip address replace 10.5.5.5/32 dev eth0")
    host.output(f"ip route replace 10.6.0.0/24 via {GATEWAY}")


def routes(host: Host) -> list[str]:
    """Return the link's routes. Those of the table ``local`` name its addresses."""
    return sorted(host.output("ip -4 route show table all dev eth0").splitlines())


def settings(host: Host) -> str:
    """Return all that the command may change: the files, the profile and what is in effect."""
    files = "find /etc/systemd/network /etc/systemd/resolved.conf*"
    script = f"{files} | sort; {files} -type f | sort | xargs md5sum; resolvectl dns; resolvectl domain"
    if NETWORK_MANAGER in host.layers:
        script += f"; nmcli --fields ipv4,ipv6 connection show {CONNECTION}"
    return host.output(script)


def wait_for_settings(host: Host, expected: str) -> None:
    """Wait for the link's manager, which informs systemd-resolved in the background."""
    eventually(lambda: settings(host) == expected, SETTLE_S, f"the settings {expected}")


def assert_names_resolve(host: Host) -> None:
    assert host.resolve(WEB) == [WEB_ADDRESS]
    assert host.resolve("web") == [WEB_ADDRESS]
    assert host.resolve(OUTSIDE_NAME) == [OUTSIDE_ADDRESS]
    assert "~." in host.output("resolvectl domain eth0")


def assert_refused(host: Host, command: str, reason: str) -> None:
    before = settings(host)
    result = host.shell(command)
    assert result.returncode == 1
    assert reason in result.stderr
    wait_for_settings(host, before)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Host]]:
    """Run a node with systemd-networkd, and an edge with NetworkManager."""
    with debian_hosts(tmp_path_factory.mktemp("resolver"), [NETWORKD, NETWORK_MANAGER], boot=False) as hosts:
        node, edge = hosts
        generate_network_file(node)
        use_network_manager(edge)
        boot_all(hosts)
        for host in hosts:
            host.install()
        for printed in set_up_cluster([node], [edge]).values():
            assert f"run:\n  {SET_UP}" in printed
        node.output(REGISTER)
        eventually(lambda: edge.output(f"dig +short -p 8600 @127.0.0.1 {WEB}").strip(), TIMEOUT_S, "the edge's copy")
        yield {host.name: host for host in hosts}


@pytest.fixture(params=[NETWORKD, NETWORK_MANAGER])
def host(request: pytest.FixtureRequest, cluster: dict[str, Host]) -> Iterator[Host]:
    """Yield a host, and check that the test leaves its settings, addresses and routes as they were."""
    host = cluster[request.param]
    add_routes_of_another_program(host)
    settings_before, routes_before = settings(host), routes(host)
    yield host
    assert routes(host) == routes_before
    wait_for_settings(host, settings_before)


only_networkd = pytest.mark.parametrize("host", [NETWORKD], indirect=True)
only_network_manager = pytest.mark.parametrize("host", [NETWORK_MANAGER], indirect=True)


def test_names_resolve_at_once_and_a_second_run_changes_nothing(host: Host) -> None:
    assert host.resolve(WEB) == []
    before = routes(host)

    printed = host.output(f"umask 077; {SET_UP}")

    print(printed)
    assert_names_resolve(host)
    assert "checked that names in cluster.local resolve" in printed
    assert "corp.example" in host.output("resolvectl domain eth0")
    assert routes(host) == before
    first = settings(host)
    assert "already has the setting" in host.output(SET_UP)
    assert settings(host) == first

    print(host.output(UNDO))
    assert host.resolve(WEB) == []
    assert host.resolve(OUTSIDE_NAME) == [OUTSIDE_ADDRESS]
    assert "nothing has changed" in host.output(UNDO)


def test_setting_survives_a_reboot_and_the_undo_needs_no_daemon(host: Host) -> None:
    host.output(f"umask 077; {SET_UP}")
    host.reboot()
    eventually(lambda: host.output("discovery status") and host.resolve(WEB), TIMEOUT_S, "the daemon")
    assert_names_resolve(host)
    add_routes_of_another_program(host)

    host.output("systemctl stop discovery")
    assert_refused(host, SET_UP, "does not respond")
    host.output("mv /etc/discovery /etc/gone")
    host.output(UNDO)

    assert host.resolve(OUTSIDE_NAME) == [OUTSIDE_ADDRESS]
    host.output("mv /etc/gone /etc/discovery; systemctl start discovery")
    eventually(lambda: host.output("discovery status"), TIMEOUT_S, "the daemon")


def test_undo_removes_the_manual_steps_of_0_10_0(host: Host) -> None:
    host.output(ZONE_OF_0_10_0 + LINK_OF_0_10_0[host.name])
    eventually(lambda: "~." in host.output("resolvectl domain eth0"), TIMEOUT_S, "the routing domain")
    host.output(SET_UP)
    assert_names_resolve(host)

    printed = host.output(UNDO)

    if host.name == NETWORK_MANAGER:  # nothing tells these steps from a domain that the user had before
        assert "eth0 keeps the routing domain ~." in printed
        host.output(f"nmcli connection modify {CONNECTION} -ipv4.dns-search '~.'{REAPPLY}")


@only_networkd
def test_undo_keeps_the_routing_domain_of_the_user(host: Host) -> None:
    host.output("resolvectl domain eth0 corp.example '~.'")
    assert "after a reboot" in host.shell(SET_UP).stderr
    host.output(UNDO)
    assert "~." in host.output("resolvectl domain eth0")

    own = f"/run/systemd/network/{GENERATED_FILE}.d"
    host.write(f"{own}/own.conf", "[Network]\nDomains=~.\n")
    host.output(ZONE_OF_0_10_0 + LINK_OF_0_10_0[NETWORKD])
    host.output(UNDO)
    assert "~." in host.output("resolvectl domain eth0")
    host.output(f"rm -r {own}; resolvectl domain eth0 corp.example")


@only_network_manager
def test_pending_change_of_a_profile_is_not_applied(host: Host) -> None:
    host.output(f"nmcli connection modify {CONNECTION} +ipv4.addresses 10.8.8.8/32")
    host.output(SET_UP)
    host.output(UNDO)
    assert "10.8.8.8" not in host.output("ip address")
    host.output(f"nmcli connection modify {CONNECTION} -ipv4.addresses 10.8.8.8/32")


def test_name_server_without_an_answer_leaves_the_previous_settings(host: Host) -> None:
    assert_refused(host, "discovery setup-resolver --name-server 127.0.0.1:8699", "gets no answer for cluster.local")
    assert host.resolve(OUTSIDE_NAME) == [OUTSIDE_ADDRESS]


@only_networkd
def test_other_name_servers_in_the_file_need_replace(host: Host) -> None:
    host.output(f"discovery setup-resolver --name-server {host.address}:8600")
    assert_refused(host, SET_UP, "add --replace")
    assert f"{DROP_IN}.old.1" in host.output("discovery setup-resolver --replace")
    assert host.address in host.output(f"cat {DROP_IN}.old.1; rm {DROP_IN}.old.1")
    assert_names_resolve(host)
    host.output(UNDO)


@only_networkd
def test_status_advises_if_the_link_loses_its_routing_domain(host: Host) -> None:
    host.output(SET_UP)
    assert "setup-resolver" not in host.output("discovery status")
    host.output("resolvectl domain eth0 corp.example")
    eventually(lambda: "repeat `discovery setup-resolver`" in host.output("discovery status"), TIMEOUT_S, "the advice")
    host.output(SET_UP)
    assert "setup-resolver" not in host.output("discovery status")
    host.output(UNDO)


@only_networkd
def test_unsuitable_host_is_refused(host: Host) -> None:
    assert_refused(host, f"setpriv --reuid nobody env HOME=/tmp {SET_UP}", "needs root")

    host.output("ip link add other0 type veth peer other1; ip address add 10.9.0.1/24 dev other0")
    host.output("ip link set other0 up; ip link set other1 up; resolvectl dns other0 10.9.0.2")
    assert_refused(host, SET_UP, "neither systemd-networkd nor NetworkManager configures other0")
    host.output("ip link delete other0")

    host.write("/run/systemd/resolved.conf.d/own.conf", f"[Resolve]\nDNS={GATEWAY}\n")
    host.output("systemctl restart systemd-resolved")
    assert_refused(host, SET_UP, "other global name servers")
    host.output("rm /run/systemd/resolved.conf.d/own.conf")

    host.output("systemctl mask --runtime --now systemd-resolved")
    assert "systemd-resolved is not running" in host.shell(SET_UP).stderr
    host.output("systemctl unmask --runtime systemd-resolved; systemctl start systemd-resolved")


def test_dead_node_does_not_delay_lookups_of_a_host_without_a_daemon(tmp_path: Path) -> None:
    with debian_hosts(tmp_path, ["n1", "n2", "n3", NETWORKD, NETWORK_MANAGER], boot=False) as hosts:
        nodes, clients = hosts[:3], hosts[3:]
        use_network_manager(clients[1])
        boot_all(hosts)
        for each in hosts:
            each.install()
        set_up_cluster(nodes)
        nodes[0].output(REGISTER)
        for client in clients:
            client.output(SET_UP_WITHOUT_DAEMON)

        nodes[0].power_off()
        for client in clients:
            assert_fast_lookups(client)
            client.reboot()
            assert_fast_lookups(client)


def test_container_network_forwards_outside_names_without_a_loop(tmp_path: Path) -> None:
    with debian_hosts(tmp_path, ["node", "edge"], [PODMAN]) as (node, edge):
        node.install()
        edge.install()
        init = "discovery init --systemd --container-network"
        printed = run_setup(node, init)
        printed_by_join = run_setup(edge, join_commands(printed)[1])
        node.output(REGISTER)

        for each, text in (node, printed), (edge, printed_by_join):
            [command] = re.findall(r"(?m)^  (discovery setup-resolver.*)$", text)
            before = routes(each)
            each.output(command)
            eventually(lambda: each.resolve(WEB), TIMEOUT_S, "the service")  # noqa: B023
            assert_names_resolve(each)
            assert routes(each) == before
            name = f"{each.name}.example.com"
            assert "NXDOMAIN" in each.output(f"dig @{each.address} {name}")
            assert each.upstream_queries().count(name) == 1
        assert f"DNS={edge.address}\n" in edge.output(f"cat {DROP_IN}")
        assert "setup-resolver" not in node.output(init)


def test_removal_of_the_package_undoes_the_setting_on_debian_12(tmp_path: Path) -> None:
    with packaged_hosts(tmp_path, {"n1": ()}, system=PLAIN_BOOKWORM) as (node,):
        node.output("discovery init --systemd")
        node.output(REGISTER)
        add_routes_of_another_program(node)
        settings_before, routes_before = settings(node), routes(node)
        node.output(SET_UP)
        assert_names_resolve(node)

        assert f"removed {DROP_IN}" in node.output("apt remove --yes discovery")

        wait_for_settings(node, settings_before)
        assert routes(node) == routes_before
        assert node.resolve(OUTSIDE_NAME) == [OUTSIDE_ADDRESS]
