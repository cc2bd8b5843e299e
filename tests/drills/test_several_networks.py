"""Hosts with two networks that choose their addresses by interface or CIDR."""

import json
from pathlib import Path

import pytest

from harness.cluster.dns_query import query_dns
from harness.cluster.hosts import DNS_PORT, NETWORK, in_namespace
from harness.cluster.setup_hosts import Machine, join_commands, machines
from harness.waiting import eventually

pytestmark = pytest.mark.long


def agents(node: Machine) -> dict[str, str]:
    return {each["name"]: each["address"] for each in json.loads(node.output("discovery members --json"))["agents"]}


def lookup(host: Machine, service: str) -> list[str]:
    with in_namespace(host.network.names[host.number]):
        return list(query_dns(("127.0.0.1", DNS_PORT), f"{service}.default.svc.cluster.local").addresses)


def test_interface_or_network_chooses_the_address(tmp_path: Path) -> None:
    with machines(tmp_path, ["n1", "n2", "w1"]) as (n1, n2, w1):
        for host in (n1, n2, w1):
            host.output(
                "ip link add lan type veth peer name lan-peer && ip link set lan up && "
                f"ip address add 172.30.0.{host.number + 1}/24 dev lan && ip route replace default dev lan"
            )
        for selector, error in (("0.0.0.0/0", "several"), ("172.31.0.0/16", "no address"), ("eth7", "no address")):
            assert f"matches {error}" in n1.shell(f"discovery init --address {selector}").stderr
        assert not n1.files()
        for _ in range(2):
            node_command, edge_command = join_commands(n1.output("discovery init --address eth0"))
        n2.output(f"{node_command} --address {NETWORK}.0/24")
        w1.output(f"{edge_command} --address 172.30.0.0/24")
        expected = {"n1": n1.address, "n2": n2.address, "w1": "172.30.0.3"}
        eventually(lambda: agents(n1) == expected, 60, "the agents")

        n1.output("discovery register web --address lan --ttl none")
        n2.start("discovery run job --address 172.30.0.0/24 -- sleep 600", "run.log")
        eventually(lambda: lookup(w1, "web") + lookup(w1, "job") == ["172.30.0.1", "172.30.0.2"], 60, "the instances")
        n1.output("discovery drain --address lan")
        eventually(lambda: not lookup(w1, "web"), 60, "the drain")

        # The edge's network disappears. Then its address changes while its configuration stays the same.
        for expected["w1"] in ("172.31.0.3", "172.31.0.4"):
            w1.output(f"ip address flush dev lan && ip address add {expected['w1']}/24 dev lan")
            w1.output("discovery set-address lan")
            eventually(lambda: agents(n1) == expected, 60, "the edge's new address")
        assert 'address = "interface:lan"' in (w1.folder / "etc/discovery/discovery.toml").read_text()

        expected["n2"] = f"{NETWORK}.200"
        n2.output(f"ip address add {expected['n2']}/24 dev eth0")
        assert "matches several" in n2.shell("discovery set-address eth0").stderr
        n2.output(f"discovery set-address {NETWORK}.128/25")
        eventually(lambda: agents(n1) == expected, 60, "the node's new address")
