"""The manual's recipes for systemd-resolved and for script checks, on Debian hosts that boot with systemd."""

from __future__ import annotations

import json
import re
import shlex
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster.container_site import Site
from harness.cluster.debian_hosts import (
    GATEWAY,
    OUTSIDE_ADDRESS,
    OUTSIDE_NAME,
    PODMAN,
    Host,
    boot_all,
    code_blocks,
    debian_hosts,
    set_up_cluster,
)
from harness.dev.tree import ROOT
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

TIMEOUT_S = 120
LOOKUP_S_MAX = 1.0  # systemd-resolved waits over two seconds for a dead server
WEB, WEB_ADDRESS = "web.default.svc.cluster.local", "10.1.2.3"
SCRIPT_ROWS = re.findall(
    r"^\| .+ \| `(.+)` \| (`\w+=.+`) \|$", (ROOT / "docs/guides/service-files.md").read_text(), re.M
)


def use_network_manager(host: Host) -> None:
    """Let NetworkManager configure the link of a host that is off, in place of systemd-networkd."""
    host.layers.append("network-manager")
    host.write("/etc/systemd/network/eth0.network", "[Match]\nName=eth0\n[Link]\nUnmanaged=yes\n")
    host.write("/etc/systemd/system/systemd-networkd-wait-online.service", "")  # masked: it has no link to wait for
    host.write("/etc/NetworkManager/conf.d/veth.conf", "[device]\nmatch-device=interface-name:eth0\nmanaged=1\n")
    connection = "[connection]\nid=Wired connection 1\ntype=ethernet\ninterface-name=eth0\n[ipv6]\nmethod=ignore\n"
    connection += f"[ipv4]\nmethod=manual\naddress1={host.address}/24,{GATEWAY}\ndns={GATEWAY}\n"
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


def test_dead_node_does_not_delay_lookups_through_systemd_resolved(tmp_path: Path) -> None:
    zone, networkd, network_manager = code_blocks("deploy/hosts.md", "systemd-resolved")
    with debian_hosts(tmp_path, ["n1", "n2", "n3", "networkd", "network-manager"], boot=False) as hosts:
        nodes, clients = hosts[:3], hosts[3:]
        use_network_manager(clients[1])
        boot_all(hosts)
        for node in nodes:
            node.install()
        set_up_cluster(nodes)
        nodes[0].output(f"discovery register web --address {WEB_ADDRESS} --ttl none --visible cluster")
        clients[0].output(zone + networkd)
        clients[1].output(zone + network_manager)

        nodes[0].power_off()
        for client in clients:
            assert_fast_lookups(client)
            client.reboot()
            assert_fast_lookups(client)


@pytest.mark.parametrize("manager", ["networkd", "network-manager"])
def test_printed_resolver_commands_keep_addresses_and_routes_of_other_programs(tmp_path, manager):
    with debian_hosts(tmp_path, ["n1"], [PODMAN], boot=False) as (host,):
        if manager == "network-manager":
            use_network_manager(host)
        host.boot()
        host.install()
        printed = host.output("discovery init --systemd --containers")
        host.output(f"discovery register web --address {WEB_ADDRESS} --ttl none")
        host.output("ip address add 10.5.5.5/32 dev eth0")
        host.output(f"ip route add 10.6.0.0/24 via {GATEWAY}")

        Site("podman", [host]).apply_engine_setting(host, printed)

        eventually(lambda: "~." in host.output("resolvectl domain eth0"), TIMEOUT_S, "the routing domain")
        assert host.resolve("web") == [WEB_ADDRESS]
        assert host.resolve(OUTSIDE_NAME) == [OUTSIDE_ADDRESS]
        assert "10.5.5.5" in host.output("ip address")
        assert "10.6.0.0/24" in host.output("ip route")


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Host]:
    """Run a node that runs script checks, with the files that the page's examples look for."""
    with debian_hosts(tmp_path_factory.mktemp("hosts"), ["n1"]) as (node,):
        node.install()
        set_up_cluster([node])
        node.output("install -d /etc/discovery/services /home/app; touch /tmp/ready /home/app/ready")
        settings = 'services_dir = "/etc/discovery/services"\nchecks.scripts = true\n'
        node.write("/etc/discovery/discovery.toml", settings + node.output("cat /etc/discovery/discovery.toml"))
        yield node


def script_status(node: Host, command: str, drop_in: list[str]) -> str:
    """Restart the node with a drop-in and a new check, and return the check's first result."""
    name = f"script-{time.monotonic_ns()}"
    check = {"id": name, "args": ["sh", "-c", f"{command}; code=$?; echo ran; exit $code"], "interval": "1s"}
    node.write("/etc/discovery/services/script.json", json.dumps({"service": {"name": name, "check": check}}))
    node.output("systemctl edit --stdin discovery; systemctl restart discovery", "\n".join(["[Service]", *drop_in, ""]))
    token = '"Authorization: Bearer $(cat /etc/discovery/operator.token)"'
    url = shlex.quote(f"https://localhost:8500/v1/health/checks/{name}")

    def results() -> list[str]:
        checks = json.loads(node.output(f"curl -fsS --cacert /etc/discovery/ca.pem -H {token} {url}"))
        return [check["Status"] for check in checks if "ran" in check["Output"]]

    return eventually(results, TIMEOUT_S, f"a result of {command}")[0]


def test_page_has_four_drop_ins() -> None:
    assert len(SCRIPT_ROWS) == 4


@pytest.mark.parametrize(("command", "lines"), SCRIPT_ROWS, ids=[command for command, _ in SCRIPT_ROWS])
def test_script_passes_only_with_its_drop_in(node: Host, command: str, lines: str) -> None:
    assert script_status(node, command, []) == "warning"
    assert script_status(node, command, re.findall(r"`(.+?)`", lines)) == "passing"


def test_script_writes_to_shared_tmp_only_with_a_further_line(node: Host) -> None:
    assert script_status(node, "mktemp", ["PrivateTmp=no"]) == "warning"
    assert script_status(node, "mktemp", ["PrivateTmp=no", "ReadWritePaths=/tmp"]) == "passing"


def test_ss_and_systemctl_need_no_drop_in(node: Host) -> None:
    command = "ss -Hltn 'sport = :8500' | grep -q . && systemctl is-active systemd-journald"
    assert script_status(node, command, []) == "passing"
