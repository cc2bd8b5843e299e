"""A client is on the host, behind one of its container bridges, or remote."""

import subprocess
import sys
from ipaddress import IPv4Address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.api.request.client_place import HostNetworks
from discovery.base.system.netlink import Address, Link

LINKS = [
    Link(2, ""),
    *(Link(3, "bridge"), Link(4, "veth", 3)),
    *(Link(5, "bridge"), Link(6, "", 5), Link(7, "veth", 5)),
    *(Link(8, "bridge"), Link(9, "vxlan", 8)),
    *(Link(10, "bridge"), Link(11, "veth", 10)),
]
ADDRESSES = [
    Address(2, "172.17.9.1", 24),
    Address(3, "172.17.0.1", 16),
    Address(3, "fd00:17::1", 64),
    Address(5, "192.168.1.4", 24),
    Address(8, "10.8.0.1", 24),
    Address(10, "10.0.0.4", 24),
]


@pytest.mark.parametrize(
    ("address", "place"),
    [
        ("127.0.0.9", "host"),
        ("::1", "host"),
        ("192.168.1.4", "host"),
        ("172.17.0.1", "host"),
        ("172.17.0.2", "container"),
        ("fd00:17::2", "container"),
        pytest.param("172.17.9.2", "remote", id="more specific network on hardware"),
        pytest.param("192.168.1.5", "remote", id="bridge with a physical port"),
        pytest.param("10.8.0.2", "remote", id="bridge with a tunnel"),
        pytest.param("10.0.0.5", "remote", id="bridge with the agent's address"),
        ("198.51.100.1", "remote"),
    ],
)
def test_place(address: str, place: str) -> None:
    assert HostNetworks(LINKS, ADDRESSES, "10.0.0.4").place(address) == place


@given(st.ip_addresses(network="172.16.0.0/14"), st.permutations(ADDRESSES))
def test_bridge_with_a_physical_port_has_no_containers(ip: IPv4Address, addresses: list[Address]) -> None:
    assert HostNetworks([*LINKS, Link(12, "", 3)], addresses, "10.0.0.4").place(str(ip)) != "container"


@pytest.mark.system
def test_real_bridge_is_recognized() -> None:
    program = (
        "from discovery.api.request.client_place import HostNetworks; from discovery.base.system import netlink; "
        "networks = HostNetworks(netlink.links(), netlink.addresses(), '10.0.0.4'); "
        "print(networks.place('172.17.0.2'), networks.place('10.0.0.5'), networks.place('10.0.0.4'))"
    )
    script = (
        "ip link add docker0 type bridge && ip link add v0 master docker0 type veth peer name v1 && "
        'ip address add 172.17.0.1/16 dev docker0 && ip address add 10.0.0.4/24 dev v1 && exec "$0" -c "$1"'
    )
    command = ["unshare", "-n", "sh", "-c", script, sys.executable, program]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout == "container remote host\n"


def test_only_bridges_that_lead_nowhere_else_are_reported():
    assert list(map(str, HostNetworks(LINKS, ADDRESSES[1:], "10.0.0.4").bridges)) == ["172.17.0.0/16", "fd00:17::/64"]


def test_bridge_is_not_reported_if_a_part_of_its_subnet_is_on_another_interface():
    assert list(map(str, HostNetworks(LINKS, ADDRESSES, "10.0.0.4").bridges)) == ["fd00:17::/64"]
